//! A connection's transport: plain TCP or TLS.
//!
//! The client's first byte selects the mode: 22 starts a TLS handshake, and never a request.
//!
//! Guards: records are sent in the order in which they were encrypted. Bytes decrypted for a
//! receive whose future was dropped go to the next receive.

use std::cell::RefCell;
use std::io;
use std::sync::Arc;

use corering_connect::der::{Certificate, common_name};
use corering_engine::runtime::net::{DetachedStream, Net, Stream};
use corering_tls::Tls;
use rustls::ServerConnection;

/// The content type of a TLS handshake record.
const HANDSHAKE: u8 = 22;
/// Receive buffer sizes. The larger one holds a full TLS record, and is used after a receive has
/// filled the smaller one.
const RECV_BYTES: usize = 4 << 10;
const RECV_BYTES_LARGE: usize = 17 << 10;

enum TransportMode {
    /// The client has not sent anything yet.
    Unknown(Arc<Tls>),
    Plain,
    Tls(Box<TlsSession>),
}

pub struct Transport {
    /// `None` for the client of another node. It sends nothing here.
    stream: Option<Stream>,
    /// `None` if TLS is disabled.
    mode: Option<Box<RefCell<TransportMode>>>,
}

/// A transport that is migrating between threads.
pub struct DetachedTransport {
    stream: DetachedStream,
    mode: Option<Box<RefCell<TransportMode>>>,
}

impl DetachedTransport {
    pub fn attach(self, net: &Net) -> Transport {
        Transport { stream: Some(net.stream(self.stream)), mode: self.mode }
    }
}

/// The state of a TLS connection.
struct TlsSession {
    connection: ServerConnection,
    /// Decrypted bytes that have not been read yet.
    plaintext: Vec<u8>,
    recv_bytes: usize,
    /// The client has sent `close_notify`.
    ended: bool,
    /// The input was not valid TLS, or the client was rejected.
    failed: Option<rustls::Error>,
    /// The name in the client's certificate was already requested.
    name_taken: bool,
}

impl TlsSession {
    fn new(tls: &Tls) -> Result<TlsSession, rustls::Error> {
        let mut connection = ServerConnection::new(tls.config())?;
        // The connection's loop limits the buffered replies.
        connection.set_buffer_limit(None);
        Ok(TlsSession {
            connection,
            plaintext: Vec::new(),
            recv_bytes: RECV_BYTES,
            ended: false,
            failed: None,
            name_taken: false,
        })
    }

    /// Processes received bytes. Returns the bytes to send for the handshake to continue.
    fn process_input(&mut self, mut received: &[u8]) -> io::Result<Vec<u8>> {
        self.recv_bytes = if received.len() < RECV_BYTES { RECV_BYTES } else { RECV_BYTES_LARGE };
        let was_handshaking = self.connection.is_handshaking();
        while !received.is_empty() && self.failed.is_none() {
            self.connection.read_tls(&mut received)?;
            match self.connection.process_new_packets() {
                Ok(state) => {
                    self.ended |= state.peer_has_closed();
                    let start = self.plaintext.len();
                    self.plaintext.resize(start + state.plaintext_bytes_to_read(), 0);
                    io::Read::read_exact(&mut self.connection.reader(), &mut self.plaintext[start..])?;
                }
                Err(error) => self.failed = Some(error),
            }
        }
        // After the handshake, protocol messages are sent with the next reply.
        if was_handshaking || self.failed.is_some() { self.take_output() } else { Ok(Vec::new()) }
    }

    /// Appends decrypted bytes, up to the capacity of `buf`. Returns `None` if more input is
    /// needed.
    fn read_plaintext(&mut self, buf: &mut Vec<u8>) -> Option<io::Result<usize>> {
        if !self.plaintext.is_empty() {
            if buf.len() == buf.capacity() {
                buf.reserve(RECV_BYTES);
            }
            let count = self.plaintext.len().min(buf.capacity() - buf.len());
            buf.extend(self.plaintext.drain(..count));
            return Some(Ok(count));
        }
        if let Some(error) = &self.failed {
            return Some(Err(io::Error::new(io::ErrorKind::InvalidData, error.clone())));
        }
        self.ended.then_some(Ok(0))
    }

