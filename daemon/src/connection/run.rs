//! Key commands that must yield: reads of many keys or entries, and blocking commands.
//!
//! Guards: the thread's other tasks keep running, however much a command reads. A read of many keys
//! sees one snapshot.

use std::time::Duration;

use corering_engine::services::Waiting;
use corering_engine::{ColdRange, Error, Look, OnMiss, ScanRange, Snapshot, Tx, read_without_blocking};
use corering_exec::blocked_clients::{BlockRequest, WaitGuard, WaitOutcome};
use corering_exec::cell::Response;
use corering_exec::entry_range::EntryRange;
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::executor::{CHUNK_BYTES, CommandExecutor, ENTRIES_PER_YIELD, READS_PER_YIELD};
use corering_exec::key_view::{KeyView, STREAM};
use corering_exec::operation::lift_engine_error;
use corering_exec::scan::{KeyScan, KeyVisitor};
use corering_exec::service_call::CallKind;
use corering_exec::wait::{BlockingPop, WaitDeadline};
use corering_exec::work::{RangeRead, Work, WorkKind};
use corering_exec::{flush, scan};
use corering_resp::{Reply, Request};
use futures_lite::future;

use super::session::Session;
use super::tracking;

/// Number of entries to read between yields when they are not written to the reply.
const ENTRIES_READ_PER_YIELD: u64 = 4 * ENTRIES_PER_YIELD;

impl Session {
    /// Continues work that the executor returned unfinished. All earlier commands have been
    /// answered.
    pub async fn continue_work(&mut self, mut work: Work<'_>) -> CommandResult {
        if self.executor.try_read_with_receipt(&mut work, None) {
            return Ok(());
        }
        let keys = work.keys.all().into_owned();
        match work.kind {
            WorkKind::Range(request, entries) => {
                if !entries.is_large && self.executor.reply_small_range(keys[0], request, &entries, OnMiss::Wait)? {
                    return Ok(());
                }
                self.reply_large_range(request, keys[0], *entries).await
            }
            WorkKind::OverAllKeys(op) => {
                self.client().in_order().await?;
                let response = self.executor.run_over_all_keys(work.guards, op).await?;
                self.response(response).await
            }
            WorkKind::Visit(visit) => self.visit(&keys, visit).await,
            WorkKind::Scan(key_scan) => self.key_scan(key_scan).await,
            WorkKind::Block(wait) => self.blocking_pop(&keys, *wait).await,
            WorkKind::Call(service) => {
                let durability = Some(self.settings().durability);
                let waiting = match service.kind {
                    CallKind::Wait(mut poll, timeout) => {
                        if let Some(order) = self.ctx().receipt {
                            poll = poll.when_found(move |tx, (response, _)| order.store_response(tx, response));
                        }
                        self.client().poll_at(poll, self.time_left(timeout), durability)
                    }
                    _ => self.client().call_at(service.call, durability).into(),
                };
                let Some(found) = self.wait_for_poll(waiting).await else { return Ok(()) };
                self.response(found?.0).await
            }
            WorkKind::Flush(keyspace) => {
                let (mut ctx, server) = (self.executor.ctx.clone(), std::rc::Rc::clone(&self.server));
                let tracking = &server.shared.tracking;
                if tracking.is_active() {
                    ctx.client = server.client.marked(tracking::FLUSH_MARK);
                }
                let flushed = flush::run(&ctx, keyspace, || server.executor.yield_now()).await;
                tracking.invalidate_all();
                flushed?;
                self.reply().ok();
                Ok(())
            }
            // No other kind of work yields.
            kind => {
                work.kind = kind;
                self.executor.run(&mut work, None, OnMiss::Wait).map(drop)
            }
        }
    }

    /// Loads the ranges for which the executor has suspended a command.
    pub async fn load_cold_ranges(&mut self) -> CommandResult {
        let ranges = std::mem::take(&mut self.executor.cold);
        Ok(ColdRange::load_all(&ranges, &*self.server.executor).await?)
    }

