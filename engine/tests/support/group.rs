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
use corering_engine::raft::{
    LogId, LogIndex, LogPin, Members, RaftError, RaftEvent, RaftGroup, RaftStatus, ReplicaId, Term,
};
use corering_engine::runtime::peers::{NodeId, PeerTransport, ReceivedFrame};
use corering_engine::runtime::{
    AlignedBuf, BLOCK, Executor, File, Fs, Host, IoBuf, IoOp, LocalFuture, OpenMode, TaskClass,
};
use futures_lite::future::or;
use parking_lot::Mutex;

pub const NODES: usize = 3;
const QUORUM: usize = NODES / 2 + 1;
/// Limits on the entries sent ahead of a follower's match index, and on uncommitted entries.
const INFLIGHT_MAX: u64 = 8;
const UNCOMMITTED_MAX: u64 = 32;
const RESEND_INTERVAL: Duration = Duration::from_millis(2);
const FILE: &str = "entries";
const FILE_BYTES: u64 = 64 << 20;
const HEADER_LEN: usize = 24;

/// State shared between the test and its nodes: the appointed leader, and each node's log position.
#[derive(Default)]
pub struct Coordinator {
    pub term: u64,
    pub leader: Option<usize>,
    /// The term and index of the last durable entry of each live node.
    pub last: [Option<(u64, u64)>; NODES],
    /// The index through which each replica has compacted its log.
    compacted: [u64; NODES],
}

impl Coordinator {
    /// Marks a node as crashed. A restarted leader can lead only in a new term, because its disk
    /// may lack entries that it sent.
    pub fn on_crash(&mut self, at: usize) {
        self.last[at] = None;
        self.leader.take_if(|leader| *leader == at);
    }

    /// Appoints the node with the most up-to-date log, if a quorum is live. A live leader stays
    /// unless `deposed` is set.
    pub fn elect(&mut self, deposed: bool) -> bool {
        let old = self.leader.filter(|at| self.last[*at].is_some());
        let live = (0..NODES).filter_map(|at| Some((self.last[at]?, at)));
        if (old.is_some() && !deposed) || live.clone().count() < QUORUM {
            return false;
        }
        let furthest = live.clone().map(|(last, _)| last).max();
        let candidates = live.filter(|(last, _)| Some(*last) == furthest).map(|(_, at)| at);
        // Prefer a node other than the previous leader.
        self.leader = candidates.max_by_key(|at| (Some(*at) != old, *at));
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
struct NodeState {
    term: u64,
    is_leader: bool,
    /// The entry with index 1 comes first.
    log: Vec<Entry>,
    /// Number of entries on disk.
    written: u64,
    /// Number of times that the log's tail was truncated.
    truncations: u64,
    /// Number of entries known to match the log of this term's leader.
    matched: u64,
    commit_index: u64,
    /// The commit index last reported to the leader's replica.
    reported: u64,
    /// The first entry of the leader's own term. The replica does not lead until that entry is
    /// committed.
    term_start: Option<u64>,
    lost_term: Option<u64>,
    /// Each follower's match index, and the next index to send to it.
    match_index: [u64; NODES],
    next_index: [u64; NODES],
    waiters: Vec<Completer<()>>,
}

impl NodeState {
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
        self.waiters.drain(..).for_each(|waiters| waiters.complete(Ok(())));
    }

    fn wait(&mut self) -> Pending<()> {
        let (completer, woken) = pending(None);
        self.waiters.push(completer);
        woken
    }

    /// Advances the commit index to what a quorum has, if that entry is of the current term.
    fn advance_commit_index(&mut self) {
        let mut match_index = self.match_index;
        match_index.sort_unstable();
        let quorum_index = match_index[NODES - QUORUM];
        if self.is_leader && quorum_index > self.commit_index && self.term_of(quorum_index) == self.term {
            self.commit_index = quorum_index;
        }
    }
}

fn record_len(len: usize) -> usize {
    (HEADER_LEN + len).next_multiple_of(BLOCK)
}

/// One node of the group.
pub struct AppointedGroup {
    this: Weak<AppointedGroup>,
    me: usize,
    coordinator: Arc<Mutex<Coordinator>>,
    peers: Arc<dyn PeerTransport>,
    file: Arc<dyn File>,
    state: Mutex<NodeState>,
}

impl AppointedGroup {
    /// Recovers the log and joins the group.
    pub fn open(
        host: &Arc<dyn Host>,
        me: usize,
        peers: Arc<dyn PeerTransport>,
        coordinator: Arc<Mutex<Coordinator>>,
        executor: Rc<dyn Executor>,
    ) -> Arc<AppointedGroup> {
        let fs = host.fs_at(Path::new("group")).unwrap();
        let mut state = NodeState::default();
        let file = open_file(&fs, &mut state);
        state.written = state.last();
        let state = Mutex::new(state);
        let group =
            Arc::new_cyclic(|this| AppointedGroup { this: Weak::clone(this), me, coordinator, peers, file, state });
        group.publish_last_entry();
        for task in [
            AppointedGroup::write_loop,
            AppointedGroup::send_loop,
            AppointedGroup::receive_loop,
            AppointedGroup::resend_loop,
        ] {
            executor.spawn(TaskClass::Foreground, task(Arc::clone(&group), Rc::clone(&executor)));
        }
        group
    }

