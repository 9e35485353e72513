//! A measurement: a scan that reports the size of each key of a range as of one commit, in small
//! steps.

use corering_base::error::Result;
use corering_base::ids::CommitTs;
use corering_lsm::block_cache::BlockCache;
use corering_lsm::merged_scan::MergedScan;
use corering_lsm::range::Range;
use corering_lsm::read_state::ReadState;
use corering_lsm::value_tables::value_len;

use super::candidates::Candidate;
use super::pages::PageWalk;

/// Pages are read through private block caches, which are emptied after this many. The shard cannot
/// shrink the caches of a read state that is held.
const PAGES_PER_CACHE: u64 = 8192;

/// What is done with the measured keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// They were stored before the ledger started.
    Add,
    /// A range delete removed them.
    Subtract,
    /// They are counted already, and only listed as candidates.
    List,
}

pub(super) enum Step<'a> {
    Key { key: Candidate<&'a [u8]>, value_bytes: i64, page_bytes: i64 },
    Continue,
    Finished,
}

pub(super) struct Measurement {
    pub purpose: Purpose,
    state: ReadState,
    at: CommitTs,
    range: Range,
    scan: Option<MergedScan<'static>>,
    key: Candidate<Vec<u8>>,
    /// The length of the value of `key`, and the walk over its pages, until they are reported.
    current: Option<(i64, PageWalk)>,
    pages_read: u64,
}

impl Measurement {
    pub fn new(purpose: Purpose, state: &ReadState, at: CommitTs, range: Range) -> Measurement {
        let (state, key) = (state.clone(), Candidate::default());
        Measurement { purpose, state, at, range, scan: None, key, current: None, pages_read: 0 }
    }

    /// Whether the shard must seal its active memtable before the first step.
    pub fn needs_seal(&self) -> bool {
        !self.state.active.is_ordered() && self.state.active.min_ts() <= self.at
    }

    /// Reads one key or page. `owns` rejects the keys that have moved to another shard.
    pub fn step(&mut self, owns: impl Fn(&[u8]) -> bool) -> Result<Step<'_>> {
        let scan = match &mut self.scan {
            Some(scan) => scan,
            None => self.scan.insert(MergedScan::single(&self.state, self.range.clone(), self.at)?),
        };
        let (value_bytes, walk) = match &mut self.current {
            Some(current) => current,
            None => {
                let Some((key, value)) = scan.next_stored()? else { return Ok(Step::Finished) };
                if !owns(key) {
                    return Ok(Step::Continue);
                }
                key.clone_into(&mut self.key.key);
                (self.key.expiry, self.key.version) = (value.expiry, value.version);
                let walk = match self.purpose {
                    Purpose::Add | Purpose::Subtract => PageWalk::new(self.range.keyspace, key, value),
                    Purpose::List => PageWalk::default(),
                };
                self.current.insert((value_len(&value) as i64, walk))
            }
        };
        if walk.step(&self.state, self.at)? {
            if self.pages_read.is_multiple_of(PAGES_PER_CACHE) {
                self.state.tables =
                    self.state.tables.with_caches(|table| Some(BlockCache::new(table.block_count()))).into();
            }
            self.pages_read += 1;
            return Ok(Step::Continue);
        }
        let step = Step::Key { key: self.key.borrowed(), value_bytes: *value_bytes, page_bytes: walk.bytes };
        self.current = None;
        Ok(step)
    }
}
