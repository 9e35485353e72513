//! Frames between nodes over streams of bytes, such as TCP connections.
//!
//! Guards: the promise of [`Peers`]. A frame that may come out of order goes ahead of long ones, so a beat never waits behind megabytes.
//! A stream that ended while it was idle is replaced before the next frame. Followers talk to each other only in elections, and each frame that
//! they lose costs another election.
//! Crash leaves: frames that were lost. The other end drops the frame that it had in part.
//! Does not: know the other end of a stream, or hide its bytes. [`Dial`] does both.
//!
//! A stream carries frames in one direction, in pieces:
//!
//! ```text
//!  0     4      5   8     12
//!  | len | kind | 0 | crc | bytes: len ...
//! ```
//!
//! `kind`: 1 a whole frame, 2 a part that more follow, 3 the last part. `crc` covers everything else. Whole frames may come between parts.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::LocalFuture;
use super::host::sys::wish_for_slices_of;
use super::peers::{Arrived, FRAME_LEN_MAX, Full, NodeId, Peers};
use crate::event::Event;

/// A longer frame goes in parts of this length.
const PIECE: usize = 64 << 10;
const HEADER: usize = 12;
const WHOLE: u8 = 1;
const PART: u8 = 2;
const LAST: u8 = 3;
/// Bytes that may wait for one node before a frame is refused.
const WAITING_MAX: usize = 8 << 20;
/// Received bytes that may wait to be taken. Then streams are not read, which holds their senders up.
const ARRIVED_MAX: usize = 32 << 20;
/// Between two attempts to reach a node.
const PAUSE: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(320);
/// A stream that was idle for so long is checked before its next frame. Busy streams are spared the system call.
const IDLE: Duration = Duration::from_millis(10);

/// A socket that is ready for writing takes a frame of this length without making its sender wait.
const AT_ONCE_MAX: usize = 8 << 10;

/// These threads work for microseconds and wait: the scheduler lets those go first that wish for short slices.
const SLICE_NS: u64 = 100_000;

/// The sending end of a stream of frames.
pub trait Outlet: Write + Send {
    /// The connection below it. The other end sends nothing there.
    fn socket(&self) -> &TcpStream;
}

/// Whether the other end has closed the stream. A write would not tell: the first one behind the end succeeds, and is lost.
fn has_ended(stream: &(dyn Outlet + 'static)) -> bool {
    readiness(stream).intersects(PollFlags::IN | PollFlags::ERR | PollFlags::HUP)
}

fn readiness(stream: &dyn Outlet) -> PollFlags {
    let mut asked = [PollFd::new(stream.socket(), PollFlags::IN | PollFlags::OUT)];
    poll(&mut asked, Some(&Timespec { tv_sec: 0, tv_nsec: 0 })).map_or(PollFlags::empty(), |_| asked[0].revents())
}

/// Makes streams to other nodes.
pub trait Dial: Send + Sync {
    /// A stream that carries frames to that node. Blocks, for a second at most.
    fn dial(&self, to: NodeId) -> io::Result<Box<dyn Outlet>>;
}

/// One node's streams. There is a thread for each node that it sends to, for frames that cannot leave at once. Whoever accepts streams gives threads for those that arrive.
pub struct Links {
    shared: Arc<Shared>,
}

struct Shared {
    dial: Arc<dyn Dial>,
    may_go_ahead: fn(&[u8]) -> bool,
    lanes: Mutex<BTreeMap<NodeId, Arc<Lane>>>,
    inbox: Mutex<Inbox>,
    came: Event,
    taken: Condvar,
}

#[derive(Default)]
struct Inbox {
    frames: VecDeque<Arrived>,
    bytes: usize,
    is_closed: bool,
}

/// What waits to be sent to one node.
#[derive(Default)]
struct Lane {
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Default)]
struct Queue {
    /// Frames that may go ahead of the others.
    ahead: VecDeque<Arc<[u8]>>,
    in_order: VecDeque<Arc<[u8]>>,
    /// Bytes of the first frame in order that have left.
    sent: usize,
    bytes: usize,
    /// The stream, while the lane's thread has nothing to send.
    resting: Option<Box<dyn Outlet>>,
    is_closed: bool,
}

