//! Socket operations (accept, receive and send), from submission to completion.
//!
//! Guards: the socket stays open and the buffer stays valid until completion. A send continues
//! until all bytes are sent. A connection accepted for an abandoned operation is closed. A
//! multishot receive buffers a bounded number of unread bytes and then stops.

#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::sync::Arc;

use socket2::Socket;

use super::buffer_ring;
use super::request::Request;

/// The maximum size of one send or receive.
const TRANSFER_BYTES_MAX: usize = 1 << 30;

/// A multishot receive is stopped once it holds this many unread bytes.
const UNREAD_BYTES_MAX: usize = 8 * buffer_ring::RECV_BUFFER_BYTES;

enum NetOpKind {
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
    ReceiveMultishot {
        /// Bytes received but not yet read.
        unread: Vec<u8>,
        /// Set when too much is unread or the reader wants no more.
        is_stopping: bool,
    },
    Send {
        buf: Vec<u8>,
        sent: usize,
    },
}

pub struct NetOp {
    socket: Arc<Socket>,
    kind: NetOpKind,
    result: i32,
    failure: Option<io::Error>,
}

impl NetOp {
    fn new(socket: &Arc<Socket>, kind: NetOpKind) -> NetOp {
        NetOp { socket: Arc::clone(socket), kind, result: 0, failure: None }
    }

    pub fn accept(socket: &Arc<Socket>) -> NetOp {
        NetOp::new(socket, NetOpKind::Accept { accepted: None, must_wait: false })
    }

    /// Receives into the spare capacity of `buf`, which must not be zero.
    #[inline]
    pub fn receive(socket: &Arc<Socket>, buf: Vec<u8>) -> NetOp {
        assert!(buf.len() < buf.capacity(), "an empty receive would look like the end of the stream");
        NetOp::new(socket, NetOpKind::Receive { buf, received: 0 })
    }

    /// Receives continuously into the ring's provided buffers until stopped.
    pub fn receive_multishot(socket: &Arc<Socket>) -> NetOp {
        NetOp::new(socket, NetOpKind::ReceiveMultishot { unread: Vec::new(), is_stopping: false })
    }

    pub fn send(socket: &Arc<Socket>, buf: Vec<u8>) -> NetOp {
        NetOp::new(socket, NetOpKind::Send { buf, sent: 0 })
    }

    /// Returns the next request. It points into the operation's buffer, which must stay untouched
    /// until completion.
    pub fn request(&mut self) -> Request {
        let fd = self.socket.as_raw_fd();
        match &mut self.kind {
            NetOpKind::Accept { must_wait: true, .. } => Request::AwaitReadable { fd },
            NetOpKind::Accept { .. } => Request::Accept { fd },
            NetOpKind::Receive { buf, .. } => {
                let spare = buf.spare_capacity_mut();
                let len = spare.len().min(TRANSFER_BYTES_MAX) as u32;
                Request::Receive { fd, memory: spare.as_mut_ptr().cast(), len }
            }
            NetOpKind::ReceiveMultishot { .. } => Request::ReceiveMultishot { fd },
            NetOpKind::Send { buf, sent } => {
                let rest = &buf[*sent..];
                let len = rest.len().min(TRANSFER_BYTES_MAX) as u32;
                Request::Send { fd, memory: rest.as_ptr(), len }
            }
        }
    }

    pub fn on_completion(&mut self, result: i32) {
        self.result = result;
    }

    /// Buffers data from a multishot receive. Returns true if the receive must be cancelled because
    /// too much is unread.
    pub fn on_data(&mut self, bytes: &[u8]) -> bool {
        let NetOpKind::ReceiveMultishot { unread, .. } = &mut self.kind else { return false };
        unread.extend_from_slice(bytes);
        unread.len() >= UNREAD_BYTES_MAX && self.stop()
    }

    /// Appends buffered multishot data to `buf`, up to its spare capacity. Returns `None` if there
    /// is none.
    pub fn take_received(&mut self, buf: &mut Vec<u8>) -> Option<usize> {
        let NetOpKind::ReceiveMultishot { unread, .. } = &mut self.kind else { return None };
        if unread.is_empty() {
            return None;
        }
        if buf.is_empty() && buf.capacity() >= unread.len() {
            std::mem::swap(buf, unread);
            if unread.capacity() > UNREAD_BYTES_MAX {
                *unread = Vec::new();
            }
            return Some(buf.len());
        }
        let count = unread.len().min(buf.capacity() - buf.len());
        buf.extend(unread.drain(..count));
        Some(count)
    }

    /// Marks a multishot receive as stopping, so that it is not resubmitted. Returns false if it
    /// was already stopping.
    pub fn stop(&mut self) -> bool {
        match &mut self.kind {
            NetOpKind::ReceiveMultishot { is_stopping, .. } => !std::mem::replace(is_stopping, true),
            _ => false,
        }
    }

    #[inline]
    pub fn needs_resubmit(&mut self) -> bool {
        if self.result == -libc::EINTR {
            return true;
        }
        if let NetOpKind::ReceiveMultishot { is_stopping, .. } = self.kind
            && (self.result > 0 || self.result == -libc::ENOBUFS || self.result == -libc::ECANCELED)
        {
            // The kernel may end a multishot receive for lack of buffers, or for fairness.
            return !is_stopping;
        }
        if let NetOpKind::Accept { must_wait, .. } = &mut self.kind
            && (*must_wait || self.result == -libc::EAGAIN)
            && self.result != -libc::ECANCELED
        {
            *must_wait = !*must_wait;
            return true;
        }
        let Ok(count) = usize::try_from(self.result) else {
            self.failure = Some(io::Error::from_raw_os_error(-self.result));
            return false;
        };
        match &mut self.kind {
            NetOpKind::Accept { accepted, .. } => {
                // SAFETY: the kernel created this descriptor for this operation, and it has no
                // other owner.
                *accepted = Some(unsafe { OwnedFd::from_raw_fd(self.result) });
                false
            }
            NetOpKind::Receive { buf, received } => {
                *received = count;
                // SAFETY: the kernel has written `count` bytes, at most the spare capacity, past
                // the buffer's length.
                unsafe { buf.set_len(buf.len() + count) };
                false
            }
            NetOpKind::ReceiveMultishot { .. } => false,
            NetOpKind::Send { buf, sent } => {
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
            (None, NetOpKind::Accept { accepted: Some(fd), .. }) => Ok(fd),
            (None, _) => Err(io::Error::other("the operation accepted nothing")),
        }
    }

    /// Whether a multishot receive reached the end of the stream.
    pub fn take_eof(&mut self) -> io::Result<bool> {
        self.failure.take().map_or(Ok(self.result == 0), Err)
    }

    /// Returns the bytes transferred by a receive or a send, and the buffer.
    #[inline]
    pub fn take_transferred(&mut self) -> (io::Result<usize>, Vec<u8>) {
        let (count, buf) = match &mut self.kind {
            NetOpKind::Accept { .. } | NetOpKind::ReceiveMultishot { .. } => (0, Vec::new()),
            NetOpKind::Receive { buf, received: count } | NetOpKind::Send { buf, sent: count } => {
                (*count, std::mem::take(buf))
            }
        };
        (self.failure.take().map_or(Ok(count), Err), buf)
    }
}
