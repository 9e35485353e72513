//! The index of a queue's live messages, and the counts that follow from it.
//!
//! Guards: ranges of fresh messages and groups in flight take one entry each, and the header counts
//! their messages. Removing some messages of a group leaves the others as they were.

use std::ops::Range;

use corering_base::canary::{Canary, planted};
use corering_base::error::Result;

use super::QueueStore;
use super::format::{DEAD, Delivery, FRESH, IN_FLIGHT, QueueHeader, Stage, UNDECIDED, WAITING};
use super::types::QueueStats;
use crate::services::codec::Record;
use crate::services::limits::COUNT_MAX;
use crate::services::store::BY_ID;

pub(super) struct IndexEntry {
    pub ids: Range<u64>,
    pub delivery: Delivery,
}

fn class_of(stage: Stage) -> Option<u8> {
    match stage {
        Stage::InFlight => Some(IN_FLIGHT),
        Stage::Waiting => Some(WAITING),
        Stage::Blocked => None,
    }
}

impl QueueStore<'_, '_> {
    pub(super) fn parse_id(&self, id: &[u8]) -> Result<u64> {
        id.try_into().map(u64::from_be_bytes).map_err(|_| self.namespace.damaged("its index has an invalid id"))
    }

    fn entry_by_rank(&self, rank: u64) -> Result<Option<IndexEntry>> {
        let Some((last, value)) = self.index.tree(BY_ID).at(rank)? else { return Ok(None) };
        let (last, delivery) = (self.parse_id(last)?, self.namespace.decode::<Delivery>(value)?);
        Ok(Some(IndexEntry { ids: last.saturating_sub(delivery.earlier)..last.saturating_add(1), delivery }))
    }

    /// Returns the entry that covers a message.
    pub(super) fn find(&self, id: u64) -> Result<Option<IndexEntry>> {
        let (rank, _) = self.index.tree(BY_ID).rank(&id.to_be_bytes())?;
        Ok(self.entry_by_rank(rank)?.filter(|entry| entry.ids.contains(&id)))
    }

    pub(super) fn delivery(&self, id: u64) -> Result<Option<Delivery>> {
        Ok(self.find(id)?.map(|entry| entry.delivery))
    }

    pub(super) fn insert(&mut self, id: u64, delivery: &Delivery) -> Result<()> {
        self.insert_group(id..id + 1, delivery)
    }

    pub(super) fn insert_group(&mut self, mut ids: Range<u64>, delivery: &Delivery) -> Result<()> {
        let Some(last) = ids.next_back() else { return Ok(()) };
        let earlier = last - ids.start;
        self.header.grouped += earlier;
        self.index.put(BY_ID, &last.to_be_bytes(), &Delivery { earlier, ..*delivery }.encode())?;
        class_of(delivery.stage).map_or(Ok(()), |class| self.schedule(class, delivery.due_ms, &last.to_be_bytes(), &[]))
    }

    /// Removes some messages of an entry, and returns their state.
    pub(super) fn remove(&mut self, gone: Range<u64>, IndexEntry { ids, delivery }: IndexEntry) -> Result<Delivery> {
        self.header.grouped = self.header.grouped.saturating_sub(delivery.earlier);
        self.insert_group(ids.start..gone.start, &delivery)?;
        if gone.end < ids.end {
            // The rest has the same last id, and so replaces the entry.
            return self.insert_group(gone.end..ids.end, &delivery).map(|()| delivery);
        }
        let last = (ids.end - 1).to_be_bytes();
        self.index.remove(BY_ID, &last)?;
        if let Some(class) = class_of(delivery.stage) {
            self.unschedule(class, delivery.due_ms, &last)?;
        }
        Ok(delivery)
    }

    /// Returns the messages of the entry with this key.
    fn ids_under(&self, last: &[u8]) -> Result<Range<u64>> {
        let entry = self.find(self.parse_id(last)?)?;
        entry.map(|entry| entry.ids).ok_or_else(|| self.namespace.damaged("its indexes differ"))
    }