    /// Publishes the last durable entry, by which a vote would be decided.
    fn publish_last_entry(&self) {
        let state = self.state.lock();
        let written = state.written;
        self.coordinator.lock().last[self.me] = Some((state.term_of(written), written));
    }

    /// Applies the test's latest appointment and returns the locked state.
    fn sync_term(&self) -> parking_lot::MutexGuard<'_, NodeState> {
        let (term, leader) = {
            let coordinator = self.coordinator.lock();
            (coordinator.term, coordinator.leader)
        };
        let mut state = self.state.lock();
        if term > state.term {
            if state.is_leader {
                state.lost_term = Some(state.term);
            }
            (state.term, state.matched, state.is_leader) = (term, 0, leader == Some(self.me));
            (state.match_index, state.next_index, state.term_start) = ([0; NODES], [state.last() + 1; NODES], None);
            state.match_index[self.me] = state.written;
            if state.is_leader {
                state.push(term, Arc::new([]));
                state.term_start = Some(state.last());
            }
            state.wake();
        }
        state
    }

    fn write_loop(self: Arc<Self>, executor: Rc<dyn Executor>) -> LocalFuture<'static, ()> {
        Box::pin(async move {
            loop {
                let next_write = {
                    let mut state = self.sync_term();
                    let (from, to) = (state.written, state.last());
                    if from == to {
                        Err(state.wait())
                    } else {
                        Ok((from, to, state.truncations, encode_records(&state, from)))
                    }
                };
                let (from, to, truncations, buf) = match next_write {
                    Ok(next_write) => next_write,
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
                    if state.truncations == truncations {
                        state.written = to;
                    }
                    let written = state.written;
                    state.match_index[self.me] = written;
                    state.advance_commit_index();
                    state.wake();
                }
                self.publish_last_entry();
                self.send_ack();
            }
        })
    }

    /// Reports this follower's match index to the leader.
    fn send_ack(&self) {
        let state = self.sync_term();
        let leader = self.coordinator.lock().leader.filter(|leader| *leader != self.me);
        if let Some(leader) = leader {
            let match_index =
                if planted(Canary::AcceptAppendBeforeDisk) { state.matched } else { state.matched.min(state.written) };
            self.send_frame(leader, &[ACCEPTED, state.term, match_index], &[]);
        }
    }

    fn send_frame(&self, to: usize, head: &[u64], bytes: &[u8]) {
        let frame: Vec<u8> = head.iter().flat_map(|word| word.to_le_bytes()).chain(bytes.iter().copied()).collect();
        // A frame that cannot be sent now is resent later.
        let _ = self.peers.send(NodeId(to as u16), frame.into());
    }

    fn send_loop(self: Arc<Self>, executor: Rc<dyn Executor>) -> LocalFuture<'static, ()> {
        Box::pin(async move {
            loop {
                let woken = {
                    let mut state = self.sync_term();
                    let is_leader = state.is_leader;
                    for to in (0..NODES).filter(|to| is_leader && *to != self.me) {
                        while state.next_index[to] <= state.last().min(state.match_index[to] + INFLIGHT_MAX) {
                            let index = state.next_index[to];
                            let entry = &state.log[index as usize - 1];
                            let head = [
                                APPEND,
                                state.term,
                                state.commit_index,
                                index - 1,
                                state.term_of(index - 1),
                                entry.term,
                            ];
                            self.send_frame(to, &head, &entry.bytes);
                            state.next_index[to] += 1;
                        }
                        // If any of these entries is lost, the reply to this heartbeat reveals it.
                        let last = state.next_index[to] - 1;
                        self.send_frame(
                            to,
                            &[HEARTBEAT, state.term, state.commit_index, last, state.term_of(last)],
                            &[],
                        );
                    }
                    state.wait()
                };
                woken.await.unwrap();
                executor.sleep(Duration::from_micros(50)).await;
            }
        })
    }

    fn resend_loop(self: Arc<Self>, executor: Rc<dyn Executor>) -> LocalFuture<'static, ()> {
        Box::pin(async move {
            loop {
                executor.sleep(RESEND_INTERVAL).await;
                self.sync_term().wake();
            }
        })
    }

    fn receive_loop(self: Arc<Self>, _: Rc<dyn Executor>) -> LocalFuture<'static, ()> {
        Box::pin(async move {
            loop {
                let ReceivedFrame { from, frame } = self.peers.receive().await;
                let word = |at: usize| u64::from_le_bytes(frame[8 * at..8 * at + 8].try_into().unwrap());
                let (kind, term) = (word(0), word(1));
                if self.sync_term().term != term {
                    continue;
                }
                match kind {
                    ACCEPTED | REJECTED => self.on_reply(usize::from(from.0), kind, word(2)),
                    HEARTBEAT => self.on_append(usize::from(from.0), word(2), word(3), word(4), None),
                    _ => self.on_append(usize::from(from.0), word(2), word(3), word(4), Some((word(5), &frame[48..]))),
                }
            }
        })
    }

    /// Handles a follower's reply.
    fn on_reply(&self, from: usize, kind: u64, index: u64) {
        let mut state = self.state.lock();
        if kind == ACCEPTED {
            state.match_index[from] = state.match_index[from].max(index);
            state.next_index[from] = state.next_index[from].max(state.match_index[from] + 1);
            state.advance_commit_index();
        } else {
            state.next_index[from] = state.next_index[from].min(index + 1).max(state.match_index[from] + 1);
        }
        state.wake();
    }

    /// Handles an append or a heartbeat. In the leader's log, `entry` follows
    /// `(prev_index, prev_term)`.
    fn on_append(&self, from: usize, leader_commit: u64, prev_index: u64, prev_term: u64, entry: Option<(u64, &[u8])>) {
        let mut state = self.state.lock();
        if prev_index > state.last() || state.term_of(prev_index) != prev_term {
            let (term, back) = (state.term, state.last().min(prev_index.saturating_sub(1)));
            drop(state);
            return self.send_frame(from, &[REJECTED, term, back], &[]);
        }
        state.matched = state.matched.max(prev_index);
        if let Some((term, bytes)) = entry {
            let index = prev_index + 1;
            if state.term_of(index) != term {
                if index <= state.last() {
                    assert!(prev_index >= state.commit_index, "committed entry {index} is overwritten");
                    state.log.truncate(prev_index as usize);
                    (state.written, state.truncations) = (state.written.min(prev_index), state.truncations + 1);
                }
                state.push(term, bytes.into());
            }
            state.matched = state.matched.max(index);
        }
        state.commit_index = state.commit_index.max(leader_commit.min(state.matched));
        state.wake();
        drop(state);
        // A truncation may have shortened the durable log.
        self.publish_last_entry();
        self.send_ack();
    }

    /// The next event for the replica, if there is one.
    fn event(&self, state: &mut NodeState, applied: u64) -> Option<RaftEvent> {
        if let Some(term) = state.lost_term.take() {
            return Some(RaftEvent::LostLeadership { term: Term(term) });
        }
        if state.is_leader && state.term_start.is_none() && state.commit_index > state.reported {
            state.reported = state.commit_index;
            return Some(RaftEvent::Committed { through: LogIndex(state.commit_index) });
        }
        let from = applied.max(self.coordinator.lock().compacted[self.me]);
        for index in from + 1..=state.commit_index.min(state.written) {
            let entry = &state.log[index as usize - 1];
            let log_id = LogId { term: Term(entry.term), index: LogIndex(index) };
            if !entry.bytes.is_empty() {
                return Some(RaftEvent::Entry { log_id, bytes: Arc::clone(&entry.bytes) });
            }
            if state.is_leader && state.term_start == Some(index) {
                state.term_start = None;
                return Some(RaftEvent::BecameLeader { term: Term(state.term) });
            }
        }
        None
    }
}

