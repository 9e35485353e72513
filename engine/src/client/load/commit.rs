//! The commit protocol of a bulk load that writes tables (docs/internals/bulk-load.md).
//!
//! Guards: the load is durable on all shards or on none, and becomes visible on all at once.
//! Crash leaves: pending runs in some or all manifests, whose outcome the superblock decides; or,
//! for a logged load, a commit marker in some or all logs.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Lsn};
use corering_format::staged_load::LoadId;
use corering_lsm::table_set::Run;
use corering_runtime::{Executor, off_core};

use super::in_group::retry_in_group;
use super::progress::LoadPhase;
use super::tables::TableLoad;
use crate::replication::space::quota_of_tables;
use crate::shard::background::ShardTasks;
use crate::shard::bulk_load::{LoadStatus, Pause, PreparedLoad, check_intents};
use crate::shard::jobs::join_all;
use crate::shard::proposals::Reservation;
use crate::watch::loaded::LoadedRuns;

/// A load's run in each shard, before any manifest lists it.
pub(super) struct Finished {
    runs: Vec<Run>,
    /// A follower can apply nothing else until it has written these runs too.
    reservation: Option<Reservation>,
}

impl TableLoad {
    /// Takes the steps of the commit that change nothing, and checks for held keys.
    pub(super) async fn run_prepare(&mut self, executor: &dyn Executor) -> Result<()> {
        let finished = self.finish(executor).await?;
        retry_in_group(&self.client, executor, async || self.check_intents(&finished.runs)).await?;
        self.finished = Some(finished);
        Ok(())
    }

    /// Writes the runs, and reserves the followers' space for them.
    async fn finish(&mut self, executor: &dyn Executor) -> Result<Finished> {
        if let Some(finished) = self.finished.take() {
            return Ok(finished);
        }
        self.write_rest().await?;
        self.renew_version();
        let (version, staged) = (self.version, self.staged_id());
        *self.counters.phase.lock() = LoadPhase::Merging;
        self.counters.status.merged_bytes.store(0, Ordering::Relaxed);
        let runs = self.on_all(async move |tasks, status| match staged {
            Some(id) => tasks.finish_staged_load(status, id, version).await,
            None => tasks.finish_load(status, version).await,
        });
        let runs = runs.await?;
        let (proposer, bytes) = (self.client.shared.proposer.as_ref(), runs.iter().map(Run::bytes).sum());
        let reserve = async || proposer.map(|it| it.quota.reserve_for_followers(quota_of_tables(bytes))).transpose();
        Ok(Finished { reservation: retry_in_group(&self.client, executor, reserve).await?, runs })
    }

    pub(super) async fn run_commit(&mut self, executor: &dyn Executor) -> Result<CommitTs> {
        loop {
            let Finished { runs, reservation } = self.finish(executor).await?;
            let (version, staged) = (self.version, self.staged_id());
            *self.counters.phase.lock() = LoadPhase::Committing;
            // Keep this work out of the pause.
            let root = Arc::clone(self.client.root());
            off_core(executor, move || root.reserve_ahead_of(version)).await?;
            self.client.checkpoint().await?;
            let pause = async || self.pause(executor, &runs).await;
            let (pause, log_ends) = retry_in_group(&self.client, executor, pause).await?;
            if self.client.last_commit() < version {
                let prepared = self.list_as_pending(runs, log_ends).await?;
                match staged {
                    Some(id) => self.commit_logged(executor, pause, prepared, id, reservation).await?,
                    None => self.commit_prepared(executor, pause, prepared).await?,
                }
                self.settle().await;
                return Ok(version);
            }
        }
    }

    fn check_intents(&self, runs: &[Run]) -> Result<()> {
        check_intents(&self.client.shards()[0].view.intents.current(), runs)
    }

    /// Holds all shards, unless a prepared transaction holds a loaded key. Returns the ends of their logs.
    async fn pause(&self, executor: &dyn Executor, runs: &[Run]) -> Result<(Pause<'_>, Vec<Lsn>)> {
        // A pause would delay the resolve.
        self.check_intents(runs)?;
        let pause = Pause::begin(self.client.shards(), executor).await?;
        let log_ends = self.on_all(async |tasks, _| tasks.drain_for_load().await).await?;
        self.check_intents(runs).map(|()| (pause, log_ends))
    }

