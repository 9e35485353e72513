//! A stand-in for Raft in which the test appoints the leader. Each node keeps the replicated log on
//! its disk, and entries are resent until they arrive.
//!
//! The appointed leader has the most up-to-date log of a quorum of live nodes, as after an
//! election. All nodes learn of it at the same moment.

use std::path::Path;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use corering_engine::canary::{Canary, planted};
use corering_engine::pending::{Completer, Pending, pending};
use corering_engine::raft::{CopyId, Event, Group, Hold, Index, Members, Place, Refused, Status, Term};
use corering_engine::runtime::peers::{Arrived, NodeId, Peers};
use corering_engine::runtime::{
    AlignedBuf, BLOCK, Executor, File, Fs, Host, IoBuf, IoOp, LocalFuture, OpenMode, TaskClass,
};
use futures_lite::future::or;
use parking_lot::Mutex;

pub const NODES: usize = 3;
const MAJORITY: usize = NODES / 2 + 1;
/// Limits on the entries sent ahead of a follower's match index, and on uncommitted entries.
const AHEAD: u64 = 8;
const WAITING_MAX: u64 = 32;
const AGAIN: Duration = Duration::from_millis(2);
const FILE: &str = "entries";
const FILE_BYTES: u64 = 64 << 20;
const HEADER_LEN: usize = 24;

/// State shared between the test and its nodes: the appointed leader, and each node's log position.
#[derive(Default)]
pub struct Board {
    pub term: u64,
    pub leader: Option<usize>,
    /// The term and index of the last durable entry of each live node.
    pub last: [Option<(u64, u64)>; NODES],
    /// The index through which each replica has compacted its log.
    gone: [u64; NODES],
}

impl Board {
    /// Marks a node as crashed. A restarted leader can lead only in a new term, because its disk
    /// may lack entries that it sent.
    pub fn dies(&mut self, at: usize) {
        self.last[at] = None;
        self.leader.take_if(|leader| *leader == at);
    }

    /// Appoints the node with the most up-to-date log, if a quorum is live. A live leader stays
    /// unless `deposed` is set.
    pub fn elect(&mut self, deposed: bool) -> bool {
        let old = self.leader.filter(|at| self.last[*at].is_some());
        let living = (0..NODES).filter_map(|at| Some((self.last[at]?, at)));
        if (old.is_some() && !deposed) || living.clone().count() < MAJORITY {
            return false;
        }
        let furthest = living.clone().map(|(last, _)| last).max();
        let able = living.filter(|(last, _)| Some(*last) == furthest).map(|(_, at)| at);
        // Prefer a node other than the previous leader.
        self.leader = able.max_by_key(|at| (Some(*at) != old, *at));
        self.term += 1;
        true
    }
}

struct Entry {
    term: u64,
    bytes: Arc<[u8]>,
    /// The entry's end offset in the file.
    end: u64,
}

#[derive(Default)]
struct State {
    term: u64,
    leads: bool,
    /// The entry with index 1 comes first.
    log: Vec<Entry>,
    /// Number of entries on disk.
    written: u64,
    /// Number of times that the log's tail was truncated.
    cuts: u64,
    /// Number of entries known to match the log of this term's leader.
    matched: u64,
    agreed: u64,
    /// The commit index last reported to the leader's replica.
    told: u64,
    /// The first entry of the leader's own term. The replica does not lead until that entry is
    /// committed.
    first: Option<u64>,
    lost: Option<u64>,
    /// Each follower's match index, and the next index to send to it.
    have: [u64; NODES],
    next: [u64; NODES],
    waiting: Vec<Completer<()>>,
}

impl State {
    fn last(&self) -> u64 {
        self.log.len() as u64
    }

    fn term_of(&self, index: u64) -> u64 {
        index.checked_sub(1).and_then(|at| self.log.get(at as usize)).map_or(0, |entry| entry.term)
    }

