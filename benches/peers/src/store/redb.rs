//! redb, a copy-on-write B-tree in Rust.

use std::path::Path;

use redb::{Database, Durability, ReadableDatabase, ReadableTable, TableDefinition};

use super::{Level, Outcome, Session, Store, StoreOptions, Tuning, pairs, touch};
use crate::data::Key;

const TABLE: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("keys");

/// The cache under a memory limit: as large as fjall's default.
const LIMITED_CACHE_BYTES: usize = 32 << 20;

pub struct Redb {
    db: Database,
    is_limited: bool,
}

fn fault(error: impl std::fmt::Display) -> String {
    error.to_string()
}

impl Redb {
    pub fn open(dir: &Path, opening: StoreOptions) -> Outcome<Box<dyn Store>> {
        let mut builder = Database::builder();
        let is_limited = opening.tuning == Tuning::MemoryLimit;
        if is_limited {
            builder.set_cache_size(LIMITED_CACHE_BYTES);
        }
        let db = builder.create(dir.join("redb")).map_err(fault)?;
        let txn = db.begin_write().map_err(fault)?;
        txn.open_table(TABLE).map_err(fault)?;
        txn.commit().map_err(fault)?;
        Ok(Box::new(Redb { db, is_limited }))
    }
}

impl Store for Redb {
    fn session(&self) -> Outcome<Box<dyn Session + '_>> {
        Ok(Box::new(RedbSession { db: &self.db }))
    }

    fn settings(&self) -> String {
        let cache =
            if self.is_limited { format!("cache_size={} MiB; ", LIMITED_CACHE_BYTES >> 20) } else { String::new() };
        format!(
            "durable: Durability::Immediate; not waiting: Durability::None (lost if the process is killed); {cache}one write transaction per put; otherwise defaults"
        )
    }
}

struct RedbSession<'a> {
    db: &'a Database,
}

impl RedbSession<'_> {
    fn write<'k>(&mut self, rows: impl Iterator<Item = (&'k [u8], &'k [u8])>, level: Level) -> Outcome<()> {
        let mut txn = self.db.begin_write().map_err(fault)?;
        let durability = match level {
            Level::Durable => Durability::Immediate,
            Level::NoWait => Durability::None,
        };
        txn.set_durability(durability).map_err(fault)?;
        {
            let mut table = txn.open_table(TABLE).map_err(fault)?;
            for (key, value) in rows {
                table.insert(key, value).map_err(fault)?;
            }
        }
        txn.commit().map_err(fault)
    }
}

impl Session for RedbSession<'_> {
    fn put(&mut self, key: &[u8], value: &[u8], level: Level) -> Outcome<()> {
        self.write(std::iter::once((key, value)), level)
    }

    fn batch(&mut self, keys: &[Key], values: &[u8], level: Level) -> Outcome<()> {
        self.write(pairs(keys, values), level)
    }

    fn get(&mut self, key: &[u8]) -> Outcome<Option<u64>> {
        let txn = self.db.begin_read().map_err(fault)?;
        let table = txn.open_table(TABLE).map_err(fault)?;
        let found = table.get(key).map_err(fault)?;
        Ok(found.map(|value| touch(value.value())))
    }

    fn multi_get(&mut self, keys: &[Key]) -> Outcome<usize> {
        let txn = self.db.begin_read().map_err(fault)?;
        let table = txn.open_table(TABLE).map_err(fault)?;
        let mut found = 0;
        for key in keys {
            let value = table.get(key.as_slice()).map_err(fault)?;
            found += usize::from(value.is_some_and(|value| touch(value.value()) > 0));
        }
        Ok(found)
    }

    fn scan(&mut self, from: &[u8], rows: u64) -> Outcome<u64> {
        let txn = self.db.begin_read().map_err(fault)?;
        let table = txn.open_table(TABLE).map_err(fault)?;
        let mut seen = 0;
        for row in table.range(from..).map_err(fault)? {
            if seen == rows {
                break;
            }
            let (key, value) = row.map_err(fault)?;
            std::hint::black_box(touch(key.value()) + touch(value.value()));
            seen += 1;
        }
        Ok(seen)
    }
}