    pub(super) fn first_due_id(&self) -> Result<Option<u64>> {
        let timed_out = self.first_due(IN_FLIGHT)?.filter(|_| !planted(Canary::ForgetRedelivery));
        let first = timed_out.into_iter().chain(self.first_due(WAITING)?).map(|due| due.id).min();
        first.map(|last| Ok(self.ids_under(last)?.start)).transpose()
    }

    /// To bound the time, each group after the first [`COUNT_MAX`] entries counts as one message.
    fn count_timed_out(&self) -> Result<u64> {
        let mut count = self.count_due(IN_FLIGHT)?;
        // This class has the first ranks.
        for rank in 0..count.min(COUNT_MAX as u64) {
            let Some(due) = self.entry_at(IN_FLIGHT, rank)? else { break };
            count += self.ids_under(due.id).map(|ids| ids.end - ids.start - 1)?;
        }
        Ok(count)
    }

    pub(super) fn stats(&self) -> Result<Option<QueueStats>> {
        if !self.exists() {
            return Ok(None);
        }
        let age_ms = |id: Option<u64>| -> Result<u64> {
            let message = id.map(|id| self.message(id)).transpose()?.flatten();
            Ok(message.map_or(0, |message| self.wall_ms.saturating_sub(message.sent_ms)))
        };
        let indexed = self.index.tree(BY_ID).len() + self.header.grouped;
        let first_indexed = self.entry_by_rank(0)?.map(|entry| entry.ids.start);
        let fresh_age_ms = age_ms(self.first_fresh()?.map(|fresh| fresh.start))?;
        let (in_flight, timed_out) = (self.count(IN_FLIGHT)? + self.header.grouped, self.count_timed_out()?);
        let (waiting, due) = (self.count(WAITING)?, self.count_due(WAITING)?);
        let QueueHeader { settings, last_id, fresh, delivered, acknowledged, dead_lettered, .. } = self.header.clone();
        Ok(Some(QueueStats {
            depth: fresh + indexed,
            ready: fresh + timed_out + due,
            in_flight: in_flight.saturating_sub(timed_out),
            delayed: waiting - due,
            blocked: indexed.saturating_sub(in_flight + waiting),
            prepared: self.count(UNDECIDED)?,
            dead: self.count(DEAD)?,
            oldest_age_ms: fresh_age_ms.max(age_ms(first_indexed)?),
            lag_ms: fresh_age_ms.max(self.overdue_ms(IN_FLIGHT)?).max(self.overdue_ms(WAITING)?),
            sent: last_id,
            delivered,
            acknowledged,
            dead_lettered,
            settings,
        }))
    }

    // -- fresh messages

    pub(super) fn push_fresh(&mut self, id: u64) -> Result<()> {
        let QueueHeader { fresh_start, fresh_end, .. } = self.header;
        if fresh_end != id {
            if fresh_start < fresh_end {
                self.schedule(FRESH, 0, &fresh_end.to_be_bytes(), &fresh_start.to_be_bytes())?;
            }
            self.header.fresh_start = id;
        }
        self.header.fresh_end = id + 1;
        self.header.fresh += 1;
        Ok(())
    }

    pub(super) fn first_fresh(&self) -> Result<Option<Range<u64>>> {
        let last = self.header.fresh_start..self.header.fresh_end;
        if last.start + self.header.fresh > last.end
            && let Some(first) = self.first(FRESH)?
        {
            return Ok(Some(self.parse_id(first.value)?..self.parse_id(first.id)?));
        }
        Ok((!last.is_empty()).then_some(last))
    }

    pub(super) fn pop_fresh(&mut self, first: &Range<u64>, count: u64) -> Result<()> {
        let (next, end) = (first.start + count, first.end.to_be_bytes());
        if first.end == self.header.fresh_end {
            self.header.fresh_start = next;
        } else if next < first.end {
            self.schedule(FRESH, 0, &end, &next.to_be_bytes())?;
        } else {
            self.unschedule(FRESH, 0, &end)?;
        }
        self.header.fresh = self.header.fresh.saturating_sub(count);
        Ok(())
    }
}
