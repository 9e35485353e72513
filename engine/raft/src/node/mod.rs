//! A Raft node: connects the state machine to its disk, its clock and its peers, under one lock
//! that is never held across I/O.
//!
//! Guards: messages are sent in the order in which the state machine produced them, and only after
//! the state that they promise is durable.
//! Leaves to the caller: delivering incoming frames ([`RaftNode::on_frame`]), because the
//! connections also carry other traffic.

mod files;
mod opening;
mod peers;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::task::{Poll, Waker};
use std::time::Duration;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::event::Event as Flag;
use corering_runtime::peers::{Arrived, NodeId, Peers};
use corering_runtime::{Clock, Executor, Host, LocalFuture, TaskClass};
use parking_lot::Mutex;

use self::opening::Opened;
use self::peers::Peer;
use super::lease::Lease;
use super::pulse::DiskPulse;
use super::shelf::Shelf;
use super::store::{Found, Store};
use super::teller::Teller;
use super::time::{GroupTime, Opinions, UNHEARD_NS, Verdict};
use super::{Agreed, CopyId, ENTRY_LEN_MAX, Event, Group, Hold, Index, Members, Place, Refused, Status, Term};
use crate::format::member::MemberRecord;
use crate::format::peer::{Clocks, Frame};
use crate::protocol::{Entry, Lead, Log, Message, Payload, Raft, Start, Times};

/// The settings of a Raft node.
#[derive(Clone, Copy, Debug)]
pub struct NodeOptions {
    /// A dead leader is replaced within about this time.
    pub failover: Duration,
    /// Whether the leader uses a lease to serve reads without a round trip. If not,
    /// [`RaftGroup::has_lease`] is always false, and each reply needs a [read
    /// index](RaftGroup::read_index) check.
    pub leases: bool,
    /// The maximum size of a log segment.
    pub segment_bytes: u64,
    /// How much of the log stays in memory, beyond the unflushed entries, for replicas that lag or
    /// are receiving a snapshot.
    pub kept_bytes: u64,
    /// The total size of the log's segments up to which they are retained for such replicas. At
    /// most a quarter of the available disk space is used.
    pub filed_bytes: u64,
    /// How much of the log stays on disk for [`RaftGroup::read_committed`], even if no replica
    /// lags.
    pub history_bytes: u64,
}

impl Default for NodeOptions {
    fn default() -> NodeOptions {
        NodeOptions {
            failover: Duration::from_millis(700),
            leases: true,
            segment_bytes: 32 << 20,
            kept_bytes: 64 << 20,
            filed_bytes: 4 << 30,
            history_bytes: 0,
        }
    }
}

/// A replica's Raft node. See the module documentation and [`RaftGroup`].
pub struct Node {
    shared: Arc<Shared>,
}

struct Shared {
    cluster: u64,
    id: CopyId,
    options: NodeOptions,
    /// By the boot clock.
    opened_at: u64,
    quarantine: Option<Error>,
    lease: Lease,
    clock: Arc<GroupTime>,
    shelf: Arc<Mutex<Shelf>>,
    peers: Arc<dyn Peers>,
    state: Mutex<State>,
    /// These wake the writer, the reader, the event consumer and the ticker (for an earlier
    /// deadline).
    to_write: Flag,
    to_read: Flag,
    to_tell: Flag,
    to_tick: Flag,
}

struct State {
    raft: Raft,
    teller: Teller,
    /// May include members that are not in this log's membership yet.
    peers: BTreeMap<CopyId, Peer>,
    outbox: Vec<(NodeId, Frame)>,
    is_sending: bool,
    /// Entries up to this index are in tables, and may be compacted.
    let_go: Index,
    /// See [`LogPin::pinned_after`].
    holds: Vec<Weak<Index>>,
    /// Whether any segments are retained; they may no longer be needed.
    has_old_files: bool,
    /// When to save the extent of the log, unless another write comes first.
    save_extent_at: Option<u64>,
    opinions: Opinions,
    /// The last term in which this replica was leader and established the group time.
    timed: Option<Term>,
    disk: DiskPulse,
    failed: Option<Error>,
    is_told_of_failure: bool,
    is_closed: bool,
    /// The writer task has finished.
    has_ended: bool,
    /// Tasks that wait for a state change, as in `ready_to_propose` and `read_index`.
    waiting: Vec<Waker>,
}

