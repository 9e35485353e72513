//! A consistent point-in-time capture of all shards for a backup: their SSTables and memtables.
//!
//! Guards: it has exactly the commits up to [`Capture::at`], and all of them are durable in the
//! database itself. Its tables stay on disk while it is held.

use std::sync::Arc;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Lsn, ShardId};
use corering_base::pending::pending;
use corering_format::superblock::Superblock;
use corering_lsm::Memtable;
use corering_lsm::table_set::TableSet;

use crate::client::Client;
use crate::shard::follower_view::{ReaderRequest, ReaderRequests};
use crate::shard::{ShardCore, ShardHandle};

pub struct Capture {
    pub at: CommitTs,
    pub wall_ms: u64,
    pub superblock: Superblock,
    pub shards: Vec<ShardCapture>,
}

pub struct ShardCapture {
    pub shard: ShardId,
    /// Sealed memtables, newest first.
    pub memtables: Vec<Arc<Memtable>>,
    pub tables: Arc<TableSet>,
}

impl Capture {
    pub async fn take(client: &Client) -> Result<Capture> {
        // Flush first, because captured memtables stay in memory until the backup has written them.
        // On a full disk the flush fails, and they are larger.
        if client.follower_requests().is_none()
            && let Err(error) = client.checkpoint().await
        {
            match error {
                Error::Closed | Error::Poisoned(_) => return Err(error),
                error => tracing::info!(%error, "the checkpoint before the backup failed; continuing without it"),
            }
        }
        Capture::take_without_flush(client).await
    }

    pub async fn take_without_flush(client: &Client) -> Result<Capture> {
        let mut capture = match client.follower_requests() {
            Some(requests) => Capture::of_follower(client, requests).await?,
            None => Capture::of_writer(client).await?,
        };
        (capture.superblock.journal_salt, capture.superblock.file_identity) = (0, 0);
        capture.superblock.is_replica = false;
        Ok(capture)
    }

    /// All that a follower has applied is committed.
    async fn of_follower(client: &Client, requests: &ReaderRequests) -> Result<Capture> {
        let (reply, captured) = pending(None);
        requests.push(ReaderRequest::Capture(reply));
        let (at, states) = captured.await?;
        let shards = client.shards().iter().zip(states).map(|(handle, state)| ShardCapture {
            shard: handle.view.id,
            memtables: state.sealed.clone(),
            tables: Arc::clone(&state.tables),
        });
        let (wall_ms, superblock) = (client.clock().wall_ms(), client.root().record());
        Ok(Capture { at, wall_ms, superblock, shards: shards.collect() })
    }

    async fn of_writer(client: &Client) -> Result<Capture> {
        let handles: Vec<&Arc<ShardHandle>> = client.shards().iter().collect();
        let mut early = Vec::new();
        if planted(Canary::BackUpShardByShard) {
            early.push(ShardHandle::with_cores(&handles[..1], |cores| ShardCapture::take(cores[0], handles[0])));
            client.sync().await?;
        }
        // Commit numbers are issued only while a shard is held. So none is issued here, and all
        // earlier commits are in the memtables.
        let mut try_capture = |cores: &mut [&mut ShardCore]| {
            // The tables may hold part of a bulk load.
            if cores.iter().any(|core| core.is_paused()) {
                return None;
            }
            let shards = cores.iter_mut().zip(&handles).map(|(core, handle)| ShardCapture::take(core, handle));
            let (mut shards, ends): (Vec<ShardCapture>, Vec<Lsn>) = shards.unzip();
            if let Some((first, _)) = early.pop() {
                shards[0] = first;
            }
            let (at, wall_ms) = (client.last_commit(), client.root().clock().real_ms());
            Some((Capture { at, wall_ms, superblock: client.root().record(), shards }, ends))
        };
        let (capture, ends) = loop {
            match ShardHandle::with_cores(&handles, &mut try_capture) {
                Some(captured) => break captured,
                // A paused shard executes this request when it resumes.
                None => client.sync().await?,
            }
        };
        // A backup must not hold commits that a machine crash could take from the original. The
        // syncs are requested together so that they overlap.
        let logged: Vec<_> = handles.iter().zip(ends).map(|(handle, end)| handle.wait_logged(end)).collect();
        for logged in logged {
            logged.await?;
        }
        Ok(capture)
    }
}

impl ShardCapture {
    /// Captures a shard's current state, and returns the end of its log.
    fn take(core: &mut ShardCore, handle: &ShardHandle) -> (ShardCapture, Lsn) {
        core.seal_memtable();
        let state = core.read_state();
        let (memtables, tables) = (state.sealed.clone(), Arc::clone(&state.tables));
        (ShardCapture { shard: handle.view.id, memtables, tables }, core.log().marks().appended())
    }
}
