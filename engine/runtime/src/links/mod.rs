//! The peer transport: carries frames between nodes over byte streams, such as TCP connections.
//!
//! Guards: the contract of [`PeerTransport`]. A frame that may be reordered overtakes long ones in
//! the send queue. It cannot do so in the socket buffers, so a second stream repeats the heartbeats
//! while the first carries bulk data. That ends if the first stalls, so that elections notice it.
//! A stream that was closed while idle is replaced before the next frame: followers talk to each
//! other only during elections, and each frame that they lose costs another election.
//! Crash leaves: lost frames. The receiver drops a partial frame.
//! Does not: authenticate the peer or encrypt the stream. [`Dial`] does both.

mod fragments;
mod inbox;

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Write};
use std::net::TcpStream;
use std::rc::Rc;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use self::fragments::{FRAGMENT_LEN, HEADER_LEN, LAST, PART, WHOLE, put_fragment};
pub use self::inbox::Decryptor;
use self::inbox::{AcceptedStream, Inbox};
use super::host::sys::request_time_slice;
use super::peers::{FRAME_LEN_MAX, NodeId, PeerTransport, ReceivedFrame, SendQueueFull};
use super::{Executor, LocalFuture, TaskClass};

/// The number of bytes that may be queued for one node before frames are rejected.
const QUEUED_BYTES_MAX: usize = 8 << 20;
/// The backoff between attempts to connect to a node.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(320);
/// A stream that was idle for this long is checked before its next frame. Busy streams avoid the
/// system call.
const IDLE: Duration = Duration::from_millis(10);
/// For how long after its write bulk data may still be in the socket buffers.
const BULK_DRAIN: Duration = Duration::from_secs(2);

/// A writable socket accepts a frame of this length without blocking.
const INLINE_SEND_MAX: usize = 8 << 10;

/// Sender threads run for microseconds at a time. The scheduler prefers threads that request short
/// time slices.
const SLICE_NS: u64 = 100_000;

/// The sending end of a stream of frames.
pub trait OutboundStream: Write + Send {
    /// The underlying connection. The peer sends nothing on it.
    fn socket(&self) -> &TcpStream;
}

