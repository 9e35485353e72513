//! Gives all groups the same named keyspaces and cache limits, after one has gone on without its quorum.
//!
//! Guards: no catalog changes meanwhile, because the groups would give one name different numbers.
//! Crash leaves: some groups with the merged catalog. The root group's next leader starts again.

use std::rc::Rc;

use super::{Group, Query, is_unavailable, unavailable};
use crate::engine::CatalogCopy;
use crate::engine::runtime::{Executor, TaskClass};
use crate::{Error, Result};

impl Group {
    /// At the root group: fails while its catalog may lack what another group knows.
    pub(crate) fn require_equal_catalogs(&self) -> Result<()> {
        self.leader.has_compared_catalogs(&self.groups.recoveries()).then_some(()).ok_or_else(unavailable)
    }

    /// Call it regularly at the root group. `report` gets the errors that may last.
    pub fn repair_catalogs(self, executor: &Rc<dyn Executor>, report: fn(Error)) {
        let (recoveries, now_ms) = (self.groups.recoveries(), self.client().clock().monotonic_ms());
        {
            let mut repair = self.leader.catalog_repair.lock();
            if repair.covers == recoveries || now_ms < repair.due_ms {
                return;
            }
            repair.due_ms = u64::MAX;
        }
        let own = Rc::clone(executor);
        let run = async move {
            let result = self.merge_catalogs(&own).await;
            let mut repair = self.leader.catalog_repair.lock();
            repair.due_ms =
                self.client().clock().monotonic_ms() + self.groups.failover_timeout().as_millis() as u64 / 2;
            match result {
                Ok(()) => repair.covers = recoveries,
                Err(error) if is_unavailable(&error) || error.status.is_lost_race() => {}
                Err(error) => report(error),
            }
        };
        executor.spawn(TaskClass::Foreground, Box::pin(run));
    }

    /// If it fails, it has still reached the groups that answer.
    async fn merge_catalogs(&self, executor: &Rc<dyn Executor>) -> Result<()> {
        let copies = self.ask_once::<CatalogCopy>(&Query::Catalog, executor).await;
        let mut merged = copies.iter().flatten().cloned().reduce(CatalogCopy::merge);
        // Only a group that has not answered can know better.
        merged.iter_mut().for_each(|merged| merged.is_suspended &= copies.iter().any(Result::is_err));
        if let Some(copy) = merged.filter(|merged| copies.iter().flatten().any(|copy| copy != merged)) {
            let adopted = self.ask_once::<()>(&Query::AdoptCatalog { copy }, executor).await;
            adopted.into_iter().collect::<Result<()>>()?;
        }
        copies.into_iter().try_for_each(|copy| copy.map(drop))
    }
}
