//! A shard's commit queue: the requests that wait for its write-ahead log, in log order.
//!
//! Guards: an acknowledged write is durable at the level that it requested, and so is everything
//! before it. A cross-shard commit leaves the queue once it is durable on all its shards.
//! Does not: invoke replies. They are returned in the [`super::core::Outbox`].

use std::sync::Arc;

use corering_base::canary::{Canary, planted};
use corering_base::crowd::Crowd;
use corering_base::error::Stage;
use corering_base::ids::{CommitTs, Lsn};
use corering_base::pending::Sleeper;

use super::core::ShardCore;
use super::gate::Gate;
use super::request::Reply;
use super::stages::SAMPLED;
use super::view::ShardView;
use crate::watch::feed::Feed;
use crate::watch::follow::Report;

/// Number of waiters at the head of the queue that are searched for a thread that can flush.
const ASKED: usize = 8;

/// The log position that a waiter needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Need {
    Nothing,
    Written(Lsn),
    Durable(Lsn),
}

pub(super) struct Waiter {
    need: Need,
    /// The commit that becomes visible with it.
    wrote: Option<CommitTs>,
    /// When the wait began, if this write is sampled.
    since_ns: Option<u64>,
    answer: Answer,
}

/// A waiter for the durability of other requests' writes. It is kept outside the commit queue, so
/// that it blocks no other request.
pub(super) struct Bystander {
    place: Place,
    end: Lsn,
    /// The newest commit that was waiting to become visible when this waiter arrived.
    behind: CommitTs,
    reply: Reply,
}

/// Where records must be durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Place {
    Log,
    LogOrJournal,
}

/// What happens when a waiter reaches the head of the queue.
enum Answer {
    Reply(Reply),
    /// The waiter must wait for the other shards of its commit. `arrived` is set once it has
    /// reached the gate.
    Gate {
        gate: Arc<Gate>,
        came: bool,
    },
}

/// The threads that the next flush will wake.
pub(super) enum Sleepers {
    None,
    /// The first thread may be woken to perform that flush, so it sleeps on its own.
    One,
    /// The later threads, which are woken together.
    More(Arc<Crowd>),
}

impl Sleepers {
    /// Adds the thread, if any, that sleeps until this reply is sent.
    fn add(&mut self, reply: &Reply) {
        let Some(sleeper) = reply.sleeper() else { return };
        match self {
            Sleepers::None => *self = Sleepers::One,
            Sleepers::One => {
                let crowd = Arc::default();
                sleeper.join(&crowd);
                *self = Sleepers::More(crowd);
            }
            Sleepers::More(crowd) => sleeper.join(crowd),
        }
    }
}

impl ShardCore {
    /// Enqueues a waiter, and acknowledges the waiters at the head whose log position has been
    /// reached.
    pub(super) fn wait(&mut self, need: Need, wrote: Option<CommitTs>, reply: Reply) {
        if need == Need::Nothing && self.waiters.is_empty() {
            if let Some(commit) = wrote {
                self.show_now(commit);
            }
            return self.outbox.replies.push((reply, Ok(wrote.unwrap_or(CommitTs::ZERO))));
        }
        self.sleepers.add(&reply);
        let counted = matches!(need, Need::Durable(_)) && self.counters.writes % SAMPLED == 1;
        let since_ns = counted.then(|| self.clock.monotonic_ns());
        self.waiters.push_back(Waiter { need, wrote, since_ns, answer: Answer::Reply(reply) });
        self.release();
    }

    /// Sends `reply` as soon as `commit` is visible on this shard.
    pub(super) fn wait_behind(&mut self, commit: CommitTs, reply: Reply) {
        let stands = |waiter: &Waiter| waiter.wrote.is_some_and(|wrote| wrote <= commit);
        let at = if commit <= self.view.visible() { None } else { self.waiters.iter().rposition(stands) };
        match at {
            Some(at) => {
                let waiter = Waiter { need: Need::Nothing, wrote: None, since_ns: None, answer: Answer::Reply(reply) };
                self.waiters.insert(at + 1, waiter);
            }
            None => self.outbox.replies.push((reply, Ok(CommitTs::ZERO))),
        }
    }

