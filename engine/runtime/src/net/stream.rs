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
use std::rc::Rc;
use std::task::{Poll, ready};

use socket2::Socket;

use super::Address;
use super::turns::Turns;
use crate::uring::{NetOp, Op, PIECE, Ring, Ticket};

/// The capacity reserved when a receive is given a full buffer.
const ROOM: usize = 16 << 10;

/// After this many consecutive short receives, the stream switches to a multishot receive into the
/// thread's shared buffers. Bulk senders keep receiving directly into the caller's buffer, which
/// saves a copy.
const SHORT_BEFORE: u32 = 4;

pub struct Stream {
    ring: Ring,
    socket: Rc<Socket>,
    local: Address,
    peer: Address,
    receiving: Turns,
    sending: Turns,
    /// The operations in flight, which earlier calls may have started.
    receive: RefCell<Option<Ticket>>,
    send: RefCell<Option<Ticket>>,
    /// The receive in flight is multishot.
    goes_on: Cell<bool>,
    /// The number of consecutive short receives.
    short: Cell<u32>,
    /// Bytes received for a dropped future that did not fit into the next call's buffer.
    left_over: RefCell<Vec<u8>>,
}

/// A connection that is moving between threads.
pub struct Parted {
    socket: Socket,
    local: Address,
    peer: Address,
}

/// Waits for the operation in flight and applies `take` to it. Returns `None` if there is none.
#[inline(always)]
fn outcome<T>(place: &RefCell<Option<Ticket>>, take: impl Fn(&mut NetOp) -> T) -> impl Future<Output = Option<T>> {
    poll_fn(move |context| {
        let mut place = place.borrow_mut();
        let Some(ticket) = &mut *place else { return Poll::Ready(None) };
        let taken = ready!(ticket.poll_outcome(context, |op| match op {
            Op::Net(op) => take(op),
            _ => unreachable!("an operation keeps its kind"),
        }));
        *place = None;
        Poll::Ready(Some(taken))
    })
}

impl Stream {
    pub(super) fn new(ring: Ring, socket: Socket) -> io::Result<Stream> {
        let (local, peer) = (Address::of(&socket.local_addr()?), Address::of(&socket.peer_addr()?));
        Ok(Stream::on(ring, Parted { socket, local, peer }))
    }

    pub(super) fn on(ring: Ring, parted: Parted) -> Stream {
        ring.begin_socket(&parted.socket, false);
        Stream {
            ring,
            socket: Rc::new(parted.socket),
            local: parted.local,
            peer: parted.peer,
            receiving: Turns::default(),
            sending: Turns::default(),
            receive: RefCell::new(None),
            send: RefCell::new(None),
            goes_on: Cell::new(false),
            short: Cell::new(0),
            left_over: RefCell::new(Vec::new()),
        }
    }

    /// Whether no operation is in flight and no received bytes are unread.
    pub fn is_at_rest(&self) -> bool {
        // An operation holds a reference to the socket until it completes.
        Rc::strong_count(&self.socket) == 1
            && self.receive.borrow().is_none()
            && self.send.borrow().is_none()
            && self.left_over.borrow().is_empty()
    }

    /// Detaches the connection from this thread, for another thread's
    /// [`Net::stream`](super::Net::stream). If it is not idle, closes it and returns `None`.
    pub fn part(self) -> Option<Parted> {
        if !self.is_at_rest() {
            return None;
        }
        let Stream { ring, socket, local, peer, .. } = self;
        let socket = Rc::into_inner(socket)?;
        ring.part_with_socket(&socket);
        Some(Parted { socket, local, peer })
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
        let _turn = self.receiving.take().await;
        if buf.len() == buf.capacity() {
            buf.reserve(ROOM);
        }
        let count = self.take_left_over(&mut buf);
        if count > 0 {
            return (Ok(count), buf);
        }
        if self.receive.borrow().is_none() && self.short.get() >= SHORT_BEFORE && self.ring.can_go_on() {
            self.start_receive(NetOp::receives(&self.socket));
            self.goes_on.set(true);
        }
        if self.goes_on.get()
            && let Some(received) = self.next(&mut buf).await
        {
            return (received, buf);
        }
        if self.receive.borrow().is_none() {
            self.start_receive(NetOp::receive(&self.socket, buf));
            let (received, buf) = outcome(&self.receive, NetOp::take_moved).await.unwrap_or((Ok(0), Vec::new()));
            let is_short = received.as_ref().is_ok_and(|count| *count <= PIECE);
            self.short.set(if is_short { self.short.get().saturating_add(1) } else { 0 });
            return (received, buf);
        }
        // An earlier, dropped call started this receive with its own buffer.
        let Some((result, received)) = outcome(&self.receive, NetOp::take_moved).await else { return (Ok(0), buf) };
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
        *self.receive.borrow_mut() = Some(self.ring.start(Op::Net(op)));
    }

    /// Asks the multishot receive in flight to stop.
    fn end_receive(&self) {
        if let Some(ticket) = &*self.receive.borrow() {
            ticket.end();
        }
    }

    /// Reads the next bytes of a multishot receive. Returns `None` if it was stopped, because of
    /// bulk data or a pause.
    async fn next(&self, buf: &mut Vec<u8>) -> Option<io::Result<usize>> {
        let news = poll_fn(|context| match &*self.receive.borrow() {
            None => Poll::Ready(None),
            Some(ticket) => ticket.poll_news(context, |op| match op {
                Op::Net(op) => op.take_received(buf),
                _ => None,
            }),
        });
        if let Some(count) = news.await {
            if count > PIECE {
                self.end_receive();
            }
            return Some(Ok(count));
        }
        self.goes_on.set(false);
        self.short.set(0);
        match outcome(&self.receive, NetOp::take_end).await? {
            Ok(false) => None,
            Ok(true) => Some(Ok(0)),
            Err(error) => Some(Err(error)),
        }
    }

    /// Stops receiving until the next `recv`. Data already received is kept for that call.
    pub async fn pause(&self) {
        let _turn = self.receiving.take().await;
        if !self.goes_on.get() {
            return;
        }
        self.end_receive();
        let mut received = Vec::with_capacity(ROOM);
        while let Some(Ok(1..)) = self.next(&mut received).await {
            self.left_over.borrow_mut().append(&mut received);
            received.reserve(ROOM);
        }
    }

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
        let _turn = self.sending.take().await;
        let (sent, earlier) = outcome(&self.send, NetOp::take_moved).await.unwrap_or((Ok(0), Vec::new()));
        sent?;
        if !buf.is_empty() {
            *self.send.borrow_mut() = Some(self.ring.start(Op::Net(NetOp::send(&self.socket, buf))));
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

    /// Shuts down the read side: a pending receive returns zero bytes. Sends continue.
    pub fn stop_receiving(&self) {
        // Fails only if the peer is already gone.
        let _ = self.socket.shutdown(Shutdown::Read);
    }

    /// Shuts down the write side. The peer reads to end of stream and may still send.
    pub fn finish(&self) -> io::Result<()> {
        self.socket.shutdown(Shutdown::Write)
    }

    /// Shuts down both sides: a pending receive returns zero bytes, and a send fails.
    pub fn shutdown(&self) {
        // Fails only if the peer is already gone.
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}
