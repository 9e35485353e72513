//! A connection's transport: plain TCP or TLS.
//!
//! The client's first byte selects the mode: 22 starts a TLS handshake, and never a request.
//!
//! Guards: records are sent in the order in which they were encrypted. Bytes decrypted for a
//! receive whose future was dropped go to the next receive.

use std::cell::RefCell;
use std::io;
use std::sync::Arc;

use corering_engine::runtime::net::{Net, Parted, Stream};
use corering_tls::Tls;
use corering_tls::der::{Certificate, common_name};
use rustls::ServerConnection;

/// The content type of a TLS handshake record.
const HANDSHAKE: u8 = 22;
/// Receive buffer sizes. The larger one holds a full TLS record, and is used after a receive has
/// filled the smaller one.
const ROOM: usize = 4 << 10;
const MORE_ROOM: usize = 17 << 10;

enum Talk {
    /// The client has not sent anything yet.
    Unknown(Arc<Tls>),
    Plain,
    Secret(Box<Secret>),
}

pub struct Wire {
    stream: Stream,
    /// `None` if TLS is disabled.
    talk: Option<Box<RefCell<Talk>>>,
}

/// A transport that is migrating between threads.
pub struct PartedWire {
    stream: Parted,
    talk: Option<Box<RefCell<Talk>>>,
}

impl PartedWire {
    pub fn on(self, net: &Net) -> Wire {
        Wire { stream: net.stream(self.stream), talk: self.talk }
    }
}

/// The state of a TLS connection.
struct Secret {
    connection: ServerConnection,
    /// Decrypted bytes that have not been read yet.
    opened: Vec<u8>,
    room: usize,
    /// The client has sent `close_notify`.
    ended: bool,
    /// The input was not valid TLS, or the client was rejected.
    failed: Option<rustls::Error>,
    /// The name in the client's certificate was already requested.
    told_name: bool,
}

impl Secret {
    fn new(tls: &Tls) -> Result<Secret, rustls::Error> {
        let mut connection = ServerConnection::new(tls.config())?;
        // The connection's loop limits the buffered replies.
        connection.set_buffer_limit(None);
        Ok(Secret { connection, opened: Vec::new(), room: ROOM, ended: false, failed: None, told_name: false })
    }

    /// Processes received bytes. Returns the bytes to send for the handshake to continue.
    fn take_in(&mut self, mut received: &[u8]) -> io::Result<Vec<u8>> {
        self.room = if received.len() < ROOM { ROOM } else { MORE_ROOM };
        let was_shaking = self.connection.is_handshaking();
        while !received.is_empty() && self.failed.is_none() {
            self.connection.read_tls(&mut received)?;
            match self.connection.process_new_packets() {
                Ok(state) => {
                    self.ended |= state.peer_has_closed();
                    let start = self.opened.len();
                    self.opened.resize(start + state.plaintext_bytes_to_read(), 0);
                    io::Read::read_exact(&mut self.connection.reader(), &mut self.opened[start..])?;
                }
                Err(error) => self.failed = Some(error),
            }
        }
        // After the handshake, protocol messages are sent with the next reply.
        if was_shaking || self.failed.is_some() { self.pending() } else { Ok(Vec::new()) }
    }

    /// Appends decrypted bytes, up to the capacity of `buf`. Returns `None` if more input is
    /// needed.
    fn give(&mut self, buf: &mut Vec<u8>) -> Option<io::Result<usize>> {
        if !self.opened.is_empty() {
            if buf.len() == buf.capacity() {
                buf.reserve(ROOM);
            }
            let count = self.opened.len().min(buf.capacity() - buf.len());
            buf.extend(self.opened.drain(..count));
            return Some(Ok(count));
        }
        if let Some(error) = &self.failed {
            return Some(Err(io::Error::new(io::ErrorKind::InvalidData, error.clone())));
        }
        self.ended.then_some(Ok(0))
    }

    fn seal(&mut self, bytes: &[u8]) -> io::Result<Vec<u8>> {
        io::Write::write_all(&mut self.connection.writer(), bytes)?;
        self.pending()
    }

    fn pending(&mut self) -> io::Result<Vec<u8>> {
        let mut out = Vec::new();
        while self.connection.wants_write() {
            self.connection.write_tls(&mut out)?;
        }
        Ok(out)
    }

    fn peer_name(&mut self) -> Option<Vec<u8>> {
        if std::mem::replace(&mut self.told_name, true) {
            return None;
        }
        let certificate = Certificate::read(self.connection.peer_certificates()?.first()?)?;
        common_name(certificate.subject).map(<[u8]>::to_vec)
    }

    fn is_at_rest(&self) -> bool {
        self.opened.is_empty() && !self.connection.is_handshaking() && !self.connection.wants_write()
    }
}

impl Wire {
    /// Wraps a stream. `tls` decides whether the client may or must use TLS.
    pub fn new(stream: Stream, tls: Option<Arc<Tls>>) -> Wire {
        Wire { stream, talk: tls.map(|tls| Box::new(RefCell::new(Talk::Unknown(tls)))) }
    }

    fn secret<T>(&self, f: impl FnOnce(&mut Secret) -> T) -> Option<T> {
        match &mut *self.talk.as_ref()?.borrow_mut() {
            Talk::Secret(secret) => Some(f(secret)),
            Talk::Unknown(_) | Talk::Plain => None,
        }
    }