/// Whether the peer has closed the stream. A write would not show that: the first one after the
/// close succeeds, and is lost.
fn is_closed_by_peer(stream: &(dyn OutboundStream + 'static)) -> bool {
    readiness(stream).intersects(PollFlags::IN | PollFlags::ERR | PollFlags::HUP)
}

fn readiness(stream: &dyn OutboundStream) -> PollFlags {
    let mut poll_fds = [PollFd::new(stream.socket(), PollFlags::IN | PollFlags::OUT)];
    poll(&mut poll_fds, Some(&Timespec { tv_sec: 0, tv_nsec: 0 })).map_or(PollFlags::empty(), |_| poll_fds[0].revents())
}

/// Connects to other nodes.
pub trait Dial: Send + Sync {
    /// Opens a stream for frames to that node. Blocks for at most a second.
    fn dial(&self, to: NodeId) -> io::Result<Box<dyn OutboundStream>>;
}

/// One node's streams to its peers. Each stream has a sender thread, for frames that cannot be sent
/// inline.
pub struct PeerLinks {
    dial: Arc<dyn Dial>,
    may_overtake: fn(&[u8]) -> bool,
    is_heartbeat: fn(&[u8]) -> bool,
    lanes: Mutex<BTreeMap<(NodeId, Traffic), Arc<Lane>>>,
    inbox: Arc<Inbox>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Traffic {
    All,
    Heartbeats,
}

/// The send queue of one stream, with the condition variable that wakes its thread.
#[derive(Default)]
struct Lane {
    queue: Mutex<SendQueue>,
    changed: Condvar,
}

impl Lane {
    fn carries_bulk(&self) -> bool {
        self.queue.lock().bulk_sent_at.is_some_and(|at| at.elapsed() < BULK_DRAIN)
    }

    fn send(&self, frame: Arc<[u8]>, is_priority: bool) -> Result<(), SendQueueFull> {
        let mut queue = self.queue.lock();
        if queue.try_send_inline(&frame) {
            return Ok(());
        }
        // Priority frames are short, and may use twice the limit.
        if queue.bytes > QUEUED_BYTES_MAX * if is_priority { 2 } else { 1 } {
            return Err(SendQueueFull);
        }
        queue.bytes += frame.len();
        let frames = if is_priority { &mut queue.priority } else { &mut queue.ordered };
        frames.push_back(frame);
        drop(queue);
        self.changed.notify_one();
        Ok(())
    }
}

#[derive(Default)]
struct SendQueue {
    /// Frames that may overtake the others.
    priority: VecDeque<Arc<[u8]>>,
    ordered: VecDeque<Arc<[u8]>>,
    /// How many bytes of the first ordered frame have been sent.
    sent: usize,
    bytes: usize,
    /// When the sender thread last had a whole fragment to write.
    bulk_sent_at: Option<Instant>,
    /// The stream, while the sender thread is idle.
    idle_stream: Option<Box<dyn OutboundStream>>,
    is_closed: bool,
}

impl SendQueue {
    fn clear(&mut self) {
        *self = SendQueue { is_closed: self.is_closed, ..SendQueue::default() };
    }

    /// Sends a frame on the calling thread, if that cannot block and nothing is queued. Waking the
    /// sender thread takes longer.
    fn try_send_inline(&mut self, frame: &[u8]) -> bool {
        let is_next = self.bytes == 0 && frame.len() <= INLINE_SEND_MAX;
        let Some(stream) =
            self.idle_stream.as_mut().filter(|stream| is_next && readiness(&***stream) == PollFlags::OUT)
        else {
            return false;
        };
        let mut out = Vec::with_capacity(HEADER_LEN + frame.len());
        put_fragment(&mut out, WHOLE, frame);
        if stream.write_all(&out).and_then(|()| stream.flush()).is_err() {
            self.idle_stream = None;
        }
        self.idle_stream.is_some()
    }

    /// Moves the next data to send to `out`, about one fragment.
    fn take_next(&mut self, out: &mut Vec<u8>) {
        while let Some(frame) = self.priority.pop_front() {
            self.bytes -= frame.len();
            put_fragment(out, WHOLE, &frame);
        }
        while out.len() < FRAGMENT_LEN
            && let Some(frame) = self.ordered.front()
        {
            let rest = &frame[self.sent..];
            let kind = match (self.sent, rest.len() <= FRAGMENT_LEN) {
                (0, true) => WHOLE,
                (_, true) => LAST,
                (_, false) => PART,
            };
            let fragment = &rest[..rest.len().min(FRAGMENT_LEN)];
            put_fragment(out, kind, fragment);
            if kind == PART {
                self.sent += fragment.len();
            } else {
                self.bytes -= frame.len();
                self.sent = 0;
                self.ordered.pop_front();
            }
        }
    }
}

/// The sender thread of one stream. It sends queued frames and reconnects as needed, until the lane
/// is closed.
fn run_sender(dial: &dyn Dial, to: NodeId, lane: &Lane) {
    // Without this, heartbeats may be delayed on a busy machine.
    let _ = request_time_slice(SLICE_NS);
    let mut stream: Option<Box<dyn OutboundStream>> = None;
    let (mut backoff, mut out) = (BACKOFF_MIN, Vec::with_capacity(2 * FRAGMENT_LEN));
    let mut used_at = Instant::now();
    loop {
        out.clear();
        let mut queue = lane.queue.lock();
        queue.idle_stream = stream;
        while queue.bytes == 0 && !queue.is_closed {
            lane.changed.wait(&mut queue);
        }
        stream = queue.idle_stream.take();
        if queue.is_closed {
            return;
        }
        // The rest of a frame must use the same stream as its first fragments.
        let is_between_frames = queue.sent == 0;
        queue.take_next(&mut out);
        let before = std::mem::replace(&mut used_at, Instant::now());
        if out.len() >= FRAGMENT_LEN {
            queue.bulk_sent_at = Some(used_at);
        }
        drop(queue);
        if is_between_frames && used_at - before >= IDLE && stream.as_deref().is_some_and(is_closed_by_peer) {
            stream = None;
        }
        let was_open = stream.is_some();
        match send(dial, to, &mut stream, &out) {
            Ok(()) => backoff = BACKOFF_MIN,
            Err(error) => {
                tracing::debug!(node = %to, %error, "cannot send to a peer; its queued frames are dropped");
                stream = None;
                let mut queue = lane.queue.lock();
                // The queued frames are stale. Whatever is still needed will be sent again.
                queue.clear();
                // No backoff if the stream was open: a restarted node accepts a new connection at
                // once.
                if !was_open && !queue.is_closed {
                    lane.changed.wait_for(&mut queue, backoff);
                    queue.clear();
                    backoff = BACKOFF_MAX.min(2 * backoff);
                }
            }
        }
    }
}

fn send(dial: &dyn Dial, to: NodeId, stream: &mut Option<Box<dyn OutboundStream>>, bytes: &[u8]) -> io::Result<()> {
    let stream = match stream {
        Some(stream) => stream,
        none => none.insert(dial.dial(to)?),
    };
    stream.write_all(bytes)?;
    stream.flush()
}

impl PeerLinks {
    /// `may_overtake` says whether a frame may overtake earlier ones.
    pub fn new(dial: Arc<dyn Dial>, may_overtake: fn(&[u8]) -> bool) -> PeerLinks {
        PeerLinks { dial, may_overtake, is_heartbeat: |_| false, lanes: Mutex::default(), inbox: Arc::default() }
    }

    /// Names the frames that must not wait behind bulk data. They may arrive twice.
    #[must_use]
    pub fn with_heartbeats(mut self, is_heartbeat: fn(&[u8]) -> bool) -> PeerLinks {
        self.is_heartbeat = is_heartbeat;
        self
    }

    /// Reads incoming streams on this executor, for as long as it runs. The same thread must
    /// [receive](PeerTransport::receive) the frames.
    pub fn spawn_reader(&self, executor: &Rc<dyn Executor>) {
        executor.spawn(TaskClass::Foreground, Box::pin(Arc::clone(&self.inbox).read_all(Rc::clone(executor))));
    }

    /// Reads the frames that `from` sends over a connection, until it is closed or carries invalid
    /// data.
    pub fn accept(&self, from: NodeId, socket: TcpStream, inlet: Box<dyn Decryptor>) {
        self.inbox.accept(AcceptedStream { from, socket, decryptor: inlet });
    }

    fn lane(&self, to: NodeId, traffic: Traffic) -> Option<Arc<Lane>> {
        let mut lanes = self.lanes.lock();
        if let Some(lane) = lanes.get(&(to, traffic)) {
            return Some(Arc::clone(lane));
        }
        let lane = Arc::<Lane>::default();
        let (dial, thread_lane) = (Arc::clone(&self.dial), Arc::clone(&lane));
        let started = thread::Builder::new()
            .name(format!("corering-to-{to}"))
            .spawn(move || run_sender(&*dial, to, &thread_lane))
            .inspect_err(|error| tracing::warn!(node = %to, %error, "cannot start the sender thread for a peer"));
        started.ok()?;
        lanes.insert((to, traffic), Arc::clone(&lane));
        Some(lane)
    }
}

impl PeerTransport for PeerLinks {
    fn send(&self, to: NodeId, frame: Arc<[u8]>) -> Result<(), SendQueueFull> {
        if frame.is_empty() || frame.len() > FRAME_LEN_MAX {
            return Err(SendQueueFull);
        }
        let lane = self.lane(to, Traffic::All).ok_or(SendQueueFull)?;
        let is_priority = frame.len() <= FRAGMENT_LEN && (self.may_overtake)(&frame);
        if (self.is_heartbeat)(&frame)
            && lane.carries_bulk()
            && let Some(second) = self.lane(to, Traffic::Heartbeats)
        {
            // The first stream still gets it, because this one may be unable to connect.
            let _ = second.send(Arc::clone(&frame), is_priority);
        }
        lane.send(frame, is_priority)
    }

    fn receive(&self) -> LocalFuture<'static, ReceivedFrame> {
        Box::pin(Arc::clone(&self.inbox).next())
    }
}

impl Drop for PeerLinks {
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

    use super::fragments::frames_in;
    use super::*;
    use crate::host::Machine;

    /// Connects to a listener of this test, and records the streams.
    struct LocalDialer {
        address: std::net::SocketAddr,
        streams: Mutex<Vec<TcpStream>>,
    }

    impl OutboundStream for TcpStream {
        fn socket(&self) -> &TcpStream {
            self
        }
    }

    struct Plain;

    impl Decryptor for Plain {
        fn decrypt(&mut self, received: &[u8], plain: &mut Vec<u8>) -> io::Result<()> {
            plain.extend_from_slice(received);
            Ok(())
        }
    }

    impl Dial for LocalDialer {
        fn dial(&self, _: NodeId) -> io::Result<Box<dyn OutboundStream>> {
            let stream = TcpStream::connect(self.address)?;
            self.streams.lock().push(stream.try_clone()?);
            Ok(Box::new(stream))
        }
    }

    /// Two nodes, of which the second receives.
    fn pair() -> (PeerLinks, Arc<PeerLinks>, Arc<LocalDialer>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let dial = Arc::new(LocalDialer { address: listener.local_addr().unwrap(), streams: Mutex::default() });
        let is_heartbeat = |frame: &[u8]| frame[0] == b'b';
        let sender = PeerLinks::new(Arc::clone(&dial) as Arc<dyn Dial>, is_heartbeat);
        let receiver = Arc::new(PeerLinks::new(Arc::clone(&dial) as Arc<dyn Dial>, is_heartbeat));
        let links = Arc::clone(&receiver);
        let read = move |executor: Rc<dyn Executor>| -> LocalFuture<'static, ()> {
            links.spawn_reader(&executor);
            Box::pin(std::future::pending())
        };
        let dir = tempfile::tempdir().unwrap();
        Machine::new(dir.path(), false).unwrap().start_thread("reader", read).unwrap().started().unwrap();
        let links = Arc::clone(&receiver);
        thread::spawn(move || {
            listener.incoming().for_each(|stream| links.accept(NodeId(7), stream.unwrap(), Box::new(Plain)));
        });
        (sender, receiver, dial)
    }

    #[test]
    fn frames_of_every_length_arrive_intact_and_resume_after_a_disconnect() {
        let (sender, receiver, dial) = pair();
        for len in [1, FRAGMENT_LEN - 1, FRAGMENT_LEN, FRAGMENT_LEN + 1, 3 * FRAGMENT_LEN, FRAME_LEN_MAX] {
            let frame: Arc<[u8]> = (0..len).map(|at| (at % 251) as u8).collect();
            assert_eq!(sender.send(NodeId(1), Arc::clone(&frame)), Ok(()));
            assert_eq!(block_on(receiver.receive()), ReceivedFrame { from: NodeId(7), frame });
        }
        dial.streams.lock()[0].shutdown(Shutdown::Both).unwrap();
        // Frames sent into the broken connection are lost.
        let arrived = thread::spawn(move || block_on(receiver.receive()));
        while !arrived.is_finished() {
            let _ = sender.send(NodeId(1), [9; 5].into());
            thread::sleep(Duration::from_millis(1));
        }
        assert_eq!(*arrived.join().unwrap().frame, [9; 5]);
        assert_eq!(dial.streams.lock().len(), 2);
    }

    #[test]
    fn the_first_frame_to_a_node_that_was_restarted_arrives() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let dial = Arc::new(LocalDialer { address: listener.local_addr().unwrap(), streams: Mutex::default() });
        let sender = PeerLinks::new(Arc::clone(&dial) as Arc<dyn Dial>, |_| true);
        listener.set_nonblocking(true).unwrap();
        for round in 0..2 {
            sender.send(NodeId(1), [round; 5].into()).unwrap();
            let started_at = Instant::now();
            let mut stream = loop {
                assert!(started_at.elapsed() < Duration::from_secs(30), "the frame was sent into the closed stream");
                match listener.accept() {
                    Ok((stream, _)) => break stream,
                    Err(_) => thread::sleep(IDLE),
                }
            };
            let mut bytes = [0; HEADER_LEN + 5];
            stream.read_exact(&mut bytes).unwrap();
            assert_eq!(*frames_in(&bytes, 1).unwrap()[0], [round; 5]);
            stream.shutdown(Shutdown::Both).unwrap();
            // Returns once the close has reached the sender.
            assert_eq!(dial.streams.lock()[usize::from(round)].peek(&mut [0]).unwrap(), 0);
            thread::sleep(IDLE);
        }
    }

    #[test]
    fn heartbeats_pass_bulk_data_in_the_socket_until_that_stream_stalls() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        socket2::SockRef::from(&listener).set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        let dial = Arc::new(LocalDialer { address: listener.local_addr().unwrap(), streams: Mutex::default() });
        let sender = PeerLinks::new(dial, |frame| frame[0] != b'x').with_heartbeats(|frame| frame[0] == b'b');
        let send = |frame: &[u8]| sender.send(NodeId(1), frame.into()).unwrap();
        let next_frame = |stream: &mut TcpStream| {
            let mut bytes = [0; HEADER_LEN + 2];
            stream.read_exact(&mut bytes).unwrap();
            frames_in(&bytes, 1).unwrap()[0].to_vec()
        };
        send(b"b1");
        let (mut first, _) = listener.accept().unwrap();
        assert_eq!(next_frame(&mut first), b"b1");

        send(&vec![b'x'; FRAME_LEN_MAX - FRAGMENT_LEN]);
        first.peek(&mut [0]).unwrap();
        send(b"v1");
        send(b"b2");
        let (mut second, _) = listener.accept().unwrap();
        assert_eq!(next_frame(&mut second), b"b2");

        while sender.lane(NodeId(1), Traffic::All).unwrap().carries_bulk() {
            thread::sleep(IDLE);
        }
        send(b"b3");
        thread::sleep(IDLE);
        second.set_nonblocking(true).unwrap();
        assert_eq!(second.read(&mut [0]).unwrap_err().kind(), io::ErrorKind::WouldBlock);
    }

    #[test]
    fn a_heartbeat_overtakes_queued_frames_and_a_full_queue_rejects() {
        let mut queue = SendQueue::default();
        let frames: [Arc<[u8]>; 3] =
            [vec![b'x'; 2 * FRAGMENT_LEN + 5].into(), b"after".as_slice().into(), [b'b'; 3].into()];
        queue.bytes = frames.iter().map(|frame| frame.len()).sum();
        queue.ordered.extend(frames[..2].iter().cloned());
        let mut stream = Vec::new();
        queue.take_next(&mut stream);
        queue.priority.push_back(Arc::clone(&frames[2]));
        while queue.bytes > 0 {
            let mut out = Vec::new();
            queue.take_next(&mut out);
            stream.append(&mut out);
        }
        assert_eq!(frames_in(&stream, 1_000).unwrap(), [&frames[2], &frames[0], &frames[1]].map(Arc::clone));

        struct UnreachableDialer;
        impl Dial for UnreachableDialer {
            fn dial(&self, _: NodeId) -> io::Result<Box<dyn OutboundStream>> {
                thread::sleep(Duration::from_millis(200));
                Err(io::ErrorKind::ConnectionRefused.into())
            }
        }
        let alone = PeerLinks::new(Arc::new(UnreachableDialer), |_| false);
        let long: Arc<[u8]> = vec![0; FRAME_LEN_MAX / 4].into();
        let taken = (0..20).take_while(|_| alone.send(NodeId(1), Arc::clone(&long)).is_ok()).count();
        assert!((2..=4).contains(&taken), "{taken} frames of 4 MiB");
    }
}
