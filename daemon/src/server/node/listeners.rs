//! KEY.WATCH over groups (docs/internals/groups.md). A watch has a *part* in each group that has
//! some of its keys. The parts and MONITOR run in a *listener*: a second session of the client in that
//! group, which no command blocks.
//!
//! Guards: the parts of a watch cover each of its slots once. The child of a split gets a part only
//! after the client has the parent's changes up to the split. No event follows the end of a watch.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use corering_engine::CommitTs;
use corering_engine::ring::hash_tag;
use corering_engine::slots::{SLOTS, SlotRange, slot_of};
use corering_exec::errors::{CommandError, CommandResult};
use corering_groups::GroupId;
use corering_resp::{Request, parse_i64};

use super::each_group::{decode, split_replies};
use super::forwarder::Forwarder;
use super::router::{Forwarders, NO_OWNER, Routing};
use crate::command::script::error_in;
use crate::command::tx::watches::{NO_WATCH, WATCHES_MAX, parse_non_negative, parse_watch_options};
use crate::connection::Session;
use crate::connection::forwarding::groups::{Inherited, Opening};
use crate::connection::watches::{SavedWatch, resp_integer};
use crate::server::shard::ShardServer;

const NO_COMMON_VERSION: CommandError = CommandError::fixed(
    "COMPACTED FROM needs a prefix with a {hash tag}, because each group has its own versions: watch from now, and read the keys again",
);

struct Part {
    slots: SlotRange,
    progress: CommitTs,
}

struct Watch {
    /// The state with which a part starts in the child of a split.
    start: SavedWatch,
    /// Empty once it has ended.
    parts: BTreeMap<GroupId, Part>,
    progress: CommitTs,
}

impl Watch {
    /// The slot of all its keys, if they have the same.
    fn slot(&self) -> Option<u16> {
        let SavedWatch { key, is_prefix, .. } = &self.start;
        (!is_prefix || hash_tag(key).len() < key.len()).then(|| slot_of(key))
    }

    /// Takes the progress of a part. Once that has passed a split, the children get their parts.
    fn advance(&mut self, group: GroupId, progress: CommitTs, opening: Opening) {
        let (slot, Some(part)) = (self.slot(), self.parts.get_mut(&group)) else { return };
        if part.slots.end() == opening.slots_end {
            part.progress = progress;
        } else if progress >= opening.at {
            // The parent's later versions mean nothing in a child.
            let (before, mut children) = (std::mem::replace(&mut part.progress, progress), Vec::new());
            while part.slots.end() > opening.slots_end {
                let halves = part.slots.halves().filter(|_| !group.is_root());
                let [kept, slots] = halves.unwrap_or([SlotRange::EMPTY, part.slots]);
                part.slots = kept;
                children.push((GroupId::of(slots), Part { slots, progress: before }));
            }
            self.parts.extend(children);
            self.parts.retain(|_, part| slot.map_or(!part.slots.is_empty(), |slot| part.slots.contains(slot)));
        }
        self.progress = self.progress.max(self.parts.values().map(|part| part.progress).min().unwrap_or_default());
    }
}

pub(super) struct Listeners {
    pub sessions: Forwarders,
    watches: BTreeMap<u64, Watch>,
    last_id: u64,
    /// The root group may still have watches from before the cluster grew.
    has_root_parts: bool,
}

/// The id of a message's watch, and whether the message ends it.
fn watch_of(message: &[u8]) -> Option<(u64, bool)> {
    let mut lines = message.split(|byte| *byte == b'\r').skip(2);
    let is_last = lines.next()?.strip_prefix(b"\nkey-")? == b"watch-end";
    Some((parse_i64(lines.next()?.strip_prefix(b"\n:")?)?.cast_unsigned(), is_last))
}

impl Listeners {
    pub fn new(server: &Rc<ShardServer>) -> Listeners {
        Listeners { sessions: Forwarders::new(server), watches: BTreeMap::new(), last_id: 0, has_root_parts: false }
    }

    pub fn is_unused(&self) -> bool {
        self.last_id == 0 && self.sessions.all.is_empty()
    }

    pub fn show(&self, session: &Session) {
        session.info().set_watches(self.watches.len());
    }

    pub fn session(&mut self, root: &Forwarder, group: GroupId, is_monitor: bool) -> &mut Forwarder {
        let set_up = |new: &mut Forwarder| (new.standing.is_listener, new.captured) = (true, Some(Vec::new()));
        let listener = self.sessions.get_or_create(&root.thread, group, set_up);
        listener.inherit(&Inherited { last_watch_id: self.last_id, is_monitor, ..Inherited::default() });
        // HELLO and AUTH change how messages are encoded and who may get them.
        listener.may_have_new_context = true;
        listener
    }