    fn encrypt(&mut self, bytes: &[u8]) -> io::Result<Vec<u8>> {
        io::Write::write_all(&mut self.connection.writer(), bytes)?;
        self.take_output()
    }

    fn take_output(&mut self) -> io::Result<Vec<u8>> {
        let mut out = Vec::new();
        while self.connection.wants_write() {
            self.connection.write_tls(&mut out)?;
        }
        Ok(out)
    }

    fn peer_name(&mut self) -> Option<Vec<u8>> {
        if std::mem::replace(&mut self.name_taken, true) {
            return None;
        }
        let certificate = Certificate::parse(self.connection.peer_certificates()?.first()?)?;
        common_name(certificate.subject).map(<[u8]>::to_vec)
    }

    fn is_idle(&self) -> bool {
        self.plaintext.is_empty() && !self.connection.is_handshaking() && !self.connection.wants_write()
    }
}

impl Transport {
    /// Wraps a stream. `tls` decides whether the client may or must use TLS.
    pub fn new(stream: Stream, tls: Option<Arc<Tls>>) -> Transport {
        Transport { stream: Some(stream), mode: tls.map(|tls| Box::new(RefCell::new(TransportMode::Unknown(tls)))) }
    }

    /// A transport that can only be shut down.
    pub fn without_socket() -> Transport {
        Transport { stream: None, mode: None }
    }

    fn socket(&self) -> &Stream {
        self.stream.as_ref().expect("the session of a forwarded client uses its channel")
    }

    fn with_tls<T>(&self, f: impl FnOnce(&mut TlsSession) -> T) -> Option<T> {
        match &mut *self.mode.as_ref()?.borrow_mut() {
            TransportMode::Tls(session) => Some(f(session)),
            TransportMode::Unknown(_) | TransportMode::Plain => None,
        }
    }

    /// The common name in the client's certificate. Returned only once, after the client's first
    /// bytes were received.
    pub fn peer_name(&self) -> Option<Vec<u8>> {
        self.with_tls(TlsSession::peer_name).flatten()
    }

    /// Makes [`Transport::peer_name`] return the name once more.
    pub fn repeat_peer_name(&self) {
        self.with_tls(|tls| tls.name_taken = false);
    }

    /// Like [`Stream::recv`].
    pub async fn recv(&self, buf: Vec<u8>) -> (io::Result<usize>, Vec<u8>) {
        let Some(mode) = &self.mode else { return self.socket().recv(buf).await };
        let tls = match &*mode.borrow() {
            TransportMode::Unknown(tls) => Some(Arc::clone(tls)),
            TransportMode::Plain | TransportMode::Tls(_) => None,
        };
        match tls {
            Some(tls) => self.recv_first(buf, mode, &tls).await,
            None if self.with_tls(|_| ()).is_some() => self.recv_tls(buf).await,
            None => self.socket().recv(buf).await,
        }
    }

    async fn recv_first(&self, buf: Vec<u8>, mode: &RefCell<TransportMode>, tls: &Tls) -> (io::Result<usize>, Vec<u8>) {
        let (received, mut buf) = self.socket().recv(buf).await;
        let Ok(count @ 1..) = received else { return (received, buf) };
        let start = buf.len() - count;
        if buf[start] != HANDSHAKE {
            if tls.is_required() {
                let text = b"-ERR this server wants TLS: use rediss:// or --tls\r\n";
                // The client is rejected whether or not it reads this.
                let _ = self.socket().send_all(text.to_vec()).await;
                let error = io::Error::new(
                    io::ErrorKind::InvalidData,
                    "the client does not use TLS, which this server requires",
                );
                return (Err(error), buf);
            }
            *mode.borrow_mut() = TransportMode::Plain;
            return (Ok(count), buf);
        }
        let mut session = match TlsSession::new(tls) {
            Ok(session) => session,
            Err(error) => return (Err(io::Error::other(error)), buf),
        };
        let output = session.process_input(&buf[start..]);
        buf.truncate(start);
        *mode.borrow_mut() = TransportMode::Tls(Box::new(session));
        match self.handshake_reply(output).await {
            Ok(()) => self.recv_tls(buf).await,
            Err(error) => (Err(error), buf),
        }
    }

