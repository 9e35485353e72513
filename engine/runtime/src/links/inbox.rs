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

use super::fragments::{FRAGMENT_LEN, FrameDecoder};
use crate::peers::{NodeId, ReceivedFrame};
use crate::{Executor, TaskClass};

/// Decrypts an incoming stream.
pub trait Decryptor: Send {
    /// Appends to `plain` the plaintext of these received bytes, and any that was buffered earlier.
    fn decrypt(&mut self, received: &[u8], plain: &mut Vec<u8>) -> io::Result<()>;
}

pub struct AcceptedStream {
    pub from: NodeId,
    pub socket: TcpStream,
    pub decryptor: Box<dyn Decryptor>,
}

#[derive(Default)]
pub struct Inbox {
    streams: AsyncQueue<AcceptedStream>,
    frames: AsyncQueue<ReceivedFrame>,
}

/// A queue with a single consumer task.
struct AsyncQueue<T> {
    items: Mutex<VecDeque<T>>,
    pushed: Event,
}

impl<T> Default for AsyncQueue<T> {
    fn default() -> AsyncQueue<T> {
        AsyncQueue { items: Mutex::default(), pushed: Event::default() }
    }
}

impl<T> AsyncQueue<T> {
    fn push(&self, item: T) {
        self.items.lock().push_back(item);
        self.pushed.set();
    }

    async fn next(&self) -> T {
        loop {
            let first = self.items.lock().pop_front();
            match first {
                Some(item) => return item,
                None => self.pushed.wait().await,
            }
        }
    }
}

impl Inbox {
    pub fn accept(&self, stream: AcceptedStream) {
        self.streams.push(stream);
    }

    pub async fn next(self: Arc<Self>) -> ReceivedFrame {
        self.frames.next().await
    }

    /// Spawns a reader for each accepted stream. Never returns.
    pub async fn read_all(self: Arc<Self>, executor: Rc<dyn Executor>) {
        loop {
            let (stream, inbox, task_executor) = (self.streams.next().await, Arc::clone(&self), Rc::clone(&executor));
            let read = async move {
                let node = stream.from;
                if let Err(error) = inbox.read(stream, &*task_executor).await {
                    tracing::debug!(%node, %error, "the stream from a peer failed");
                }
            };
            executor.spawn(TaskClass::Foreground, Box::pin(read));
        }
    }

    async fn read(
        &self,
        AcceptedStream { from, socket, mut decryptor }: AcceptedStream,
        executor: &dyn Executor,
    ) -> io::Result<()> {
        let stream = executor.net().ok_or(io::ErrorKind::Unsupported)?.adopt(socket)?;
        let (mut decoder, mut received) = (FrameDecoder::default(), Vec::new());
        loop {
            decryptor.decrypt(&received, &mut decoder.unread)?;
            decoder.decode(|frame| self.frames.push(ReceivedFrame { from, frame }))?;
            executor.yield_now().await;
            received.clear();
            received.reserve(FRAGMENT_LEN);
            let count;
            (count, received) = stream.recv(received).await;
            if count? == 0 {
                return Ok(());
            }
        }
    }
}