    /// Loads the values of the first keys together, if some may not be in memory. The reads that
    /// follow report any error. Returns whether it has waited.
    pub async fn load_keys(&self, keys: impl Iterator<Item = &[u8]>) -> bool {
        let probing = &self.executor.batcher.probing;
        if !probing.is_due() {
            return false;
        }
        let keys: Vec<&[u8]> = keys.take(READS_PER_YIELD).collect();
        let loading = self.client().load_keys(&*self.server.executor, self.keyspace(), &keys);
        let has_waited = Box::pin(loading).await.unwrap_or(true);
        probing.record(has_waited);
        has_waited
    }

    /// Loads the blocks in which a scan of the range starts.
    pub async fn load_range_start(&self, range: &ScanRange) -> CommandResult {
        Ok(self.client().load_range_start(&*self.server.executor, range).await?)
    }

    /// Waits for a poll. Cancels it and returns `None` if the client disconnects or loses its
    /// permission.
    pub async fn wait_for_poll<T>(&mut self, mut waiting: Waiting<T>) -> Option<Result<T, Error>> {
        let found = match future::poll_once(&mut waiting).await {
            None => self.wait_blocked(&mut waiting).await,
            found => found,
        };
        if found.is_none() && self.attempt.is_lost() {
            // The poll must not succeed after the next attempt has looked for its receipt.
            let (result, cancel) = waiting.into_parts();
            cancel.cancel();
            let _ = result.await;
        }
        found
    }

    /// Writes a response of any length.
    async fn response(&mut self, response: Response) -> CommandResult {
        match response {
            Response::Failed(error) => Err(error),
            Response::Raw(bytes) if bytes.len() > CHUNK_BYTES => {
                for chunk in bytes.chunks(CHUNK_BYTES) {
                    self.reply().raw(chunk);
                    self.flush_and_yield().await?;
                }
                Ok(())
            }
            response => response.write(&mut self.reply()),
        }
    }