    fn end_of(&self, index: u64) -> u64 {
        index.checked_sub(1).map_or(0, |at| self.log[at as usize].end)
    }

    fn push(&mut self, term: u64, bytes: Arc<[u8]>) {
        let end = self.end_of(self.last()) + record_len(bytes.len()) as u64;
        self.log.push(Entry { term, bytes, end });
    }

    fn wake(&mut self) {
        self.waiting.drain(..).for_each(|waiting| waiting.complete(Ok(())));
    }

    fn wait(&mut self) -> Pending<()> {
        let (waiting, woken) = pending(None);
        self.waiting.push(waiting);
        woken
    }

    /// Advances the commit index to what a quorum has, if that entry is of the current term.
    fn count(&mut self) {
        let mut have = self.have;
        have.sort_unstable();
        let agreed = have[NODES - MAJORITY];
        if self.leads && agreed > self.agreed && self.term_of(agreed) == self.term {
            self.agreed = agreed;
        }
    }
}

fn record_len(len: usize) -> usize {
    (HEADER_LEN + len).next_multiple_of(BLOCK)
}

/// One node of the group.
pub struct SetGroup {
    this: Weak<SetGroup>,
    me: usize,
    board: Arc<Mutex<Board>>,
    peers: Arc<dyn Peers>,
    file: Arc<dyn File>,
    state: Mutex<State>,
}

impl SetGroup {
    /// Recovers the log and joins the group.
    pub fn open(
        host: &Arc<dyn Host>,
        me: usize,
        peers: Arc<dyn Peers>,
        board: Arc<Mutex<Board>>,
        executor: Rc<dyn Executor>,
    ) -> Arc<SetGroup> {
        let fs = host.fs_at(Path::new("group")).unwrap();
        let mut state = State::default();
        let file = open_file(&fs, &mut state);
        state.written = state.last();
        let state = Mutex::new(state);
        let group = Arc::new_cyclic(|this| SetGroup { this: Weak::clone(this), me, board, peers, file, state });
        group.show();
        for task in [SetGroup::write, SetGroup::send, SetGroup::receive, SetGroup::remind] {
            executor.spawn(TaskClass::Foreground, task(Arc::clone(&group), Rc::clone(&executor)));
        }
        group
    }

    /// Publishes the last durable entry, by which a vote would be decided.
    fn show(&self) {
        let state = self.state.lock();
        let written = state.written;
        self.board.lock().last[self.me] = Some((state.term_of(written), written));
    }

