//! An attempt as one group's part of a commit over several (docs/internals/groups.md).
//!
//! Guards: a participant's blocked clients are served in the commit that applies its writes.

use std::collections::BTreeMap;
use std::sync::Arc;

use corering_engine::prepared::{Decision, INTENT_CONFLICT, Prepare};
use corering_engine::{Expiry, Keys, Pending, Result, Tx};

use super::ScriptAttempt;
use crate::context::CommandContext;
use crate::events::{Event, RelayedEvent};
use crate::operation::Notification;
use crate::watched::WatchedKey;
use crate::work::PreparedCommand;

pub(super) type WriteDecision = Box<dyn Fn(&mut Tx<'_>) -> Result<()> + Send>;

fn is_unchanged(watched: &[WatchedKey], tx: &Tx<'_>) -> Result<bool> {
    watched.iter().try_fold(true, |all, key| Ok(all && !key.has_changed(tx)?))
}

impl ScriptAttempt {
    /// The keys that it has read or written.
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.watched.iter().map(WatchedKey::key)
    }

    /// Removes the notifications so far, and returns the events of each key.
    pub fn take_events(&mut self) -> BTreeMap<Box<[u8]>, Vec<RelayedEvent>> {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        let mut add =
            |key, events: &[Event]| all.entry(key).or_default().extend(events.iter().copied().map(RelayedEvent::from));
        for notification in self.notifications.drain(..) {
            match notification {
                Notification::Changed(_, key, changed) => add(key, &changed.events),
                Notification::Renamed { from, to, .. } => {
                    add(from, &[Event::RenameFrom]);
                    add(to, &[Event::New, Event::RenameTo]);
                }
                _ => {}
            }
        }
        all
    }
}

impl PreparedCommand {
    /// Has a command that changes one key publish `events` in place of its own.
    pub fn replace_events(&mut self, events: Vec<RelayedEvent>) {
        let Some(mut op) = self.op.take() else { return };
        self.op = Some(Box::new(move |tx| {
            let (response, mut notifications) = op(tx)?;
            for notification in &mut notifications {
                if let Notification::Changed(keyspace, key, own) = notification {
                    let (keyspace, key, expiry) = (*keyspace, std::mem::take(key), own.expiry);
                    *notification = Notification::Relayed { keyspace, key, events: events[..].into(), expiry };
                }
            }
            Ok((response, notifications))
        }));
    }
}

impl CommandContext {
    /// Makes the attempt's commit durable, and adds a write of `key` to it.
    pub fn add_decision(&self, attempt: &mut ScriptAttempt, key: &[u8], write: WriteDecision) {
        attempt.add_shard(self.client().shard_of(key));
        attempt.decision = Some(write);
    }

    /// Adds a key that must not have changed.
    pub fn add_watched(&self, attempt: &mut ScriptAttempt, watched: WatchedKey) {
        attempt.add_shard(self.client().shard_of(watched.key()));
        attempt.watched.push(watched);
    }

    /// Whether all reads of the attempt still hold.
    pub fn validate_attempt(&self, attempt: &ScriptAttempt) -> Pending<bool> {
        if attempt.shards.is_empty() {
            return Pending::ready(Ok(true));
        }
        let (watched, options) = (attempt.watched.clone(), self.write_options(Expiry::NEVER));
        self.client().run_over(Keys::On(&attempt.shards), Vec::new(), options, move |tx| is_unchanged(&watched, tx))
    }

    /// Prepares the attempt's writes. Only its notifications remain in it.
    pub fn prepare_attempt(&self, attempt: &mut ScriptAttempt, prepare: Prepare) -> Pending<()> {
        let ScriptAttempt { guards, watched, mut draft, notifications, .. } = std::mem::take(attempt);
        attempt.notifications = notifications;
        self.client().prepare(Prepare { guards, ..prepare }, move |tx, reads| {
            is_unchanged(&watched, tx)?.then_some(()).ok_or(INTENT_CONFLICT)?;
            reads.keys.extend(watched.iter().map(|watched| (watched.keyspace, watched.key.clone())));
            tx.resume_open(&mut draft);
            Ok(())
        })
    }

    /// Commits a prepared attempt. After a failover `attempt` is empty, and its events are lost.
    pub async fn resolve_attempt(&self, attempt: ScriptAttempt, name: Vec<u8>) -> Result<()> {
        let (services, notifies, mut notifications) =
            (Arc::clone(&self.services), self.notifies(), attempt.notifications);
        let ready = Vec::from_iter(
            notifications.iter().filter_map(Notification::as_ready_key).map(|(keyspace, key)| (keyspace, key.to_vec())),
        );
        let resolved = self.client().resolve(name, Decision::Commit, move |tx| {
            let ready = ready.iter().map(|(keyspace, key)| Notification::key_ready(*keyspace, key)).collect();
            Ok(services.serve(tx, &mut Vec::new(), ready, notifies))
        });
        if let Some(mut outbox) = resolved.await?.value {
            outbox.prepend(&mut notifications);
            outbox.publish();
        }
        Ok(())
    }
}
