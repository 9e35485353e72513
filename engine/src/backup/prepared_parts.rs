//! Joins the parts of prepared transactions over groups, for a restore as one database.
//!
//! Guards: a restored transaction has the intents and writes of all its parts, and nothing that only
//! groups need. One that has ended keeps its outcome.

use std::collections::BTreeMap;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Expiry, Keyspace};
use corering_format::block::Op;
use corering_lsm::source::Source;

use crate::prepared::record::{Outcome, PREPARED, PREPARED_OUTCOMES};
use crate::prepared::{DECISION_PREFIX, Record};
use crate::slots::SlotRange;
use crate::wire::Wire as _;

/// The records and outcomes of all groups.
#[derive(Default)]
pub(super) struct PreparedParts {
    records: Vec<Vec<u8>>,
    /// By name, the group with the outcome that counts, and its rank.
    outcomes: BTreeMap<Vec<u8>, (SlotRange, (bool, u64))>,
}

/// A key, its value and its expiry.
type Entry = (Vec<u8>, Vec<u8>, Expiry);

/// Returns each key's newest entry. The shard's own restore reports damaged blocks.
fn newest_entries(sources: &[Source], keyspace: Keyspace) -> Result<Vec<Entry>> {
    let mut newest = BTreeMap::<Vec<u8>, (CommitTs, Option<(Vec<u8>, Expiry)>)>::new();
    for source in sources {
        let mut cursor = source.cursor()?;
        cursor.skip_damaged_blocks();
        cursor.seek(keyspace, b"")?;
        while let Some(entry) = cursor.entry().filter(|entry| entry.keyspace == keyspace) {
            let known = newest.entry(entry.key.to_vec()).or_default();
            if entry.ts >= known.0 {
                let expiry = if let Op::Put { expiry, .. } = entry.op { expiry } else { Expiry::NEVER };
                *known = (entry.ts, (entry.op != Op::Delete).then(|| (entry.op.value().to_vec(), expiry)));
            }
            cursor.next_key()?;
        }
    }
    Ok(newest.into_iter().filter_map(|(key, (_, entry))| entry.map(|(value, expiry)| (key, value, expiry))).collect())
}

impl PreparedParts {
    /// Adds those of one shard of the group with these slots, whose backup is of `wall_ms`.
    pub fn collect(&mut self, sources: &[Source], slots: SlotRange, wall_ms: u64) -> Result<()> {
        self.records.extend(newest_entries(sources, PREPARED)?.into_iter().map(|(_, record, _)| record));
        for (name, outcome, expiry) in newest_entries(sources, PREPARED_OUTCOMES)? {
            let ends_ms = expiry.unix_ms().unwrap_or(u64::MAX);
            // A rollback fences the name in each group that it asks, also if another group has committed it.
            let rank = (ends_ms > wall_ms && Outcome::from_wire(&outcome) != Some(Outcome::Fenced), ends_ms);
            let known = self.outcomes.entry(name).or_insert((slots, rank));
            if rank > known.1 {
                *known = (slots, rank);
            }
        }
        Ok(())
    }

    /// Whether the outcome of `name` comes from this group. A library's transaction may have it in any.
    pub fn takes_outcome(&self, name: &[u8], slots: SlotRange) -> bool {
        self.outcomes.get(name).is_some_and(|(group, _)| *group == slots)
    }

    /// Returns the name and the record of each transaction. A salvage drops the parts whose named record
    /// was in a damaged block.
    pub fn join(&self, is_salvage: bool) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let records = self.records.iter().map(|bytes| Record::parse(bytes)).collect::<Result<Vec<_>>>()?;
        let (mut named, parts): (Vec<_>, Vec<_>) = records.into_iter().partition(|it| it.info.coordinator.is_empty());
        let infos = Vec::from_iter(parts.iter().map(|part| part.info.clone()));
        named.iter_mut().for_each(|record| record.info.count_writes_over_groups(&infos));
        for part in parts {
            let whole =
                named.iter_mut().find(|it| it.info.transaction.is_some_and(|id| Some(id) == part.info.transaction));
            match whole {
                Some(whole) => whole.absorb(part),
                None if is_salvage => {}
                None => return Err(Error::invalid("the backup has only a part of a prepared transaction")),
            }
        }
        let finish = |mut record: Record<'_>| {
            record.writes.retain(|op| op.keyspace != Keyspace::OF_DAEMON[0] || !op.key.starts_with(DECISION_PREFIX));
            (record.info.name.clone(), record.to_bytes())
        };
        Ok(named.into_iter().map(finish).collect())
    }
}
