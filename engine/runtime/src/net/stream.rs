//! An asynchronous TCP or Unix socket connection.
//!
//! Guards: bytes are received and sent in order, exactly once. A receive continues if its future is
//! dropped, and the next call gets its bytes. A send continues if its future is dropped or never
//! awaited, and the next send waits for it. Dropping the stream cancels in-flight operations and
//! closes the socket once they complete. A stream can move to another thread while nothing is in
//! flight.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::net::Shutdown;
use std::sync::{Arc, Weak};
use std::task::{Poll, ready};

use socket2::Socket;

use super::Address;
use super::local_mutex::LocalMutex;
use crate::uring::{NetOp, Op, OpHandle, RECV_BUFFER_BYTES, Reactor};

/// The capacity reserved when a receive is given a full buffer.
const RECV_RESERVE_BYTES: usize = 16 << 10;

/// After this many consecutive short receives, the stream switches to a multishot receive into the
/// thread's shared buffers. Bulk senders keep receiving directly into the caller's buffer, which
/// saves a copy.
const MULTISHOT_THRESHOLD: u32 = 4;

pub struct Stream {
    reactor: Reactor,
    socket: Arc<Socket>,
    local: Address,
    peer: Address,
    receive_lock: LocalMutex,
    send_lock: LocalMutex,
    /// The operations in flight, which earlier calls may have started.
    receive: RefCell<Option<OpHandle>>,
    send: RefCell<Option<OpHandle>>,
    /// The receive in flight is multishot.
    is_multishot: Cell<bool>,
    /// The number of consecutive short receives.
    short_receives: Cell<u32>,
    /// Bytes received for a dropped future that did not fit into the next call's buffer.
    left_over: RefCell<Vec<u8>>,
}

/// A connection that is moving between threads.
pub struct DetachedStream {
    socket: Arc<Socket>,
    local: Address,
    peer: Address,
}

/// Shuts a connection down from any thread, even while its own is blocked. It does not keep it open.
pub struct ShutdownHandle(Weak<Socket>);

impl ShutdownHandle {
    /// Like [`Stream::shutdown`].
    pub fn shutdown(&self) {
        self.0.upgrade().inspect(|socket| drop(socket.shutdown(Shutdown::Both)));
    }
}

/// Waits for the operation in flight and applies `take` to it. Returns `None` if there is none.
#[inline(always)]
fn await_in_flight<T>(
    slot: &RefCell<Option<OpHandle>>,
    take: impl Fn(&mut NetOp) -> T,
) -> impl Future<Output = Option<T>> {
    poll_fn(move |context| {
        let mut slot = slot.borrow_mut();
        let Some(handle) = &mut *slot else { return Poll::Ready(None) };
        let taken = ready!(handle.poll_result(context, |op| match op {
            Op::Net(op) => take(op),
            _ => unreachable!("an operation keeps its kind"),
        }));
        *slot = None;
        Poll::Ready(Some(taken))
    })
}

impl Stream {
    pub(super) fn new(reactor: Reactor, socket: Socket) -> io::Result<Stream> {
        let (local, peer) =
            (Address::from_sock_addr(&socket.local_addr()?), Address::from_sock_addr(&socket.peer_addr()?));
        Ok(Stream::attach(reactor, DetachedStream { socket: Arc::new(socket), local, peer }))
    }

    pub(super) fn attach(reactor: Reactor, detached: DetachedStream) -> Stream {
        reactor.register_socket(&detached.socket, false);
        Stream {
            reactor,
            socket: detached.socket,
            local: detached.local,
            peer: detached.peer,
            receive_lock: LocalMutex::default(),
            send_lock: LocalMutex::default(),
            receive: RefCell::new(None),
            send: RefCell::new(None),
            is_multishot: Cell::new(false),
            short_receives: Cell::new(0),
            left_over: RefCell::new(Vec::new()),
        }
    }

