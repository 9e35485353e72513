//! The tables of a database that serves, for a new copy on another machine.
//!
//! Guards: nothing is written for it here, and the tables stay on disk as long as [`Lent`] lives.
//! Does not: have what is in memory. The new copy takes that from the group's log (`copy/fill.rs`).

use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, ShardId};
use corering_base::layout::ShardPaths;
use corering_format::image::Image;
use corering_format::superblock::Superblock;
use corering_lsm::table_set::TableSet;
use corering_runtime::chunks::Chunks;
use corering_runtime::{AlignedBuf, Clock, Fs, OpenMode};
use xxhash_rust::xxh3::Xxh3;

use super::carry::{Carrier, STEP, part_of};
use super::making::shard_of;
use crate::client::Client;

/// See the module.
pub struct Lent {
    /// Each shard's manifest says up to which commit its tables have everything; these differ.
    pub image: Image,
    source: Arc<dyn Fs>,
    /// Keep the files.
    _tables: Vec<Arc<TableSet>>,
}

impl Lent {
    /// The tables of this moment.
    pub fn take(client: &Client) -> Result<Lent> {
        let Some(first) = client.shards().first() else { return Err(Error::Closed) };
        let source = first.with_core(|core| Arc::clone(&core.log().dir().fs));
        let (root, clock) = (client.root(), client.root().clock());
        let (latest_ms, set_backs) = clock.noted(CommitTs::MAX);
        let mut superblock = Superblock { latest_ms, set_backs, journal_salt: 0, place: 0, ..root.record() };
        if clock.monotonic_ms() >= root.closed_until_ms() {
            // No lock of a group is held that only memory has.
            superblock.unsynced_lease_ms = 0;
        }
        let (mut shards, mut tables) = (Vec::new(), Vec::new());
        for handle in client.shards() {
            // What this shard commits from here on has later numbers: whoever gives them out holds it.
            let (set, at) =
                handle.with_core(|core| (Arc::clone(core.tables()), core.in_tables().min(client.last_commit())));
            let runs: Vec<_> = set.runs().iter().map(|run| run.tables().to_vec()).collect();
            shards.push(shard_of((superblock.db_id, superblock.ring_version), handle.view.id, at, &runs));
            tables.push(set);
        }
        let image = Image { at: client.last_commit(), wall_ms: latest_ms, superblock, shards };
        Ok(Lent { image, source, _tables: tables })
    }

    /// Reads a table from its file and checks every block.
    pub async fn verify(&self, carrier: &Carrier, table: &corering_format::image::ImageTable<'_>) -> Result<()> {
        let path = ShardPaths::of(table.shard).table(table.meta.id);
        carrier.check(&super::restore::open_named(&self.source, table, &path)?).await
    }

    /// Send a table, and behind it its checksum.
    pub async fn send(&self, carrier: &Carrier, shard: ShardId, id: u64, chunks: &mut dyn Chunks) -> Result<()> {
        let table = self.image.tables().find(|table| (table.shard, table.meta.id) == (shard, id));
        let Some(table) = table else {
            return Err(Error::invalid(format!("the new copy asks for table {id} of shard {shard}, which is none")));
        };
        let (len, path, source) = (table.meta.bytes, ShardPaths::of(shard).table(id), Arc::clone(&self.source));
        let shown = source.root().join(&path);
        let opened = carrier.aside(move || source.open(&path, OpenMode::Read)).await;
        let file = opened.map_err(|error| Error::io("open", &shown, error))?;
        let failed = |error| Error::io("send to a new copy", &shown, error);
        let mut sum = Xxh3::new();
        let mut buf = AlignedBuf::zeroed(STEP);
        for at in (0..len).step_by(STEP) {
            buf = carrier.read(&file, at, len, buf).await?;
            let part = &buf[..part_of(at, len)];
            sum.update(part);
            chunks.send(part.to_vec()).await.map_err(failed)?;
            carrier.rest().await;
        }
        chunks.send(sum.digest().to_le_bytes().to_vec()).await.map_err(failed)
    }
}
