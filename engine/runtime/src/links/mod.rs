//! The peer transport: carries frames between nodes over byte streams, such as TCP connections.
//!
//! Guards: the contract of [`PeerTransport`]. A frame that may be reordered overtakes long ones, so
//! a heartbeat never waits behind megabytes. A stream that was closed while idle is replaced before
//! the next frame: followers talk to each other only during elections, and each frame that they
//! lose costs another election.
//! Crash leaves: lost frames. The receiver drops a partial frame.
//! Does not: authenticate the peer or encrypt the stream. [`Dial`] does both.

mod inbox;
mod pieces;

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Write};
use std::net::TcpStream;
use std::rc::Rc;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

pub use self::inbox::Inlet;
use self::inbox::{Accepted, Inbox};
use self::pieces::{HEADER, LAST, PART, PIECE, WHOLE, put_piece};
use super::host::sys::wish_for_slices_of;
use super::peers::{Arrived, FRAME_LEN_MAX, Full, NodeId, Peers};
use super::{Executor, LocalFuture, TaskClass};

/// The number of bytes that may be queued for one node before frames are rejected.
const WAITING_MAX: usize = 8 << 20;
/// The backoff between attempts to connect to a node.
const PAUSE: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(320);
/// A stream that was idle for this long is checked before its next frame. Busy streams avoid the
/// system call.
const IDLE: Duration = Duration::from_millis(10);

/// A writable socket accepts a frame of this length without blocking.
const AT_ONCE_MAX: usize = 8 << 10;

/// Sender threads run for microseconds at a time. The scheduler prefers threads that request short
/// time slices.
const SLICE_NS: u64 = 100_000;

/// The sending end of a stream of frames.
pub trait Outlet: Write + Send {
    /// The underlying connection. The peer sends nothing on it.
    fn socket(&self) -> &TcpStream;
}

/// Whether the peer has closed the stream. A write would not show that: the first one after the
/// close succeeds, and is lost.
fn has_ended(stream: &(dyn Outlet + 'static)) -> bool {
    readiness(stream).intersects(PollFlags::IN | PollFlags::ERR | PollFlags::HUP)
}

fn readiness(stream: &dyn Outlet) -> PollFlags {
    let mut asked = [PollFd::new(stream.socket(), PollFlags::IN | PollFlags::OUT)];
    poll(&mut asked, Some(&Timespec { tv_sec: 0, tv_nsec: 0 })).map_or(PollFlags::empty(), |_| asked[0].revents())
}

/// Connects to other nodes.
pub trait Dial: Send + Sync {
    /// Opens a stream for frames to that node. Blocks for at most a second.
    fn dial(&self, to: NodeId) -> io::Result<Box<dyn Outlet>>;
}

/// One node's streams to its peers. Each peer has a sender thread, for frames that cannot be sent
/// inline.
pub struct Links {
    dial: Arc<dyn Dial>,
    may_go_ahead: fn(&[u8]) -> bool,
    lanes: Mutex<BTreeMap<NodeId, Arc<Lane>>>,
    inbox: Arc<Inbox>,
}

/// The send queue of one peer, with the condition variable that wakes its thread.
#[derive(Default)]
struct Lane {
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Default)]
struct Queue {
    /// Frames that may overtake the others.
    ahead: VecDeque<Arc<[u8]>>,
    in_order: VecDeque<Arc<[u8]>>,
    /// How many bytes of the first ordered frame have been sent.
    sent: usize,
    bytes: usize,
    /// The stream, while the sender thread is idle.
    resting: Option<Box<dyn Outlet>>,
    is_closed: bool,
}

impl Queue {
    fn clear(&mut self) {
        *self = Queue { is_closed: self.is_closed, ..Queue::default() };
    }

