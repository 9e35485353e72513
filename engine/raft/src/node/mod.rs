//! A node's part in its group: the state machine, its disk, its clock and the others, under one lock that nobody holds across I/O.
//!
//! Guards: messages leave in the order in which the state machine made them, and what they promise is durable by then.
//! Leaves to its user: to bring the frames that arrive ([`Node::arrived`]); connections carry those of others, too.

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

/// What a node's user chooses.
#[derive(Clone, Copy, Debug)]
pub struct NodeOptions {
    /// A dead leader is replaced within about this time.
    pub failover: Duration,
    /// Whether the leader answers alone for a while after a majority followed. Else [`Group::may_answer`] says no, and each answer is to be
    /// [asked](Group::ask) for.
    pub leases: bool,
    /// The largest files of the log.
    pub segment_bytes: u64,
    /// So much of the log is kept in memory, beside what is not in tables yet, for copies that are behind or being filled.
    pub kept_bytes: u64,
    /// For them all files of the log may take so much, but no more than a quarter of the disk's room.
    pub filed_bytes: u64,
    /// So much is kept in files whoever is behind, for [`Group::read`].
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

/// See the module and [`Group`].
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
    /// There may be something to write, to read, to tell, or an earlier moment to wake up at.
    to_write: Flag,
    to_read: Flag,
    to_tell: Flag,
    to_tick: Flag,
}

struct State {
    raft: Raft,
    teller: Teller,
    /// Members that this log does not know yet are among them.
    peers: BTreeMap<CopyId, Peer>,
    outbox: Vec<(NodeId, Frame)>,
    is_sending: bool,
    /// Entries up to here are in tables.
    let_go: Index,
    /// See [`Hold::from`].
    holds: Vec<Weak<Index>>,
    /// Files are kept that may be needed no more.
    has_old_files: bool,
    /// When to save the extent of the log, unless another write comes first.
    save_extent_at: Option<u64>,
    opinions: Opinions,
    /// The last term in which this copy led and came to know the group's time.
    timed: Option<Term>,
    disk: DiskPulse,
    failed: Option<Error>,
    is_told_of_failure: bool,
    is_closed: bool,
    /// Nothing is written any more.
    has_ended: bool,
    /// Who waits for a turn or an answer.
    waiting: Vec<Waker>,
}

impl State {
    fn is_over(&self) -> bool {
        self.failed.is_some() || self.is_closed
    }

    /// Entries behind this one are held.
    fn held(&mut self) -> Index {
        self.holds.retain(|hold| hold.strong_count() > 0);
        self.holds.iter().filter_map(Weak::upgrade).map(|from| *from).min().unwrap_or(Index(u64::MAX))
    }

    fn knows_time(&self) -> bool {
        self.timed.is_some() && self.timed == self.raft.leads()
    }

    /// What those who wait may wait for.
    fn look(&self) -> (Term, Option<CopyId>, [Index; 2], [bool; 3], Option<u64>) {
        let raft = &self.raft;
        let followed = raft.lead().map(Lead::followed);
        let states = [raft.has_room(), raft.is_left_behind(), self.knows_time()];
        (raft.term(), raft.leader(), [raft.agreed(), raft.durable()], states, followed)
    }
}

impl Node {
    /// Take part in the group of the directory, which [`super::store::Founding`] made a copy's. The tasks run on that executor: best on a
    /// thread that nothing else keeps busy for long.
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

    /// A frame of the group's consensus came. Others are refused, and nothing happens.
    pub fn arrived(&self, arrived: &Arrived) -> std::result::Result<(), String> {
        let frame = Frame::decode(&arrived.frame).map_err(|damage| format!("byte {}: {}", damage.at, damage.what))?;
        if (frame.cluster, frame.to) != (self.shared.cluster, self.shared.id) {
            return Err(format!("a frame for copy {} of cluster {:016x}", frame.to, frame.cluster));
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

    /// Why this replica takes no part in its group, if its log was unusable at the start. It reports
    /// [`Event::NeedsFilling`] once it hears a leader.
    pub fn quarantine_cause(&self) -> Option<Error> {
        self.shared.quarantine.clone()
    }

    /// Ready when this replica has heard a leader and needs a snapshot from it.
    pub fn await_refill(&self) -> LocalFuture<'static, ()> {
        self.shared.when(|state| state.raft.is_left_behind().then_some(()))
    }

    /// For each other member, the time since its last frame or else since the start. Followers hear each other only
    /// while there is no leader.
    pub fn last_heard(&self) -> Vec<(CopyId, Duration)> {
        let (state, now) = (self.shared.state.lock(), self.shared.clock.boot_ns());
        let heard_at = |id| state.peers.get(&id).map_or(self.shared.opened_at, |peer| peer.heard_at);
        let others = state.raft.config().members.iter().filter(|member| member.id != self.shared.id);
        others.map(|member| (member.id, Duration::from_nanos(now.saturating_sub(heard_at(member.id))))).collect()
    }

    /// How far this machine's clock is ahead of the group's.
    pub fn clock_off_ms(&self) -> i64 {
        self.shared.clock.off_ms()
    }

    /// Take part no more. What was proposed and is not agreed stays in the log.
    pub fn close(&self) {
        self.shared.act(|state, _| state.is_closed = true);
        self.shared.wake_all();
    }

    /// As [`Node::close`]. Ready when the files are nobody's, so that another node may open them.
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
    /// Do something with the state, send what follows from it, and wake whom it concerns.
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

    /// A leader sets the group's time. A new one waits for a majority of clocks that agree; if they do not, as long as a lease lasts.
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
            state.failed = Some(Error::invalid(format!("this copy of the group cannot go on: {why}")));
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

    /// Send what is to be sent, unless another thread is at it. That one sends this, too.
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
                // What is not taken is sent again, as if it had been lost.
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
        tracing::error!(%error, copy = %self.id, "this copy takes part in its group no more");
        self.act(|state, _| state.failed = Some(error));
        self.wake_all();
    }

    /// Ready when `f` says so. It is asked again whenever something has changed.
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

/// Lets the state machine know that time passes.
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
                return Err(Refused::Members { why: "the members have changed meanwhile" });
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
