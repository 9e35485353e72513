//! Views over all shards, and scans of them in key order.

use std::ops::Bound;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace, Kind, ShardId};
use corering_base::now::Now;
use corering_base::pending::{Helper, Pending, pending};
use corering_base::value::{Entry, Value, ValueRef};
use corering_lsm::merge::Direction;
use corering_lsm::merged_scan::{MergedScan, Owns, ScanPart};
use corering_lsm::range::Range;
use corering_lsm::read_state::ReadState;
use corering_lsm::voids::Barren;
use corering_runtime::LocalFuture;
use corering_txn::snapshots::Registered;

use super::Client;
use crate::shard::{Request, ShardHandle};

/// Attempts to read all shards' marks at one moment before the shards are held for it.
const COLLECTS_MAX: usize = 64;

/// A view over all shards: every commit up to its version, and nothing later. Expiry is judged by the time at which it
/// was made. Old versions are kept while it lives, and so are values that expire meanwhile.
pub struct Snapshot {
    registered: Registered,
}

impl Snapshot {
    pub(super) fn mark(&self, shard: ShardId) -> CommitTs {
        self.registered.at(shard)
    }

    pub(super) fn now(&self) -> Now {
        self.registered.now()
    }

    pub fn version(&self) -> CommitTs {
        self.registered.newest()
    }
}

/// Which keys of a keyspace to scan, and in which direction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScanRange {
    pub keyspace: Keyspace,
    pub lower: Bound<Vec<u8>>,
    pub upper: Bound<Vec<u8>>,
    pub reverse: bool,
}

impl ScanRange {
    pub fn all(keyspace: Keyspace) -> ScanRange {
        ScanRange { keyspace, lower: Bound::Unbounded, upper: Bound::Unbounded, reverse: false }
    }

    /// The keys that begin with `prefix`.
    pub fn prefix(keyspace: Keyspace, prefix: &[u8]) -> ScanRange {
        let upper = match prefix.iter().rposition(|b| *b != 0xff) {
            Some(last) => {
                let mut end = prefix[..=last].to_vec();
                end[last] += 1;
                Bound::Excluded(end)
            }
            None => Bound::Unbounded,
        };
        ScanRange { keyspace, lower: Bound::Included(prefix.to_vec()), upper, reverse: false }
    }
}

impl From<ScanRange> for Range {
    fn from(range: ScanRange) -> Range {
        let ScanRange { keyspace, lower, upper, reverse } = range;
        let direction = if reverse { Direction::Reverse } else { Direction::Forward };
        Range { keyspace, lower, upper, direction }
    }
}

/// Entries of a range in key order. It keeps its view by itself.
pub struct Scan {
    merged: MergedScan<'static>,
    /// Versions that the scan may still come to are kept as long as it lives.
    _view: Registered,
    rows: u64,
    joiner: Joiner,
}

/// Puts together the values of a scan that are stored in pieces.
struct Joiner {
    client: Client,
    keyspace: Keyspace,
    /// Those that are still looked at.
    values: Vec<Value>,
}

impl Joiner {
    /// The row, when no earlier one is looked at any more.
    #[cold]
    #[inline(never)]
    fn join_alone<'a>(&'a mut self, key: &'a [u8], stored: ValueRef<'_>) -> Result<Option<(&'a [u8], ValueRef<'a>)>> {
        self.values.clear();
        Ok(Some((key, self.join(key, stored)?)))
    }

    #[cold]
    #[inline(never)]
    fn join(&mut self, key: &[u8], stored: ValueRef<'_>) -> Result<ValueRef<'_>> {
        // The scan's view keeps the versions of the pieces, in whatever tables.
        let (state, _) = self.client.handle_of(key).view.at(stored.version);
        self.values.push(self.client.joined(&state, self.keyspace, key, stored)?);
        Ok(self.values[self.values.len() - 1].lend())
    }
}

impl Scan {
    /// The next entry, lent where it lies.
    #[inline(always)] // as a call, with its long result, a row costs a sixth more
    pub fn next_ref(&mut self) -> Result<Option<(&[u8], ValueRef<'_>)>> {
        self.rows += 1;
        match self.merged.next()? {
            Some((key, stored)) if stored.kind == Kind::PIECES => self.joiner.join_alone(key, stored),
            row => Ok(row),
        }
    }

    /// As [`Scan::next_ref`], with the value as it is stored: see [`Kind::PIECES`].
    pub fn next_stored(&mut self) -> Result<Option<(&[u8], ValueRef<'_>)>> {
        self.rows += 1;
        self.merged.next()
    }

