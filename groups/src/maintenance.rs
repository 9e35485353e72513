//! What an operator asks of every data group: statistics, flushes and compactions.
//!
//! Guards: a task reaches every slot, also during a split. A new leader starts its group's part anew.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use corering_engine::runtime::Executor;
use corering_engine::slots::{SLOTS, SlotRange};
use corering_engine::wire::Wire;
use corering_engine::wire_enums;
use parking_lot::Mutex;

use crate::frames::Call;
use crate::tasks::join_all;
use crate::{CallError, CallResult, GroupId, Groups, Leader};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Task {
    Flush,
    Compact,
    /// The writes before the last flush or compaction count as saved. Only for an upgraded cluster.
    CountAsSaved,
}

wire_enums! {
    Task { 0 => Flush, 1 => Compact, 2 => CountAsSaved }
}

#[derive(Default)]
pub(crate) struct Maintenance {
    /// The id of the latest task, and its result once it has one.
    task: Mutex<(u64, Option<CallResult<SlotRange>>)>,
    commands: AtomicU64,
    flushed_writes: AtomicU64,
    saved_writes: AtomicU64,
    pub must_resign: AtomicBool,
}

impl Leader {
    /// Adds to the load by which leaders are balanced.
    pub fn count_commands(&self, count: u64) {
        self.maintenance.commands.fetch_add(count, Relaxed);
    }

    pub(crate) fn commands(&self) -> u64 {
        self.maintenance.commands.load(Relaxed)
    }

    /// The engine's count of writes at the start of the last save that succeeded.
    pub fn saved_writes(&self) -> u64 {
        self.maintenance.saved_writes.load(Relaxed)
    }

    pub(crate) async fn maintain(&self, id: u64, task: Task, reply: impl Fn(CallResult<Option<SlotRange>>)) {
        let (latest, result) = self.maintenance.task.lock().clone();
        if latest == id {
            return reply(result.transpose());
        }
        *self.maintenance.task.lock() = (id, None);
        reply(Ok(None));
        let run = async {
            self.client.let_in().await?;
            let writes = self.engine.stats().sum(|shard| shard.counters.writes);
            match task {
                Task::Flush => self.engine.checkpoint_async().await?,
                Task::Compact => self.engine.compact_async().await?,
                Task::CountAsSaved => {}
            }
            let Maintenance { flushed_writes, saved_writes, .. } = &self.maintenance;
            match task {
                Task::Flush | Task::Compact => flushed_writes.store(writes, Relaxed),
                Task::CountAsSaved => saved_writes.store(flushed_writes.load(Relaxed), Relaxed),
            }
            self.client.slots().ok_or(CallError::Unavailable)
        };
        let result = run.await;
        let mut latest = self.maintenance.task.lock();
        if latest.0 == id {
            latest.1 = Some(result);
        }
    }
}

impl Groups {
    /// Runs a task at one leader after another, so that compactions do not compete for free space.
    pub async fn maintain_all(&self, task: Task, executor: &dyn Executor) -> CallResult<()> {
        let (id, mut slot) = (self.root.host.random_u64().max(1), 0);
        while slot < SLOTS {
            slot = self.call_until_done::<SlotRange>(executor, GroupId(slot), Call::Maintain { id, task }).await?.end();
        }
        Ok(())
    }

    /// Repeats a call while it replies `None`. An error names the group.
    pub(crate) async fn call_until_done<T: for<'a> Wire<'a>>(
        &self,
        executor: &dyn Executor,
        group: GroupId,
        call: Call,
    ) -> CallResult<T> {
        loop {
            match self.call_with_retry(executor, group, call.clone()).await {
                Ok(Some(value)) => return Ok(value),
                Ok(None) => executor.sleep(self.tick() / 2).await,
                Err(error) => return Err(error.in_group(group)),
            }
        }
    }

    pub(crate) async fn describe(&self, leader: &Leader, request: String) -> CallResult<(u16, String)> {
        leader.client.let_in().await?;
        Ok((leader.client.slots().map_or(0, SlotRange::len), self.env.describe(leader, request).await?))
    }

    /// Returns the answer of the root group's leader, unless it takes longer than a failover timeout.
    pub async fn describe_root(&self, request: String, executor: &dyn Executor) -> Option<String> {
        let call = self.call::<(u16, String)>(executor, GroupId::ROOT, Call::Describe(request));
        Some(crate::timeout(executor, self.config.raft.failover, call).await?.ok()?.1)
    }

    /// Returns the answers of the data groups, and the number of slots without one. It waits for a
    /// leadership transfer, but not for a failover.
    pub async fn describe_all(&self, request: &str, executor: &dyn Executor) -> (Vec<String>, u16) {
        let deadline_ns = self.now_ns() + self.failover_ns();
        loop {
            let groups = Vec::from_iter(self.view.lock().groups.keys().copied());
            let calls = groups
                .iter()
                .map(|group| self.call::<(u16, String)>(executor, *group, Call::Describe(request.to_owned())));
            let (slots, answers): (Vec<_>, _) = join_all(calls).await.into_iter().flatten().unzip();
            let missing = slots.into_iter().fold(SLOTS, u16::saturating_sub);
            if missing == 0 || self.now_ns() >= deadline_ns {
                return (answers, missing);
            }
            executor.sleep(self.tick()).await;
        }
    }

    /// Has this node hand over each data group that it leads.
    pub fn resign_all(&self) {
        for leader in self.view().groups.into_keys().filter_map(|group| self.local_leader(group)) {
            leader.maintenance.must_resign.store(true, Relaxed);
        }
    }
}

impl CallError {
    /// The message for an operator.
    pub(crate) fn in_group(self, group: GroupId) -> CallError {
        CallError::Failed(match self {
            CallError::Unavailable => format!("group {group} has no leader that answers"),
            error => format!("group {group}: {error}"),
        })
    }
}