    /// Applies the test's latest appointment and returns the locked state.
    fn settle(&self) -> parking_lot::MutexGuard<'_, State> {
        let (term, leader) = {
            let board = self.board.lock();
            (board.term, board.leader)
        };
        let mut state = self.state.lock();
        if term > state.term {
            if state.leads {
                state.lost = Some(state.term);
            }
            (state.term, state.matched, state.leads) = (term, 0, leader == Some(self.me));
            (state.have, state.next, state.first) = ([0; NODES], [state.last() + 1; NODES], None);
            state.have[self.me] = state.written;
            if state.leads {
                state.push(term, Arc::new([]));
                state.first = Some(state.last());
            }
            state.wake();
        }
        state
    }

    fn write(self: Arc<Self>, executor: Rc<dyn Executor>) -> LocalFuture<'static, ()> {
        Box::pin(async move {
            loop {
                let order = {
                    let mut state = self.settle();
                    let (from, to) = (state.written, state.last());
                    if from == to { Err(state.wait()) } else { Ok((from, to, state.cuts, records(&state, from))) }
                };
                let (from, to, cuts, buf) = match order {
                    Ok(order) => order,
                    Err(woken) => {
                        woken.await.unwrap();
                        continue;
                    }
                };
                let (offset, len) = (self.state.lock().end_of(from), buf.len());
                assert!(offset + len as u64 <= FILE_BYTES, "the log is longer than its file");
                let op = IoOp::WriteDurable { offset, buf: IoBuf::heap(buf, len) };
                executor.io(&self.file, op).await.written().unwrap();
                {
                    let mut state = self.state.lock();
                    if state.cuts == cuts {
                        state.written = to;
                    }
                    let written = state.written;
                    state.have[self.me] = written;
                    state.count();
                    state.wake();
                }
                self.show();
                self.say_have();
            }
        })
    }

    /// Reports this follower's match index to the leader.
    fn say_have(&self) {
        let state = self.settle();
        let leader = self.board.lock().leader.filter(|leader| *leader != self.me);
        if let Some(leader) = leader {
            let have = if planted(Canary::HaveBeforeDisk) { state.matched } else { state.matched.min(state.written) };
            self.frame(leader, &[HAVE, state.term, have], &[]);
        }
    }

    fn frame(&self, to: usize, head: &[u64], bytes: &[u8]) {
        let frame: Vec<u8> = head.iter().flat_map(|word| word.to_le_bytes()).chain(bytes.iter().copied()).collect();
        // A frame that cannot be sent now is resent later.
        let _ = self.peers.send(NodeId(to as u16), frame.into());
    }

    fn send(self: Arc<Self>, executor: Rc<dyn Executor>) -> LocalFuture<'static, ()> {
        Box::pin(async move {
            loop {
                let woken = {
                    let mut state = self.settle();
                    let leads = state.leads;
                    for to in (0..NODES).filter(|to| leads && *to != self.me) {
                        while state.next[to] <= state.last().min(state.have[to] + AHEAD) {
                            let index = state.next[to];
                            let entry = &state.log[index as usize - 1];
                            let head =
                                [MORE, state.term, state.agreed, index - 1, state.term_of(index - 1), entry.term];
                            self.frame(to, &head, &entry.bytes);
                            state.next[to] += 1;
                        }
                        // If any of these entries is lost, the reply to this heartbeat reveals it.
                        let last = state.next[to] - 1;
                        self.frame(to, &[TOLD, state.term, state.agreed, last, state.term_of(last)], &[]);
                    }
                    state.wait()
                };
                woken.await.unwrap();
                executor.sleep(Duration::from_micros(50)).await;
            }
        })
    }

    fn remind(self: Arc<Self>, executor: Rc<dyn Executor>) -> LocalFuture<'static, ()> {
        Box::pin(async move {
            loop {
                executor.sleep(AGAIN).await;
                self.settle().wake();
            }
        })
    }

    fn receive(self: Arc<Self>, _: Rc<dyn Executor>) -> LocalFuture<'static, ()> {
        Box::pin(async move {
            loop {
                let Arrived { from, frame } = self.peers.receive().await;
                let word = |at: usize| u64::from_le_bytes(frame[8 * at..8 * at + 8].try_into().unwrap());
                let (kind, term) = (word(0), word(1));
                if self.settle().term != term {
                    continue;
                }
                match kind {
                    HAVE | LACKS => self.heard(usize::from(from.0), kind, word(2)),
                    TOLD => self.told(usize::from(from.0), word(2), word(3), word(4), None),
                    _ => self.told(usize::from(from.0), word(2), word(3), word(4), Some((word(5), &frame[48..]))),
                }
            }
        })
    }

    /// Handles a follower's reply.
    fn heard(&self, from: usize, kind: u64, index: u64) {
        let mut state = self.state.lock();
        if kind == HAVE {
            state.have[from] = state.have[from].max(index);
            state.next[from] = state.next[from].max(state.have[from] + 1);
            state.count();
        } else {
            state.next[from] = state.next[from].min(index + 1).max(state.have[from] + 1);
        }
        state.wake();
    }

    /// Handles an append or a heartbeat. In the leader's log, `entry` follows
    /// `(prev_index, prev_term)`.
    fn told(&self, from: usize, agreed: u64, before: u64, before_term: u64, entry: Option<(u64, &[u8])>) {
        let mut state = self.state.lock();
        if before > state.last() || state.term_of(before) != before_term {
            let (term, back) = (state.term, state.last().min(before.saturating_sub(1)));
            drop(state);
            return self.frame(from, &[LACKS, term, back], &[]);
        }
        state.matched = state.matched.max(before);
        if let Some((term, bytes)) = entry {
            let index = before + 1;
            if state.term_of(index) != term {
                if index <= state.last() {
                    assert!(before >= state.agreed, "committed entry {index} is overwritten");
                    state.log.truncate(before as usize);
                    (state.written, state.cuts) = (state.written.min(before), state.cuts + 1);
                }
                state.push(term, bytes.into());
            }
            state.matched = state.matched.max(index);
        }
        state.agreed = state.agreed.max(agreed.min(state.matched));
        state.wake();
        drop(state);
        // A truncation may have shortened the durable log.
        self.show();
        self.say_have();
    }

    /// The next event for the replica, if there is one.
    fn event(&self, state: &mut State, applied: u64) -> Option<Event> {
        if let Some(term) = state.lost.take() {
            return Some(Event::LeadsNoMore { term: Term(term) });
        }
        if state.leads && state.first.is_none() && state.agreed > state.told {
            state.told = state.agreed;
            return Some(Event::Agreed { through: Index(state.agreed) });
        }
        let from = applied.max(self.board.lock().gone[self.me]);
        for index in from + 1..=state.agreed.min(state.written) {
            let entry = &state.log[index as usize - 1];
            let place = Place { term: Term(entry.term), index: Index(index) };
            if !entry.bytes.is_empty() {
                return Some(Event::Entry { place, bytes: Arc::clone(&entry.bytes) });
            }
            if state.leads && state.first == Some(index) {
                state.first = None;
                return Some(Event::Leads { term: Term(state.term) });
            }
        }
        None
    }
}

