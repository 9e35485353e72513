//! One connection.
//!
//! Guards: bytes are received and sent in order, each once. A receive whose future was dropped goes on, and its bytes
//! are given to the next call; a send whose future was dropped, or that nobody waits for, goes on, and the next one waits for it.
//! Dropping the stream cancels what is in flight and closes the socket once the kernel has let go of it.
//! Another thread may go on with a stream while nothing is in flight.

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

/// Room that is made for a receive into a buffer that has none.
const ROOM: usize = 16 << 10;

/// After so many receives in a row that were short, the kernel goes on receiving by itself, into buffers that the thread's connections
/// share. Who sends much has its bytes put where they are wanted, which saves a copy.
const SHORT_BEFORE: u32 = 4;

pub struct Stream {
    ring: Ring,
    socket: Rc<Socket>,
    local: Address,
    peer: Address,
    receiving: Turns,
    sending: Turns,
    /// The operations in flight, whoever started them.
    receive: RefCell<Option<Ticket>>,
    send: RefCell<Option<Ticket>>,
    /// The receive in flight goes on by itself.
    goes_on: Cell<bool>,
    /// Receives in a row that were short.
    short: Cell<u32>,
    /// Received for a future that was dropped, and too much for the call that found it.
    left_over: RefCell<Vec<u8>>,
}

/// A connection between two threads.
pub struct Parted {
    socket: Socket,
    local: Address,
    peer: Address,
}

/// Wait for the operation in flight, and give what `take` makes of it. `None`: there is none.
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

    /// Whether nothing is in flight, and nothing received that nobody has taken.
    pub fn is_at_rest(&self) -> bool {
        // An operation holds the socket until the kernel has given it back.
        Rc::strong_count(&self.socket) == 1
            && self.receive.borrow().is_none()
            && self.send.borrow().is_none()
            && self.left_over.borrow().is_empty()
    }

    /// Take the connection off this thread, for another's [`Net::stream`](super::Net::stream). `None`, and it ends, unless it is at rest.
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

    /// Append what has arrived to `buf`, at most its spare capacity (if it has none, some is made); waits until
    /// something has. An empty buffer may come back as another one. Zero bytes: the peer has ended its side, or `shutdown` was called.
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
        // A receive that an earlier, dropped call began, with a buffer of its own.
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

    /// Returns bytes that were received to the stream: the next receive gives them again.
    pub fn put_back(&self, mut bytes: Vec<u8>) {
        let mut left_over = self.left_over.borrow_mut();
        bytes.append(&mut left_over);
        *left_over = bytes;
    }

    fn start_receive(&self, op: NetOp) {
        *self.receive.borrow_mut() = Some(self.ring.start(Op::Net(op)));
    }

    /// The receive in flight, which goes on by itself, is to end soon.
    fn end_receive(&self) {
        if let Some(ticket) = &*self.receive.borrow() {
            ticket.end();
        }
    }

    /// The next bytes of a receive that goes on by itself. `None`: it was ended, because much came or nobody wants more.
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

    /// Receive nothing until somebody asks for it. What has come is kept for the next receive.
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

    /// Begin to send all of `buf`, once everything before it was sent. Gives the buffer of that for further use, or its failure.
    /// Calls are served one after the other.
    pub async fn send(&self, buf: Vec<u8>) -> io::Result<Vec<u8>> {
        let _turn = self.sending.take().await;
        let (sent, earlier) = outcome(&self.send, NetOp::take_moved).await.unwrap_or((Ok(0), Vec::new()));
        sent?;
        if !buf.is_empty() {
            *self.send.borrow_mut() = Some(self.ring.start(Op::Net(NetOp::send(&self.socket, buf))));
        }
        Ok(earlier)
    }

    /// Wait until the kernel has taken all that was to be sent.
    pub async fn sent(&self) -> io::Result<Vec<u8>> {
        self.send(Vec::new()).await
    }

    /// Send all of `buf`; done when the kernel has taken it, and with it all before it.
    pub async fn send_all(&self, buf: Vec<u8>) -> io::Result<Vec<u8>> {
        self.send(buf).await?;
        self.sent().await
    }

    /// Take nothing more from the peer: a receive under way returns zero bytes. What is sent goes on.
    pub fn stop_receiving(&self) {
        // It fails only where the peer has gone already.
        let _ = self.socket.shutdown(Shutdown::Read);
    }

    /// End this side: the peer reads to the end; it may still send.
    pub fn finish(&self) -> io::Result<()> {
        self.socket.shutdown(Shutdown::Write)
    }

    /// End both sides: a receive under way returns zero bytes, a send fails.
    pub fn shutdown(&self) {
        // It fails only where the peer has gone already.
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}