impl State {
    fn is_over(&self) -> bool {
        self.failed.is_some() || self.is_closed
    }

    /// Entries after this index are pinned.
    fn held(&mut self) -> Index {
        self.holds.retain(|hold| hold.strong_count() > 0);
        self.holds.iter().filter_map(Weak::upgrade).map(|from| *from).min().unwrap_or(Index(u64::MAX))
    }

    fn knows_time(&self) -> bool {
        self.timed.is_some() && self.timed == self.raft.leads()
    }

    /// The parts of the state whose change wakes waiters.
    fn look(&self) -> (Term, Option<CopyId>, [Index; 2], [bool; 3], Option<u64>) {
        let raft = &self.raft;
        let followed = raft.lead().map(Lead::followed);
        let states = [raft.has_room(), raft.is_left_behind(), self.knows_time()];
        (raft.term(), raft.leader(), [raft.agreed(), raft.durable()], states, followed)
    }
}

impl Node {
    /// Starts the node in a directory that [`super::store::Bootstrap`] has initialized. Its tasks
    /// run on `executor`, whose thread should have no other long-running work.
    pub fn open(
        host: &Arc<dyn Host>,
        peers: Arc<dyn Peers>,
        executor: &Rc<dyn Executor>,
        options: NodeOptions,
    ) -> Result<Node> {
        let (times, clock) = (Times::of_failover(options.failover), host.clock());
        let (mut store, record, log, agreed, quarantine) = match opening::open(&host.fs(), options.segment_bytes)? {
            Opened::Sound(found) => {
                let Found { store, log, agreed } = *found;
                let record = store.record().clone();
                (Some(store), record, log, agreed, None)
            }
            Opened::Quarantined { record, members, cause } => {
                let record = MemberRecord { config: (Index::ZERO, members), ..*record };
                (None, record, Log::behind(Place::default()), Index::ZERO, Some(cause))
            }
        };
        let promised = store.as_mut().map_or(Ok(0), |store| store.promise_silence(times.silence))?;
        let start = Start {
            id: record.id,
            ballot: record.ballot,
            config: record.config,
            log,
            agreed,
            times,
            chance: host.random_u64(),
            kept_weight: options.kept_bytes,
        };
        let opened_at = clock.boot_ns();
        let (mut raft, shelf) = (Raft::new(start, opened_at), store.as_ref().map(Store::shelf).unwrap_or_default());
        if !planted(Canary::ForgetLongerTimeout) {
            raft.keep_silence(opened_at, promised);
        }
        if quarantine.is_some() {
            raft.quarantine();
        }
        raft.set_filed(shelf.lock().begins());
        let state = State {
            raft,
            teller: Teller::default(),
            peers: BTreeMap::new(),
            outbox: Vec::new(),
            is_sending: false,
            let_go: Index::ZERO,
            holds: Vec::new(),
            has_old_files: false,
            save_extent_at: None,
            opinions: Opinions::default(),
            timed: None,
            disk: DiskPulse::default(),
            failed: None,
            is_told_of_failure: false,
            is_closed: false,
            has_ended: false,
            waiting: Vec::new(),
        };
        let shared = Arc::new(Shared {
            cluster: record.cluster,
            id: record.id,
            options,
            opened_at,
            quarantine,
            lease: Lease::default(),
            clock: Arc::new(GroupTime::new(clock)),
            shelf,
            peers,
            state: Mutex::new(state),
            to_write: Flag::default(),
            to_read: Flag::default(),
            to_tell: Flag::default(),
            to_tick: Flag::default(),
        });
        let (writing, on) = (Arc::clone(&shared), Rc::clone(executor));
        let write = async move {
            if let Some(mut store) = store {
                files::write(&writing, on, &mut store).await;
                store.end().await;
            }
            writing.state.lock().has_ended = true;
            writing.wake_all();
        };
        executor.spawn(TaskClass::Foreground, Box::pin(write));
        executor.spawn(TaskClass::Foreground, Box::pin(files::send(Arc::clone(&shared), Rc::clone(executor))));
        executor.spawn(TaskClass::Foreground, Box::pin(tick(Arc::clone(&shared), Rc::clone(executor))));
        Ok(Node { shared })
    }

