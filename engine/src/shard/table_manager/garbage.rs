//! Garbage collection of collection pages: compactions drop the pages of collections that no longer
//! exist.
//!
//! Guards: a page is kept while any visible value refers to its generation. A key's value and its
//! pages are written in one record and flushed to the same tables, and generations are never
//! reused. The tables at the start of the compaction therefore suffice to decide, unless a memtable
//! has the key. That entry may be the same collection with a later expiry, whose value in the
//! tables has expired and been dropped, or a tombstone that may not be durable. Such pages are kept
//! until that entry is flushed.
//! Does not: hold memtables. A compaction outlasts many of them, so each check uses the shard's
//! current state. Anything that was in a memtable at the start is still in one, or in a newer
//! table.

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use corering_base::canary::{Canary, planted};
use corering_base::error::Result;
use corering_base::ids::{CommitTs, Keyspace, Kind};
use corering_format::page::{Generation, PAGES, generation_of, parse_page_key};
use corering_lsm::Lookup;
use corering_lsm::block_cache::BlockCache;
use corering_lsm::source::Source;
use corering_lsm::table_set::{Run, TableSet};
use corering_runtime::OnMiss;

use crate::shard::view::ShardView;

pub struct LivePages<'a> {
    /// `None`: everything is in tables.
    view: Option<Arc<ShardView>>,
    /// These have private block caches, because readers do not need the blocks decompressed here.
    tables: RefCell<TableSet>,
    lookups: Cell<u64>,
    snapshots: &'a [CommitTs],
    /// The last collection's page key prefix and whether it is live. The pages of a collection
    /// arrive consecutively.
    last: RefCell<(Vec<u8>, bool)>,
}

const NUMBER_LEN: usize = 8;
/// The private block caches are dropped after this many lookups. Keys arrive in order, so old
/// blocks are not needed again.
const LOOKUPS_PER_CACHE: u64 = 1024;

fn with_empty_caches(tables: &TableSet) -> TableSet {
    TableSet::new(tables.runs().to_vec()).with_caches(|table| Some(BlockCache::new(table.block_count())))
}

