//! Incoming peer streams. The thread that consumes the frames also reads them, because a thread per
//! stream would have to wake it.
//!
//! Guards: frames are queued only until that thread's next task runs. If it is slow, the streams
//! are not read, which applies backpressure to the senders.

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

/// Decrypts an incoming stream.
pub trait Inlet: Send {
    /// Appends to `plain` the plaintext of these received bytes, and any that was buffered earlier.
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

/// A queue with a single consumer task.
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

    /// Spawns a reader for each accepted stream. Never returns.
    pub async fn read_all(self: Arc<Self>, executor: Rc<dyn Executor>) {
        loop {
            let (stream, inbox, on) = (self.streams.next().await, Arc::clone(&self), Rc::clone(&executor));
            let read = async move {
                let node = stream.from;
                if let Err(error) = inbox.read(stream, &*on).await {
                    tracing::debug!(%node, %error, "the stream from a peer failed");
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
