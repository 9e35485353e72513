//! One socket with its buffers, its TLS session and the detection of a dead peer.

use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustls::ClientConnection;
use socket2::Socket;

use super::interrupt::is_interrupted;
use crate::engine::wire::Wire;
use crate::protocol::{Header, Request, write_frame};
use crate::shared::{Directory, SocketIdentity};
use crate::status::corering_status::*;
use crate::{Error, Result};

/// How long a read blocks.
pub const READ_TIMEOUT: Duration = Duration::from_millis(10);
/// How often a waiting thread looks at deadlines and interruptions.
pub const TICK: Duration = Duration::from_millis(100);
pub const READ_BYTES: usize = 64 << 10;
const PING_INTERVAL: Duration = Duration::from_secs(1);
const OWNER_CHECK_AFTER: Duration = Duration::from_millis(100);
/// No call has this id, so the reply is dropped.
const PING_ID: u64 = u64::MAX;

/// How a peer is found dead although its socket stays open.
pub enum Liveness {
    /// It does not answer a ping within this time.
    Answers(Duration),
    /// It no longer holds the directory.
    Owns(Directory, SocketIdentity),
}

pub struct Link {
    pub socket: Arc<Socket>,
    tls: Option<Box<ClientConnection>>,
    /// Received plaintext.
    pub input: Vec<u8>,
    /// Plaintext to send, from `sent` on.
    pub output: Vec<u8>,
    sent: usize,
    pub liveness: Liveness,
    /// False for a server of an earlier release.
    pub resolves_ttls: bool,
    pub opened: Instant,
    pub heard: Instant,
    pinged: Instant,
    /// When the oldest unanswered ping was sent.
    asked: Option<Instant>,
}

/// Writes without blocking and without SIGPIPE.
struct Sender<'a>(&'a Socket);

