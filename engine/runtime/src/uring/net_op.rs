//! Socket operations (accept, receive and send), from submission to completion.
//!
//! Guards: the socket stays open and the buffer stays valid until completion. A send continues
//! until all bytes are sent. A connection accepted for an abandoned operation is closed. A
//! multishot receive buffers a bounded number of unread bytes and then stops.

#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::rc::Rc;

use socket2::Socket;

use super::call::Call;
use super::pool;

/// The maximum size of one send or receive.
const PIECE_MAX: usize = 1 << 30;

/// A multishot receive is stopped once it holds this many unread bytes.
const HELD_MAX: usize = 8 * pool::PIECE;

enum Kind {
    Accept {
        accepted: Option<OwnedFd>,
        /// No connection was pending, and the socket is non-blocking because a thread without
        /// io_uring also serves it.
        must_wait: bool,
    },
    /// Bytes are appended to `buf`.
    Receive {
        buf: Vec<u8>,
        received: usize,
    },
    /// A multishot receive into provided buffers that all connections share.
    Receives {
        /// Bytes received but not yet read.
        held: Vec<u8>,
        /// Set when too much is unread or the reader wants no more.
        is_ending: bool,
    },
    Send {
        buf: Vec<u8>,
        sent: usize,
    },
}

pub struct NetOp {
    socket: Rc<Socket>,
    kind: Kind,
    answer: i32,
    failure: Option<io::Error>,
}

impl NetOp {
    fn new(socket: &Rc<Socket>, kind: Kind) -> NetOp {
        NetOp { socket: Rc::clone(socket), kind, answer: 0, failure: None }
    }

    pub fn accept(socket: &Rc<Socket>) -> NetOp {
        NetOp::new(socket, Kind::Accept { accepted: None, must_wait: false })
    }

    /// Receives into the spare capacity of `buf`, which must not be zero.
    pub fn receive(socket: &Rc<Socket>, buf: Vec<u8>) -> NetOp {
        assert!(buf.len() < buf.capacity(), "an empty receive would look like the end of the stream");
        NetOp::new(socket, Kind::Receive { buf, received: 0 })
    }

    /// Receives continuously into the ring's provided buffers until stopped.
    pub fn receives(socket: &Rc<Socket>) -> NetOp {
        NetOp::new(socket, Kind::Receives { held: Vec::new(), is_ending: false })
    }

    pub fn send(socket: &Rc<Socket>, buf: Vec<u8>) -> NetOp {
        NetOp::new(socket, Kind::Send { buf, sent: 0 })
    }

    /// Returns the next request. It points into the operation's buffer, which must stay untouched
    /// until completion.
    pub fn call(&mut self) -> Call {
        let fd = self.socket.as_raw_fd();
        match &mut self.kind {
            Kind::Accept { must_wait: true, .. } => Call::AwaitReadable { fd },
            Kind::Accept { .. } => Call::Accept { fd },
            Kind::Receive { buf, .. } => {
                let spare = buf.spare_capacity_mut();
                let len = spare.len().min(PIECE_MAX) as u32;
                Call::Receive { fd, memory: spare.as_mut_ptr().cast(), len }
            }
            Kind::Receives { .. } => Call::Receives { fd },
            Kind::Send { buf, sent } => {
                let rest = &buf[*sent..];
                let len = rest.len().min(PIECE_MAX) as u32;
                Call::Send { fd, memory: rest.as_ptr(), len }
            }
        }
    }

    pub fn completed(&mut self, answer: i32) {
        self.answer = answer;
    }

    /// Buffers data from a multishot receive. Returns true if the receive must be cancelled because
    /// too much is unread.
    pub fn received(&mut self, bytes: &[u8]) -> bool {
        let Kind::Receives { held, .. } = &mut self.kind else { return false };
        held.extend_from_slice(bytes);
        held.len() >= HELD_MAX && self.end()
    }

    /// Appends buffered multishot data to `buf`, up to its spare capacity. Returns `None` if there
    /// is none.
    pub fn take_received(&mut self, buf: &mut Vec<u8>) -> Option<usize> {
        let Kind::Receives { held, .. } = &mut self.kind else { return None };
        if held.is_empty() {
            return None;
        }
        if buf.is_empty() && buf.capacity() >= held.len() {
            std::mem::swap(buf, held);
            if held.capacity() > HELD_MAX {
                *held = Vec::new();
            }
            return Some(buf.len());
        }
        let count = held.len().min(buf.capacity() - buf.len());
        buf.extend(held.drain(..count));
        Some(count)
    }

    /// Marks a multishot receive as stopping, so that it is not resubmitted. Returns false if it
    /// was already stopping.
    pub fn end(&mut self) -> bool {
        match &mut self.kind {
            Kind::Receives { is_ending, .. } => !std::mem::replace(is_ending, true),
            _ => false,
        }
    }

    pub fn wants_more(&mut self) -> bool {
        if self.answer == -libc::EINTR {
            return true;
        }
        if let Kind::Receives { is_ending, .. } = self.kind
            && (self.answer > 0 || self.answer == -libc::ENOBUFS || self.answer == -libc::ECANCELED)
        {
            // The kernel may end a multishot receive for lack of buffers, or for fairness.
            return !is_ending;
        }
        if let Kind::Accept { must_wait, .. } = &mut self.kind
            && (*must_wait || self.answer == -libc::EAGAIN)
            && self.answer != -libc::ECANCELED
        {
            *must_wait = !*must_wait;
            return true;
        }
        let Ok(count) = usize::try_from(self.answer) else {
            self.failure = Some(io::Error::from_raw_os_error(-self.answer));
            return false;
        };
        match &mut self.kind {
            Kind::Accept { accepted, .. } => {
                // SAFETY: the kernel created this descriptor for this operation, and it has no
                // other owner.
                *accepted = Some(unsafe { OwnedFd::from_raw_fd(self.answer) });
                false
            }
            Kind::Receive { buf, received } => {
                *received = count;
                // SAFETY: the kernel has written `count` bytes, at most the spare capacity, past
                // the buffer's length.
                unsafe { buf.set_len(buf.len() + count) };
                false
            }
            Kind::Receives { .. } => false,
            Kind::Send { buf, sent } => {
                *sent += count;
                if count == 0 && *sent < buf.len() {
                    self.failure = Some(io::ErrorKind::WriteZero.into());
                    return false;
                }
                *sent < buf.len()
            }
        }
    }

    /// The connection, if this was an accept.
    pub fn into_accepted(self) -> io::Result<OwnedFd> {
        match (self.failure, self.kind) {
            (Some(error), _) => Err(error),
            (None, Kind::Accept { accepted: Some(fd), .. }) => Ok(fd),
            (None, _) => Err(io::Error::other("the operation accepted nothing")),
        }
    }

    /// Whether a multishot receive reached the end of the stream.
    pub fn take_end(&mut self) -> io::Result<bool> {
        self.failure.take().map_or(Ok(self.answer == 0), Err)
    }

    /// Returns the bytes transferred by a receive or a send, and the buffer.
    #[inline]
    pub fn take_moved(&mut self) -> (io::Result<usize>, Vec<u8>) {
        let (count, buf) = match &mut self.kind {
            Kind::Accept { .. } | Kind::Receives { .. } => (0, Vec::new()),
            Kind::Receive { buf, received: count } | Kind::Send { buf, sent: count } => (*count, std::mem::take(buf)),
        };
        (self.failure.take().map_or(Ok(count), Err), buf)
    }
}
