//! A shard's commit queue: the requests that wait for its write-ahead log, in log order.
//!
//! Guards: an acknowledged write is durable at the level that it requested, and so is everything
//! before it. A cross-shard commit leaves the queue once it is durable on all its shards.
//! Does not: invoke replies. They are returned in the [`super::core::Outbox`].

use std::sync::Arc;

use corering_base::canary::{Canary, planted};
use corering_base::error::Stage;
use corering_base::ids::{CommitTs, Lsn};
use corering_base::pending::Sleeper;
use corering_base::wait_group::WaitGroup;

use super::core::ShardCore;
use super::gate::Gate;
use super::request::Reply;
use super::stages::SAMPLED;
use super::view::ShardView;
use crate::watch::feed::Feed;
use crate::watch::listener::ListenerNotification;

/// Bounds the memory that is reserved in vain when only a few of many waiters are released.
const REPLIES_RESERVED_MAX: usize = 255;

/// Number of waiters at the head of the queue that are searched for a thread that can flush.
const FLUSHER_SEARCH_MAX: usize = 8;

/// The log position that a waiter needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LogWait {
    Nothing,
    Written(Lsn),
    Durable(Lsn),
}

pub(super) struct Waiter {
    need: LogWait,
    /// The commit that becomes visible with it.
    wrote: Option<CommitTs>,
    /// When the wait began, if this write is sampled.
    since_ns: Option<u64>,
    completion: Completion,
}

/// A waiter for the durability of other requests' writes. It is kept outside the commit queue, so
/// that it blocks no other request.
pub(super) struct SyncWaiter {
    target: SyncTarget,
    end: Lsn,
    /// The newest commit that was waiting to become visible when this waiter arrived.
    after_commit: CommitTs,
    reply: Reply,
}

/// Where records must be durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SyncTarget {
    Log,
    LogOrJournal,
}

/// What happens when a waiter reaches the head of the queue.
enum Completion {
    Reply(Reply),
    /// The waiter must wait for the other shards of its commit. `arrived` is set once it has
    /// reached the gate.
    Gate {
        gate: Arc<Gate>,
        arrived: bool,
    },
}

/// The threads that the next flush will wake.
pub(super) enum Sleepers {
    None,
    /// The first thread may be woken to perform that flush, so it sleeps on its own.
    One,
    /// The later threads, which are woken together.
    More(Arc<WaitGroup>),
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
    pub(super) fn enqueue_waiter(&mut self, need: LogWait, wrote: Option<CommitTs>, reply: Reply) {
        if need == LogWait::Nothing && self.waiters.is_empty() {
            if let Some(commit) = wrote {
                self.make_visible_now(commit);
            }
            return self.outbox.replies.push((reply, Ok(wrote.unwrap_or(CommitTs::ZERO))));
        }
        self.sleepers.add(&reply);
        let is_sampled = matches!(need, LogWait::Durable(_)) && self.counters.writes % SAMPLED == 1;
        let since_ns = is_sampled.then(|| self.clock.monotonic_ns());
        self.waiters.push_back(Waiter { need, wrote, since_ns, completion: Completion::Reply(reply) });
        self.release_waiters();
    }

    /// Sends `reply` as soon as `commit` is visible on this shard.
    pub(super) fn reply_when_visible(&mut self, commit: CommitTs, reply: Reply) {
        let is_match = |waiter: &Waiter| waiter.wrote.is_some_and(|wrote| wrote <= commit);
        let at = if commit <= self.view.visible() { None } else { self.waiters.iter().rposition(is_match) };
        match at {
            Some(at) => {
                let waiter = Waiter {
                    need: LogWait::Nothing,
                    wrote: None,
                    since_ns: None,
                    completion: Completion::Reply(reply),
                };
                self.waiters.insert(at + 1, waiter);
            }
            None => self.outbox.replies.push((reply, Ok(CommitTs::ZERO))),
        }
    }