    fn deliver(&mut self, session: &mut Session, messages: &[u8]) {
        for message in split_replies(messages) {
            if let Some((id, is_last)) = watch_of(&message) {
                let Some(watch) = self.watches.get_mut(&id).filter(|watch| !watch.parts.is_empty()) else { continue };
                watch.parts.retain(|_, _| !is_last);
            }
            session.executor.output.buffer().extend(message);
        }
    }

    fn advance(&mut self, group: GroupId, (all, opening): (Vec<SavedWatch>, Option<Opening>)) {
        for saved in all {
            match (self.watches.get_mut(&saved.id).filter(|watch| watch.parts.contains_key(&group)), opening) {
                (Some(watch), _) if saved.has_ended => watch.parts.clear(),
                (Some(watch), Some(opening)) => watch.advance(group, saved.progress, opening),
                _ => {}
            }
        }
    }
}

impl Routing<'_> {
    pub async fn catch_up_listeners(&mut self, of_root: &Inherited) {
        let listeners = &mut self.router.listeners;
        if listeners.last_id < of_root.last_watch_id {
            (listeners.last_id, listeners.has_root_parts) = (of_root.last_watch_id, true);
            for saved @ SavedWatch { id, progress, .. } in self.root.watches(self.session).0 {
                let parts = [(GroupId::ROOT, Part { slots: SlotRange::ALL, progress })].into();
                let start = SavedWatch { progress: CommitTs::ZERO, ..saved };
                listeners.watches.insert(id, Watch { start, parts, progress });
            }
        }
        let mut has_changed = listeners.has_root_parts || !self.root.state().watches.is_empty();
        if has_changed {
            listeners.advance(GroupId::ROOT, self.root.watches(self.session));
        }
        for group in Vec::from_iter(listeners.sessions.all.keys().copied()) {
            let listener = listeners.session(self.root, group, of_root.is_monitor);
            listener.catch_up(self.session).await;
            let messages = listener.captured.replace(Vec::new()).unwrap_or_default();
            let state = std::mem::take(&mut listener.standing.has_new_state).then(|| listener.watches(self.session));
            listeners.deliver(self.session, &messages);
            has_changed |= state.map(|state| listeners.advance(group, state)).is_some();
            if self.session.is_output_full() {
                self.session.send().await;
            }
        }
        if has_changed || of_root.is_monitor {
            self.assign_parts();
        }
        self.router.listeners.show(self.session);
    }

    /// Gives each session the parts of its group.
    fn assign_parts(&mut self) {
        let is_monitor = self.session.info().is_monitor();
        let mut groups = BTreeSet::from_iter(if is_monitor { self.known_groups() } else { Vec::new() });
        let listeners = &mut self.router.listeners;
        groups.extend(listeners.watches.values().flat_map(|watch| watch.parts.keys()));
        listeners.has_root_parts = groups.remove(&GroupId::ROOT);
        for group in groups {
            if !listeners.sessions.all.get(&group).is_some_and(|listener| listener.state().is_active()) {
                listeners.session(self.root, group, is_monitor);
                // The next catch-up opens it.
                self.session.info().mailbox.wake();
            }
        }
        let sessions = listeners.sessions.all.iter_mut().map(|(group, listener)| (group, &mut **listener));
        for (group, forwarder) in sessions.chain([(&GroupId::ROOT, &mut *self.root)]) {
            let wanted = listeners.watches.iter().filter(|(_, watch)| watch.parts.contains_key(group));
            forwarder.set_watches(self.session, wanted.map(|(id, watch)| (*id, &watch.start)).collect());
        }
    }

    pub async fn start_watch(&mut self, request: Request<'_>) -> CommandResult {
        let (options, is_prefix) = parse_watch_options(request)?;
        self.catch_up().await;
        if self.router.listeners.watches.len() >= WATCHES_MAX {
            return Err(CommandError::text(format!("ERR a connection has at most {WATCHES_MAX} watches")));
        }
        let (id, keyspace, progress) = (self.router.listeners.last_id + 1, self.session.keyspace(), CommitTs::ZERO);
        let (key, limit_bytes) = (request.arg(1).to_vec(), options.limit_bytes);
        let start = SavedWatch { id, keyspace, key, is_prefix, limit_bytes, progress, has_ended: false };
        let mut watch = Watch { start, parts: BTreeMap::new(), progress };
        if watch.slot().is_none() && options.from.is_some() {
            return Err(NO_COMMON_VERSION);
        }
        let started = self.start_parts(&mut watch, request).await;
        self.router.listeners.last_id += u64::from(!watch.parts.is_empty());
        if started.is_ok() {
            watch.progress = watch.parts.values().map(|part| part.progress).min().unwrap_or_default();
            let mut reply = self.session.reply();
            reply.array(2);
            [id, watch.progress.0].into_iter().for_each(|number| reply.integer(resp_integer(number)));
            self.router.listeners.watches.insert(id, watch);
        }
        self.catch_up().await;
        started
    }

    /// The events stay in the listeners until the next catch-up.
    async fn start_parts(&mut self, watch: &mut Watch, request: Request<'_>) -> CommandResult {
        let mut next = 0;
        while next < SLOTS {
            let group = match watch.slot() {
                Some(slot) => GroupId::of(self.range_of(slot).await?),
                None => GroupId(next),
            };
            let listener = self.router.listeners.session(self.root, group, self.session.info().is_monitor());
            listener.batch.commands.push(request);
            (listener.batch.is_alone, listener.waiting_since) = (true, None);
            if listener.flush(self.session, None).await.is_some() {
                self.await_map().await?;
                continue;
            }
            let mut messages = split_replies(&listener.captured.take().unwrap_or_default());
            let reply = messages.extract_if(.., |it| it.starts_with(b"-") || it.starts_with(b"*2\r")).next();
            listener.captured = Some(messages.concat());
            let reply = reply.ok_or(NO_OWNER)?;
            error_in(&reply).map_or(Ok(()), Err)?;
            let version = decode(&reply).as_array().and_then(|pair| pair.get(1)?.as_integer()).ok_or(NO_OWNER)?;
            let slots = listener.slots_end.and_then(|end| SlotRange::new(group.0, end)).ok_or(NO_OWNER)?;
            watch.parts.insert(group, Part { slots, progress: CommitTs(version.cast_unsigned()) });
            next = if watch.slot().is_some() { SLOTS } else { slots.end() };
        }
        Ok(())
    }

    pub async fn end_watches(&mut self, request: Request<'_>) -> CommandResult {
        let ids = request.iter().skip(1).map(|id| parse_non_negative("the watch ID", id));
        let ids = ids.collect::<Result<BTreeSet<_>, _>>()?;
        self.take_messages().await;
        let before = self.router.listeners.watches.len();
        self.router.listeners.watches.retain(|id, _| !ids.is_empty() && !ids.contains(id));
        self.assign_parts();
        // The root group's events do not pass a listener.
        self.root.take_messages(self.session).await;
        self.session.reply().integer((before - self.router.listeners.watches.len()) as i64);
        Ok(())
    }

    pub async fn report_progress(&mut self, request: Request<'_>) -> CommandResult {
        let id = parse_non_negative("the watch ID", request.arg(1))?;
        self.take_messages().await;
        let progress = self.router.listeners.watches.get(&id).ok_or(NO_WATCH)?.progress;
        self.session.reply().integer(resp_integer(progress.0));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use corering_engine::Keyspace;

    use super::*;

    #[test]
    fn children_get_their_parts_only_after_the_parent_has_passed_its_splits() {
        // The key `c` is in the second quarter of the slots.
        for (is_prefix, expected) in [(true, &["0-4095", "4096-8191", "8192-16383"][..]), (false, &["4096-8191"])] {
            let (keyspace, key, progress) = (Keyspace::DEFAULT, b"c".to_vec(), CommitTs(5));
            let start = SavedWatch { id: 1, keyspace, key, is_prefix, limit_bytes: 1, progress, has_ended: false };
            let mut watch =
                Watch { start, parts: [(GroupId::ROOT, Part { slots: SlotRange::ALL, progress })].into(), progress };
            let mut advance = |group, progress, slots_end| {
                watch.advance(group, CommitTs(progress), Opening { at: CommitTs(10), slots_end });
                Vec::from_iter(watch.parts.values().map(|part| part.slots.to_string()))
            };
            assert_eq!(advance(GroupId::ROOT, 10, 0), ["0-16383"]);
            assert_eq!(advance(GroupId(0), 9, 4096), ["0-16383"]);
            assert_eq!(advance(GroupId(0), 10, 4096), expected);
            assert_eq!(watch.progress, progress);
        }
    }
}