    /// Sends a frame on the calling thread, if that cannot block and nothing is queued. Waking the
    /// sender thread takes longer.
    fn send_at_once(&mut self, frame: &[u8]) -> bool {
        let is_next = self.bytes == 0 && frame.len() <= AT_ONCE_MAX;
        let Some(stream) = self.resting.as_mut().filter(|stream| is_next && readiness(&***stream) == PollFlags::OUT)
        else {
            return false;
        };
        let mut out = Vec::with_capacity(HEADER + frame.len());
        put_piece(&mut out, WHOLE, frame);
        if stream.write_all(&out).and_then(|()| stream.flush()).is_err() {
            self.resting = None;
        }
        self.resting.is_some()
    }

    /// Moves the next data to send to `out`, about one fragment.
    fn take(&mut self, out: &mut Vec<u8>) {
        while let Some(frame) = self.ahead.pop_front() {
            self.bytes -= frame.len();
            put_piece(out, WHOLE, &frame);
        }
        while out.len() < PIECE
            && let Some(frame) = self.in_order.front()
        {
            let rest = &frame[self.sent..];
            let kind = match (self.sent, rest.len() <= PIECE) {
                (0, true) => WHOLE,
                (_, true) => LAST,
                (_, false) => PART,
            };
            let piece = &rest[..rest.len().min(PIECE)];
            put_piece(out, kind, piece);
            if kind == PART {
                self.sent += piece.len();
            } else {
                self.bytes -= frame.len();
                self.sent = 0;
                self.in_order.pop_front();
            }
        }
    }
}

/// The sender thread of one peer. It sends queued frames and reconnects as needed, until the lane
/// is closed.
fn carry(dial: &dyn Dial, to: NodeId, lane: &Lane) {
    // Without this, heartbeats may be delayed on a busy machine.
    let _ = wish_for_slices_of(SLICE_NS);
    let mut stream: Option<Box<dyn Outlet>> = None;
    let (mut pause, mut out) = (PAUSE, Vec::with_capacity(2 * PIECE));
    let mut used_at = Instant::now();
    loop {
        out.clear();
        let mut queue = lane.queue.lock();
        queue.resting = stream;
        while queue.bytes == 0 && !queue.is_closed {
            lane.changed.wait(&mut queue);
        }
        stream = queue.resting.take();
        if queue.is_closed {
            return;
        }
        // The rest of a frame must use the same stream as its first fragments.
        let is_between_frames = queue.sent == 0;
        queue.take(&mut out);
        drop(queue);
        let before = std::mem::replace(&mut used_at, Instant::now());
        if is_between_frames && used_at - before >= IDLE && stream.as_deref().is_some_and(has_ended) {
            stream = None;
        }
        let was_open = stream.is_some();
        match send(dial, to, &mut stream, &out) {
            Ok(()) => pause = PAUSE,
            Err(error) => {
                tracing::debug!(node = %to, %error, "cannot send to a peer; its queued frames are dropped");
                stream = None;
                let mut queue = lane.queue.lock();
                // The queued frames are stale. Whatever is still needed will be sent again.
                queue.clear();
                // No backoff if the stream was open: a restarted node accepts a new connection at
                // once.
                if !was_open && !queue.is_closed {
                    lane.changed.wait_for(&mut queue, pause);
                    queue.clear();
                    pause = PAUSE_MAX.min(2 * pause);
                }
            }
        }
    }
}

fn send(dial: &dyn Dial, to: NodeId, stream: &mut Option<Box<dyn Outlet>>, bytes: &[u8]) -> io::Result<()> {
    let stream = match stream {
        Some(stream) => stream,
        none => none.insert(dial.dial(to)?),
    };
    stream.write_all(bytes)?;
    stream.flush()
}

impl Links {
    /// `may_overtake` says whether a frame may overtake earlier ones.
    pub fn new(dial: Arc<dyn Dial>, may_go_ahead: fn(&[u8]) -> bool) -> Links {
        Links { dial, may_go_ahead, lanes: Mutex::default(), inbox: Arc::default() }
    }

    /// Reads incoming streams on this executor, for as long as it runs. The same thread must
    /// [receive](PeerTransport::receive) the frames.
    pub fn read_on(&self, executor: &Rc<dyn Executor>) {
        executor.spawn(TaskClass::Foreground, Box::pin(Arc::clone(&self.inbox).read_all(Rc::clone(executor))));
    }