const APPEND: u64 = 0;
const HEARTBEAT: u64 = 1;
const ACCEPTED: u64 = 2;
const REJECTED: u64 = 3;

/// Encodes all entries after `from` in the file format.
fn encode_records(state: &NodeState, from: u64) -> AlignedBuf {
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
fn open_file(fs: &Arc<dyn Fs>, state: &mut NodeState) -> Arc<dyn File> {
    let path = Path::new(FILE);
    if fs.exists(path).unwrap() {
        let file = fs.open(path, OpenMode::ReadWrite).unwrap();
        // Writes that a killed process had in flight must not land on top of this process's writes.
        file.await_late_writes();
        if file.size().unwrap() == FILE_BYTES {
            while let Some((term, bytes)) = read_record(&file, state) {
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
fn read_record(file: &Arc<dyn File>, state: &NodeState) -> Option<(u64, Vec<u8>)> {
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

impl RaftGroup for AppointedGroup {
    fn propose(&self, term: Term, entry: Arc<[u8]>) -> Result<LogId, RaftError> {
        let mut state = self.sync_term();
        if !state.is_leader || state.term != term.0 {
            return Err(RaftError::NotLeader { leader: None });
        }
        if state.last() - state.commit_index >= UNCOMMITTED_MAX {
            return Err(RaftError::TooManyUncommitted);
        }
        state.push(term.0, entry);
        state.wake();
        Ok(LogId { term, index: LogIndex(state.last()) })
    }

    fn ready_to_propose(&self, term: Term) -> LocalFuture<'static, Result<(), RaftError>> {
        let this = self.this.upgrade().expect("the group is alive");
        Box::pin(async move {
            loop {
                let woken = {
                    let mut state = this.sync_term();
                    if !state.is_leader || state.term != term.0 {
                        return Err(RaftError::NotLeader { leader: None });
                    }
                    if state.written == state.last() && state.last() - state.commit_index < UNCOMMITTED_MAX {
                        return Ok(());
                    }
                    state.wait()
                };
                woken.await.unwrap();
            }
        })
    }

    fn next_event(&self, applied: LogIndex) -> LocalFuture<'static, RaftEvent> {
        let this = self.this.upgrade().expect("the group is alive");
        Box::pin(async move {
            loop {
                let woken = {
                    let mut state = this.sync_term();
                    if let Some(event) = this.event(&mut state, applied.0) {
                        return event;
                    }
                    state.wait()
                };
                woken.await.unwrap();
            }
        })
    }

    fn has_lease(&self, term: Term) -> bool {
        let state = self.sync_term();
        state.is_leader && state.term == term.0
    }

    fn read_index(&self, term: Term) -> LocalFuture<'static, Result<(), RaftError>> {
        let is_leader = self.has_lease(term);
        Box::pin(async move { if is_leader { Ok(()) } else { Err(RaftError::NotLeader { leader: None }) } })
    }

    fn compact_log(&self, through: LogIndex) {
        let compacted = &mut self.coordinator.lock().compacted[self.me];
        *compacted = through.0.max(*compacted);
    }

    fn pin_log(&self) -> LogPin {
        // This log never drops entries.
        LogPin { log_id: LogId::default(), members: Vec::new(), pinned_after: Arc::new(LogIndex::ZERO) }
    }

    fn transfer_leadership(&self, _: Term, _: Option<ReplicaId>) -> Result<(), RaftError> {
        Err(RaftError::InvalidMembership { reason: "the test sets the leader" })
    }

    fn change_members(&self, _: &RaftStatus, _: Members) -> Result<LogId, RaftError> {
        Err(RaftError::InvalidMembership { reason: "the test sets the members" })
    }

    fn status(&self) -> RaftStatus {
        let state = self.sync_term();
        RaftStatus {
            id: ReplicaId(self.me as u64),
            term: Term(state.term),
            leader: None,
            members: Vec::new(),
            log_range: (LogIndex(1), LogIndex(state.last())),
            durable_index: LogIndex(state.written),
            commit_index: LogIndex(state.commit_index),
            match_indexes: Vec::new(),
            since_last_contact: Vec::new(),
        }
    }
}

/// Isolates a replica so that it can be inspected. It applies what its group has committed, and is
/// then made leader.
pub struct IsolatedGroup {
    this: Weak<IsolatedGroup>,
    inner: Arc<dyn RaftGroup>,
    state: Mutex<IsolatedState>,
}

#[derive(Default)]
struct IsolatedState {
    should_lead: bool,
    /// The last entry that it applied from the group; set once it is detached from the others.
    last: Option<u64>,
    leadership_reported: bool,
    proposed: Vec<Arc<[u8]>>,
    waiters: Vec<Completer<()>>,
}

impl IsolatedGroup {
    pub fn new(inner: Arc<dyn RaftGroup>) -> Arc<IsolatedGroup> {
        Arc::new_cyclic(|this| IsolatedGroup { this: Weak::clone(this), inner, state: Mutex::default() })
    }

    /// Makes it leader as soon as it has applied everything that its node knows to be committed.
    pub fn lead(&self) {
        let mut state = self.state.lock();
        state.should_lead = true;
        state.waiters.drain(..).for_each(|waiters| waiters.complete(Ok(())));
    }
}

impl IsolatedState {
    fn event(&mut self, applied: u64) -> Option<RaftEvent> {
        let last = self.last?;
        if !std::mem::replace(&mut self.leadership_reported, true) {
            return Some(RaftEvent::BecameLeader { term: Term(u64::MAX) });
        }
        let next = applied + 1;
        let bytes = self.proposed.get((applied - last) as usize)?;
        let log_id = LogId { term: Term(u64::MAX), index: LogIndex(next) };
        Some(RaftEvent::Entry { log_id, bytes: Arc::clone(bytes) })
    }
}

impl RaftGroup for IsolatedGroup {
    fn propose(&self, term: Term, entry: Arc<[u8]>) -> Result<LogId, RaftError> {
        let mut state = self.state.lock();
        state.proposed.push(entry);
        state.waiters.drain(..).for_each(|waiters| waiters.complete(Ok(())));
        Ok(LogId { term, index: LogIndex(state.last.expect("the replica is leader") + state.proposed.len() as u64) })
    }

    fn ready_to_propose(&self, _: Term) -> LocalFuture<'static, Result<(), RaftError>> {
        Box::pin(async { Ok(()) })
    }

    fn next_event(&self, applied: LogIndex) -> LocalFuture<'static, RaftEvent> {
        let this = self.this.upgrade().expect("the group is alive");
        Box::pin(async move {
            loop {
                let (woken, should_lead, is_leader) = {
                    let mut state = this.state.lock();
                    if let Some(event) = state.event(applied.0) {
                        return event;
                    }
                    let (completer, woken) = pending(None);
                    state.waiters.push(completer);
                    (woken, state.should_lead, state.last.is_some())
                };
                let woken = async {
                    woken.await.unwrap();
                    None
                };
                let event = match (should_lead, is_leader) {
                    (_, true) => woken.await,
                    (false, _) => or(woken, async { Some(this.inner.next_event(applied).await) }).await,
                    (true, _) => futures_lite::future::poll_once(this.inner.next_event(applied)).await,
                };
                match event {
                    Some(event @ (RaftEvent::Entry { .. } | RaftEvent::MembersChanged { .. })) => return event,
                    None if should_lead && !is_leader => this.state.lock().last = Some(applied.0),
                    _ => {}
                }
            }
        })
    }

    fn has_lease(&self, _: Term) -> bool {
        true
    }

    fn read_index(&self, term: Term) -> LocalFuture<'static, Result<(), RaftError>> {
        self.ready_to_propose(term)
    }

    fn compact_log(&self, _: LogIndex) {}

    fn pin_log(&self) -> LogPin {
        self.inner.pin_log()
    }

    fn transfer_leadership(&self, term: Term, to: Option<ReplicaId>) -> Result<(), RaftError> {
        self.inner.transfer_leadership(term, to)
    }

    fn change_members(&self, seen: &RaftStatus, members: Members) -> Result<LogId, RaftError> {
        self.inner.change_members(seen, members)
    }

    fn status(&self) -> RaftStatus {
        self.inner.status()
    }
}