impl<'a> LivePages<'a> {
    /// `tables` are the live tables, and `snapshots` the live snapshots.
    pub fn new(view: Option<Arc<ShardView>>, tables: &TableSet, snapshots: &'a [CommitTs]) -> LivePages<'a> {
        LivePages {
            view,
            tables: RefCell::new(with_empty_caches(tables)),
            lookups: Cell::new(0),
            snapshots,
            last: RefCell::default(),
        }
    }

    /// Returns false for a page of a collection that no longer exists.
    pub fn should_keep(&self, keyspace: Keyspace, key: &[u8]) -> bool {
        if keyspace != PAGES {
            return true;
        }
        let Some((owner_keyspace, name, generation)) = parse_page_key(key) else { return true };
        let common = &key[..key.len() - NUMBER_LEN];
        let (last, is_live) = &mut *self.last.borrow_mut();
        if last != common {
            common.clone_into(last);
            // Keep the pages on a read error; a later read of the key reports it.
            *is_live = self.is_live(owner_keyspace, name, generation).unwrap_or(true);
        }
        *is_live
    }

    /// All data of the shard, with a compaction's `output` in place of its inputs, `old`.
    pub fn sources_after(&self, old: &[Run], output: &Run) -> Vec<Source> {
        let (present, at_start) = (self.view.as_ref().map(|view| view.latest().0), self.tables.borrow());
        let memtables = present.iter().flat_map(|state| state.sealed.iter().chain([&state.active]));
        let runs = present.as_ref().map_or(at_start.runs(), |state| state.tables.runs());
        let id = |run: &Run| run.tables().first().map(|table| table.meta().id);
        let newer = runs.iter().filter(|run| !old.iter().any(|input| id(input) == id(run)));
        memtables.cloned().map(Source::Memtable).chain(newer.chain([output]).cloned().map(Source::Run)).collect()
    }

    fn is_live(&self, keyspace: Keyspace, key: &[u8], generation: Generation) -> Result<bool> {
        if planted(Canary::DropLivePages) {
            return Ok(false);
        }
        let present = self.view.as_ref().map(|view| view.latest().0);
        if present.as_ref().is_some_and(|state| state.changed_in_memory(keyspace, key) > CommitTs::ZERO) {
            return Ok(true);
        }
        let mut tables = self.tables.borrow_mut();
        self.lookups.set(self.lookups.get() + 1);
        if self.lookups.get().is_multiple_of(LOOKUPS_PER_CACHE) {
            *tables = with_empty_caches(&tables);
        }
        // Only a range tombstone in the tables is sure to be durable.
        let deleted_at = |at: CommitTs| {
            present.as_ref().map(|state| state.range_tombstones.deleted_at(keyspace, key, at.min(tables.max_ts())))
        };
        for at in self.snapshots.iter().chain([&CommitTs::MAX]) {
            // An expired value also counts, because the clock may go back.
            if let Lookup::Found(value) = tables.get_stored(keyspace, key, *at, OnMiss::Wait)?
                && value.kind >= Kind::FIRST_COLLECTION
                && generation_of(value.bytes) == Some(generation)
                && deleted_at(*at) <= Some(value.version)
            {
                return Ok(true);
            }
        }
        let Some(present) = present.filter(|state| state.tables.max_ts() > tables.max_ts()) else { return Ok(false) };
        let last_change = |tables: &TableSet| {
            tables.get_stored(keyspace, key, CommitTs::MAX, OnMiss::Wait).map(|found| found.version())
        };
        Ok(last_change(&present.tables)? > last_change(&tables)?)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use corering_base::error::Error;
    use corering_base::ids::Expiry;
    use corering_base::options::Options;
    use corering_lsm::collection::{Collection, PagesOf};
    use corering_simulator::Sim;

    use super::*;
    use crate::WriteOptions;
    use crate::engine::Engine;

    const KS: Keyspace = Keyspace(0);
    const KEY: &[u8] = b"session";
    const ENTRIES: u64 = 200;

    /// Models a session that is refreshed repeatedly: the expiry in the tables passes while the
    /// next one is in the memtable.
    #[test]
    fn a_collection_keeps_its_pages_while_a_later_expiry_is_in_memory() {
        let sim = Sim::new(1);
        let host = sim.host();
        let (clock, executor) = (host.clock(), sim.executor("user"));
        let outcome = sim.block_on(async move {
            let engine = Engine::open_on(host, Options { shards: Some(1), ..Options::default() }).await.unwrap();
            let client = engine.client();
            let expire = |after_ms: u64| {
                let expiry = Expiry::at_ms(clock.wall_ms() + after_ms);
                client.run(KEY, WriteOptions::default(), move |tx| {
                    let value = tx.get(KS, KEY)?.expect("it is there");
                    let (bytes, kind) = (value.bytes.to_vec(), value.kind);
                    tx.put(KS, KEY, &bytes, kind, expiry)
                })
            };
            let filled = client.run(KEY, WriteOptions::default(), |tx| {
                tx.edit::<_, Error>(KS, KEY, Kind::FIRST_COLLECTION, 1, |edit| {
                    (0..ENTRIES).try_for_each(|at| edit.insert_at(0, at, &[7; 50]))
                })
                .map(drop)
            });
            filled.await.unwrap();
            expire(1000).await.unwrap();
            engine.checkpoint_async().await.unwrap();
            expire(1_000_000).await.unwrap();
            executor.sleep(Duration::from_secs(2)).await;
            // The first compaction drops the expired value.
            for _ in 0..2 {
                client.compact().await.unwrap();
            }
            let entries = client.look(KEY, |look| {
                let value = corering_lsm::collection::View::value(look, KS, KEY).unwrap().expect("it expires later");
                let pages = PagesOf::new(look, KS, KEY, value.bytes);
                let tree = Collection::open(value.bytes, &pages).unwrap().tree(0).unwrap();
                (0..ENTRIES).filter(|at| tree.at(*at).is_ok_and(|entry| entry.is_some())).count()
            });
            assert_eq!(entries.unwrap() as u64, ENTRIES);
            engine.close_async().await.unwrap();
        });
        outcome.unwrap_or_else(|stop| panic!("{stop}"));
    }
}
