//! Changes a cache's limit in all groups or in none.
//!
//! Guards: no two groups keep different limits, of which the lower would evict what the other promises to hold.

use std::rc::Rc;
use std::time::Duration;

use corering_groups::Groups;

use super::messages::Step;
use super::{Group, Query, Retries, Span};
use crate::Result;
use crate::engine::raft::FeatureLevel;
use crate::engine::runtime::Executor;
use crate::engine::{CacheLimit, Keyspace, TransactionOptions};

/// False while the cluster has a node of a release that sets a limit in one group after another.
pub fn has_atomic_cache_limits(groups: &Groups) -> bool {
    groups.feature_level() > FeatureLevel::GROUPS
}

impl Group {
    /// At the root group, if the cluster [can do that](has_atomic_cache_limits).
    pub async fn set_cache_limit(
        &self,
        keyspace: Keyspace,
        limit: Option<CacheLimit>,
        executor: &Rc<dyn Executor>,
    ) -> Result<()> {
        let commit = async || {
            let options = TransactionOptions { remember: Duration::ZERO, ..Default::default() };
            Span::begin(self, executor, options)?.change_catalog(Step::SetCacheLimit { keyspace, limit }).await
        };
        let mut retries = Retries::default();
        while let Err(error) = commit().await {
            retries.after(error, self, &**executor).await?;
        }
        // A group that misses this finds the limit by itself.
        self.ask_once::<()>(&Query::EnforceCacheLimit { keyspace }, executor).await;
        Ok(())
    }
}