impl Write for Sender<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.send_with_flags(bytes, libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads what arrives within [`READ_TIMEOUT`], possibly nothing.
pub fn read(mut socket: &Socket, buffer: &mut [u8]) -> Result<usize> {
    match socket.read(buffer) {
        Ok(0) => Err(Error::disconnected("the server closed the connection")),
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => Ok(0),
        result => Ok(result?),
    }
}

/// Waits for the socket or the eventfd. Returns whether the socket should be read.
pub fn await_ready(socket: &Socket, has_output: bool, wake: BorrowedFd<'_>, timeout: Duration) -> bool {
    let events = if has_output { PollFlags::IN | PollFlags::OUT } else { PollFlags::IN };
    let mut fds = [PollFd::new(socket, events), PollFd::new(&wake, PollFlags::IN)];
    // The caller tries again after an interruption.
    let _ = poll(&mut fds, Timespec::try_from(timeout).ok().as_ref());
    if !fds[1].revents().is_empty() {
        let _ = rustix::io::read(wake, &mut [0; 8]);
    }
    !(fds[0].revents() - PollFlags::OUT).is_empty()
}

impl Link {
    pub fn new(socket: Socket, tls: Option<ClientConnection>, liveness: Liveness) -> Result<Link> {
        socket.set_read_timeout(Some(READ_TIMEOUT))?;
        let (socket, tls, now) = (Arc::new(socket), tls.map(Box::new), Instant::now());
        Ok(Link {
            socket,
            tls,
            input: Vec::new(),
            output: Vec::new(),
            sent: 0,
            liveness,
            resolves_ttls: false,
            opened: now,
            heard: now,
            pinged: now,
            asked: None,
        })
    }

    pub fn push(&mut self, header: Header, request: &[u8]) {
        write_frame(&mut self.output, |out| {
            header.encode(out);
            out.extend_from_slice(request);
        });
    }

    pub fn has_output(&self) -> bool {
        !self.output.is_empty() || self.tls.as_ref().is_some_and(|tls| tls.wants_write())
    }

    /// Sends as much as the socket takes. The next read reports a failure.
    pub fn flush(&mut self) {
        let before = self.sent;
        match self.try_flush() {
            Ok(()) => {}
            // A peer that takes more of a long request is alive.
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                self.asked = self.asked.filter(|_| self.sent == before)
            }
            Err(_) => self.shut_down(),
        }
        if self.sent >= self.output.len() / 2 {
            self.output.drain(..std::mem::take(&mut self.sent));
            self.output.shrink_to(READ_BYTES.max(2 * self.output.len()));
        }
    }

    fn try_flush(&mut self) -> io::Result<()> {
        loop {
            let rest = &self.output[self.sent..];
            match &mut self.tls {
                Some(tls) if tls.wants_write() => _ = tls.write_tls(&mut Sender(&self.socket))?,
                _ if rest.is_empty() => return Ok(()),
                Some(tls) if tls.is_handshaking() => return Ok(()),
                Some(tls) => self.sent += tls.writer().write(rest)?,
                None => self.sent += Sender(&self.socket).write(rest)?,
            }
        }
    }

    /// Takes bytes that were read from the socket.
    pub fn feed(&mut self, mut bytes: &[u8], now: Instant) -> Result<()> {
        if !bytes.is_empty() {
            (self.heard, self.asked) = (now, None);
        }
        let Some(tls) = &mut self.tls else {
            self.input.extend_from_slice(bytes);
            return Ok(());
        };
        while !bytes.is_empty() && tls.read_tls(&mut bytes)? > 0 {
            let state = tls
                .process_new_packets()
                .map_err(|error| Error::new(CORERING_ERROR_DENIED, crate::tls::describe(&error)))?;
            let start = self.input.len();
            self.input.resize(start + state.plaintext_bytes_to_read(), 0);
            tls.reader().read_exact(&mut self.input[start..])?;
        }
        Ok(())
    }

    /// Sends the output, and receives until `take` finds a complete message in the input.
    pub fn exchange<T>(&mut self, deadline: Instant, take: impl Fn(&mut &[u8]) -> Result<Option<T>>) -> Result<T> {
        let mut buffer = [0; 4096];
        loop {
            self.flush();
            let (len, now) = (read(&self.socket, &mut buffer)?, Instant::now());
            self.feed(&buffer[..len], now)?;
            let mut rest = &self.input[..];
            if let Some(message) = take(&mut rest)? {
                self.input = rest.to_vec();
                return Ok(message);
            }
            self.check_alive(now)?;
            if self.input.len() > READ_BYTES {
                return Err(Error::malformed());
            } else if now >= deadline || now > self.opened + TICK && is_interrupted() {
                return Err(Error::new(CORERING_ERROR_BUSY, "the server did not answer in time"));
            }
        }
    }

    /// Tells the server that the client still waits, and asks for a sign of life.
    pub fn ping_if_due(&mut self, now: Instant) {
        if now >= self.pinged + PING_INTERVAL {
            self.ping(now);
        }
    }

    pub fn ping(&mut self, now: Instant) {
        self.pinged = now;
        self.asked.get_or_insert(now);
        self.push(Header { id: PING_ID, ..Header::default() }, &Request::Ping.to_wire());
    }

    pub fn check_alive(&self, now: Instant) -> Result<()> {
        match &self.liveness {
            Liveness::Answers(limit) if self.asked.is_some_and(|asked| now > asked + *limit) => {
                Err(Error::disconnected("the server stopped answering"))
            }
            Liveness::Owns(dir, identity)
                if now > self.heard + OWNER_CHECK_AFTER && (dir.socket_identity() != *identity || dir.is_free()) =>
            {
                Err(Error::disconnected("the directory's owner is gone"))
            }
            _ => Ok(()),
        }
    }

    /// Prepares a link without calls for use. Returns false if the server has closed it meanwhile,
    /// so that a write is not left in doubt without need.
    pub fn resume(&mut self, now: Instant) -> bool {
        if now < self.heard + Duration::from_millis(1) {
            return true;
        }
        self.pinged = now;
        !self.has_event(PollFlags::RDHUP)
    }

    /// Whether a read would return at once.
    pub fn is_readable(&self) -> bool {
        self.has_event(PollFlags::IN)
    }

    fn has_event(&self, event: PollFlags) -> bool {
        matches!(poll(&mut [PollFd::new(&*self.socket, event)], Some(&Timespec::default())), Ok(1))
    }

    /// Also ends the stream for forked children that have the descriptor.
    pub fn shut_down(&self) {
        // Fails only if the connection has ended already.
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.shut_down();
    }
}
