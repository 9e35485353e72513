//! Decides when the pages of a damaged block belong to no collection any more, so that its gap table
//! can be dropped. Users cannot write or delete a page, as they can another lost key.
//!
//! Guards: a gap stays while a collection could have a page in it: in any version in the tables, or in
//! its newest of a memtable.
//! Does not: drop a gap that also has other keys than pages.

use std::sync::Arc;

use corering_base::error::Result;
use corering_base::ids::{Keyspace, Kind};
use corering_format::block::{EntryRef, Op};
use corering_format::page::{Generation, PAGES, generation_of, page_key};
use corering_runtime::Executor;

use super::file::Table;
use super::gap::{Gap, gap_runs};
use super::lost_keys::{GapRuns, YIELD_KEYS};
use super::source::Source;
use super::table_set::Run;

impl GapRuns {
    /// Closes the gaps of a bottommost compaction whose pages nobody needs. `sources` is all data of
    /// the shard, with the compaction's output in place of its inputs. They are read completely, but
    /// only while a page is lost.
    pub async fn close_lost_pages(self, executor: &dyn Executor, sources: &[Source]) -> Result<GapRuns> {
        let (mut unused, mut open) = (Vec::new(), Vec::new());
        for table in self.open.iter().flat_map(Run::tables).cloned() {
            match Gap::from_block(&table, 0)? {
                Some(gap) if gap.lower.0 == PAGES && gap.upper.0 == PAGES => unused.push((gap, table)),
                _ => open.push(table),
            }
        }
        let mut read = 0_u64;
        for source in sources {
            if unused.is_empty() {
                break;
            }
            // Returns whether to yield.
            let mut visit = |entry: &EntryRef<'_>| {
                if let Some((generation, [first, last])) = page_range(entry) {
                    // A collection that was created later, even under the same key, has lost nothing.
                    let is_used = |(gap, _): &mut (Gap, Arc<Table>)| {
                        generation.after <= gap.newest && first <= gap.upper.1 && last >= gap.lower.1
                    };
                    open.extend(unused.extract_if(.., is_used).map(|(_, table)| table));
                }
                read += 1;
                read.is_multiple_of(YIELD_KEYS)
            };
            // A memtable may not be sorted, and then has no cursor.
            if let Source::Memtable(table) = source {
                for entry in table.entries_so_far() {
                    if visit(&entry) {
                        executor.yield_now().await;
                    }
                }
                continue;
            }
            let mut cursor = source.cursor()?;
            // The pages of a collection whose own key is lost cannot be reached.
            cursor.skip_damaged_blocks();
            cursor.seek(Keyspace(0), &[])?;
            while let Some(entry) = cursor.entry() {
                if entry.keyspace == PAGES {
                    cursor.seek(Keyspace(PAGES.0 + 1), &[])?;
                    continue;
                }
                if visit(&entry) {
                    executor.yield_now().await;
                }
                if !cursor.next_version()? {
                    cursor.next_key()?;
                }
            }
        }
        let closed = gap_runs(unused.into_iter().map(|(_, table)| table).collect());
        Ok(GapRuns { open: gap_runs(open), closed: [self.closed, closed].concat() })
    }
}

/// For a collection or a long string: its generation, and the first and last key that its pages can have.
fn page_range(entry: &EntryRef<'_>) -> Option<(Generation, [Vec<u8>; 2])> {
    let Op::Put { kind, value, .. } = entry.op else { return None };
    let generation = generation_of(value).filter(|_| kind >= Kind::FIRST_COLLECTION)?;
    Some((generation, [0, u64::MAX].map(|number| page_key(entry.keyspace, entry.key, generation, number))))
}