    /// The common name in the client's certificate. Returned only once, after the client's first
    /// bytes were received.
    pub fn peer_name(&self) -> Option<Vec<u8>> {
        self.secret(Secret::peer_name).flatten()
    }

    /// Like [`Stream::recv`].
    pub async fn recv(&self, buf: Vec<u8>) -> (io::Result<usize>, Vec<u8>) {
        let Some(talk) = &self.talk else { return self.stream.recv(buf).await };
        let tls = match &*talk.borrow() {
            Talk::Unknown(tls) => Some(Arc::clone(tls)),
            Talk::Plain | Talk::Secret(_) => None,
        };
        match tls {
            Some(tls) => self.recv_first(buf, talk, &tls).await,
            None if self.secret(|_| ()).is_some() => self.recv_secret(buf).await,
            None => self.stream.recv(buf).await,
        }
    }

    async fn recv_first(&self, buf: Vec<u8>, talk: &RefCell<Talk>, tls: &Tls) -> (io::Result<usize>, Vec<u8>) {
        let (received, mut buf) = self.stream.recv(buf).await;
        let Ok(count @ 1..) = received else { return (received, buf) };
        let start = buf.len() - count;
        if buf[start] != HANDSHAKE {
            if tls.is_required() {
                let text = b"-ERR this server wants TLS: use rediss:// or --tls\r\n";
                // The client is rejected whether or not it reads this.
                let _ = self.stream.send_all(text.to_vec()).await;
                let why = io::Error::new(io::ErrorKind::InvalidData, "the client does not use TLS, which this server requires");
                return (Err(why), buf);
            }
            *talk.borrow_mut() = Talk::Plain;
            return (Ok(count), buf);
        }
        let mut secret = match Secret::new(tls) {
            Ok(secret) => secret,
            Err(error) => return (Err(io::Error::other(error)), buf),
        };
        let answer = secret.take_in(&buf[start..]);
        buf.truncate(start);
        *talk.borrow_mut() = Talk::Secret(Box::new(secret));
        match self.answer(answer).await {
            Ok(()) => self.recv_secret(buf).await,
            Err(error) => (Err(error), buf),
        }
    }

    async fn recv_secret(&self, mut buf: Vec<u8>) -> (io::Result<usize>, Vec<u8>) {
        loop {
            if let Some(given) = self.secret(|secret| secret.give(&mut buf)).flatten() {
                return (given, buf);
            }
            let room = self.secret(|secret| secret.room).unwrap_or(ROOM);
            let (received, bytes) = self.stream.recv(Vec::with_capacity(room)).await;
            if !matches!(received, Ok(1..)) {
                return (received, buf);
            }
            let answer = self.secret(|secret| secret.take_in(&bytes)).unwrap_or(Ok(Vec::new()));
            if let Err(error) = self.answer(answer).await {
                return (Err(error), buf);
            }
        }
    }

    async fn answer(&self, answer: io::Result<Vec<u8>>) -> io::Result<()> {
        let answer = answer?;
        if !answer.is_empty() {
            self.stream.send(answer).await?;
        }
        Ok(())
    }

    /// Like [`Stream::send`].
    pub async fn send(&self, mut buf: Vec<u8>) -> io::Result<Vec<u8>> {
        match self.secret(|secret| secret.seal(&buf)) {
            None => self.stream.send(buf).await,
            Some(sealed) => {
                self.stream.send(sealed?).await?;
                buf.clear();
                Ok(buf)
            }
        }
    }

    /// Like [`Stream::sent`].
    pub async fn sent(&self) -> io::Result<Vec<u8>> {
        self.stream.sent().await
    }

    /// Like [`Stream::send_all`].
    pub async fn send_all(&self, buf: Vec<u8>) -> io::Result<Vec<u8>> {
        let buf = self.send(buf).await?;
        let earlier = self.stream.sent().await?;
        Ok(if self.talk.is_some() { buf } else { earlier })
    }

    /// Sends `close_notify` to a TLS client. Without it, the client would suspect a truncation
    /// attack.
    pub async fn say_goodbye(&self) {
        let sealed = self.secret(|secret| {
            secret.connection.send_close_notify();
            secret.pending()
        });
        if let Some(Ok(sealed)) = sealed {
            // The client may have disconnected already.
            let _ = self.stream.send_all(sealed).await;
        }
    }

    pub async fn pause(&self) {
        self.stream.pause().await;
    }

    /// Whether nothing is in flight or buffered, in the stream or in the TLS state.
    pub fn is_at_rest(&self) -> bool {
        let is_unknown = self.talk.as_ref().is_some_and(|talk| matches!(*talk.borrow(), Talk::Unknown(_)));
        !is_unknown && self.stream.is_at_rest() && self.secret(|secret| secret.is_at_rest()).unwrap_or(true)
    }

    /// Detaches the transport from its thread. Returns `None` unless it is idle.
    pub fn part(self) -> Option<PartedWire> {
        if !self.is_at_rest() {
            return None;
        }
        Some(PartedWire { stream: self.stream.part()?, talk: self.talk })
    }

    pub fn stop_receiving(&self) {
        self.stream.stop_receiving();
    }

    pub fn shutdown(&self) {
        self.stream.shutdown();
    }
}