    /// Enqueues a cross-shard commit. The caller holds all its shards, and calls
    /// [`ShardCore::pass_gates`] on each after enqueuing on all.
    pub(super) fn enqueue_at_gate(&mut self, need: LogWait, wrote: Option<CommitTs>, gate: Arc<Gate>) {
        self.waiters.push_back(Waiter {
            need,
            wrote,
            since_ns: None,
            completion: Completion::Gate { gate, arrived: false },
        });
    }

    pub(super) fn pass_gates(&mut self) {
        self.release_waiters();
    }

    /// Handles the failure of another shard before its part of a commit was durable. The outcome is
    /// unknown, so no later commit can become visible. Recovery decides the outcome at the next
    /// open.
    pub(super) fn gate_failed(&mut self, failed: &Arc<Gate>) {
        if failed.abandon_if_read_only() {
            return self.release_waiters();
        }
        let is_match =
            |waiter: &Waiter| matches!(&waiter.completion, Completion::Gate { gate, .. } if Arc::ptr_eq(gate, failed));
        if self.waiters.iter().any(is_match) {
            let cause = "another shard of the same commit stopped".to_owned();
            if self.log.is_replicated() {
                // The usual reason is the end of the leadership. A shard that failed has logged its
                // own error.
                self.stop(Stage::Sync, cause);
            } else {
                self.poison(Stage::Sync, cause);
            }
        }
    }

    pub(super) fn release_waiters(&mut self) {
        let (written, durable) = (self.log.marks().written(), self.log.secured());
        let (mut visible, mut moved) = (None, false);
        while let Some(front) = self.waiters.front_mut() {
            let is_satisfied = match front.need {
                LogWait::Nothing => true,
                LogWait::Written(end) => end <= written.max(durable),
                LogWait::Durable(end) => end <= durable || planted(Canary::AcknowledgeBeforeSync),
            };
            if !is_satisfied {
                break;
            }
            if let Completion::Gate { gate, arrived } = &mut front.completion {
                if !std::mem::replace(arrived, true) {
                    if let Some(at) = visible.take() {
                        make_visible(&mut self.feed, &self.view, &mut self.outbox.notification, at);
                    }
                    if front.wrote.is_some() {
                        self.view.attach_gate(gate);
                    }
                    if gate.arrive() {
                        self.outbox.gates.opened.push(Arc::clone(gate));
                    }
                }
                if !gate.is_open() {
                    break;
                }
            }
            let Waiter { wrote, since_ns, completion, .. } =
                self.waiters.pop_front().expect("the front was checked above");
            if let Some(since_ns) = since_ns {
                self.stages.answered(since_ns, self.clock.monotonic_ns());
            }
            visible = wrote.or(visible);
            moved |= wrote.is_some();
            if let Completion::Reply(reply) = completion {
                if self.outbox.replies.is_empty() {
                    // A flush usually releases all waiters.
                    self.outbox.replies.reserve(1 + self.waiters.len().min(REPLIES_RESERVED_MAX));
                }
                self.outbox.replies.push((reply, Ok(wrote.unwrap_or(CommitTs::ZERO))));
            }
        }
        if let Some(at) = visible {
            make_visible(&mut self.feed, &self.view, &mut self.outbox.notification, at);
        }
        if moved {
            // All parts of a visible commit are durable.
            self.log.settle(self.view.visible());
            let oldest = self.waiters.iter().find_map(|waiter| waiter.wrote);
            self.view.in_flight.set_oldest(oldest.unwrap_or(CommitTs::MAX));
            self.notify_watches();
        }
        if !self.sync_waiters.is_empty() {
            self.release_sync_waiters();
        }
    }