    /// Handles an incoming Raft frame. Any other frame is rejected without effect.
    pub fn arrived(&self, arrived: &Arrived) -> std::result::Result<(), String> {
        let frame = Frame::decode(&arrived.frame).map_err(|damage| format!("byte {}: {}", damage.at, damage.what))?;
        if (frame.cluster, frame.to) != (self.shared.cluster, self.shared.id) {
            return Err(format!("the frame is addressed to replica {} of cluster {:016x}", frame.to, frame.cluster));
        }
        self.shared.act(|state, now| {
            self.shared.note_frame(state, now, arrived.from, &frame);
            match frame.message {
                Message::Beat { term, .. } if term >= state.raft.term() => self.shared.clock.hear(frame.clocks, now),
                Message::Follow { term, asked, .. } if state.raft.leads() == Some(term) => {
                    state.opinions.hear(&self.shared.clock, frame.from, frame.clocks, asked, now);
                }
                _ => {}
            }
            state.raft.step(now, frame.from, frame.message);
        });
        Ok(())
    }

    /// Why this replica takes no part in its group, if its log was unusable at startup. It reports
    /// [`RaftEvent::NeedsSnapshot`] once it hears from a leader.
    pub fn quarantine_cause(&self) -> Option<Error> {
        self.shared.quarantine.clone()
    }

    /// Resolves when this replica has heard from a leader and needs a snapshot from it.
    pub fn await_refill(&self) -> LocalFuture<'static, ()> {
        self.shared.when(|state| state.raft.is_left_behind().then_some(()))
    }

    /// For each other member, the time since its last frame, or else since startup. Followers
    /// exchange frames only while there is no leader.
    pub fn last_heard(&self) -> Vec<(CopyId, Duration)> {
        let (state, now) = (self.shared.state.lock(), self.shared.clock.boot_ns());
        let heard_at = |id| state.peers.get(&id).map_or(self.shared.opened_at, |peer| peer.heard_at);
        let others = state.raft.config().members.iter().filter(|member| member.id != self.shared.id);
        others.map(|member| (member.id, Duration::from_nanos(now.saturating_sub(heard_at(member.id))))).collect()
    }

    /// How far this node's clock is ahead of the group time.
    pub fn clock_off_ms(&self) -> i64 {
        self.shared.clock.off_ms()
    }

    /// Stops taking part in the group. Uncommitted entries stay in the log.
    pub fn close(&self) {
        self.shared.act(|state, _| state.is_closed = true);
        self.shared.wake_all();
    }

    /// Like [`RaftNode::close`], and resolves once the files are released, so that they can be
    /// opened again.
    pub fn end(&self) -> LocalFuture<'static, ()> {
        self.close();
        self.shared.when(|state| state.has_ended.then_some(()))
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.close();
    }
}

impl Shared {
    /// Runs `f` on the state, then sends the resulting messages and wakes the affected tasks.
    fn act<T>(&self, f: impl FnOnce(&mut State, u64) -> T) -> T {
        let mut state = self.state.lock();
        let (before, due) = (state.look(), state.raft.due());
        let now = self.clock.boot_ns();
        let value = f(&mut state, now);
        if !state.knows_time() {
            self.settle_time(&mut state, now);
        }
        self.collect(&mut state);
        let may_lead = self.options.leases && !state.is_over();
        self.lease.set(state.raft.term(), if may_lead { state.raft.lease_until(now) } else { 0 });
        let has_changed = state.look() != before;
        let (has_work, has_reads, is_sooner) = (state.raft.has_work(), state.raft.has_reads(), state.raft.due() < due);
        let waiting = if has_changed { std::mem::take(&mut state.waiting) } else { Vec::new() };
        drop(state);
        self.send();
        if has_work {
            self.to_write.set();
        }
        if has_reads {
            self.to_read.set();
        }
        if has_changed {
            self.to_tell.set();
        }
        if is_sooner {
            self.to_tick.set();
        }
        waiting.into_iter().for_each(Waker::wake);
        value
    }

