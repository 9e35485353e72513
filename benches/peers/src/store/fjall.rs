//! fjall, an LSM-tree in Rust.

use std::path::Path;

use fjall::{Database, Keyspace, KeyspaceCreateOptions, PersistMode};

use super::{Level, Outcome, Session, Store, StoreOptions, Tuning, pairs, touch};
use crate::data::{Key, Values};

pub struct Fjall {
    db: Database,
    keys: Keyspace,
    tuning: Tuning,
}

fn fault(error: fjall::Error) -> String {
    error.to_string()
}

impl Fjall {
    pub fn open(dir: &Path, opening: StoreOptions) -> Outcome<Box<dyn Store>> {
        let (mut builder, mut options) = (Database::builder(dir.join("fjall")), KeyspaceCreateOptions::default());
        if let Tuning::Memtables(bytes) = opening.tuning {
            builder = builder.max_journaling_size(2 * bytes);
            options = options.max_memtable_size(bytes);
        }
        let db = builder.open().map_err(fault)?;
        let keys = db.keyspace("keys", || options).map_err(fault)?;
        Ok(Box::new(Fjall { db, keys, tuning: opening.tuning }))
    }
}

impl Store for Fjall {
    fn session(&self) -> Outcome<Box<dyn Session + '_>> {
        Ok(Box::new(FjallSession { store: self }))
    }

    fn settings(&self) -> String {
        format!(
            "durable: persist(PersistMode::SyncData) after each write; not waiting: its default (to the kernel); {}",
            self.tuning.describe()
        )
    }

    fn load(&self, keys: &[Key], values: &mut Values) -> Outcome<()> {
        // Bulk ingestion writes tables directly, leaving no journal for the next open to replay.
        let mut ingestion = self.keys.start_ingestion().map_err(fault)?;
        for key in keys {
            ingestion.write(key.as_slice(), values.take(1)).map_err(fault)?;
        }
        ingestion.finish().map_err(fault)?;
        self.keys.major_compact().map_err(fault)
    }
}

struct FjallSession<'a> {
    store: &'a Fjall,
}

impl FjallSession<'_> {
    fn persist(&self, level: Level) -> Outcome<()> {
        match level {
            Level::Durable => self.store.db.persist(PersistMode::SyncData).map_err(fault),
            Level::NoWait => Ok(()),
        }
    }
}

impl Session for FjallSession<'_> {
    fn put(&mut self, key: &[u8], value: &[u8], level: Level) -> Outcome<()> {
        self.store.keys.insert(key, value).map_err(fault)?;
        self.persist(level)
    }

    fn batch(&mut self, keys: &[Key], values: &[u8], level: Level) -> Outcome<()> {
        let mut batch = self.store.db.batch();
        for (key, value) in pairs(keys, values) {
            batch.insert(&self.store.keys, key, value);
        }
        batch.commit().map_err(fault)?;
        self.persist(level)
    }

    fn get(&mut self, key: &[u8]) -> Outcome<Option<u64>> {
        Ok(self.store.keys.get(key).map_err(fault)?.map(|value| touch(&value)))
    }

    fn multi_get(&mut self, keys: &[Key]) -> Outcome<usize> {
        let mut found = 0;
        for key in keys {
            let value = self.store.keys.get(key).map_err(fault)?;
            found += usize::from(value.is_some_and(|value| touch(&value) > 0));
        }
        Ok(found)
    }

    fn scan(&mut self, from: &[u8], rows: u64) -> Outcome<u64> {
        let mut seen = 0;
        for row in self.store.keys.range(from..) {
            if seen == rows {
                break;
            }
            let (key, value) = row.into_inner().map_err(fault)?;
            std::hint::black_box(touch(&key) + touch(&value));
            seen += 1;
        }
        Ok(seen)
    }
}
