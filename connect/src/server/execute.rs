//! Dispatches a call.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use super::session::{Encoded, Session, encoded};
use crate::Error;
use crate::engine::Watch;
use crate::engine::wire::Wire;
use crate::protocol::{DirectoryOp, GroupVersion, Header, KeyspaceOp, Request, TxOp};
use crate::stats::corering_stats;

/// A resumed watch soon learns its progress. The next leader may be a new replica, whose log does not
/// reach back to the term or the split at which the watch stands.
const FIRST_POLL_MS: u64 = 50;

impl Session {
    pub async fn execute(&self, header: Header, request: &[u8]) -> Encoded {
        if self.slots.get().is_some() {
            return Box::pin(self.execute_in_group(header, request)).await;
        }
        let request = Request::from_wire(request).ok_or_else(Error::malformed)?;
        self.admit(&request)?;
        self.execute_here(header, request).await
    }

    /// Runs an admitted call on this engine alone.
    pub async fn execute_here(&self, header: Header, request: Request<'_>) -> Encoded {
        match request {
            Request::Get { source, keyspace, key } => {
                encoded(self.admit_value(key, self.view(source, keyspace).await?.get(self, keyspace, key).await?)?)
            }
            Request::Op { op, guards, options } => self.apply_op(header, op, guards, options).await,
            Request::Snapshot { .. }
            | Request::Cursor { .. }
            | Request::Directory { op: DirectoryOp::Cursor { .. } }
            | Request::Begin { .. }
            | Request::Load { .. } => self.open_object(header, Box::pin(self.execute_other(header, request))).await,
            // Boxed, so that the future of a get or put stays small.
            other => Box::pin(self.execute_other(header, other)).await,
        }
    }

    async fn execute_other(&self, header: Header, request: Request<'_>) -> Encoded {
        let client = &self.client;
        match request {
            Request::Get { .. } | Request::Op { .. } => unreachable!("the caller runs these"),
            Request::Ping => encoded(()),
            Request::Cancel { call } => encoded(self.cancel(call)),
            Request::Close => encoded(self.cancel_all()),
            Request::Free { object } => {
                // Calls that wait on the object keep it alive, so they are woken.
                let _ = self.transaction(object).map(|tx| tx.borrow_mut().rollback());
                self.free_span(object).await;
                encoded(self.remove(object))
            }

            Request::MultiGet { source, keyspace, keys } => {
                self.view(source, keyspace).await?.multi_get(self, keyspace, &keys).await
            }
            Request::KindOf { source, keyspace, key } => {
                encoded(self.view(source, keyspace).await?.kind_of(keyspace, key)?)
            }
            Request::OwnerOf { keyspace, key } => encoded(client.ephemeral_owner(keyspace, key).await?),
            Request::Snapshot { .. } => {
                let snapshot = self.cancellable(header, client.snapshot_async()).await??;
                if self.host.is_replicated() && self.host.kind() == super::HostKind::Server {
                    // A watch from its version goes on at the next leader, which must have all that it shows.
                    self.cancellable(header, client.sync()).await??;
                }
                encoded(vec![GroupVersion { slots: None, version: Some(self.insert(header.id, snapshot)?.version()) }])
            }
            Request::Cursor { source, options } => {
                let cursor = self.cancellable(header, self.cursor(source, options)).await??;
                encoded(self.insert(header.id, cursor).map(drop)?)
            }
            Request::Page { object, page } => self.page(object, page).await,
            Request::Count { source, options, limit } => encoded(self.count(header, source, options, limit).await?),
            Request::Estimate { source, range } => self.estimate(source, range).await,
            Request::Watch { object, starts_at_split, spec, .. } => {
                if let Ok(watch) = self.object::<Watch>(object) {
                    return self.poll_watch(header, &watch).await;
                }
                let watch = match starts_at_split {
                    true => client.watch_since_split(spec.keyspace, spec.keys, spec.options.limit_bytes)?,
                    false => client.watch_selection(spec.keyspace, spec.keys, spec.options)?,
                };
                let header = Header { wait_ms: header.wait_ms.min(FIRST_POLL_MS), ..header };
                self.poll_watch(header, &*self.insert(object, watch)?).await
            }

            Request::Batch { writes, guards, options } => {
                encoded(self.in_order(self.write_batch(header, writes, guards, options)?).await?)
            }
            Request::Service { op, level } => self.run_service(header, op, level).await,
            Request::Sync => encoded(client.sync().await?),

            Request::Begin { options, .. } => self.begin(header, options),
            Request::Tx { object, op } => {
                let ends = matches!(op, TxOp::Commit | TxOp::Rollback | TxOp::Prepare { .. });
                let result = self.run_in_transaction(header, object, op).await;
                if ends {
                    // A garbage collector may free the object much later.
                    self.release_hold(object);
                }
                result
            }
            Request::Fate { id } => self.fate(header, id).await,
            Request::Prepared => encoded(client.prepared().await?),
            Request::CommitPrepared { name } => encoded(client.commit_prepared(name).await?),
            Request::RollbackPrepared { name } => encoded(client.rollback_prepared(name).await?),
            Request::Pause { number, attempt, .. } => encoded(client.pause(number, attempt).as_nanos() as u64),

            Request::Lock { name, op } => self.run_lock(header, name, op).await,
            Request::Locks { from, at_most, shown_max } => self.list_locks(from, at_most, shown_max).await,
            Request::Session { op } => self.run_session(header, op).await,

            Request::Load { order, .. } => self.begin_load(header, order),
            Request::LoadPut { object, writes } => self.add_to_load(object, writes).await,
            Request::LoadProgress { object } => self.load_progress(object),
            Request::LoadPrepare { object } => self.prepare_load(object).await,
            Request::LoadCommit { object } => self.commit_load(object).await,

            Request::Keyspace { name, op } => match op {
                KeyspaceOp::Open => encoded(self.confirm_keyspace(client, client.keyspace(name).await?)?),
                KeyspaceOp::Find => encoded(client.find_keyspace(name)?),
                KeyspaceOp::Create => encoded(self.confirm_keyspace(client, client.create_keyspace(name).await?)?),
                KeyspaceOp::Drop => encoded(client.drop_keyspace(name).await?),
            },
            Request::Keyspaces => encoded(client.keyspaces()?),
            Request::Stats { shard } => encoded(corering_stats::of_engine(&self.engine, shard)?),
            Request::Directory { op } => match op {
                DirectoryOp::Checkpoint => encoded(self.cancellable(header, self.engine.checkpoint_async()).await??),
                DirectoryOp::Compact => encoded(self.cancellable(header, self.engine.compact_async()).await??),
                DirectoryOp::Cursor { options, since } => {
                    self.cancellable(header, self.open_resumable(header, options, since)).await?
                }
                DirectoryOp::Report => encoded(self.engine.report().to_string()),
                DirectoryOp::Backup { dest, options } => {
                    let (engine, dest) = (self.engine.clone(), PathBuf::from(OsStr::from_bytes(dest)));
                    encoded(self.blocking(header, move || engine.backup_with(&dest, options).wait()).await?)
                }
            },
        }
    }
}