    /// Whether no operation is in flight and no received bytes are unread.
    pub fn is_idle(&self) -> bool {
        // An operation holds a reference to the socket until it completes.
        Arc::strong_count(&self.socket) == 1
            && self.receive.borrow().is_none()
            && self.send.borrow().is_none()
            && self.left_over.borrow().is_empty()
    }

    /// Detaches the connection from this thread, for another thread's
    /// [`Net::stream`](super::Net::stream). If it is not idle, closes it and returns `None`.
    pub fn detach(self) -> Option<DetachedStream> {
        if !self.is_idle() {
            return None;
        }
        let Stream { reactor, socket, local, peer, .. } = self;
        reactor.deregister_socket(&socket);
        Some(DetachedStream { socket, local, peer })
    }

    /// A descriptor that becomes readable when the process that has connected this Unix socket exits.
    /// `None` if that is this process, or one that it cannot see.
    pub fn peer_process(&self) -> io::Result<Option<std::os::fd::OwnedFd>> {
        use rustix::process::{Pid, PidfdFlags, getpid, pidfd_open};
        let pid = Pid::from_raw(crate::host::sys::peer_pid(std::os::fd::AsFd::as_fd(&*self.socket))?);
        Ok(pid.filter(|pid| *pid != getpid()).map(|pid| pidfd_open(pid, PidfdFlags::empty())).transpose()?)
    }

    pub fn local(&self) -> &Address {
        &self.local
    }

    pub fn peer(&self) -> &Address {
        &self.peer
    }

    /// Waits for data and appends it to `buf`, up to its spare capacity (a full buffer is grown
    /// first). An empty buffer may be swapped for another. Zero bytes means that the peer closed
    /// its side or `shutdown` was called.
    pub async fn recv(&self, mut buf: Vec<u8>) -> (io::Result<usize>, Vec<u8>) {
        let _guard = self.receive_lock.lock().await;
        if buf.len() == buf.capacity() {
            buf.reserve(RECV_RESERVE_BYTES);
        }
        let count = self.take_left_over(&mut buf);
        if count > 0 {
            return (Ok(count), buf);
        }
        if self.receive.borrow().is_none()
            && self.short_receives.get() >= MULTISHOT_THRESHOLD
            && self.reactor.supports_multishot_recv()
        {
            self.start_receive(NetOp::receive_multishot(&self.socket));
            self.is_multishot.set(true);
        }
        if self.is_multishot.get()
            && let Some(received) = self.next_multishot(&mut buf).await
        {
            return (received, buf);
        }
        if self.receive.borrow().is_none() {
            self.start_receive(NetOp::receive(&self.socket, buf));
            let (received, buf) =
                await_in_flight(&self.receive, NetOp::take_transferred).await.unwrap_or((Ok(0), Vec::new()));
            let is_short = received.as_ref().is_ok_and(|count| *count <= RECV_BUFFER_BYTES);
            self.short_receives.set(if is_short { self.short_receives.get().saturating_add(1) } else { 0 });
            return (received, buf);
        }
        // An earlier, dropped call started this receive with its own buffer.
        let Some((result, received)) = await_in_flight(&self.receive, NetOp::take_transferred).await else {
            return (Ok(0), buf);
        };
        match result {
            Ok(count) => {
                let start = received.len() - count;
                *self.left_over.borrow_mut() = received[start..].to_vec();
                (Ok(self.take_left_over(&mut buf)), buf)
            }
            Err(error) => (Err(error), buf),
        }
    }

    /// Pushes received bytes back, so that the next receive returns them again.
    pub fn put_back(&self, mut bytes: Vec<u8>) {
        let mut left_over = self.left_over.borrow_mut();
        bytes.append(&mut left_over);
        *left_over = bytes;
    }

    fn start_receive(&self, op: NetOp) {
        *self.receive.borrow_mut() = Some(self.reactor.start(Op::Net(op)));
    }

    /// Asks the multishot receive in flight to stop.
    fn stop_multishot(&self) {
        if let Some(handle) = &*self.receive.borrow() {
            handle.stop();
        }
    }

