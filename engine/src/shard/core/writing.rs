//! Writes: into a record of the log, into memory, and into the line of those who wait for the disk.

use corering_base::error::Error;
use corering_base::ids::{CommitTs, ShardId};
use corering_base::options::Durability;
use corering_format::block::Op;
use corering_format::ephemeral::EPHEMERALS;
use corering_format::record;
use corering_format::record::{ALONE, OpRef};
use corering_lsm::{NewVersion, insert_all};
use corering_wal::{Appended, Refused, Room};

use super::{IDLE_WRITE_NS, ShardCore, Unwritten, room_of};
use crate::shard::ephemeral::names_owners;
use crate::shard::line::Need;
use crate::shard::look::Look;
use crate::shard::request::Reply;
use crate::shard::stages::{self, SAMPLED};
use crate::write_batch::{Bound, Goes};

/// A record that is in the log.
struct Logged {
    commit: CommitTs,
    len: usize,
    appended: Appended,
}

impl ShardCore {
    /// Write borrowed ops at once, for a caller that holds the shard and found that it [`ShardCore::accepts`]. Gives the commit if
    /// that is all; else the reply is called when it is. `Err` gives nothing back because nothing was taken.
    pub fn write_now<'a>(
        &mut self,
        ops: impl Iterator<Item = OpRef<'a>> + Clone,
        level: Durability,
        reply: impl FnOnce() -> Reply,
    ) -> std::result::Result<Option<CommitTs>, Option<Error>> {
        if self.has_ended() {
            return Err(self.refusal());
        }
        match self.write(ops, level) {
            // Nobody stands in line before it, and it waits for nothing.
            Ok((commit, Need::Nothing)) if self.waiters.is_empty() => {
                self.show_now(commit);
                Ok(Some(commit))
            }
            Ok((commit, need)) => {
                self.wait(need, Some(commit), reply());
                Ok(None)
            }
            Err(Unwritten::Later(_)) => {
                self.outbox.kick_background = true;
                self.outbox.kick_flusher = true;
                Err(None)
            }
            Err(Unwritten::Never(error)) => {
                self.outbox.kick_background = true;
                Err(Some(error))
            }
        }
    }

    /// One record into the log and into memory. What it takes from sessions is in it.
    pub(in crate::shard) fn write<'a>(
        &mut self,
        ops: impl Iterator<Item = OpRef<'a>> + Clone,
        level: Durability,
    ) -> std::result::Result<(CommitTs, Need), Unwritten> {
        self.write_bound(ops.map(|op| (op, Goes::Everywhere)), level)
    }

    /// As [`ShardCore::write`], for writes of which some go to the log or to memory alone.
    #[inline(always)]
    pub(super) fn write_bound<'a>(
        &mut self,
        ops: impl Bound<'a>,
        level: Durability,
    ) -> std::result::Result<(CommitTs, Need), Unwritten> {
        if self.ephemerals.is_empty() {
            return self.write_record(ops, level);
        }
        let released = self.ephemerals.released_by(ops.clone().logged());
        let entries = released.iter().map(|entry| OpRef { keyspace: EPHEMERALS, key: entry, change: Op::Delete });
        self.write_record(ops.map(lent).chain(entries.map(|op| (op, Goes::Everywhere))), level)
    }

    fn write_record<'a>(
        &mut self,
        ops: impl Bound<'a>,
        level: Durability,
    ) -> std::result::Result<(CommitTs, Need), Unwritten> {
        let began_ns = self.counters.writes.is_multiple_of(SAMPLED).then(|| self.clock.monotonic_ns());
        let Logged { commit, len, appended } = self.append(ops.clone().logged())?;
        self.apply(commit, len, ops.kept());
        let need = self.need(appended, level);
        if let Some(began_ns) = began_ns {
            self.stages.record(stages::Stage::Appended, self.clock.monotonic_ns().saturating_sub(began_ns));
        }
        Ok((commit, need))
    }

    /// This shard's part of a commit, for which there is room.
    pub(in crate::shard) fn write_part<'a>(
        &mut self,
        commit: CommitTs,
        shards: &[ShardId],
        ops: impl Bound<'a>,
        level: Durability,
        room: Room,
        len: usize,
    ) -> Need {
        let appended = self.log.append(len, room, |out| record::encode(out, commit, shards, ops.clone().logged()));
        let appended = appended.expect("room was found, and nobody came between");
        // It may leave no version, and yet the log is trimmed behind it.
        self.memory.note(commit);
        self.apply(commit, len, ops.kept());
        self.need(appended, level)
    }

    /// A record with the next commit into the log. Nobody sees it before it is applied, and nothing comes between the two.
    #[inline(always)]
    fn append<'a>(&mut self, ops: impl Iterator<Item = OpRef<'a>> + Clone) -> std::result::Result<Logged, Unwritten> {
        let room = room_of(ops.clone());
        self.check_memory(room)?;
        // Memory brings what the insertion touches while the log takes the record.
        if let Some(first) = ops.clone().next() {
            self.memory.expect(first.keyspace, first.key);
        }
        let len = record::encoded_len(ALONE, ops.clone());
        let (timestamps, in_flight) = (&self.timestamps, &self.view.in_flight);
        let mut commit = CommitTs::ZERO;
        let appended = self.log.append(len, room, |out| {
            commit = timestamps.draw(in_flight);
            record::encode(out, commit, ALONE, ops.clone());
        });
        let appended = appended.map_err(|refused| self.unwritten(refused))?;
        Ok(Logged { commit, len, appended })
    }

    /// What a record of `len` bytes in the log says, into memory, and to those who follow it. Records are applied in the order of the log.
    fn apply<'a>(&mut self, commit: CommitTs, len: usize, ops: impl Iterator<Item = OpRef<'a>> + Clone) {
        if let Some(feed) = &mut self.feed {
            feed.note(commit, ops.clone());
        }
        if names_owners(ops.clone()) {
            self.ephemerals.follow(ops.clone());
        }
        if self.view.voids.is_used() {
            self.view.voids.note(ops.clone());
        }
        if self.tally.is_none() {
            insert_all(&mut self.memory, ops.map(|op| (op.keyspace, op.key, NewVersion { ts: commit, op: op.change })));
        } else {
            self.insert_counted(commit, ops);
        }
        if let Some(feed) = self.feed.as_mut().filter(|feed| feed.has_pieces(commit)) {
            let (state, _) = self.view.latest();
            feed.join_pieces(&Look { shard: self.view.id, state: &state, at: commit, clock: &*self.clock });
        }
        self.counters.writes += 1;
        self.counters.write_bytes += len as u64;
    }

    fn need(&mut self, appended: Appended, level: Durability) -> Need {
        let need = match level {
            Durability::Sync => {
                self.log.want_durable(appended.end);
                return Need::Durable(appended.end);
            }
            Durability::Interval(time) => {
                let due = self.clock.monotonic_ns() + u64::try_from(time.as_nanos()).unwrap_or(u64::MAX / 2);
                self.outbox.kick_flusher |= self.log.sync_by(due);
                Need::Nothing
            }
            Durability::None => {
                // The clock is read only when no write is due yet.
                if !self.log.write_is_due() {
                    self.log.write_by(self.clock.monotonic_ns() + IDLE_WRITE_NS);
                    self.outbox.kick_flusher = true;
                }
                Need::Nothing
            }
        };
        // A full batch leaves at once, though nobody waits for it: else there would be no room after a few of them.
        self.outbox.kick_flusher |= self.log.has_full_batch();
        if appended.staged {
            return need;
        }
        // Off the stage only a completed write outlives the process. A leader answers alone, while the write leaves for the other copies.
        self.log.write_by(0);
        self.outbox.kick_flusher = true;
        if self.log.leaves_in_entries() { need } else { Need::Written(appended.end) }
    }

    fn unwritten(&self, refused: Refused) -> Unwritten {
        match (refused, self.log.no_spare()) {
            (Refused::NoSegment, Some(why)) => Unwritten::Never(self.shown_to_writers(why)),
            (Refused::NoSegment, None) | (Refused::Full, _) => Unwritten::Later(self.view.id),
        }
    }

    /// Whether a record of `len` bytes would be written now.
    pub(in crate::shard) fn check_room(&mut self, len: usize, room: Room) -> std::result::Result<(), Unwritten> {
        self.check_memory(room)?;
        self.log.can_append(len, room).map_err(|refused| self.unwritten(refused))
    }
}

/// An op lent for a shorter time, beside others that live no longer.
fn lent<'b, 'a: 'b>(op: (OpRef<'a>, Goes)) -> (OpRef<'b>, Goes) {
    op
}