    /// Enqueues a cross-shard commit. The caller holds all its shards, and calls
    /// [`ShardCore::pass_gates`] on each after enqueuing on all.
    pub(super) fn wait_at(&mut self, need: Need, wrote: Option<CommitTs>, gate: Arc<Gate>) {
        self.waiters.push_back(Waiter { need, wrote, since_ns: None, answer: Answer::Gate { gate, came: false } });
    }

    pub(super) fn pass_gates(&mut self) {
        self.release();
    }

    /// Handles the failure of another shard before its part of a commit was durable. The outcome is
    /// unknown, so no later commit can become visible. Recovery decides the outcome at the next
    /// open.
    pub(super) fn gate_failed(&mut self, failed: &Arc<Gate>) {
        if failed.give_up_reads() {
            return self.release();
        }
        let stands = |waiter: &Waiter| matches!(&waiter.answer, Answer::Gate { gate, .. } if Arc::ptr_eq(gate, failed));
        if self.waiters.iter().any(stands) {
            let cause = "another shard of the same commit stopped".to_owned();
            if self.log.leaves_in_entries() {
                // The usual reason is the end of the leadership. A shard that failed has logged its own error.
                self.stop_for_good(Stage::Sync, cause);
            } else {
                self.poison(Stage::Sync, cause);
            }
        }
    }

    pub(super) fn release(&mut self) {
        let (written, durable) = (self.log.marks().written(), self.log.secured());
        let (mut visible, mut moved) = (None, false);
        while let Some(front) = self.waiters.front_mut() {
            let served = match front.need {
                Need::Nothing => true,
                Need::Written(end) => end <= written.max(durable),
                Need::Durable(end) => end <= durable || planted(Canary::AcknowledgeBeforeSync),
            };
            if !served {
                break;
            }
            if let Answer::Gate { gate, came } = &mut front.answer {
                if !std::mem::replace(came, true) {
                    if let Some(at) = visible.take() {
                        show(&mut self.feed, &self.view, &mut self.outbox.report, at);
                    }
                    if front.wrote.is_some() {
                        self.view.stand_at(gate);
                    }
                    if gate.arrive() {
                        self.outbox.gates.opened.push(Arc::clone(gate));
                    }
                }
                if !gate.is_open() {
                    break;
                }
            }
            let Waiter { wrote, since_ns, answer, .. } = self.waiters.pop_front().expect("the front was checked above");
            if let Some(since_ns) = since_ns {
                self.stages.answered(since_ns, self.clock.monotonic_ns());
            }
            visible = wrote.or(visible);
            moved |= wrote.is_some();
            if let Answer::Reply(reply) = answer {
                self.outbox.replies.push((reply, Ok(wrote.unwrap_or(CommitTs::ZERO))));
            }
        }
        if let Some(at) = visible {
            show(&mut self.feed, &self.view, &mut self.outbox.report, at);
        }
        if moved {
            // All parts of a visible commit are durable.
            self.log.settle(self.view.visible());
            let oldest = self.waiters.iter().find_map(|waiter| waiter.wrote);
            self.view.in_flight.set_oldest(oldest.unwrap_or(CommitTs::MAX));
            self.stir_watches();
        }
        if !self.bystanders.is_empty() {
            self.serve_bystanders();
        }
    }