    /// Reads the frames that `from` sends over a connection, until it is closed or carries invalid
    /// data.
    pub fn take_from(&self, from: NodeId, socket: TcpStream, inlet: Box<dyn Inlet>) {
        self.inbox.accept(Accepted { from, socket, inlet });
    }

    fn lane(&self, to: NodeId) -> Option<Arc<Lane>> {
        let mut lanes = self.lanes.lock();
        if let Some(lane) = lanes.get(&to) {
            return Some(Arc::clone(lane));
        }
        let lane = Arc::<Lane>::default();
        let (dial, of_thread) = (Arc::clone(&self.dial), Arc::clone(&lane));
        let started = thread::Builder::new()
            .name(format!("corering-to-{to}"))
            .spawn(move || carry(&*dial, to, &of_thread))
            .inspect_err(|error| tracing::warn!(node = %to, %error, "cannot start the sender thread for a peer"));
        started.ok()?;
        lanes.insert(to, Arc::clone(&lane));
        Some(lane)
    }
}

impl Peers for Links {
    fn send(&self, to: NodeId, frame: Arc<[u8]>) -> Result<(), Full> {
        if frame.is_empty() || frame.len() > FRAME_LEN_MAX {
            return Err(Full);
        }
        let lane = self.lane(to).ok_or(Full)?;
        let goes_ahead = frame.len() <= PIECE && (self.may_go_ahead)(&frame);
        let mut queue = lane.queue.lock();
        if queue.send_at_once(&frame) {
            return Ok(());
        }
        // Priority frames are short, and may use twice the limit.
        if queue.bytes > WAITING_MAX * if goes_ahead { 2 } else { 1 } {
            return Err(Full);
        }
        queue.bytes += frame.len();
        let frames = if goes_ahead { &mut queue.ahead } else { &mut queue.in_order };
        frames.push_back(frame);
        drop(queue);
        lane.changed.notify_one();
        Ok(())
    }

    fn receive(&self) -> LocalFuture<'static, Arrived> {
        Box::pin(Arc::clone(&self.inbox).next())
    }
}