    /// As [`Scan::next_ref`], for callers that hand out pointers: the bytes stay where they are,
    /// unchanged, until another call than this one, such as [`Scan::release`].
    #[inline(always)]
    pub fn next_kept(&mut self) -> Result<Option<(&[u8], ValueRef<'_>)>> {
        self.rows += 1;
        match self.merged.next_kept()? {
            Some((key, stored)) if stored.kind == Kind::PIECES => Ok(Some((key, self.joiner.join(key, stored)?))),
            row => Ok(row),
        }
    }

    /// As [`Scan::next_kept`], with the value as it is stored: see [`Kind::PIECES`].
    pub fn next_stored_kept(&mut self) -> Result<Option<(&[u8], ValueRef<'_>)>> {
        self.rows += 1;
        self.merged.next_kept()
    }

    /// No entry that it gave is looked at any more.
    pub fn release(&mut self) {
        self.merged.release();
        self.joiner.values.clear();
    }
}

impl Drop for Scan {
    fn drop(&mut self) {
        let shards = &self.joiner.client.shared.shards;
        let rows = self.rows / shards.len() as u64;
        shards.iter().for_each(|handle| handle.was_scanned(rows));
    }
}

impl Iterator for Scan {
    type Item = Result<Entry>;

    fn next(&mut self) -> Option<Result<Entry>> {
        match self.next_ref() {
            Ok(None) => None,
            Ok(Some((key, value))) => {
                let value: Value = value.to_value();
                Some(Ok(Entry { key: key.to_vec(), value }))
            }
            Err(error) => Some(Err(error)),
        }
    }
}

impl Client {
    /// A view of every commit up to its version and none beyond, among them all that was acknowledged before. Waits, at most for one flush of each shard, until what is under way and
    /// older than the view is visible. Not for a shard's own thread: see [`Client::snapshot_async`].
    pub fn snapshot(&self) -> Result<Snapshot> {
        let (snapshot, waits) = self.begin_snapshot()?;
        for wait in waits {
            wait.wait()?;
        }
        Ok(snapshot)
    }

