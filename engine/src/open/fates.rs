//! Resolves the cross-shard commits that a crash left in doubt, before anything else is written.

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::layout::ShardPaths;
use corering_txn::fate;
use corering_txn::fate::{Decided, Unsettled};

use super::threads::{Order, Started, ask_all};
use crate::root::Root;
use crate::shard::recover::Home;

/// Decides for all shards which in-doubt commits stand. If any is aborted, a new epoch starts
/// first.
pub async fn decide(root: &Root, home: &mut Home, started: &[Started]) -> Result<Decided> {
    let known: Vec<_> = started.iter().map(|shard| (Some(shard.opened.max_commit), &shard.opened.owed)).collect();
    let unsettled: Vec<Unsettled> = started.iter().map(|shard| shard.opened.unsettled.clone()).collect();
    let mut verdicts = fate::agree(&known, Some(&unsettled)).map_err(|contradiction| {
        let log = home.fs.root().join(ShardPaths::of(contradiction.shard()).wal);
        Error::corrupt(log, 0, contradiction.to_string())
    })?;
    if planted(Canary::KeepLonelyPart) {
        verdicts.fill(None);
    }
    let decided = Decided::of(&unsettled, &verdicts);
    if verdicts.iter().any(Option::is_some) {
        let found = started.iter().map(|shard| shard.opened.max_commit).max().unwrap_or_default();
        home.life = root.begin_life(found, 0)?.0.life;
    }
    let (life, mut verdicts) = (home.life, verdicts.into_iter());
    let decide = |_: &Started, reply| Order::Decide { void_from: verdicts.next().flatten(), life, reply };
    ask_all(started, decide).await?;
    Ok(decided)
}
