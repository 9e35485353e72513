//! A node's part in its group: the state machine, its disk, its clock and the others, under one lock that nobody holds across I/O.
//!
//! Guards: messages leave in the order in which the state machine made them, and what they promise is durable by then.
//! Leaves to its user: to bring the frames that arrive ([`Node::arrived`]); connections carry those of others, too.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::task::{Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;

use super::lease::Lease;
use super::pulse::DiskPulse;
use super::raft::{Config, Lead, Payload, Raft, Start, Times, Work};
use super::store::{Found, Store};
use super::teller::Teller;
use super::{CopyId, ENTRY_LEN_MAX, Event, Group, Hold, Index, Members, Place, Refused, Status, Term};
use crate::error::{Error, Result};
use crate::event::Event as Flag;
use crate::format::peer::Frame;
use crate::runtime::peers::{Arrived, NodeId, Peers};
use crate::runtime::{Clock, Executor, Host, LocalFuture, TaskClass};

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
    /// So much of the log is kept in memory, beside what is not in tables yet, for copies that are behind, and four times as much while one is
    /// being filled.
    pub kept_bytes: u64,
}

impl Default for NodeOptions {
    fn default() -> NodeOptions {
        NodeOptions {
            failover: Duration::from_millis(700),
            leases: true,
            segment_bytes: 64 << 20,
            kept_bytes: 64 << 20,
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
    leases: bool,
    lease: Lease,
    clock: Arc<dyn Clock>,
    peers: Arc<dyn Peers>,
    state: Mutex<State>,
    /// There may be something to write, to tell, or an earlier moment to wake up at.
    to_write: Flag,
    to_tell: Flag,
    to_tick: Flag,
}

struct State {
    raft: Raft,
    teller: Teller,
    /// Where frames of copies come from; members that this log does not know yet are among them.
    routes: BTreeMap<CopyId, NodeId>,
    outbox: Vec<(NodeId, Frame)>,
    is_sending: bool,
    /// Entries up to here are in tables.
    let_go: Index,
    /// See [`Hold::from`].
    holds: Vec<Weak<Index>>,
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
}

/// What those who wait may wait for.
fn look(raft: &Raft) -> (Term, Option<CopyId>, [Index; 2], [bool; 2], Option<u64>) {
    let followed = raft.lead().map(Lead::followed);
    let (marks, states) = ([raft.agreed(), raft.durable()], [raft.has_room(), raft.is_left_behind()]);
    (raft.term(), raft.leader(), marks, states, followed)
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
        let Found { store, log, agreed } = Store::open(&host.fs(), options.segment_bytes)?;
        let (record, clock) = (store.record(), host.clock());
        let start = Start {
            id: record.id,
            ballot: record.ballot,
            config: record.config.clone(),
            log,
            agreed,
            times: Times::of_failover(options.failover),
            chance: host.random_u64(),
            kept_weight: options.kept_bytes,
        };
        let state = State {
            raft: Raft::new(start, clock.boot_ns()),
            teller: Teller::default(),
            routes: BTreeMap::new(),
            outbox: Vec::new(),
            is_sending: false,
            let_go: Index::ZERO,
            holds: Vec::new(),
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
            leases: options.leases,
            lease: Lease::default(),
            clock,
            peers,
            state: Mutex::new(state),
            to_write: Flag::default(),
            to_tell: Flag::default(),
            to_tick: Flag::default(),
        });
        let (writing, on) = (Arc::clone(&shared), Rc::clone(executor));
        let write = async move {
            write(&writing, on, store).await;
            writing.state.lock().has_ended = true;
            writing.wake_all();
        };
        executor.spawn(TaskClass::Foreground, Box::pin(write));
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
            state.routes.insert(frame.from, arrived.from);
            state.raft.step(now, frame.from, frame.message);
        });
        Ok(())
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
        let (before, due) = (look(&state.raft), state.raft.due());
        let now = self.clock.boot_ns();
        let value = f(&mut state, now);
        self.collect(&mut state);
        let may_lead = self.leases && !state.is_over();
        self.lease.set(state.raft.term(), if may_lead { state.raft.lease_until(now) } else { 0 });
        let has_changed = look(&state.raft) != before;
        let (has_work, is_sooner) = (state.raft.has_work(), state.raft.due() < due);
        let waiting = if has_changed { std::mem::take(&mut state.waiting) } else { Vec::new() };
        drop(state);
        self.send();
        if has_work {
            self.to_write.set();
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

    fn collect(&self, state: &mut State) {
        if let Some(why) = state.raft.broken().filter(|_| state.failed.is_none()) {
            state.failed = Some(Error::invalid(format!("this copy of the group cannot go on: {why}")));
        }
        for (to, message) in state.raft.take_sends() {
            let known = state.raft.config().member(to).map(|member| member.node);
            if let Some(node) = known.or_else(|| state.routes.get(&to).copied()).filter(|_| !state.is_over()) {
                state.outbox.push((node, Frame { cluster: self.cluster, from: self.id, to, message }));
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
        [&self.to_write, &self.to_tell, &self.to_tick].into_iter().for_each(Flag::set);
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

/// Writes all there is to write, again and again.
async fn write(shared: &Arc<Shared>, executor: Rc<dyn Executor>, mut store: Store) {
    let mut before = Index::ZERO;
    loop {
        let (work, let_go) = {
            let mut state = shared.state.lock();
            if state.is_over() {
                return;
            }
            let (through, held) = (state.let_go, state.held());
            state.raft.let_go(through, held);
            let begins = state.raft.log().before().index;
            let let_go = (begins != before).then(|| (begins, state.raft.config_at(begins).clone()));
            let work = state.raft.take_work();
            if work.is_some() || let_go.is_some() {
                state.disk.begin(shared.clock.monotonic_ns());
            }
            (work, let_go)
        };
        if work.is_none() && let_go.is_none() {
            shared.to_write.wait().await;
            continue;
        }
        if let Err(error) = perform(&mut store, &executor, &work, &let_go).await {
            pass_lead_on(shared).await;
            shared.fail(error);
            return;
        }
        before = let_go.map_or(before, |(before, _)| before);
        shared.act(|state, now| {
            state.disk.end(shared.clock.monotonic_ns());
            state.raft.written(now);
        });
    }
}

/// A write has failed: a leader has another copy stand at once, so that the group need not wait for a silence. Meanwhile the write counts as
/// under way, so nothing is promised.
async fn pass_lead_on(shared: &Arc<Shared>) {
    let handed =
        shared.act(|state, now| state.raft.leads().filter(|term| state.raft.hand_over(now, *term, None).is_ok()));
    if handed.is_some() {
        shared.when(move |state| (state.is_over() || state.raft.leads() != handed).then_some(())).await;
    }
}

async fn perform(
    store: &mut Store,
    executor: &Rc<dyn Executor>,
    work: &Option<Work>,
    let_go: &Option<(Index, (Index, Config))>,
) -> Result<()> {
    if let Some(work) = work {
        store.write(executor, work).await?;
    }
    match let_go {
        Some((before, config)) => store.let_go(executor, *before, config).await,
        None => Ok(()),
    }
}

/// Lets the state machine know that time passes.
async fn tick(shared: Arc<Shared>, executor: Rc<dyn Executor>) {
    loop {
        let due = shared.act(|state, now| {
            if now >= state.raft.due() {
                let is_slow = state.disk.is_slow(shared.clock.monotonic_ns());
                state.raft.set_slow(now, is_slow);
                state.raft.tick(now);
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
                    let State { raft, teller, .. } = &mut *state;
                    if let Some(event) = teller.next(raft, applied) {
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

    fn change(&self, term: Term, members: Members) -> std::result::Result<Place, Refused> {
        self.shared.act(|state, now| state.raft.change(now, term, members))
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