    /// Repeats `read` until all that it needs is in memory.
    async fn look_without_blocking<T>(
        &self,
        snapshot: &Snapshot,
        key: &[u8],
        read: impl Fn(&Look<'_>) -> T,
    ) -> Result<T, Error> {
        let look = |on_miss| self.client().reads(on_miss).look_at(snapshot, key, &read);
        read_without_blocking(&*self.server.executor, look).await
    }

    async fn reply_large_range(
        &mut self,
        request: Request<'_>,
        key: &[u8],
        RangeRead { value_type, find, shape, .. }: RangeRead,
    ) -> CommandResult {
        let (snapshot, keyspace) = (self.client().view()?, self.keyspace());
        let range = self.look_without_blocking(&snapshot, key, |view| {
            KeyView::new(view, keyspace, key)?.with_collection(value_type, |collection| find(collection, request))
        });
        let mut remaining = range.await??;
        // Once the header is sent, a lost page can no longer be reported as an error. So all pages
        // are read first.
        let mut unread = EntryRange { ranks: remaining.ranks.clone(), ..remaining };
        while !unread.is_empty() {
            let (chunk, rest) = unread.split(ENTRIES_READ_PER_YIELD);
            self.look_without_blocking(&snapshot, key, |view| {
                KeyView::new(view, keyspace, key)?.with_collection(value_type, |collection| {
                    Ok(collection
                        .tree(chunk.tree)?
                        .walk(chunk.ranks.clone(), chunk.direction, |_, _| true)
                        .map(drop)?)
                })
            })
            .await??;
            self.flush_and_yield().await?;
            unread = rest;
        }
        (shape.header)(&mut self.reply(), remaining.len());
        while !remaining.is_empty() {
            let (chunk, _) = remaining.split(ENTRIES_PER_YIELD);
            let client = self.client().clone();
            let mut reply = self.reply();
            let written = client.look_at(&snapshot, key, |view| {
                KeyView::new(view, keyspace, key)?.with_collection(value_type, |collection| {
                    shape.write_first(collection, &chunk, CHUNK_BYTES, &mut reply)
                })
            });
            match written.map_err(CommandError::from).flatten() {
                Ok(count @ 1..) => remaining = remaining.split(count).1,
                failed => {
                    self.abandon_reply(&failed.err().unwrap_or(CommandError::NO_SUCH_KEY));
                    return Ok(());
                }
            }
            self.flush_and_yield().await?;
        }
        Ok(())
    }

    /// A key that cannot be read fails the whole command. So the reply is held back until all keys
    /// are known to be readable.
    async fn visit(&mut self, keys: &[&[u8]], mut visit: Box<dyn KeyVisitor>) -> CommandResult {
        let (snapshot, keyspace) = (self.client().view()?, self.keyspace());
        let (client, form) = (self.client().clone(), self.ctx().form());
        let (mut held, mut are_readable) = (Vec::new(), false);
        visit.begin(keys.len(), &mut Reply::new(&mut held, form));
        for (i, key) in keys.iter().enumerate() {
            if i.is_multiple_of(READS_PER_YIELD) {
                self.load_keys(keys[i..].iter().copied()).await;
            }
            let visited = client.look_at(&snapshot, key, |view| {
                let found = KeyView::new(view, keyspace, key)?;
                self.count_lookup(key, found.value.is_some());
                visit.visit(&found, &mut Reply::new(&mut held, form))
            });
            match visited.map_err(CommandError::from).flatten() {
                Err(error) if are_readable => {
                    self.abandon_reply(&error);
                    return Ok(());
                }
                visited => visited?,
            }
            if held.len() >= CHUNK_BYTES {
                if !std::mem::replace(&mut are_readable, true) {
                    self.check_readable(&snapshot, &keys[i + 1..]).await?;
                }
                self.reply().raw(&held);
                held.clear();
                self.flush_and_yield().await?;
            } else if CommandExecutor::should_yield(i + 1) {
                self.flush_and_yield().await?;
            }
        }
        visit.end(&mut Reply::new(&mut held, form));
        self.reply().raw(&held);
        Ok(())
    }

    async fn check_readable(&mut self, snapshot: &Snapshot, keys: &[&[u8]]) -> CommandResult {
        for (i, key) in keys.iter().enumerate() {
            let read = self.client().look_at(snapshot, key, |view| {
                let found = KeyView::new(view, self.keyspace(), key)?;
                found.with_full_value(|value| value.map_or(0, |value| value.bytes.len()))
            });
            if read?? >= CHUNK_BYTES || CommandExecutor::should_yield(i + 1) {
                self.flush_and_yield().await?;
            }
        }
        Ok(())
    }

    /// The header is already sent, so the client would mistake an error for an element.
    fn abandon_reply(&mut self, error: &CommandError) {
        tracing::error!(error.message = %String::from_utf8_lossy(error.as_bytes()), "cannot complete a partly sent reply; closing the connection");
        self.abandon();
    }

    async fn key_scan(&mut self, mut key_scan: Box<dyn KeyScan>) -> CommandResult {
        if let Some(query) = key_scan.shortcut()
            && let Some(response) = self.answer_query(query).await?
        {
            return self.response(response).await;
        }
        self.scan_keys(&mut *key_scan).await?;
        self.response(key_scan.response()).await
    }

    /// Feeds `key_scan` all keys of its ranges, from one snapshot.
    pub async fn scan_keys(&self, key_scan: &mut dyn KeyScan) -> CommandResult {
        self.scan_keys_with(self.client(), key_scan).await
    }

    pub async fn scan_keys_with(&self, client: &corering_engine::Client, key_scan: &mut dyn KeyScan) -> CommandResult {
        // The command has waited for the intents that stood when it arrived.
        let client = client.ignoring_intents();
        let snapshot = client.view()?;
        let mut range = Some(key_scan.begin());
        let (executor, mut seen) = (&*self.server.executor, 0_usize);
        while let Some(next) = range {
            client.load_range_start(executor, &next).await?;
            let mut scan = client.scan_async(&snapshot, next).await?;
            loop {
                if !scan.cold_ranges_of_key().is_empty() {
                    Box::pin(ColdRange::load_missing(executor, || scan.cold_ranges_of_key())).await?;
                }
                let Some((key, value)) = scan.next_key()? else { break };
                if !key_scan.visit(key, value) {
                    break;
                }
                seen += 1;
                if seen.is_multiple_of(scan::ENTRIES_PER_YIELD) {
                    self.yield_now().await;
                }
            }
            range = key_scan.next();
        }
        Ok(())
    }

    /// Runs `pop` until it finds something or the wait times out.
    async fn blocking_pop(&mut self, all: &[&[u8]], blocking_pop: BlockingPop) -> CommandResult {
        let BlockingPop { value_type, extra_key_count, consumer, mut until, mut pop, .. } = blocking_pop;
        if let Some(order) = self.ctx().receipt {
            pop = order.wrap_pop(pop);
        }
        if let WaitDeadline::At(ms) = &mut until {
            *ms = ms.saturating_sub(self.attempt.waited_ms);
        }
        let (keys, extra_keys) = all.split_at(all.len() - extra_key_count);
        // A killed client does not block.
        let client = self.registry().find(self.info().id).filter(|_| until != WaitDeadline::Now);
        let guard = client.map(|client| {
            let mut pop = pop.clone_box();
            let to_owned = |keys: &[&[u8]]| keys.iter().map(|key| Box::from(*key)).collect();
            let request = BlockRequest {
                value_type,
                keyspace: self.keyspace(),
                keys: to_owned(keys),
                extra_keys: to_owned(extra_keys),
                consumer,
                take: Box::new(move |tx, key| pop.pop(tx, Some(key))),
            };
            self.ctx().services.blocked_clients.new_wait(client, request)
        });
        let waiter = guard.as_ref().map(|guard| guard.handle.clone());
        let first_attempt = move |tx: &mut Tx<'_>| {
            let found = pop.pop(tx, None);
            let found = found.or_else(|error| {
                lift_engine_error(Err(error)).map(|(response, notifications)| (Some(response), notifications))
            })?;
            if let (None, Some(waiter)) = (&found.0, &waiter) {
                waiter.enqueue(tx);
            }
            Ok(found)
        };
        let mut response = self.executor.run_unblocking(all, first_attempt).await?;
        if response.is_none()
            && let Some(guard) = guard
        {
            match self.wait_until_served(&guard, all, until).await? {
                // The client has disconnected.
                None => return Ok(()),
                Some(WaitOutcome::TimedOut) => {}
                Some(WaitOutcome::Response(served)) => response = Some(served),
            }
            if value_type == STREAM {
                self.invalidate_again(keys);
            }
        }
        match response {
            Some(Response::Failed(error)) => Err(error),
            Some(response) => response.write(&mut self.reply()),
            None => {
                self.reply().null_array();
                Ok(())
            }
        }
    }

