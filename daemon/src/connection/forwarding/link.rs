//! A link between one thread of a node and a leader: an encrypted connection, or a queue in memory if
//! the node itself leads a data group.
//!
//! Guards: frames arrive in order. No frame is sent or handled after the link was closed.
//! Leaves to the channels: bounding what they queue.

use std::cell::{Cell, RefCell};
use std::io::{self, BufRead as _, Write as _};
use std::rc::Rc;

use corering_cluster::forwarding::LinkSocket;
use corering_cluster::notifier::Notifier;
use corering_engine::runtime::Executor;
use corering_engine::runtime::net::Stream;
use futures_lite::future;

use super::frames::{self, Frame, Kind};
use super::wire::Wire;

/// The bytes of one send or receive, and the capacity that an idle buffer keeps.
const CHUNK_BYTES: usize = 256 << 10;
/// A send of this size waits for no more frames, so that the other node can start on them.
const PROMPT_BYTES: usize = 4 << 10;

pub struct Link {
    /// The frames of all channels share a send.
    outbox: Rc<FrameQueue>,
    medium: Medium,
    has_received: Cell<bool>,
}

#[derive(Default)]
struct FrameQueue {
    bytes: RefCell<Vec<u8>>,
    changed: Notifier,
    is_closed: Cell<bool>,
}

enum Medium {
    Socket(Box<TlsSocket>),
    /// The outbox of the other end.
    Memory(Rc<FrameQueue>),
}

struct TlsSocket {
    stream: Stream,
    tls: RefCell<rustls::Connection>,
}

impl Link {
    pub fn new(executor: &dyn Executor, LinkSocket { socket, mut tls }: LinkSocket) -> io::Result<Link> {
        tls.set_buffer_limit(None);
        let stream = executor.net().ok_or(io::ErrorKind::Unsupported)?.adopt(socket)?;
        let medium = Medium::Socket(Box::new(TlsSocket { stream, tls: RefCell::new(tls) }));
        Ok(Link { outbox: Rc::default(), medium, has_received: Cell::new(false) })
    }

    /// Both ends of a link within this thread.
    pub fn pair() -> [Link; 2] {
        let [one, other]: [Rc<FrameQueue>; 2] = Default::default();
        [(&one, &other), (&other, &one)].map(|(outbox, inbox)| Link {
            outbox: Rc::clone(outbox),
            medium: Medium::Memory(Rc::clone(inbox)),
            has_received: Cell::new(false),
        })
    }

    pub fn send(&self, kind: Kind, channel: u64, body: &impl Wire) {
        if !self.is_closed() {
            frames::encode(kind, channel, body, &mut self.outbox.bytes.borrow_mut());
            self.outbox.changed.notify();
        }
    }

    pub fn is_closed(&self) -> bool {
        self.outbox.is_closed.get()
    }

    pub fn close(&self) {
        self.outbox.is_closed.set(true);
        match &self.medium {
            Medium::Socket(socket) => socket.stream.shutdown(),
            Medium::Memory(inbox) => [inbox, &self.outbox].iter().for_each(|queue| queue.changed.notify()),
        }
    }

    /// Whether any bytes have arrived since the last call.
    pub fn take_has_received(&self) -> bool {
        self.has_received.take()
    }

    /// Sends and receives frames until the link fails or is closed.
    pub async fn run(&self, executor: &dyn Executor, handle: impl FnMut(u64, Frame)) -> io::Result<()> {
        match &self.medium {
            Medium::Socket(socket) => future::or(self.read(socket, handle), self.write(socket, executor)).await,
            Medium::Memory(inbox) => self.read_memory(inbox, handle).await,
        }
    }

    async fn write(&self, socket: &TlsSocket, executor: &dyn Executor) -> io::Result<()> {
        let (mut plain, mut encrypted) = (Vec::new(), Vec::new());
        loop {
            self.outbox.changed.notified().await;
            // Let the other connections that are ready add their frames.
            if self.outbox.bytes.borrow().len() < PROMPT_BYTES {
                executor.yield_now().await;
            }
            plain = self.outbox.bytes.replace(plain);
            for chunk in plain.chunks(CHUNK_BYTES) {
                encrypted.clear();
                socket.encrypt(chunk, &mut encrypted)?;
                encrypted = socket.stream.send(encrypted).await?;
            }
            plain.clear();
            plain.shrink_to(4 * CHUNK_BYTES);
        }
    }

    async fn read(&self, socket: &TlsSocket, mut handle: impl FnMut(u64, Frame)) -> io::Result<()> {
        let (mut plain, mut encrypted) = (Vec::new(), Vec::new());
        loop {
            socket.decrypt(&encrypted, &mut plain)?;
            self.handle_frames(&mut plain, &mut handle)?;
            encrypted.clear();
            encrypted.reserve(CHUNK_BYTES);
            let received;
            (received, encrypted) = socket.stream.recv(encrypted).await;
            if received? == 0 || self.is_closed() {
                return Ok(());
            }
            self.has_received.set(true);
        }
    }

    async fn read_memory(&self, inbox: &FrameQueue, mut handle: impl FnMut(u64, Frame)) -> io::Result<()> {
        let mut plain = Vec::new();
        while !self.is_closed() && !inbox.is_closed.get() {
            inbox.changed.notified().await;
            plain = inbox.bytes.replace(plain);
            self.has_received.set(true);
            self.handle_frames(&mut plain, &mut handle)?;
        }
        Ok(())
    }

    /// Consumes the complete frames.
    fn handle_frames(&self, plain: &mut Vec<u8>, handle: &mut impl FnMut(u64, Frame)) -> io::Result<()> {
        let mut rest = &plain[..];
        while let Some((len, after)) = rest.split_first_chunk()
            && let Some((frame, after)) = after.split_at_checked(u64::from_le_bytes(*len) as usize)
            && !self.is_closed()
        {
            let (channel, frame) = frames::decode(frame).ok_or_else(|| io::Error::other("malformed frame"))?;
            handle(channel, frame);
            rest = after;
        }
        if rest.len() < plain.len() {
            plain.drain(..plain.len() - rest.len());
            plain.shrink_to(4 * CHUNK_BYTES);
        }
        Ok(())
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.close();
    }
}

impl TlsSocket {
    fn encrypt(&self, plain: &[u8], encrypted: &mut Vec<u8>) -> io::Result<()> {
        let mut tls = self.tls.borrow_mut();
        tls.writer().write_all(plain)?;
        while tls.wants_write() {
            tls.write_tls(encrypted)?;
        }
        Ok(())
    }

    fn decrypt(&self, mut encrypted: &[u8], plain: &mut Vec<u8>) -> io::Result<()> {
        let mut tls = self.tls.borrow_mut();
        loop {
            let end = plain.len() + tls.process_new_packets().map_err(io::Error::other)?.plaintext_bytes_to_read();
            let mut reader = tls.reader();
            while plain.len() < end {
                let before = plain.len();
                plain.extend_from_slice(reader.fill_buf()?);
                reader.consume(plain.len() - before);
            }
            if encrypted.is_empty() {
                return Ok(());
            }
            if tls.read_tls(&mut encrypted)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}