    /// Fails all waiters after the shard has stopped.
    pub(super) fn refuse_waiters(&mut self) {
        let Some(error) = self.view.poisoned() else { return };
        for waiter in self.waiters.drain(..) {
            match waiter.answer {
                Answer::Reply(reply) => self.outbox.replies.push((reply, Err(error.clone()))),
                // This shard's part is durable, so the other shards decide the outcome.
                Answer::Gate { came: true, .. } => {}
                Answer::Gate { gate, came: false } => self.outbox.gates.failed.push((gate, error.clone())),
            }
        }
        let bystanders = self.bystanders.drain(..).map(|bystander| bystander.reply);
        let checkpoint_waiters = self.checkpoint_waiters.drain(..).map(|(_, reply)| reply);
        for reply in bystanders.chain(checkpoint_waiters).chain(self.merge_waiters.drain(..)) {
            self.outbox.replies.push((reply, Err(error.clone())));
        }
        if let Some(stalled) = self.stalled.take() {
            self.refuse_stalled(stalled, error.clone());
        }
        self.refuse_line(&error);
        self.refuse_key_waits(&error);
        self.stir_watches();
    }

    /// Sends `reply` once everything before `end` is visible and durable in `target`.
    pub fn when_durable(&mut self, place: Place, end: Lsn, reply: Reply) {
        if let Some(error) = self.view.poisoned() {
            return self.outbox.replies.push((reply, Err(error)));
        }
        match place {
            Place::Log => self.log.want_logged(end),
            Place::LogOrJournal => self.log.want_durable(end),
        }
        self.outbox.kick_flusher = true;
        self.sleepers.add(&reply);
        let behind = self.waiters.iter().rev().find_map(|waiter| waiter.wrote).unwrap_or(CommitTs::ZERO);
        self.bystanders.push(Bystander { place, end, behind, reply });
        self.serve_bystanders();
    }

    fn serve_bystanders(&mut self) {
        let (durable, secured) = (self.log.marks().durable(), self.log.secured());
        let served = |bystander: &mut Bystander| match bystander.place {
            Place::Log => bystander.end <= durable,
            Place::LogOrJournal => bystander.end <= secured,
        };
        let served: Vec<Bystander> = self.bystanders.extract_if(.., served).collect();
        for Bystander { behind, reply, .. } in served {
            self.wait_behind(behind, reply);
        }
    }

    /// Whether an applied commit is not visible to readers yet.
    pub fn has_unseen(&self) -> bool {
        self.waiters.iter().any(|waiter| waiter.wrote.is_some())
    }

    pub(super) fn has_no_waiters(&self) -> bool {
        self.waiters.is_empty()
    }

    /// Returns a thread that sleeps until the next flush, and so can perform that flush itself.
    pub fn next_flusher(&self) -> Option<Arc<dyn Sleeper>> {
        let in_line = self.waiters.iter().take(ASKED).filter_map(|waiter| match &waiter.answer {
            Answer::Reply(reply) => Some(reply),
            Answer::Gate { .. } => None,
        });
        in_line
            .chain(self.bystanders.iter().map(|bystander| &bystander.reply))
            .find_map(|reply| reply.sleeper().cloned())
    }

    pub fn waiting(&self) -> usize {
        self.waiters.len() + self.bystanders.len()
    }

    /// Makes a commit visible that needs no I/O and has no waiter ahead of it.
    pub(super) fn show_now(&mut self, commit: CommitTs) {
        show(&mut self.feed, &self.view, &mut self.outbox.report, commit);
        self.view.in_flight.set_oldest(CommitTs::MAX);
        self.log.settle(commit);
        self.stir_watches();
    }

    pub(super) fn stir_watches(&self) {
        if let Some(feed) = &self.feed {
            feed.stir();
        }
    }
}

/// Makes all commits up to `at` visible to watches and readers, and then queues the change
/// listener's notification.
fn show(feed: &mut Option<Box<Feed>>, view: &ShardView, report: &mut Option<Box<Report>>, at: CommitTs) {
    if let Some(feed) = feed {
        feed.show(at);
    }
    view.set_visible(at);
    if let Some(feed) = feed {
        feed.report(at, report);
    }
}
