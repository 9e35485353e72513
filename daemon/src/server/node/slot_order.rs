//! Pipelines under CLIENT ORDER SLOT: the parts for all groups are in flight at once.
//!
//! Guards: the commands of one slot take effect in order, and all replies keep theirs. A group's
//! replies are fetched only when the next is due, so its credit bounds their memory.

use std::collections::BTreeMap;

use corering_groups::GroupId;
use corering_resp::ReplyReader;

use super::router::Routing;
use crate::command::admin::slot_map::redirection;
use crate::command::reach::Reach;
use crate::connection::forwarding::batch::Batch;

impl Routing<'_> {
    /// The groups of the next commands, up to the first that needs several or is redirected.
    fn plan(&self, batch: &Batch) -> Vec<GroupId> {
        let (map, mut is_redirected) = (self.root.thread.node.groups.slot_map(), BTreeMap::new());
        let group_of = |at: u16| {
            let Reach::Keys(span) = Reach::of_request(batch.commands.get(at.into())) else { return None };
            let slots = map.range_of(span.first).filter(|slots| span.is_within(*slots))?;
            let check = || redirection(self.session, slots, span.first, at < batch.writes_end).is_some();
            (!*is_redirected.entry(slots.start()).or_insert_with(check)).then_some(GroupId::of(slots))
        };
        (batch.answered..batch.len()).map_while(group_of).collect()
    }

    /// Answers some commands. Returns false if the next must run in the ordinary way.
    pub async fn run_in_slot_order(&mut self, batch: &mut Batch) -> bool {
        // An invalidation of all keys must not overtake the replies that wait here.
        let plan = if self.root.tracks() || self.session.tracks() { Vec::new() } else { self.plan(batch) };
        if plan.iter().all(|group| *group == plan[0]) {
            return false;
        }
        let mut parts = BTreeMap::<GroupId, Batch>::new();
        for (at, group) in (batch.answered..).zip(&plan) {
            let part = parts.entry(*group).or_default();
            part.commands.push(batch.commands.get(at.into()));
            part.writes_end += u16::from(at < batch.writes_end);
        }
        let mut readers = BTreeMap::<GroupId, ReplyReader>::new();
        for (group, part) in parts {
            self.router.used.known.insert(group);
            let forwarder = self.forwarder(group);
            (forwarder.batch, forwarder.captured) = (part, Some(Vec::new()));
            self.fetch(group, 0, readers.entry(group).or_default()).await;
        }
        for group in plan {
            let end = batch.answered + 1;
            batch.answered += u16::from(self.pass_reply(group, readers.entry(group).or_default()).await);
            // The group has split. Its halves have nothing in flight.
            while batch.answered < end && !self.session.is_closing() && !self.session.info().is_killed() {
                if let Err(error) = self.run_part(batch, end).await {
                    self.session.fail(&error);
                    batch.answered = end;
                }
            }
            if self.session.is_output_full() {
                self.session.send().await;
            }
        }
        for (group, mut reader) in readers {
            self.pass_reply(group, &mut reader).await;
        }
        true
    }

    /// Waits for `count` more replies of a group. Returns false if its part has ended before.
    async fn fetch(&mut self, group: GroupId, count: u16, reader: &mut ReplyReader) -> bool {
        let Some(forwarder) = self.router.forwarders.all.get_mut(&group).filter(|it| !it.batch.is_empty()) else {
            return false;
        };
        (forwarder.pause_at, forwarder.waiting_since) = (forwarder.batch.answered + count, self.root.waiting_since);
        forwarder.flush(self.session, None).await;
        (forwarder.pause_at, self.root.waiting_since) = (u16::MAX, forwarder.waiting_since);
        let next = (!forwarder.batch.is_empty()).then(Vec::new);
        reader.feed(&std::mem::replace(&mut forwarder.captured, next).unwrap_or_default());
        true
    }

    /// Writes a group's next reply, after the messages before it. Returns false if it has no more.
    async fn pass_reply(&mut self, group: GroupId, reader: &mut ReplyReader) -> bool {
        loop {
            match reader.next_raw() {
                Ok(Some(push)) if push.starts_with(b">") => self.session.unmuted_reply().raw(&push),
                Ok(Some(reply)) => {
                    self.session.reply().raw(&reply);
                    return true;
                }
                Ok(None) if self.fetch(group, 1, reader).await => {}
                Ok(None) => return false,
                Err(_) => {
                    // The command has run, and must not run again.
                    self.session.abandon();
                    return false;
                }
            }
        }
    }
}
