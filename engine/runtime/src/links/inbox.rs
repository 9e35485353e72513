//! The streams that arrive at a node, read by the thread that takes their frames: a thread for each would have to wake that one.
//!
//! Guards: frames wait here only until that thread's next task. If it is slow, streams are not read, which holds their senders up.

use std::collections::VecDeque;
use std::io;
use std::net::TcpStream;
use std::rc::Rc;
use std::sync::Arc;

use corering_base::event::Event;
use parking_lot::Mutex;

use super::pieces::{PIECE, Unpacker};
use crate::peers::{Arrived, NodeId};
use crate::{Executor, TaskClass};

/// Undoes what hides the bytes of a stream.
pub trait Inlet: Send {
    /// Append to `plain` what these bytes of the connection carry, and what it still had from before.
    fn open(&mut self, received: &[u8], plain: &mut Vec<u8>) -> io::Result<()>;
}

pub struct Accepted {
    pub from: NodeId,
    pub socket: TcpStream,
    pub inlet: Box<dyn Inlet>,
}

#[derive(Default)]
pub struct Inbox {
    streams: Waiting<Accepted>,
    frames: Waiting<Arrived>,
}

/// For one task.
struct Waiting<T> {
    all: Mutex<VecDeque<T>>,
    came: Event,
}

impl<T> Default for Waiting<T> {
    fn default() -> Waiting<T> {
        Waiting { all: Mutex::default(), came: Event::default() }
    }
}

impl<T> Waiting<T> {
    fn push(&self, one: T) {
        self.all.lock().push_back(one);
        self.came.set();
    }

    async fn next(&self) -> T {
        loop {
            let first = self.all.lock().pop_front();
            match first {
                Some(one) => return one,
                None => self.came.wait().await,
            }
        }
    }
}

impl Inbox {
    pub fn accept(&self, stream: Accepted) {
        self.streams.push(stream);
    }

    pub async fn next(self: Arc<Self>) -> Arrived {
        self.frames.next().await
    }

    /// Never ends.
    pub async fn read_all(self: Arc<Self>, executor: Rc<dyn Executor>) {
        loop {
            let (stream, inbox, on) = (self.streams.next().await, Arc::clone(&self), Rc::clone(&executor));
            let read = async move {
                let node = stream.from;
                if let Err(error) = inbox.read(stream, &*on).await {
                    tracing::debug!(%node, %error, "frames of a node come no more");
                }
            };
            executor.spawn(TaskClass::Foreground, Box::pin(read));
        }
    }

    async fn read(&self, Accepted { from, socket, mut inlet }: Accepted, executor: &dyn Executor) -> io::Result<()> {
        let stream = executor.net().ok_or(io::ErrorKind::Unsupported)?.adopt(socket)?;
        let (mut unpacker, mut received) = (Unpacker::default(), Vec::new());
        loop {
            inlet.open(&received, &mut unpacker.unread)?;
            unpacker.unpack(|frame| self.frames.push(Arrived { from, frame }))?;
            executor.yield_now().await;
            received.clear();
            received.reserve(PIECE);
            let count;
            (count, received) = stream.recv(received).await;
            if count? == 0 {
                return Ok(());
            }
        }
    }
}
