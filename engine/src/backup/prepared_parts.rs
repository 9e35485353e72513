//! Joins the parts of prepared transactions over groups, for a restore as one database.
//!
//! Guards: a restored transaction has the intents and writes of all its parts, and nothing that only
//! groups need.

use std::collections::BTreeMap;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace};
use corering_format::block::Op;
use corering_lsm::source::Source;

use crate::prepared::record::PREPARED;
use crate::prepared::{DECISION_PREFIX, Record};

/// The records of all groups.
#[derive(Default)]
pub(super) struct PreparedParts(Vec<Vec<u8>>);

impl PreparedParts {
    /// Adds those of one shard of one group. Its own restore reports damaged blocks.
    pub fn collect(&mut self, sources: &[Source]) -> Result<()> {
        let mut newest = BTreeMap::<Vec<u8>, (CommitTs, Option<Vec<u8>>)>::new();
        for source in sources {
            let mut cursor = source.cursor()?;
            cursor.skip_damaged_blocks();
            cursor.seek(PREPARED, b"")?;
            while let Some(entry) = cursor.entry().filter(|entry| entry.keyspace == PREPARED) {
                let known = newest.entry(entry.key.to_vec()).or_default();
                if entry.ts >= known.0 {
                    *known = (entry.ts, (entry.op != Op::Delete).then(|| entry.op.value().to_vec()));
                }
                cursor.next_key()?;
            }
        }
        self.0.extend(newest.into_values().filter_map(|(_, record)| record));
        Ok(())
    }

    /// Returns the name and the record of each transaction.
    pub fn join(&self) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let records = self.0.iter().map(|bytes| Record::parse(bytes)).collect::<Result<Vec<_>>>()?;
        let (mut named, parts): (Vec<_>, Vec<_>) = records.into_iter().partition(|it| it.info.coordinator.is_empty());
        for part in parts {
            let whole =
                named.iter_mut().find(|it| it.info.transaction.is_some_and(|id| Some(id) == part.info.transaction));
            whole.ok_or_else(|| Error::invalid("the backup has only a part of a prepared transaction"))?.absorb(part);
        }
        let finish = |mut record: Record<'_>| {
            record.writes.retain(|op| op.keyspace != Keyspace::OF_DAEMON[0] || !op.key.starts_with(DECISION_PREFIX));
            (record.info.name.clone(), record.to_bytes())
        };
        Ok(named.into_iter().map(finish).collect())
    }
}
