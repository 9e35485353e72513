//! Client operations on watches: creating, consuming, dropping and resuming them, across epochs.

use std::time::Duration;

use corering_engine::{CommitTs, Error, Keyspace, WatchEvent, WatchKeys, WatchOptions, What};

use super::SimClient;
use crate::swarm::ephemeral::{EPHEMERAL, PREFIXES};

/// A watch must catch up within this time, unless a fault or a limit prevents it.
const CATCH_UP_TIMEOUT_MS: u64 = 30_000;
const LIMITS: [u64; 3] = [600, 6_000, 1 << 20];

impl SimClient {
    /// Picks the keyspace and prefix that this client watches in all epochs.
    fn pick_watch_target(&mut self) -> (Keyspace, Vec<u8>) {
        let keyspace = *self.rng.pick(&[Keyspace(0), Keyspace(1), EPHEMERAL]);
        let prefixes: [&[u8]; 2] = if keyspace == EPHEMERAL { [b"", PREFIXES[0]] } else { [b"", b"key:"] };
        (keyspace, self.rng.pick(&prefixes).to_vec())
    }

    fn begin_watch(&mut self) -> Result<(), String> {
        let target = self.pick_watch_target();
        let (keyspace, prefix, from) = {
            let mut watches = self.world.watches.borrow_mut();
            let watcher = watches.watcher(self.number, || target);
            (watcher.keyspace, watcher.prefix.clone(), watcher.reached)
        };
        let options = WatchOptions { from, limit_bytes: *self.rng.pick(&LIMITS) };
        let watch = self.client.watch(keyspace, WatchKeys::Prefix(prefix), options);
        if let super::Outcome::Done(watch) = self.world.classify("watch", watch)? {
            match from {
                Some(_) => self.world.stats.borrow_mut().record_op("watch resumed"),
                None => self.world.watches.borrow_mut().on_start(self.number, watch.progress()),
            }
            self.watch = Some(watch);
        }
        Ok(())
    }

    pub(super) async fn watch_op(&mut self) -> Result<(), String> {
        if self.watch.is_none() {
            self.begin_watch()?;
        }
        let up_to = if self.rng.one_in(3) { Some(self.client.last_commit()) } else { None };
        self.consume_events(up_to).await?;
        if self.rng.one_in(4) {
            self.watch = None;
        }
        Ok(())
    }

    /// Consumes the remaining events after the client's last operation.
    pub(super) async fn end_watch(&mut self) -> Result<(), String> {
        self.consume_events(Some(self.client.last_commit())).await
    }

    /// Whether a fault, a limit or a close may keep a watch from making progress.
    fn may_stall(&self) -> bool {
        self.world.poll_silent_faults();
        let had_silent_fault = !self.world.damaged_files.borrow().is_empty();
        self.world.faulty.get() || self.world.full.get() || self.world.closing.get() || had_silent_fault
    }

    /// Consumes a watch's events. With `up_to`, waits for all events up to that commit.
    async fn consume_events(&mut self, up_to: Option<CommitTs>) -> Result<(), String> {
        let deadline_ms = self.world.now_ms() + CATCH_UP_TIMEOUT_MS;
        let mut taken = 0;
        loop {
            if self.rng.one_in(8) {
                self.executor.yield_now().await;
            }
            let Some(watch) = &self.watch else { return Ok(()) };
            match watch.try_next() {
                Ok(Some(event)) => {
                    self.on_watch_event(&event)?;
                    taken += 1;
                    if up_to.is_none() && taken == 10 {
                        return Ok(());
                    }
                }
                Ok(None) => {
                    let progress = watch.progress();
                    self.world.watches.borrow_mut().on_progress(self.number, progress)?;
                    if up_to.is_none_or(|up_to| progress >= up_to) || self.may_stall() {
                        return Ok(());
                    }
                    if self.world.now_ms() > deadline_ms {
                        return Err(format!("a watch is stuck at {progress}, expected to reach {up_to:?}"));
                    }
                    self.executor.sleep(Duration::from_millis(2)).await;
                }
                Err(error) => {
                    self.watch = None;
                    self.on_watch_error(error)?;
                    if up_to.is_none() || self.may_stall() {
                        return Ok(());
                    }
                    self.begin_watch()?;
                }
            }
        }
    }

    fn on_watch_event(&self, event: &WatchEvent) -> Result<(), String> {
        self.world.poll_silent_faults();
        self.world.stats.borrow_mut().record_op("event");
        self.world.watches.borrow_mut().on_event(self.number, event)?;
        for change in &event.changes {
            if let What::Put { value, .. } = &change.what {
                let name = (change.keyspace, change.key.clone());
                self.world.model.borrow_mut().on_watch_event(&name, value, event.at)?;
            }
        }
        Ok(())
    }

    fn on_watch_error(&self, error: Error) -> Result<(), String> {
        let mut watches = self.world.watches.borrow_mut();
        let reached = watches.watcher(self.number, || unreachable!("the watcher exists")).reached;
        match error {
            Error::Lagged { resume } => {
                self.world.stats.borrow_mut().record_rejection("lagged");
                watches.on_progress(self.number, resume)
            }
            Error::Compacted { oldest } if Some(oldest) > reached => {
                self.world.stats.borrow_mut().record_rejection("compacted");
                watches.on_start(self.number, oldest);
                Ok(())
            }
            error => {
                drop(watches);
                self.world.classify::<()>("a watch", Err(error)).map(drop)
            }
        }
    }
}