    /// Fails all waiters after the shard has stopped.
    pub(super) fn refuse_waiters(&mut self) {
        let Some(error) = self.view.poisoned() else { return };
        for waiter in self.waiters.drain(..) {
            match waiter.completion {
                Completion::Reply(reply) => self.outbox.replies.push((reply, Err(error.clone()))),
                // This shard's part is durable, so the other shards decide the outcome.
                Completion::Gate { arrived: true, .. } => {}
                Completion::Gate { gate, arrived: false } => self.outbox.gates.failed.push((gate, error.clone())),
            }
        }
        let sync_waiters = self.sync_waiters.drain(..).map(|sync_waiter| sync_waiter.reply);
        let checkpoint_waiters = self.memtable_flush_waiters.drain(..).map(|(_, reply)| reply);
        for reply in sync_waiters.chain(checkpoint_waiters).chain(self.compaction_waiters.drain(..)) {
            self.outbox.replies.push((reply, Err(error.clone())));
        }
        if let Some(stalled) = self.stalled.take() {
            self.refuse_stalled(stalled, error.clone());
        }
        self.refuse_lock_waiters(&error);
        self.refuse_key_waits(&error);
        self.notify_watches();
    }

    /// Sends `reply` once everything before `end` is visible and durable in `target`.
    pub fn when_durable(&mut self, target: SyncTarget, end: Lsn, reply: Reply) {
        if let Some(error) = self.view.poisoned() {
            return self.outbox.replies.push((reply, Err(error)));
        }
        match target {
            SyncTarget::Log => self.log.want_logged(end),
            SyncTarget::LogOrJournal => self.log.want_durable(end),
        }
        self.outbox.kick_flusher = true;
        self.sleepers.add(&reply);
        let after_commit = self.waiters.iter().rev().find_map(|waiter| waiter.wrote).unwrap_or(CommitTs::ZERO);
        self.sync_waiters.push(SyncWaiter { target, end, after_commit, reply });
        self.release_sync_waiters();
    }

    fn release_sync_waiters(&mut self) {
        let (durable, secured) = (self.log.marks().durable(), self.log.secured());
        let served = |sync_waiter: &mut SyncWaiter| match sync_waiter.target {
            SyncTarget::Log => sync_waiter.end <= durable,
            SyncTarget::LogOrJournal => sync_waiter.end <= secured,
        };
        let served: Vec<SyncWaiter> = self.sync_waiters.extract_if(.., served).collect();
        for SyncWaiter { after_commit, reply, .. } in served {
            self.reply_when_visible(after_commit, reply);
        }
    }

    /// Whether an applied commit is not visible to readers yet.
    pub fn has_invisible_commits(&self) -> bool {
        self.waiters.iter().any(|waiter| waiter.wrote.is_some())
    }

    pub(super) fn has_no_waiters(&self) -> bool {
        self.waiters.is_empty()
    }

    /// Returns a thread that sleeps until the next flush, and so can perform that flush itself.
    pub fn next_flusher(&self) -> Option<Arc<dyn Sleeper>> {
        let queued = self.waiters.iter().take(FLUSHER_SEARCH_MAX).filter_map(|waiter| match &waiter.completion {
            Completion::Reply(reply) => Some(reply),
            Completion::Gate { .. } => None,
        });
        queued
            .chain(self.sync_waiters.iter().map(|sync_waiter| &sync_waiter.reply))
            .find_map(|reply| reply.sleeper().cloned())
    }

    pub fn waiting(&self) -> usize {
        self.waiters.len() + self.sync_waiters.len()
    }

    /// Makes a commit visible that needs no I/O and has no waiter ahead of it.
    pub(super) fn make_visible_now(&mut self, commit: CommitTs) {
        make_visible(&mut self.feed, &self.view, &mut self.outbox.notification, commit);
        self.view.in_flight.set_oldest(CommitTs::MAX);
        self.log.settle(commit);
        self.notify_watches();
    }

    pub(super) fn notify_watches(&self) {
        if let Some(feed) = &self.feed {
            feed.wake_dispatcher();
        }
    }
}

/// Makes all commits up to `at` visible to watches and readers, and then queues the change
/// listener's notification.
#[inline]
fn make_visible(
    feed: &mut Option<Box<Feed>>,
    view: &ShardView,
    notification: &mut Option<Box<ListenerNotification>>,
    at: CommitTs,
) {
    if let Some(feed) = feed {
        feed.publish(at);
    }
    view.set_visible(at);
    if let Some(feed) = feed {
        feed.notify(at, notification);
    }
}