    /// As [`Client::snapshot`], for tasks.
    pub fn snapshot_async(&self) -> LocalFuture<'static, Result<Snapshot>> {
        let begun = self.begin_snapshot();
        Box::pin(async move {
            let (snapshot, waits) = begun?;
            for wait in waits {
                wait.await?;
            }
            Ok(snapshot)
        })
    }

    /// A view of what is visible now, as transactions have it: all that anybody was told of, and all that single reads have seen. It waits for
    /// nobody. Beside single reads this is the one to take: a [`Client::snapshot`] goes by the numbers of commits, and may hold one that a read
    /// did not see yet without another, higher one that was answered before that read.
    pub fn view(&self) -> Result<Snapshot> {
        let view = self.visible_view();
        self.check_open().map(|()| view)
    }

    /// A view of what is visible now, on all shards at one moment: everything that anybody was told of. It waits for nobody.
    pub(super) fn visible_view(&self) -> Snapshot {
        let shards = &self.shared.shards;
        let read = || -> Vec<CommitTs> { shards.iter().map(|handle| handle.view.visible()).collect() };
        // Marks only grow: what is the same twice was so at every moment between.
        let twice = || {
            let mut first = read();
            for _ in 0..COLLECTS_MAX {
                let second = read();
                if first == second {
                    return Some(first.into());
                }
                first = second;
            }
            None
        };
        let (snapshots, clock) = (&self.shared.snapshots, &*self.shared.clock);
        let registered = snapshots.register_visible(clock, twice).unwrap_or_else(|| {
            // Too busy for that: while all shards are held, no mark moves.
            let all: Vec<&Arc<ShardHandle>> = shards.iter().collect();
            let held = ShardHandle::with_cores(&all, |_| snapshots.register_visible(clock, || Some(read().into())));
            held.expect("marks were given")
        });
        Snapshot { registered }
    }

    /// Register the view and ask each shard that has older commits under way to say when they are visible.
    fn begin_snapshot(&self) -> Result<(Snapshot, Vec<Pending<()>>)> {
        let registered = self.shared.snapshots.register(&*self.shared.clock);
        self.check_open()?;
        let at = registered.newest();
        let unsettled = self.shared.shards.iter().filter(|handle| !handle.view.is_settled(at));
        let waits = unsettled.map(fence).collect();
        Ok((Snapshot { registered }, waits))
    }

    /// The entries of `range` as the view has them, in key order over all shards. From the first scan on, memory is kept in key order, and a
    /// put of a new key costs more.
    pub fn scan(&self, snapshot: &Snapshot, range: ScanRange) -> Result<Scan> {
        self.check_open()?;
        self.keep_order()?;
        self.scan_of(snapshot, range)
    }

    /// As [`Client::scan`], where memory is known to be in order.
    pub(super) fn scan_of(&self, snapshot: &Snapshot, range: ScanRange) -> Result<Scan> {
        // A registration of its own, so that the snapshot may go before the scan does.
        let view = self.shared.snapshots.register_at(&snapshot.registered);
        self.begin_scan(range, view)
    }

    /// As [`Client::scan`], for tasks on a shard's thread.
    pub fn scan_async(&self, snapshot: &Snapshot, range: ScanRange) -> LocalFuture<'static, Result<Scan>> {
        let client = self.clone();
        let view = self.shared.snapshots.register_at(&snapshot.registered);
        Box::pin(async move {
            client.check_open()?;
            for wait in client.order_waits() {
                wait.await?;
            }
            client.begin_scan(range, view)
        })
    }

    /// As [`Client::scan_async`], for a program that scans once, as at its start: later puts cost no more for it. Each call has what is in
    /// memory sorted, and written as tables.
    pub async fn scan_once(&self, snapshot: &Snapshot, range: ScanRange) -> Result<Scan> {
        self.check_open()?;
        for handle in &self.shared.shards {
            if !handle.view.is_ordered_up_to(snapshot.registered.at(handle.view.id)) {
                ask(handle, |reply| Request::Order { lasts: false, reply }).await?;
            }
        }
        self.scan_of(snapshot, range)
    }

    fn begin_scan(&self, range: ScanRange, view: Registered) -> Result<Scan> {
        self.check_open()?;
        let joiner = Joiner { client: self.clone(), keyspace: range.keyspace, values: Vec::new() };
        Ok(Scan { merged: self.merged(range, &view)?, _view: view, rows: 0, joiner })
    }

    fn merged(&self, range: ScanRange, view: &Registered) -> Result<MergedScan<'static>> {
        let parts = self.shared.shards.iter().map(|handle| {
            let (state, at) = handle.view.at(view.at(handle.view.id));
            let owns = self.owner_filter(&state, handle.view.id);
            ScanPart { state, at, owns }
        });
        let scan = MergedScan::new(parts.collect(), range.into(), view.now())?;
        Ok(scan.leaping(Arc::clone(&self.shared) as Arc<dyn Barren>))
    }

    /// Tables written before the last change of the shard count may hold keys that moved away since.
    pub(super) fn owner_filter(&self, state: &ReadState, shard: ShardId) -> Option<Owns<'static>> {
        let version = self.shared.ring_version;
        let pure = state.tables.runs().iter().flat_map(|run| run.tables()).all(|t| t.meta().ring_version == version);
        let ring = Arc::clone(&self.shared.ring);
        (!pure).then(|| -> Owns<'static> { Arc::new(move |key: &[u8]| ring.owner_of_key(key) == shard) })
    }

    pub(super) fn keep_order(&self) -> Result<()> {
        for wait in self.order_waits() {
            wait.wait()?;
        }
        Ok(())
    }

    /// Have memory kept in key order from now on, as steps need it that scan ([`Tx::scan`](crate::Tx::scan)).
    pub fn in_order(&self) -> LocalFuture<'static, Result<()>> {
        let waits = self.order_waits();
        Box::pin(async move {
            for wait in waits {
                wait.await?;
            }
            Ok(())
        })
    }

    /// Shards whose memtable is not kept in key order yet are asked to.
    pub(super) fn order_waits(&self) -> Vec<Pending<()>> {
        let unordered = self.shared.shards.iter().filter(|handle| !handle.view.is_ordered());
        unordered.map(|handle| ask(handle, |reply| Request::Order { lasts: true, reply })).collect()
    }
}

fn fence(handle: &Arc<ShardHandle>) -> Pending<()> {
    ask(handle, |reply| Request::Fence { reply })
}

fn ask(handle: &Arc<ShardHandle>, make: impl FnOnce(corering_base::pending::Completer<()>) -> Request) -> Pending<()> {
    let (completer, answer) = pending(Some(Arc::clone(handle) as Arc<dyn Helper>));
    if let Err(request) = handle.submit(make(completer)) {
        request.refuse(Error::Busy { queue: "inbox of the shard", limit: handle.inbox_capacity() });
    }
    answer
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_ends_before_the_next_one() {
        let upper = |prefix: &[u8]| ScanRange::prefix(Keyspace(0), prefix).upper;
        assert_eq!(upper(b"ab"), Bound::Excluded(b"ac".to_vec()));
        assert_eq!(upper(b"a\xff"), Bound::Excluded(b"b".to_vec()));
        assert_eq!(upper(b"\xff\xff"), Bound::Unbounded);
        assert_eq!(upper(b""), Bound::Unbounded);
    }
}