    /// Waits until the client is served or times out. Returns `None` if it has disconnected.
    async fn wait_until_served(
        &mut self,
        guard: &WaitGuard,
        keys: &[&[u8]],
        until: WaitDeadline,
    ) -> Result<Option<WaitOutcome>, CommandError> {
        loop {
            if let Some(outcome) = guard.take_outcome() {
                return Ok(Some(outcome));
            }
            if guard.take_wake(self.wall_ms()) {
                let waiter = guard.handle.clone();
                self.executor.run_unblocking(keys, move |tx| Ok(((), waiter.retry(tx)))).await?;
                continue;
            }
            let left_ms = match until {
                WaitDeadline::At(ms) => Some(ms.saturating_sub(self.monotonic_ms())),
                WaitDeadline::Now | WaitDeadline::Forever => None,
            };
            if left_ms == Some(0) && guard.cancel() {
                return Ok(Some(WaitOutcome::TimedOut));
            }
            let (changed, retry_ms) = guard.sleep();
            let retry_ms = retry_ms.map(|at_ms| at_ms.saturating_sub(self.wall_ms()) + 1);
            let sleep_ms = left_ms.filter(|ms| *ms > 0).into_iter().chain(retry_ms).min();
            let timer = self.timer(sleep_ms.map(Duration::from_millis));
            let woken = async {
                let _ = changed.await;
            };
            if self.wait_blocked(&mut Box::pin(future::or(woken, timer))).await.is_none() {
                return Ok(None);
            }
        }
    }
}