    /// Updates the group time on the leader. A new leader waits for a quorum of clocks that agree.
    /// If they disagree, it waits for one lease duration.
    fn settle_time(&self, state: &mut State, now: u64) {
        let Some(lead) = state.raft.lead() else {
            state.opinions = Opinions::default();
            return;
        };
        let patience = match state.opinions.settle(&self.clock, self.id, state.raft.config()) {
            Verdict::Agreed => 0,
            Verdict::Divided => Times::of_failover(self.options.failover).lease,
            Verdict::Unheard => UNHEARD_NS,
        };
        if now.saturating_sub(lead.since()) >= patience {
            state.timed = state.raft.leads();
        }
    }

    fn collect(&self, state: &mut State) {
        if let Some(why) = state.raft.broken().filter(|_| state.failed.is_none()) {
            state.failed = Some(Error::invalid(format!("this replica cannot continue because a Raft invariant was violated: {why}")));
        }
        for (to, message) in state.raft.take_sends() {
            let known = state.raft.config().member(to).map(|member| member.node);
            if let Some(node) =
                known.or_else(|| state.peers.get(&to).map(|peer| peer.node)).filter(|_| !state.is_over())
            {
                let tells_time = matches!(message, Message::Beat { .. } | Message::Follow { .. });
                let clocks = if tells_time { self.clock.to_tell() } else { Clocks::default() };
                let is_reply = matches!(message, Message::Follow { .. });
                let write_ns = if is_reply { state.disk.write_ns(self.clock.monotonic_ns()) } else { 0 };
                state
                    .outbox
                    .push((node, Frame { cluster: self.cluster, from: self.id, to, message, clocks, write_ns }));
            }
        }
    }

    /// Sends the outbox, unless another thread is sending. That thread then sends these frames too.
    fn send(&self) {
        loop {
            let mut state = self.state.lock();
            if state.is_sending || state.outbox.is_empty() {
                return;
            }
            let frames = std::mem::take(&mut state.outbox);
            state.is_sending = true;
            drop(state);
            for (node, frame) in frames {
                // A rejected frame is treated as lost, and is sent again.
                let _ = self.peers.send(node, frame.encode().into());
            }
            self.state.lock().is_sending = false;
        }
    }

    fn wake_all(&self) {
        let waiting = std::mem::take(&mut self.state.lock().waiting);
        waiting.into_iter().for_each(Waker::wake);
        [&self.to_write, &self.to_read, &self.to_tell, &self.to_tick].into_iter().for_each(Flag::set);
    }

    fn fail(&self, error: Error) {
        tracing::error!(%error, copy = %self.id, "this replica has failed and no longer takes part in the cluster");
        self.act(|state, _| state.failed = Some(error));
        self.wake_all();
    }

    /// Resolves when `f` returns a value. `f` is called again after each state change.
    fn when<T: 'static>(
        self: &Arc<Self>,
        mut f: impl FnMut(&mut State) -> Option<T> + 'static,
    ) -> LocalFuture<'static, T> {
        let shared = Arc::clone(self);
        Box::pin(poll_fn(move |cx| {
            let mut state = shared.state.lock();
            if let Some(value) = f(&mut state) {
                return Poll::Ready(value);
            }
            state.waiting.push(cx.waker().clone());
            Poll::Pending
        }))
    }
}

/// Drives the timers of the state machine.
async fn tick(shared: Arc<Shared>, executor: Rc<dyn Executor>) {
    loop {
        let due = shared.act(|state, now| {
            if now >= state.raft.due() {
                shared.check_disk(state, now);
                shared.settle_time(state, now);
                state.raft.tick(now);
                if state.has_old_files || state.save_extent_at.is_some_and(|at| now >= at) {
                    shared.to_write.set();
                }
            }
            (!state.is_over()).then(|| state.raft.due().saturating_sub(now))
        });
        let Some(due) = due else { return };
        let sleep = executor.sleep(Duration::from_nanos(due));
        futures_lite::future::or(sleep, shared.to_tick.wait()).await;
    }
}

impl Group for Node {
    fn propose(&self, term: Term, entry: Arc<[u8]>) -> std::result::Result<Place, Refused> {
        assert!((1..=ENTRY_LEN_MAX).contains(&entry.len()), "an entry of {} bytes", entry.len());
        self.shared.act(|state, now| {
            if state.is_over() {
                return Err(Refused::NotLeading { leader: None });
            }
            let place = state.raft.propose(now, term, Payload::Data(entry))?;
            state.teller.proposed(place);
            Ok(place)
        })
    }