    async fn recv_tls(&self, mut buf: Vec<u8>) -> (io::Result<usize>, Vec<u8>) {
        loop {
            if let Some(result) = self.with_tls(|session| session.read_plaintext(&mut buf)).flatten() {
                return (result, buf);
            }
            let recv_bytes = self.with_tls(|session| session.recv_bytes).unwrap_or(RECV_BYTES);
            let (received, bytes) = self.socket().recv(Vec::with_capacity(recv_bytes)).await;
            if !matches!(received, Ok(1..)) {
                return (received, buf);
            }
            let output = self.with_tls(|session| session.process_input(&bytes)).unwrap_or(Ok(Vec::new()));
            if let Err(error) = self.handshake_reply(output).await {
                return (Err(error), buf);
            }
        }
    }

    async fn handshake_reply(&self, handshake_reply: io::Result<Vec<u8>>) -> io::Result<()> {
        let output = handshake_reply?;
        if !output.is_empty() {
            self.socket().send(output).await?;
        }
        Ok(())
    }

    /// Like [`Stream::send`].
    pub async fn send(&self, mut buf: Vec<u8>) -> io::Result<Vec<u8>> {
        match self.with_tls(|session| session.encrypt(&buf)) {
            None => self.socket().send(buf).await,
            Some(encrypted) => {
                self.socket().send(encrypted?).await?;
                buf.clear();
                Ok(buf)
            }
        }
    }

    /// Like [`Stream::sent`].
    pub async fn sent(&self) -> io::Result<Vec<u8>> {
        self.socket().sent().await
    }

    /// Like [`Stream::send_all`].
    pub async fn send_all(&self, buf: Vec<u8>) -> io::Result<Vec<u8>> {
        let buf = self.send(buf).await?;
        let earlier = self.socket().sent().await?;
        Ok(if self.mode.is_some() { buf } else { earlier })
    }

    /// Sends `close_notify` to a TLS client. Without it, the client would suspect a truncation
    /// attack.
    pub async fn send_close_notify(&self) {
        let encrypted = self.with_tls(|session| {
            session.connection.send_close_notify();
            session.take_output()
        });
        if let Some(Ok(encrypted)) = encrypted {
            // The client may have disconnected already.
            let _ = self.socket().send_all(encrypted).await;
        }
    }

    pub async fn pause(&self) {
        self.socket().pause().await;
    }

    /// Whether nothing is in flight or buffered, in the stream or in the TLS state.
    pub fn is_idle(&self) -> bool {
        let is_unknown = self.mode.as_ref().is_some_and(|mode| matches!(*mode.borrow(), TransportMode::Unknown(_)));
        !is_unknown && self.socket().is_idle() && self.with_tls(|session| session.is_idle()).unwrap_or(true)
    }

    /// Detaches the transport from its thread. Returns `None` unless it is idle.
    pub fn detach(self) -> Option<DetachedTransport> {
        if !self.is_idle() {
            return None;
        }
        Some(DetachedTransport { stream: self.stream?.detach()?, mode: self.mode })
    }

    /// Like [`Stream::has_input_ended`].
    pub fn has_input_ended(&self) -> bool {
        self.stream.as_ref().is_some_and(Stream::has_input_ended)
    }

    pub fn stop_receiving(&self) {
        self.stream.iter().for_each(Stream::stop_receiving);
    }

    pub fn shutdown(&self) {
        self.stream.iter().for_each(Stream::shutdown);
    }
}
