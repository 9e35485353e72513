//! Where the commits of all shards leave in entries of a group's log: at a copy that leads, this is in the journal's place.
//!
//! Guards: a cut has every commit up to one number, of all shards. Numbers are given out by who holds a shard. So the last one is read first, and
//! then each shard is taken and gives what it has up to there: nothing up to that number can come later.
//! Does not: agree with other copies (`consensus/`), or know when the next cut is best made (`copy/`).

use std::ops::Range;
use std::rc::Rc;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Stage};
use corering_base::event::Event;
use corering_base::ids::{CommitTs, Lsn};
use corering_base::now::Now;
use corering_base::options::SHARDS_MAX;
use corering_base::pending::{Completer, pending};
use corering_format::cut::{CutHead, CutWriter};
use corering_runtime::{Clock, Executor, LocalFuture};
use corering_txn::timestamps::Timestamps;
use corering_wal::quota::Quota;
use parking_lot::Mutex;

use super::following::{damage_in, is_table_damage};
use super::handle::ShardHandle;
use super::request::Request;
use crate::root::leader_reserve;

/// See the module.
pub struct Entries {
    /// Somebody waits for the next cut.
    pub wanted: Event,
    served: OnceLock<Served>,
    pub group: Box<dyn OfGroup>,
    /// Somebody waits for [`Entries::take_unconfirmed`].
    pub asked: Event,
    /// `None`: this copy leads no more.
    unconfirmed: Mutex<Option<Vec<Completer<()>>>>,
    pub quota: Arc<Quota>,
    /// Damage in a table that was found by other means than a read of the shard.
    damage: OnceLock<Error>,
}

/// What an engine that leads knows of its group. Entries are named by their indexes.
pub trait OfGroup: Send + Sync {
    /// No other copy can have led, and answered anything, before this call.
    fn has_lease(&self) -> bool;
    /// The entries behind the first of these, up to the second, are agreed and can be read.
    fn kept(&self) -> Range<u64>;
    /// Some entries behind this one, and the last of them. `None`: they are gone.
    fn read(&self, executor: &Rc<dyn Executor>, after: u64) -> LocalFuture<'static, Option<ReadAgain>>;
}

/// See [`OfGroup::read`].
pub type ReadAgain = (Vec<Arc<[u8]>>, u64);

struct Served {
    shards: Vec<Weak<ShardHandle>>,
    timestamps: Arc<Timestamps>,
    clock: Arc<dyn Clock>,
}

/// What the shards committed since the last cut.
pub struct Cut {
    /// For the group's log, in order. It has happened once the last of them is agreed.
    pub entries: Vec<Arc<[u8]>>,
    pub through: CommitTs,
    /// Up to where it has each shard's log.
    pub ends: Vec<Lsn>,
}

/// A cut without commits: numbers behind `start` may be given out once it is agreed.
pub fn reserve_for(shards: usize, start: CommitTs, now: Now, entry_len_max: usize) -> Vec<Arc<[u8]>> {
    CutWriter::default().finish(head(shards, start, now), entry_len_max)
}

/// As [`reserve_for`], for any number of shards.
pub fn reserve(start: CommitTs, now: Now, entry_len_max: usize) -> Vec<Arc<[u8]>> {
    reserve_for(SHARDS_MAX.into(), start, now, entry_len_max)
}

fn head(shards: usize, through: CommitTs, now: Now) -> CutHead {
    CutHead { through, reserved: CommitTs(through.0.saturating_add(leader_reserve(shards))), now: now.as_of(through) }
}

impl Entries {
    pub fn new(group: Box<dyn OfGroup>) -> Entries {
        Entries {
            wanted: Event::default(),
            served: OnceLock::new(),
            group,
            asked: Event::default(),
            unconfirmed: Mutex::new(Some(Vec::new())),
            quota: Arc::default(),
            damage: OnceLock::new(),
        }
    }

    /// Have `answer` completed once a majority has said, after this call, that this copy still leads.
    pub fn confirm(&self, answer: Completer<()>) {
        let mut unconfirmed = self.unconfirmed.lock();
        let Some(waiting) = &mut *unconfirmed else {
            drop(unconfirmed);
            return answer.complete(Err(Error::Closed));
        };
        waiting.push(answer);
        drop(unconfirmed);
        self.asked.set();
    }