fn put_piece(out: &mut Vec<u8>, kind: u8, bytes: &[u8]) {
    let start = out.len();
    out.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
    out.extend_from_slice(&[kind, 0, 0, 0]);
    let mut crc = crc32fast::Hasher::new();
    crc.update(&out[start..]);
    crc.update(bytes);
    out.extend_from_slice(&crc.finalize().to_le_bytes());
    out.extend_from_slice(bytes);
}

impl Queue {
    fn clear(&mut self) {
        *self = Queue { is_closed: self.is_closed, ..Queue::default() };
    }

    /// Send a frame in this thread, if that takes no waiting and none is before it. To wake the lane's thread takes longer.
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

    /// Move what is to be sent next to `out`, about a piece.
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

/// Send what comes for a node, over one stream after the other, until the lane is closed.
fn carry(dial: &dyn Dial, to: NodeId, lane: &Lane) {
    // Without it beats may come later on a busy machine.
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
        // The rest of a frame must not go to another stream than its first parts.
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
                tracing::debug!(node = %to, %error, "frames to a node are lost");
                stream = None;
                let mut queue = lane.queue.lock();
                // They say what was true before. What is still needed is sent again.
                queue.clear();
                // A node that began anew answers at once.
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
    /// `may_go_ahead` says of a frame whether it may overtake others.
    pub fn new(dial: Arc<dyn Dial>, may_go_ahead: fn(&[u8]) -> bool) -> Links {
        let shared = Shared {
            dial,
            may_go_ahead,
            lanes: Mutex::default(),
            inbox: Mutex::default(),
            came: Event::default(),
            taken: Condvar::new(),
        };
        Links { shared: Arc::new(shared) }
    }

    /// Take the frames that `from` sends over a stream, to its end. Bytes that are no frames end it with an error.
    pub fn take_from(&self, from: NodeId, stream: &mut dyn Read) -> io::Result<()> {
        let _ = wish_for_slices_of(SLICE_NS);
        let mut parts = Vec::new();
        while let Some(frame) = read_frame(stream, &mut parts)? {
            let mut inbox = self.shared.inbox.lock();
            while inbox.bytes > ARRIVED_MAX && !inbox.is_closed {
                self.shared.taken.wait(&mut inbox);
            }
            if inbox.is_closed {
                return Ok(());
            }
            inbox.bytes += frame.len();
            inbox.frames.push_back(Arrived { from, frame });
            drop(inbox);
            self.shared.came.set();
        }
        Ok(())
    }

    fn lane(&self, to: NodeId) -> Option<Arc<Lane>> {
        let mut lanes = self.shared.lanes.lock();
        if let Some(lane) = lanes.get(&to) {
            return Some(Arc::clone(lane));
        }
        let lane = Arc::<Lane>::default();
        let (dial, of_thread) = (Arc::clone(&self.shared.dial), Arc::clone(&lane));
        let started = thread::Builder::new()
            .name(format!("corering-to-{to}"))
            .spawn(move || carry(&*dial, to, &of_thread))
            .inspect_err(|error| tracing::warn!(node = %to, %error, "no thread to send to a node"));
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
        let goes_ahead = frame.len() <= PIECE && (self.shared.may_go_ahead)(&frame);
        let mut queue = lane.queue.lock();
        if queue.send_at_once(&frame) {
            return Ok(());
        }
        // Frames that go ahead are short: they have as much room again.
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
        let shared = Arc::clone(&self.shared);
        Box::pin(async move {
            loop {
                {
                    let mut inbox = shared.inbox.lock();
                    if let Some(arrived) = inbox.frames.pop_front() {
                        let was_full = inbox.bytes > ARRIVED_MAX;
                        inbox.bytes -= arrived.frame.len();
                        if was_full {
                            shared.taken.notify_all();
                        }
                        return arrived;
                    }
                }
                shared.came.wait().await;
            }
        })
    }
}

impl Drop for Links {
    fn drop(&mut self) {
        for lane in self.shared.lanes.lock().values() {
            lane.queue.lock().is_closed = true;
            lane.changed.notify_all();
        }
        self.shared.inbox.lock().is_closed = true;
        self.shared.taken.notify_all();
    }
}

/// The next frame of a stream; `None` at its end. `parts` keeps a frame of which more follows.
fn read_frame(stream: &mut dyn Read, parts: &mut Vec<u8>) -> io::Result<Option<Arc<[u8]>>> {
    let wrong = |what: &str| Err(io::Error::new(io::ErrorKind::InvalidData, what.to_owned()));
    loop {
        let mut header = [0; HEADER];
        if stream.read(&mut header[..1])? == 0 {
            return Ok(None);
        }
        stream.read_exact(&mut header[1..])?;
        let [a, b, c, d, kind, ..] = header;
        let len = u32::from_le_bytes([a, b, c, d]) as usize;
        if !(1..=PIECE).contains(&len) || !(WHOLE..=LAST).contains(&kind) || parts.len() + len > FRAME_LEN_MAX {
            return wrong("these bytes are no frame");
        }
        let mut bytes = vec![0; len];
        stream.read_exact(&mut bytes)?;
        let mut crc = crc32fast::Hasher::new();
        crc.update(&header[..8]);
        crc.update(&bytes);
        if header[8..] != crc.finalize().to_le_bytes() {
            return wrong("a frame does not check");
        }
        match kind {
            WHOLE => return Ok(Some(bytes.into())),
            PART => parts.append(&mut bytes),
            _ => {
                parts.append(&mut bytes);
                return Ok(Some(std::mem::take(parts).into()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Shutdown, TcpListener};

    use futures_lite::future::block_on;

    use super::*;

    /// Dials a listener of this test, and remembers the streams.
    struct Local {
        address: std::net::SocketAddr,
        made: Mutex<Vec<TcpStream>>,
    }

    impl Outlet for TcpStream {
        fn socket(&self) -> &TcpStream {
            self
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
        thread::spawn(move || {
            for stream in listener.incoming() {
                let links = Arc::clone(&links);
                thread::spawn(move || links.take_from(NodeId(7), &mut stream.unwrap()));
            }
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
        // What is sent into the broken connection is lost.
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
                assert!(began.elapsed() < Duration::from_secs(30), "the frame went into the stream that had ended");
                match listener.accept() {
                    Ok((stream, _)) => break stream,
                    Err(_) => thread::sleep(IDLE),
                }
            };
            assert_eq!(*read_frame(&mut stream, &mut Vec::new()).unwrap().unwrap(), [life; 5]);
            stream.shutdown(Shutdown::Both).unwrap();
            // Returns once the end has reached the sender.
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
        let (mut stream, mut parts) = (&stream[..], Vec::new());
        let order: Vec<_> = std::iter::from_fn(|| read_frame(&mut stream, &mut parts).unwrap()).collect();
        assert_eq!(order, [&frames[2], &frames[0], &frames[1]].map(Arc::clone));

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

    #[test]
    fn bytes_that_are_no_frames_are_refused_at_once() {
        let mut stream = Vec::new();
        put_piece(&mut stream, WHOLE, b"hello");
        assert_eq!(stream[..8], [5, 0, 0, 0, 1, 0, 0, 0]);
        let read = |bytes: &[u8]| read_frame(&mut &bytes[..], &mut Vec::new());
        assert_eq!(read(&stream).unwrap().as_deref(), Some(b"hello".as_slice()));
        assert!(read(b"").unwrap().is_none());
        assert!(read(b"GET / HTTP/1.1\r\n\r\n").is_err());
        for bit in 0..stream.len() * 8 {
            let mut flipped = stream.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(read(&flipped).is_err(), "bit {bit}");
        }
        for len in 1..stream.len() {
            assert!(read(&stream[..len]).is_err(), "cut to {len}");
        }
    }
}
