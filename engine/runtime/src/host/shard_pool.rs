//! Threads that several engines share: one for all their shards with the same number.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use corering_base::error::Result;
use corering_base::ids::ShardId;
use corering_base::pending::{Completer, pending};
use futures_lite::future::or;
use parking_lot::Mutex;

use crate::glommio::{BlockingJobs, SharedThread, ThreadConfig, start_thread};
use crate::{ShardMain, ShardThread};

/// Each thread starts on first use, and ends when the pool is dropped.
#[derive(Default)]
pub struct ShardPool {
    threads: Mutex<BTreeMap<ShardId, PooledThread>>,
}

struct PooledThread {
    shared: Arc<SharedThread>,
    _keeps_running: Completer<()>,
}

impl ShardPool {
    pub(super) fn start(&self, config: ThreadConfig, main: ShardMain) -> Result<Box<dyn ShardThread>> {
        Ok(match self.threads.lock().entry(config.shard) {
            Entry::Occupied(thread) => thread.get().shared.start(main),
            Entry::Vacant(slot) => slot.insert(PooledThread::start(config)?).shared.start(main),
        })
    }
}

impl PooledThread {
    fn start(config: ThreadConfig) -> Result<PooledThread> {
        let (shared, (keeps_running, dropped)) = (Arc::<SharedThread>::default(), pending(None));
        let served = Arc::clone(&shared);
        let main: ShardMain = Box::new(|executor| {
            Box::pin(or(served.serve(executor, BlockingJobs::Shared), async { _ = dropped.await }))
        });
        start_thread(config, main)?.started()?;
        Ok(PooledThread { shared, _keeps_running: keeps_running })
    }
}