    /// Lists each shard's run as pending in its manifest, or none of them.
    async fn list_as_pending(&self, runs: Vec<Run>, log_ends: Vec<Lsn>) -> Result<Vec<PreparedLoad>> {
        // No keyspace is dropped while the shards are held.
        self.keyspaces.iter().try_for_each(|keyspace| self.client.check_keyspace(*keyspace))?;
        let (last, is_logged) = (self.client.last_commit(), self.staging.is_some());
        let prepared = join_all(runs.into_iter().zip(log_ends).enumerate().map(|(shard, (run, end))| {
            self.on_shard(shard, async move |tasks, status| tasks.prepare_load(status, run, end, last, is_logged).await)
        }));
        let prepared = prepared.await;
        if prepared.is_err() {
            let abort = self.on_all(async |tasks, _| {
                tasks.abort_prepared_load().await;
                Ok(())
            });
            abort.await?;
        }
        prepared
    }

    /// Passes the commit point, then installs and publishes the load.
    async fn commit_prepared(
        &self,
        executor: &dyn Executor,
        pause: Pause<'_>,
        prepared: Vec<PreparedLoad>,
    ) -> Result<()> {
        let (shared, version) = (&self.client.shared, self.version);
        let runs = prepared.iter().map(|part| part.run.clone()).collect();
        // Until the watermarks advance, compactions must keep the versions that the load replaces.
        let _replaced = shared.snapshots.register(&*shared.clock, []);
        let installed = async {
            self.keep_files().await?;
            let root = Arc::clone(&shared.root);
            off_core(executor, move || root.change(|superblock| superblock.history_after = version)).await?;
            self.install(prepared).await
        };
        if let Err(error) = installed.await {
            return Err(pause.poison(&error.to_string()));
        }
        // Detect a clock set-back before the commit, because expiries may be based on the new time.
        shared.clock.now();
        shared.hub.announce_load(LoadedRuns::new(version, runs));
        pause.publish(version).await.map(drop)
    }

    /// Logs the commit marker, then installs and publishes the load.
    async fn commit_logged(
        &self,
        executor: &dyn Executor,
        pause: Pause<'_>,
        prepared: Vec<PreparedLoad>,
        id: LoadId,
        reservation: Option<Reservation>,
    ) -> Result<()> {
        let (shared, version) = (&self.client.shared, self.version);
        pause.wait_for_marker_space(executor).await?;
        if let Some(reservation) = reservation {
            reservation.draw();
        }
        // Until the watermarks advance, compactions must keep the versions that the load replaces.
        let _replaced = shared.snapshots.register(&*shared.clock, []);
        // Detect a clock set-back before the commit, because expiries may be based on the new time.
        shared.clock.now();
        shared.hub.announce_load(LoadedRuns::new(version, prepared.iter().map(|part| part.run.clone()).collect()));
        if let Some(proposer) = &shared.proposer {
            proposer.has_load_marker.store(true, Ordering::SeqCst);
        }
        let mut marker = pause.log_marker(id, version).map_err(|error| pause.poison(&error.to_string()))?;
        let installed = async {
            marker.wait_durable().await?;
            self.keep_files().await?;
            self.install(prepared).await
        };
        if let Err(error) = installed.await {
            let error = pause.poison(&error.to_string());
            marker.abandon(&error);
            return Err(error);
        }
        marker.publish(pause).await.map(drop)
    }

    async fn keep_files(&self) -> Result<()> {
        let kept = self.on_all(async |tasks, status| {
            tasks.keep_load_files(status);
            Ok(())
        });
        kept.await.map(drop)
    }

    async fn install(&self, prepared: Vec<PreparedLoad>) -> Result<()> {
        let version = self.version;
        let install = |(shard, part)| {
            self.on_shard(shard, async move |tasks, _| {
                tasks.install_load(part, version).await;
                Ok(())
            })
        };
        join_all(prepared.into_iter().enumerate().map(install)).await.map(drop)
    }

    /// Delivers the published load to watches and the change listener, and saves the manifests.
    async fn settle(&self) {
        let mut followed = self.client.shards().iter().filter(|shard| shard.view.has_listener.load(Ordering::Relaxed));
        if let Some(listener) = followed.find_map(|shard| shard.with_core(|core| core.listener())) {
            self.keyspaces.iter().for_each(|keyspace| listener.touched_keyspace(*keyspace, 0));
        }
        self.client.shared.hub.wake.set();
        let settle = self.on_all(async |tasks, _| {
            tasks.save_load_outcome().await;
            tasks.handle.compaction.set();
            Ok(())
        });
        // A shard that has closed in the meantime leaves this to the next open.
        let _ = settle.await;
    }

    /// Runs a step on all shards in parallel, and waits for all of them.
    async fn on_all<T: Send + 'static>(
        &self,
        step: impl AsyncFnOnce(&ShardTasks, &LoadStatus) -> Result<T> + Clone + Send + 'static,
    ) -> Result<Vec<T>> {
        join_all((0..self.client.shards().len()).map(|shard| self.on_shard(shard, step.clone()))).await
    }
}
