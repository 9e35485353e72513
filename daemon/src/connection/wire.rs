//! What a connection sends and receives: the bytes themselves, or encrypted.
//!
//! A client's first byte says whether it speaks TLS: 22 begins a handshake and no request.
//!
//! Guards: what is encrypted is sent in the order in which it was; bytes that were decrypted for a receive whose future was dropped
//! are given to the next one.

use std::cell::RefCell;
use std::io;
use std::sync::Arc;

use corering_engine::runtime::net::{Net, Parted, Stream};
use corering_tls::Tls;
use corering_tls::der::{Certificate, common_name};
use rustls::ServerConnection;

/// The type of a TLS record that belongs to a handshake.
const HANDSHAKE: u8 = 22;
/// Room for what is received at once; as much as a long record if more comes than that.
const ROOM: usize = 4 << 10;
const MORE_ROOM: usize = 17 << 10;

enum Talk {
    /// The client has not said anything yet.
    Unknown(Arc<Tls>),
    Plain,
    Secret(Box<Secret>),
}

pub struct Wire {
    stream: Stream,
    /// `None`: as they are, for ever.
    talk: Option<Box<RefCell<Talk>>>,
}

/// A connection between two threads.
pub struct PartedWire {
    stream: Parted,
    talk: Option<Box<RefCell<Talk>>>,
}

impl PartedWire {
    pub fn on(self, net: &Net) -> Wire {
        Wire { stream: net.stream(self.stream), talk: self.talk }
    }
}

/// An encrypted connection.
struct Secret {
    connection: ServerConnection,
    /// Decrypted, and not taken yet.
    opened: Vec<u8>,
    room: usize,
    /// The client has said that it sends no more.
    ended: bool,
    /// It is no TLS, or a client that is not let in.
    failed: Option<rustls::Error>,
    /// Somebody has asked for the name in the client's certificate.
    told_name: bool,
}

impl Secret {
    fn new(tls: &Tls) -> Result<Secret, rustls::Error> {
        let mut connection = ServerConnection::new(tls.config())?;
        // Replies are held back by the connection's loop.
        connection.set_buffer_limit(None);
        Ok(Secret { connection, opened: Vec::new(), room: ROOM, ended: false, failed: None, told_name: false })
    }

    /// Take in what has come. Gives what the client must be sent for the handshake to go on.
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
        // Later on, what there is to say beside replies goes with the next of them.
        if was_shaking || self.failed.is_some() { self.pending() } else { Ok(Vec::new()) }
    }

    /// Append what was decrypted, as far as there is room. `None`: more has to come.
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
    /// Whoever connects here may speak TLS, or has to, as `tls` says.
    pub fn new(stream: Stream, tls: Option<Arc<Tls>>) -> Wire {
        Wire { stream, talk: tls.map(|tls| Box::new(RefCell::new(Talk::Unknown(tls)))) }
    }

    fn secret<T>(&self, f: impl FnOnce(&mut Secret) -> T) -> Option<T> {
        match &mut *self.talk.as_ref()?.borrow_mut() {
            Talk::Secret(secret) => Some(f(secret)),
            Talk::Unknown(_) | Talk::Plain => None,
        }
    }

    /// The common name in the certificate that a client has shown; only once, after its first bytes were received.
    pub fn peer_name(&self) -> Option<Vec<u8>> {
        self.secret(Secret::peer_name).flatten()
    }

    /// As [`Stream::recv`].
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
                // Whether it reads this or not, it is turned away.
                let _ = self.stream.send_all(text.to_vec()).await;
                let why = io::Error::new(io::ErrorKind::InvalidData, "it does not speak TLS, which this server wants");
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

    /// As [`Stream::send`].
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

    /// As [`Stream::sent`].
    pub async fn sent(&self) -> io::Result<Vec<u8>> {
        self.stream.sent().await
    }

    /// As [`Stream::send_all`].
    pub async fn send_all(&self, buf: Vec<u8>) -> io::Result<Vec<u8>> {
        let buf = self.send(buf).await?;
        let earlier = self.stream.sent().await?;
        Ok(if self.talk.is_some() { buf } else { earlier })
    }

    /// Tell a client that speaks TLS that this is the end, without which it takes it for an attack.
    pub async fn say_goodbye(&self) {
        let sealed = self.secret(|secret| {
            secret.connection.send_close_notify();
            secret.pending()
        });
        if let Some(Ok(sealed)) = sealed {
            // It may have gone already.
            let _ = self.stream.send_all(sealed).await;
        }
    }

    pub async fn pause(&self) {
        self.stream.pause().await;
    }

    /// As [`Stream::is_at_rest`].
    pub fn is_at_rest(&self) -> bool {
        let is_unknown = self.talk.as_ref().is_some_and(|talk| matches!(*talk.borrow(), Talk::Unknown(_)));
        !is_unknown && self.stream.is_at_rest() && self.secret(|secret| secret.is_at_rest()).unwrap_or(true)
    }

    /// As [`Stream::part`].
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