const MORE: u64 = 0;
const TOLD: u64 = 1;
const HAVE: u64 = 2;
const LACKS: u64 = 3;

/// Encodes all entries after `from` in the file format.
fn records(state: &State, from: u64) -> AlignedBuf {
    let begin = state.end_of(from);
    let mut buf = AlignedBuf::zeroed((state.end_of(state.last()) - begin) as usize);
    for index in from + 1..=state.last() {
        let Entry { term, bytes, .. } = &state.log[index as usize - 1];
        let record = &mut buf[(state.end_of(index - 1) - begin) as usize..][..HEADER_LEN + bytes.len()];
        record[4..8].copy_from_slice(&(bytes.len() as u32).to_le_bytes());
        record[8..16].copy_from_slice(&term.to_le_bytes());
        record[16..24].copy_from_slice(&index.to_le_bytes());
        record[24..].copy_from_slice(bytes);
        let crc = crc32fast::hash(&record[4..]);
        record[..4].copy_from_slice(&crc.to_le_bytes());
    }
    buf
}

/// Opens or creates the log file, and loads its entries into `state`.
fn open_file(fs: &Arc<dyn Fs>, state: &mut State) -> Arc<dyn File> {
    let path = Path::new(FILE);
    if fs.exists(path).unwrap() {
        let file = fs.open(path, OpenMode::ReadWrite).unwrap();
        // Writes that a killed process had in flight must not land on top of this process's writes.
        file.await_late_writes();
        if file.size().unwrap() == FILE_BYTES {
            while let Some((term, bytes)) = read(&file, state) {
                state.push(term, bytes.into());
            }
            // The tail may have been only in the page cache when the process was killed.
            file.sync_data_blocking().unwrap();
            return fs.open(path, OpenMode::Direct).unwrap();
        }
        // Nothing was written to it yet.
        fs.remove_file(path).unwrap();
    }
    let file = fs.open(path, OpenMode::CreateNewDirect).unwrap();
    file.allocate(FILE_BYTES).unwrap();
    file.sync_data_blocking().unwrap();
    fs.sync_dir(Path::new("")).unwrap();
    file
}

