//! Resolves the cross-shard commits that a crash left in doubt, before anything else is written.

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::layout::ShardPaths;
use corering_txn::outcome;
use corering_txn::outcome::{Decided, UnsettledShard};

use super::threads::{OpenCommand, ShardWorker, broadcast};
use crate::root::Root;
use crate::shard::recover::ShardEnv;

/// Decides for all shards which in-doubt commits stand. If any is aborted, a new epoch starts
/// first.
pub async fn resolve(root: &Root, home: &mut ShardEnv, workers: &[ShardWorker]) -> Result<Decided> {
    let progress: Vec<_> = workers.iter().map(|shard| (Some(shard.opened.max_commit), &shard.opened.owed)).collect();
    let unsettled: Vec<UnsettledShard> = workers.iter().map(|shard| shard.opened.unsettled.clone()).collect();
    let mut verdicts = outcome::check_and_resolve(&progress, Some(&unsettled)).map_err(|contradiction| {
        let log = home.fs.root().join(ShardPaths::of(contradiction.shard()).wal);
        Error::corrupt(log, 0, contradiction.to_string())
    })?;
    if planted(Canary::KeepOrphanedPart) {
        verdicts.fill(None);
    }
    let decided = Decided::of(&unsettled, &verdicts);
    if verdicts.iter().any(Option::is_some) {
        let max_commit = workers.iter().map(|shard| shard.opened.max_commit).max().unwrap_or_default();
        home.epoch = root.begin_epoch(max_commit, 0)?.0.epoch;
    }
    let (epoch, mut verdicts) = (home.epoch, verdicts.into_iter());
    let decide = |_: &ShardWorker, reply| OpenCommand::Resolve { abort_from: verdicts.next().flatten(), epoch, reply };
    broadcast(workers, decide).await?;
    Ok(decided)
}