    /// This copy leads no more, and may have been opened again since.
    pub fn is_over(&self) -> bool {
        self.unconfirmed.lock().is_none()
    }

    /// All that wait for that.
    pub fn take_unconfirmed(&self) -> Vec<Completer<()>> {
        self.unconfirmed.lock().as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// From now on the commits of these shards, which are all there are, leave here.
    pub fn serve(&self, shards: &[Arc<ShardHandle>], timestamps: &Arc<Timestamps>, clock: Arc<dyn Clock>) {
        for shard in shards {
            shard.with_core(|core| core.log_mut().limit_puts(Arc::clone(&self.quota)));
        }
        let shards = shards.iter().map(Arc::downgrade).collect();
        let _ = self.served.set(Served { shards, timestamps: Arc::clone(timestamps), clock });
        self.wanted.set();
    }

    /// The shards with their places, but for those that have ended.
    fn shards(&self) -> impl Iterator<Item = (usize, Arc<ShardHandle>)> {
        let shards = self.served.get().into_iter().flat_map(|served| &served.shards).enumerate();
        shards.filter_map(|(at, shard)| Some((at, shard.upgrade()?)))
    }

    /// What was committed since the last cut; `None`: nothing. One task may ask, and hands on what it gets in order.
    pub async fn cut(&self, executor: &dyn Executor, entry_len_max: usize) -> Option<Cut> {
        let served = self.served.get()?;
        let mut through = served.timestamps.last();
        let mut cut = CutWriter::default();
        let mut ends = vec![Lsn::ZERO; served.shards.len()];
        for (at, shard) in self.shards() {
            if planted(Canary::CutAtWork) {
                executor.sleep(Duration::from_millis(1)).await;
                through = served.timestamps.last();
            }
            ends[at] = shard.with_core(|core| core.copy_to_entry(through, &mut cut));
        }
        if cut.is_empty() {
            return None;
        }
        let entries = cut.finish(head(served.shards.len(), through, served.clock.now()), entry_len_max);
        if planted(Canary::AnswerBeforeAgreement) {
            self.agreed(&ends);
        }
        Some(Cut { entries, through, ends })
    }

    /// A majority of copies has the cut that ended there.
    pub fn agreed(&self, ends: &[Lsn]) {
        self.shards().for_each(|(at, shard)| shard.made_durable(|core| core.agreed(ends[at])));
    }

    /// So has this copy's own log: tables may have it.
    pub fn kept(&self, ends: &[Lsn]) {
        self.shards().for_each(|(at, shard)| shard.made_durable(|core| core.kept(ends[at])));
    }

    /// Every commit up to here is in tables, of those that came before the call.
    pub fn in_tables(&self) -> CommitTs {
        self.shards().map(|(_, shard)| shard.with_core(|core| core.in_tables())).min().unwrap_or(CommitTs::ZERO)
    }

    /// Have the shards begin to write tables that have a commit up to this one only in memory.
    pub fn save(&self, through: CommitTs) {
        for (_, shard) in self.shards().filter(|(_, shard)| shard.with_core(|core| core.in_tables()) < through) {
            // One that fails is tried again by the shard.
            let (reply, _) = pending(None);
            shard.with_core(|core| core.execute(Request::Checkpoint { reply }));
        }
    }

    /// Remembers the error if it is about a damaged table of this replica.
    pub fn note_damage(&self, error: &Error) {
        if is_table_damage(error) {
            let _ = self.damage.set(error.clone());
        }
    }

    /// The first damage that is known in the tables of this replica.
    pub fn damage(&self) -> Option<Error> {
        let of_shard =
            |(_, shard): (usize, Arc<ShardHandle>)| damage_in(&shard.with_core(|core| Arc::clone(core.tables())));
        self.damage.get().cloned().or_else(|| self.shards().find_map(of_shard))
    }

    /// This copy leads no more. Whoever waits is told that nobody knows yet whether it happened.
    pub fn give_up(&self, why: &str) {
        let unconfirmed = self.unconfirmed.lock().take();
        unconfirmed.into_iter().flatten().for_each(|answer| answer.complete(Err(Error::Closed)));
        self.shards().for_each(|(_, shard)| shard.with_core(|core| core.stop_for_good(Stage::Sync, why.to_owned())));
    }
}
