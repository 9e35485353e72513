//! Accept, receive and send, from submission to completion.
//!
//! Guards: the socket stays open and the buffer stays whole until the kernel has answered; a send goes on until all
//! is sent; a connection that was accepted for nobody is closed. A receive that goes on by itself holds a bounded number of
//! bytes that nobody has taken, and ends then.

#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::rc::Rc;

use socket2::Socket;

use super::call::Call;
use super::pool;

/// The most that one call sends or receives.
const PIECE_MAX: usize = 1 << 30;

/// With so many bytes that nobody has taken, a receive that goes on by itself is to end.
const HELD_MAX: usize = 8 * pool::PIECE;

enum Kind {
    Accept {
        accepted: Option<OwnedFd>,
        /// The socket does not block, because a thread without a ring serves it as well, and nobody was there.
        must_wait: bool,
    },
    /// Bytes are appended to `buf`.
    Receive {
        buf: Vec<u8>,
        received: usize,
    },
    /// Goes on by itself, into buffers that all connections share.
    Receives {
        /// Received, and not taken yet.
        held: Vec<u8>,
        /// Too much is held, or nobody wants more.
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

    /// Receive into the spare capacity of `buf`, of which there must be some.
    pub fn receive(socket: &Rc<Socket>, buf: Vec<u8>) -> NetOp {
        assert!(buf.len() < buf.capacity(), "an empty receive would look like the end of the stream");
        NetOp::new(socket, Kind::Receive { buf, received: 0 })
    }

    /// Receive all that comes, until it is ended, into the ring's [`pool`].
    pub fn receives(socket: &Rc<Socket>) -> NetOp {
        NetOp::new(socket, Kind::Receives { held: Vec::new(), is_ending: false })
    }

    pub fn send(socket: &Rc<Socket>, buf: Vec<u8>) -> NetOp {
        NetOp::new(socket, Kind::Send { buf, sent: 0 })
    }

    /// What to ask for next. The pointers are into the operation's buffer, which must stay untouched until it was answered.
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

    /// Bytes of a receive that goes on. True: it is to end, since nobody takes them.
    pub fn received(&mut self, bytes: &[u8]) -> bool {
        let Kind::Receives { held, .. } = &mut self.kind else { return false };
        held.extend_from_slice(bytes);
        held.len() >= HELD_MAX && self.end()
    }

    /// Append to `buf` what a receive that goes on has got, at most its spare capacity. `None`: nothing.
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

    /// A receive that goes on is to end, and not to be started again. False: it was to end already.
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
            // It may stop for want of buffers, or to let others go before it.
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
                // SAFETY: the kernel made this descriptor for this operation and told nobody else.
                *accepted = Some(unsafe { OwnedFd::from_raw_fd(self.answer) });
                false
            }
            Kind::Receive { buf, received } => {
                *received = count;
                // SAFETY: the kernel has written `count` bytes, at most what was spare, behind the buffer's end.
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

    /// Whether a receive that went on by itself came to the end of the stream.
    pub fn take_end(&mut self) -> io::Result<bool> {
        self.failure.take().map_or(Ok(self.answer == 0), Err)
    }

    /// Bytes moved by a receive or a send, and the buffer back.
    #[inline]
    pub fn take_moved(&mut self) -> (io::Result<usize>, Vec<u8>) {
        let (count, buf) = match &mut self.kind {
            Kind::Accept { .. } | Kind::Receives { .. } => (0, Vec::new()),
            Kind::Receive { buf, received: count } | Kind::Send { buf, sent: count } => (*count, std::mem::take(buf)),
        };
        (self.failure.take().map_or(Ok(count), Err), buf)
    }
}