/// Reads the record that follows those already loaded.
fn read(file: &Arc<dyn File>, state: &State) -> Option<(u64, Vec<u8>)> {
    let (last, offset) = (state.last(), state.end_of(state.last()));
    let mut record = vec![0; HEADER_LEN];
    file.read_all_blocking(offset, &mut record).ok()?;
    let len = u32::from_le_bytes(record[4..8].try_into().unwrap()) as usize;
    if len as u64 > FILE_BYTES - offset {
        return None;
    }
    record.resize(HEADER_LEN + len, 0);
    file.read_all_blocking(offset, &mut record).ok()?;
    let term = u64::from_le_bytes(record[8..16].try_into().unwrap());
    let index = u64::from_le_bytes(record[16..24].try_into().unwrap());
    let is_next = record[..4] == crc32fast::hash(&record[4..]).to_le_bytes()
        && index == last + 1
        // The remains of a truncated tail, behind the entries that replaced it, have an earlier
        // term.
        && term >= state.term_of(last);
    is_next.then(|| (term, record.split_off(HEADER_LEN)))
}

impl Group for SetGroup {
    fn propose(&self, term: Term, entry: Arc<[u8]>) -> Result<Place, Refused> {
        let mut state = self.settle();
        if !state.leads || state.term != term.0 {
            return Err(Refused::NotLeading { leader: None });
        }
        if state.last() - state.agreed >= WAITING_MAX {
            return Err(Refused::Full);
        }
        state.push(term.0, entry);
        state.wake();
        Ok(Place { term, index: Index(state.last()) })
    }

    fn turn(&self, term: Term) -> LocalFuture<'static, Result<(), Refused>> {
        let this = self.this.upgrade().expect("the group is alive");
        Box::pin(async move {
            loop {
                let woken = {
                    let mut state = this.settle();
                    if !state.leads || state.term != term.0 {
                        return Err(Refused::NotLeading { leader: None });
                    }
                    if state.written == state.last() && state.last() - state.agreed < WAITING_MAX {
                        return Ok(());
                    }
                    state.wait()
                };
                woken.await.unwrap();
            }
        })
    }

    fn next(&self, applied: Index) -> LocalFuture<'static, Event> {
        let this = self.this.upgrade().expect("the group is alive");
        Box::pin(async move {
            loop {
                let woken = {
                    let mut state = this.settle();
                    if let Some(event) = this.event(&mut state, applied.0) {
                        return event;
                    }
                    state.wait()
                };
                woken.await.unwrap();
            }
        })
    }

    fn may_answer(&self, term: Term) -> bool {
        let state = self.settle();
        state.leads && state.term == term.0
    }

    fn ask(&self, term: Term) -> LocalFuture<'static, Result<(), Refused>> {
        let leads = self.may_answer(term);
        Box::pin(async move { if leads { Ok(()) } else { Err(Refused::NotLeading { leader: None }) } })
    }

    fn let_go(&self, through: Index) {
        let gone = &mut self.board.lock().gone[self.me];
        *gone = through.0.max(*gone);
    }

    fn hold(&self) -> Hold {
        // This log never drops entries.
        Hold { place: Place::default(), members: Vec::new(), from: Arc::new(Index::ZERO) }
    }

    fn hand_over(&self, _: Term, _: Option<CopyId>) -> Result<(), Refused> {
        Err(Refused::Members { why: "the test sets the leader" })
    }

    fn change(&self, _: &Status, _: Members) -> Result<Place, Refused> {
        Err(Refused::Members { why: "the test sets the members" })
    }

    fn status(&self) -> Status {
        let state = self.settle();
        Status {
            id: CopyId(self.me as u64),
            term: Term(state.term),
            leader: None,
            members: Vec::new(),
            log: (Index(1), Index(state.last())),
            durable: Index(state.written),
            agreed: Index(state.agreed),
            behind: Vec::new(),
            silent: Vec::new(),
        }
    }
}