    fn turn(&self, term: Term) -> LocalFuture<'static, std::result::Result<(), Refused>> {
        self.shared.when(move |state| match state.raft.leads() {
            Some(now) if now == term && !state.is_over() => state.raft.has_room().then_some(Ok(())),
            _ => Some(Err(Refused::NotLeading { leader: state.raft.leader() })),
        })
    }

    fn next(&self, applied: Index) -> LocalFuture<'static, Event> {
        let shared = Arc::clone(&self.shared);
        Box::pin(async move {
            loop {
                {
                    let mut state = shared.state.lock();
                    if let Some(error) = state.failed.clone().filter(|_| !state.is_told_of_failure) {
                        state.is_told_of_failure = true;
                        return Event::Failed { error };
                    }
                    let knows_time = state.knows_time();
                    let State { raft, teller, .. } = &mut *state;
                    if let Some(event) = teller.next(raft, applied, knows_time) {
                        return event;
                    }
                }
                shared.to_tell.wait().await;
            }
        })
    }

    fn may_answer(&self, term: Term) -> bool {
        self.shared.lease.runs(term, || self.shared.clock.boot_ns())
    }

    fn ask(&self, term: Term) -> LocalFuture<'static, std::result::Result<(), Refused>> {
        let asked = self.shared.act(|state, now| state.raft.ask(now, term));
        self.shared.when(move |state| {
            if state.is_over() {
                return Some(Err(Refused::NotLeading { leader: None }));
            }
            let answered = asked.clone().and_then(|asked| state.raft.is_answered(term, asked));
            answered.map(|answered| answered.then_some(())).transpose()
        })
    }

    fn let_go(&self, through: Index) {
        self.shared.act(|state, _| state.let_go = state.let_go.max(through));
        self.shared.to_write.set();
    }

    fn oldest(&self) -> Index {
        self.shared.state.lock().raft.oldest()
    }

    fn read(&self, executor: &Rc<dyn Executor>, after: Index) -> LocalFuture<'static, Option<Agreed>> {
        let (shared, executor) = (Arc::clone(&self.shared), Rc::clone(executor));
        Box::pin(async move {
            let (_, entries) = files::read(&shared, &*executor, after).await?;
            let last = Index(after.0 + entries.len() as u64);
            let bytes = |entry: Entry| if let Payload::Data(bytes) = entry.payload { Some(bytes) } else { None };
            Some((entries.into_iter().filter_map(bytes).collect(), last))
        })
    }

    fn clock(&self) -> Option<Arc<dyn Clock>> {
        Some(Arc::clone(&self.shared.clock) as Arc<dyn Clock>)
    }

    fn hold(&self) -> Hold {
        let mut state = self.shared.state.lock();
        let place = state.raft.log().before();
        let members = state.raft.config_at(place.index).1.members.clone();
        let from = Arc::new(place.index);
        state.holds.push(Arc::downgrade(&from));
        Hold { place, members, from }
    }

    fn hand_over(&self, term: Term, to: Option<CopyId>) -> std::result::Result<(), Refused> {
        self.shared.act(|state, now| state.raft.hand_over(now, term, to))
    }

    fn change(&self, seen: &Status, members: Members) -> std::result::Result<Place, Refused> {
        self.shared.act(|state, now| {
            if state.raft.config().members != seen.members {
                return Err(Refused::Members { why: "the membership was changed concurrently" });
            }
            state.raft.change(now, seen.term, members)
        })
    }

    fn status(&self) -> Status {
        let state = self.shared.state.lock();
        let raft = &state.raft;
        let now = self.shared.clock.boot_ns();
        Status {
            id: raft.id(),
            term: raft.term(),
            leader: raft.leader(),
            members: raft.config().members.clone(),
            log: (raft.log().before().index.next(), raft.log().last_index()),
            durable: raft.durable(),
            agreed: raft.agreed(),
            behind: raft.lead().map(|lead| lead.matched().collect()).unwrap_or_default(),
            silent: raft.lead().map(|lead| lead.silent(now).collect()).unwrap_or_default(),
        }
    }
}