    /// Reads the next bytes of a multishot receive. Returns `None` if it was stopped, because of
    /// bulk data or a pause.
    async fn next_multishot(&self, buf: &mut Vec<u8>) -> Option<io::Result<usize>> {
        let data = poll_fn(|context| match &*self.receive.borrow() {
            None => Poll::Ready(None),
            Some(handle) => handle.poll_multishot(context, |op| match op {
                Op::Net(op) => op.take_received(buf),
                _ => None,
            }),
        });
        if let Some(count) = data.await {
            if count > RECV_BUFFER_BYTES {
                self.stop_multishot();
            }
            return Some(Ok(count));
        }
        self.is_multishot.set(false);
        self.short_receives.set(0);
        match await_in_flight(&self.receive, NetOp::take_eof).await? {
            Ok(false) => None,
            Ok(true) => Some(Ok(0)),
            Err(error) => Some(Err(error)),
        }
    }

    /// Stops receiving until the next `recv`. Data already received is kept for that call.
    pub async fn pause(&self) {
        let _guard = self.receive_lock.lock().await;
        if !self.is_multishot.get() {
            return;
        }
        self.stop_multishot();
        let mut received = Vec::with_capacity(RECV_RESERVE_BYTES);
        while let Some(Ok(1..)) = self.next_multishot(&mut received).await {
            self.left_over.borrow_mut().append(&mut received);
            received.reserve(RECV_RESERVE_BYTES);
        }
    }

    #[inline]
    fn take_left_over(&self, buf: &mut Vec<u8>) -> usize {
        let mut left_over = self.left_over.borrow_mut();
        if left_over.is_empty() {
            return 0;
        }
        let count = left_over.len().min(buf.capacity() - buf.len());
        buf.extend(left_over.drain(..count));
        count
    }

    /// Starts sending all of `buf` once the previous send has finished. Returns the previous send's
    /// buffer for reuse, or its error. Concurrent calls are serialised.
    pub async fn send(&self, buf: Vec<u8>) -> io::Result<Vec<u8>> {
        let _guard = self.send_lock.lock().await;
        let (sent, earlier) = await_in_flight(&self.send, NetOp::take_transferred).await.unwrap_or((Ok(0), Vec::new()));
        sent?;
        if !buf.is_empty() {
            *self.send.borrow_mut() = Some(self.reactor.start(Op::Net(NetOp::send(&self.socket, buf))));
        }
        Ok(earlier)
    }

    /// Waits until the kernel has accepted all pending data.
    pub async fn sent(&self) -> io::Result<Vec<u8>> {
        self.send(Vec::new()).await
    }

    /// Sends all of `buf`. Finishes when the kernel has accepted it and all earlier data.
    pub async fn send_all(&self, buf: Vec<u8>) -> io::Result<Vec<u8>> {
        self.send(buf).await?;
        self.sent().await
    }

    /// Whether the peer has closed its side, even if some of its bytes have not been received yet.
    pub fn has_input_ended(&self) -> bool {
        use rustix::event::{PollFd, PollFlags, Timespec, poll};
        matches!(poll(&mut [PollFd::new(&*self.socket, PollFlags::RDHUP)], Some(&Timespec::default())), Ok(1))
    }

    /// Shuts down the read side: a pending receive returns zero bytes. Sends continue.
    pub fn stop_receiving(&self) {
        // Fails only if the peer is already gone.
        let _ = self.socket.shutdown(Shutdown::Read);
    }

    /// Shuts down the write side. The peer reads to end of stream and may still send.
    pub fn finish(&self) -> io::Result<()> {
        self.socket.shutdown(Shutdown::Write)
    }

    pub fn shutdown_handle(&self) -> ShutdownHandle {
        ShutdownHandle(Arc::downgrade(&self.socket))
    }

    /// Shuts down both sides: a pending receive returns zero bytes, and a send fails.
    pub fn shutdown(&self) {
        // Fails only if the peer is already gone.
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}
