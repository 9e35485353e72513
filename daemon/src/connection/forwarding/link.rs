//! A link: the encrypted connection between one thread of a node and the leader.
//!
//! Guards: frames arrive in order. No frame is sent or handled after the link was closed.
//! Leaves to the channels: bounding what they queue.

use std::cell::{Cell, RefCell};
use std::io::{self, BufRead as _, Write as _};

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
    stream: Stream,
    tls: RefCell<rustls::Connection>,
    /// The frames of all channels share a send.
    outbox: RefCell<Vec<u8>>,
    has_output: Notifier,
    is_closed: Cell<bool>,
    has_received: Cell<bool>,
}

impl Link {
    pub fn new(executor: &dyn Executor, LinkSocket { socket, mut tls }: LinkSocket) -> io::Result<Link> {
        tls.set_buffer_limit(None);
        Ok(Link {
            stream: executor.net().ok_or(io::ErrorKind::Unsupported)?.adopt(socket)?,
            tls: RefCell::new(tls),
            outbox: RefCell::default(),
            has_output: Notifier::default(),
            is_closed: Cell::new(false),
            has_received: Cell::new(false),
        })
    }

    pub fn send(&self, kind: Kind, channel: u64, body: &impl Wire) {
        if !self.is_closed() {
            frames::encode(kind, channel, body, &mut self.outbox.borrow_mut());
            self.has_output.notify();
        }
    }

    pub fn is_closed(&self) -> bool {
        self.is_closed.get()
    }

    pub fn close(&self) {
        self.is_closed.set(true);
        self.stream.shutdown();
    }

    /// Whether any bytes have arrived since the last call.
    pub fn take_has_received(&self) -> bool {
        self.has_received.take()
    }

    /// Sends and receives frames until the link fails or is closed.
    pub async fn run(&self, executor: &dyn Executor, handle: impl FnMut(u64, Frame)) -> io::Result<()> {
        future::or(self.read(handle), self.write(executor)).await
    }

    async fn write(&self, executor: &dyn Executor) -> io::Result<()> {
        let (mut plain, mut encrypted) = (Vec::new(), Vec::new());
        loop {
            self.has_output.notified().await;
            // Let the other connections that are ready add their frames.
            if self.outbox.borrow().len() < PROMPT_BYTES {
                executor.yield_now().await;
            }
            plain = self.outbox.replace(plain);
            for chunk in plain.chunks(CHUNK_BYTES) {
                encrypted.clear();
                self.encrypt(chunk, &mut encrypted)?;
                encrypted = self.stream.send(encrypted).await?;
            }
            plain.clear();
            plain.shrink_to(4 * CHUNK_BYTES);
        }
    }

    fn encrypt(&self, plain: &[u8], encrypted: &mut Vec<u8>) -> io::Result<()> {
        let mut tls = self.tls.borrow_mut();
        tls.writer().write_all(plain)?;
        while tls.wants_write() {
            tls.write_tls(encrypted)?;
        }
        Ok(())
    }

    async fn read(&self, mut handle: impl FnMut(u64, Frame)) -> io::Result<()> {
        let (mut plain, mut encrypted) = (Vec::new(), Vec::new());
        loop {
            self.decrypt(&encrypted, &mut plain)?;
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
            encrypted.clear();
            encrypted.reserve(CHUNK_BYTES);
            let received;
            (received, encrypted) = self.stream.recv(encrypted).await;
            if received? == 0 || self.is_closed() {
                return Ok(());
            }
            self.has_received.set(true);
        }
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