/// Isolates a replica so that it can be inspected. It applies what its group has committed, and is
/// then made leader.
pub struct Alone {
    this: Weak<Alone>,
    of: Arc<dyn Group>,
    state: Mutex<Own>,
}

#[derive(Default)]
struct Own {
    is_to_lead: bool,
    /// The last entry that it applied from the group; set once it is detached from the others.
    last: Option<u64>,
    was_told: bool,
    proposed: Vec<Arc<[u8]>>,
    waiting: Vec<Completer<()>>,
}

impl Alone {
    pub fn new(of: Arc<dyn Group>) -> Arc<Alone> {
        Arc::new_cyclic(|this| Alone { this: Weak::clone(this), of, state: Mutex::default() })
    }

    /// Makes it leader as soon as it has applied everything that its node knows to be committed.
    pub fn lead(&self) {
        let mut state = self.state.lock();
        state.is_to_lead = true;
        state.waiting.drain(..).for_each(|waiting| waiting.complete(Ok(())));
    }
}

impl Own {
    fn event(&mut self, applied: u64) -> Option<Event> {
        let last = self.last?;
        if !std::mem::replace(&mut self.was_told, true) {
            return Some(Event::Leads { term: Term(u64::MAX) });
        }
        let next = applied + 1;
        let bytes = self.proposed.get((applied - last) as usize)?;
        let place = Place { term: Term(u64::MAX), index: Index(next) };
        Some(Event::Entry { place, bytes: Arc::clone(bytes) })
    }
}

impl Group for Alone {
    fn propose(&self, term: Term, entry: Arc<[u8]>) -> Result<Place, Refused> {
        let mut state = self.state.lock();
        state.proposed.push(entry);
        state.waiting.drain(..).for_each(|waiting| waiting.complete(Ok(())));
        Ok(Place { term, index: Index(state.last.expect("the replica is leader") + state.proposed.len() as u64) })
    }

    fn turn(&self, _: Term) -> LocalFuture<'static, Result<(), Refused>> {
        Box::pin(async { Ok(()) })
    }

    fn next(&self, applied: Index) -> LocalFuture<'static, Event> {
        let this = self.this.upgrade().expect("the group is alive");
        Box::pin(async move {
            loop {
                let (woken, is_to_lead, leads) = {
                    let mut state = this.state.lock();
                    if let Some(event) = state.event(applied.0) {
                        return event;
                    }
                    let (waiting, woken) = pending(None);
                    state.waiting.push(waiting);
                    (woken, state.is_to_lead, state.last.is_some())
                };
                let woken = async {
                    woken.await.unwrap();
                    None
                };
                let event = match (is_to_lead, leads) {
                    (_, true) => woken.await,
                    (false, _) => or(woken, async { Some(this.of.next(applied).await) }).await,
                    (true, _) => futures_lite::future::poll_once(this.of.next(applied)).await,
                };
                match event {
                    Some(event @ (Event::Entry { .. } | Event::Members { .. })) => return event,
                    None if is_to_lead && !leads => this.state.lock().last = Some(applied.0),
                    _ => {}
                }
            }
        })
    }

    fn may_answer(&self, _: Term) -> bool {
        true
    }

    fn ask(&self, term: Term) -> LocalFuture<'static, Result<(), Refused>> {
        self.turn(term)
    }

    fn let_go(&self, _: Index) {}

    fn hold(&self) -> Hold {
        self.of.hold()
    }

    fn hand_over(&self, term: Term, to: Option<CopyId>) -> Result<(), Refused> {
        self.of.hand_over(term, to)
    }

    fn change(&self, seen: &Status, members: Members) -> Result<Place, Refused> {
        self.of.change(seen, members)
    }

    fn status(&self) -> Status {
        self.of.status()
    }
}