impl Drop for Links {
    fn drop(&mut self) {
        for lane in self.lanes.lock().values() {
            lane.queue.lock().is_closed = true;
            lane.changed.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::net::{Shutdown, TcpListener};

    use futures_lite::future::block_on;

    use super::pieces::frames_in;
    use super::*;
    use crate::host::Machine;

    /// Connects to a listener of this test, and records the streams.
    struct Local {
        address: std::net::SocketAddr,
        made: Mutex<Vec<TcpStream>>,
    }

    impl Outlet for TcpStream {
        fn socket(&self) -> &TcpStream {
            self
        }
    }

    struct Plain;

    impl Inlet for Plain {
        fn open(&mut self, received: &[u8], plain: &mut Vec<u8>) -> io::Result<()> {
            plain.extend_from_slice(received);
            Ok(())
        }
    }

    impl Dial for Local {
        fn dial(&self, _: NodeId) -> io::Result<Box<dyn Outlet>> {
            let stream = TcpStream::connect(self.address)?;
            self.made.lock().push(stream.try_clone()?);
            Ok(Box::new(stream))
        }
    }

    /// Two nodes, of which the second receives.
    fn pair() -> (Links, Arc<Links>, Arc<Local>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let dial = Arc::new(Local { address: listener.local_addr().unwrap(), made: Mutex::default() });
        let is_beat = |frame: &[u8]| frame[0] == b'b';
        let sender = Links::new(Arc::clone(&dial) as Arc<dyn Dial>, is_beat);
        let receiver = Arc::new(Links::new(Arc::clone(&dial) as Arc<dyn Dial>, is_beat));
        let links = Arc::clone(&receiver);
        let read = move |executor: Rc<dyn Executor>| -> LocalFuture<'static, ()> {
            links.read_on(&executor);
            Box::pin(std::future::pending())
        };
        let dir = tempfile::tempdir().unwrap();
        Machine::new(dir.path(), false).unwrap().start_thread("reader", read).unwrap().started().unwrap();
        let links = Arc::clone(&receiver);
        thread::spawn(move || {
            listener.incoming().for_each(|stream| links.take_from(NodeId(7), stream.unwrap(), Box::new(Plain)));
        });
        (sender, receiver, dial)
    }

    #[test]
    fn frames_of_every_length_arrive_whole_and_again_after_a_break() {
        let (sender, receiver, dial) = pair();
        for len in [1, PIECE - 1, PIECE, PIECE + 1, 3 * PIECE, FRAME_LEN_MAX] {
            let frame: Arc<[u8]> = (0..len).map(|at| (at % 251) as u8).collect();
            assert_eq!(sender.send(NodeId(1), Arc::clone(&frame)), Ok(()));
            assert_eq!(block_on(receiver.receive()), Arrived { from: NodeId(7), frame });
        }
        dial.made.lock()[0].shutdown(Shutdown::Both).unwrap();
        // Frames sent into the broken connection are lost.
        let arrived = thread::spawn(move || block_on(receiver.receive()));
        while !arrived.is_finished() {
            let _ = sender.send(NodeId(1), [9; 5].into());
            thread::sleep(Duration::from_millis(1));
        }
        assert_eq!(*arrived.join().unwrap().frame, [9; 5]);
        assert_eq!(dial.made.lock().len(), 2);
    }

    #[test]
    fn the_first_frame_to_a_node_that_was_restarted_arrives() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let dial = Arc::new(Local { address: listener.local_addr().unwrap(), made: Mutex::default() });
        let sender = Links::new(Arc::clone(&dial) as Arc<dyn Dial>, |_| true);
        listener.set_nonblocking(true).unwrap();
        for life in 0..2 {
            sender.send(NodeId(1), [life; 5].into()).unwrap();
            let began = Instant::now();
            let mut stream = loop {
                assert!(began.elapsed() < Duration::from_secs(30), "the frame was sent into the closed stream");
                match listener.accept() {
                    Ok((stream, _)) => break stream,
                    Err(_) => thread::sleep(IDLE),
                }
            };
            let mut bytes = [0; HEADER + 5];
            stream.read_exact(&mut bytes).unwrap();
            assert_eq!(*frames_in(&bytes, 1).unwrap()[0], [life; 5]);
            stream.shutdown(Shutdown::Both).unwrap();
            // Returns once the close has reached the sender.
            assert_eq!(dial.made.lock()[usize::from(life)].peek(&mut [0]).unwrap(), 0);
            thread::sleep(IDLE);
        }
    }

    #[test]
    fn a_beat_goes_ahead_of_what_waits_and_too_much_is_refused() {
        let mut queue = Queue::default();
        let frames: [Arc<[u8]>; 3] = [vec![b'x'; 2 * PIECE + 5].into(), b"after".as_slice().into(), [b'b'; 3].into()];
        queue.bytes = frames.iter().map(|frame| frame.len()).sum();
        queue.in_order.extend(frames[..2].iter().cloned());
        let mut stream = Vec::new();
        queue.take(&mut stream);
        queue.ahead.push_back(Arc::clone(&frames[2]));
        while queue.bytes > 0 {
            let mut out = Vec::new();
            queue.take(&mut out);
            stream.append(&mut out);
        }
        assert_eq!(frames_in(&stream, 1_000).unwrap(), [&frames[2], &frames[0], &frames[1]].map(Arc::clone));

        struct Nowhere;
        impl Dial for Nowhere {
            fn dial(&self, _: NodeId) -> io::Result<Box<dyn Outlet>> {
                thread::sleep(Duration::from_millis(200));
                Err(io::ErrorKind::ConnectionRefused.into())
            }
        }
        let alone = Links::new(Arc::new(Nowhere), |_| false);
        let long: Arc<[u8]> = vec![0; FRAME_LEN_MAX / 4].into();
        let taken = (0..20).take_while(|_| alone.send(NodeId(1), Arc::clone(&long)).is_ok()).count();
        assert!((2..=4).contains(&taken), "{taken} frames of 4 MiB");
    }
}
