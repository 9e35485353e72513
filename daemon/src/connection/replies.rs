//! Sending replies to the client, and long waits.
//!
//! Guards: a peer that does not read holds only a bounded number of bytes, and delays no other
//! client.

use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use corering_engine::runtime::LocalFuture;
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::output::FailedCommand;
use corering_resp::Reply;
use futures_lite::future;

use super::registry::ClientFlags;
use super::session::Session;
use super::thread::ServerThread;
use crate::connection::handle::{Connection, Phase};

/// Maximum bytes per send. A peer that accepts less within its timeout counts as not reading.
const SEND_BYTES_MAX: usize = 256 << 10;

/// Sends up to this size are not awaited. They fit into the socket buffer unless the peer does not
/// read, and then the next send waits.
const UNAWAITED_BYTES_MAX: usize = 4 << 10;

const BLOCKED_RECV_BYTES: usize = 4 << 10;

/// A client that has not read its replies for this long may still be writing.
const READ_AHEAD_DELAY: Duration = Duration::from_millis(5);
const STALLED_RECV_BYTES: usize = 64 << 10;

/// The event that ends one iteration of a long wait.
enum WaitEvent<T> {
    Done(T),
    /// `None` at the end of the stream.
    Bytes(Option<Vec<u8>>),
    Mail,
    /// The command had no effect before this time.
    StillBlocked(u64),
}

/// The peer has disconnected. This error is never sent.
pub const DISCONNECTED: CommandError = CommandError::fixed("GONE");

impl Session {
    pub fn reply(&mut self) -> Reply<'_> {
        self.executor.reply()
    }

    /// A writer for output that is sent regardless of the reply mode.
    pub fn unmuted_reply(&mut self) -> Reply<'_> {
        Reply::new(self.executor.output.buffer(), self.executor.ctx.protocol)
    }

    /// Moves all mailbox messages to the output, ahead of the next reply.
    pub fn drain_mailbox(&mut self) {
        self.take_messages(usize::MAX);
    }

    pub fn is_output_full(&self) -> bool {
        self.executor.output.is_full()
    }

    /// Sends the ready output if the buffer is full, then yields.
    pub async fn flush_and_yield(&mut self) -> CommandResult {
        self.send_if_full().await?;
        self.yield_now().await;
        Ok(())
    }

    pub async fn send_if_full(&mut self) -> CommandResult {
        if self.executor.output.is_full() {
            self.disconnected |= self.info().rights.is_user_deleted();
            self.send().await;
        }
        if self.disconnected { Err(DISCONNECTED) } else { Ok(()) }
    }

    /// Awaits all pending replies. Sends whenever the buffer is full.
    pub async fn settle(&mut self) {
        self.interrupt_timing();
        if self.executor.output.has_batched() && self.server.batcher.has_pending() {
            // Yield first, so that other connections can add to the batch.
            self.yield_now().await;
            self.server.batcher.submit_all();
        }
        loop {
            self.server.batcher.write_budget.release(self.executor.output.settle_ready());
            let Some(settled) = self.executor.output.settle_one().await else { break };
            self.server.batcher.write_budget.release(1);
            if let Err(FailedCommand { error, command }) = settled {
                self.count_error(&error);
                if let Some(stats) = self.shard_stats() {
                    stats.commands_by_name.record_failed(command);
                }
            }
            if self.executor.output.is_full() {
                self.send().await;
            }
        }
    }

    /// The non-waiting part of [`Session::order_after_batches`]. Returns false if a wait is needed.
    #[inline(always)]
    pub fn try_order_after_batches(&mut self, batch_bytes: Option<usize>) -> bool {
        if self.executor.must_settle_unbatched(batch_bytes) {
            return false;
        }
        if !self.executor.output.has_batched() {
            return true;
        }
        if batch_bytes.is_none() {
            self.interrupt_timing();
            self.executor.batching.record_boundary();
            self.server.batcher.submit_all();
        }
        !self.server.batcher.could_be_overtaken()
    }

    /// Orders the next command behind the connection's batched commands. If it is batched itself
    /// (`batch_bytes` is set), the batches stay pending for it.
    pub async fn order_after_batches(&mut self, batch_bytes: Option<usize>) {
        if self.executor.must_settle_unbatched(batch_bytes) {
            self.settle().await;
        }
        if !self.executor.output.has_batched() {
            return;
        }
        if batch_bytes.is_none() {
            self.interrupt_timing();
            self.executor.batching.record_boundary();
            self.server.batcher.submit_all();
        }
        if self.server.batcher.could_be_overtaken() {
            self.settle().await;
        }
    }

    /// Sends the ready output. If the peer has disconnected, the output is dropped.
    pub async fn send(&mut self) {
        if self.attempt.is_running && Box::pin(self.hold_output()).await {
            return;
        }
        let ready = self.executor.output.take_ready();
        if ready.is_empty() || self.disconnected || self.replayed.is_some() {
            self.replayed.iter_mut().for_each(|replies| replies.feed(&ready));
            self.executor.output.restore(Vec::new());
            return;
        }
        if let Some(stats) = self.shard_stats() {
            stats.sends.add(1);
            stats.output_bytes.add(ready.len() as u64);
        }
        self.info().set_buffers(0, 0, ready.len(), ready.capacity() + self.executor.output.capacity());
        let (connection, server) = (Rc::clone(&self.connection), Rc::clone(&self.server));
        connection.set_phase(Phase::Sending { bytes: ready.len() as u64 }, server.now_ms());
        let mut sending = pin!(async {
            if ready.len() <= UNAWAITED_BYTES_MAX {
                connection.stream.send(ready).await
            } else if ready.len() <= SEND_BYTES_MAX {
                connection.stream.send_all(ready).await
            } else {
                send_in_chunks(&connection, &server, &ready).await
            }
        });
        let stall_timer = async {
            server.executor.sleep(READ_AHEAD_DELAY).await;
            None
        };
        let sent = match future::or(async { Some(sending.as_mut().await) }, stall_timer).await {
            Some(sent) => sent,
            // Many clients write a whole pipeline before they read a reply, and both sides would deadlock.
            // Boxed, so that an idle connection's future does not include its space.
            None => Box::pin(self.read_ahead_while(usize::MAX, sending)).await,
        };
        self.connection.set_phase(Phase::Working, 0);
        match sent {
            Ok(buffer) => self.executor.output.restore(buffer),
            Err(_) => self.disconnected = true,
        }
    }

    /// Keeps reading up to `bytes_max` of requests during a wait.
    pub async fn read_ahead_while<T>(&mut self, bytes_max: usize, mut wait: Pin<&mut impl Future<Output = T>>) -> T {
        let connection = Rc::clone(&self.connection);
        while self.read_ahead.len() < self.limits.stored_request_len.min(bytes_max) {
            let received = async { Err(connection.stream.recv(Vec::with_capacity(STALLED_RECV_BYTES)).await) };
            match future::or(async { Ok(wait.as_mut().await) }, received).await {
                Ok(result) => return result,
                Err((Ok(1..), bytes)) => {
                    self.read_ahead.extend_from_slice(&bytes);
                    // The client is making progress, so restart its timeout.
                    connection.set_phase(connection.phase.get(), self.server.now_ms());
                }
                // The client sends no more, but may still read its replies.
                Err(_) => break,
            }
        }
        wait.await
    }

    /// Waits until all earlier sends have completed.
    pub async fn flush(&mut self) {
        self.connection.set_phase(Phase::Sending { bytes: UNAWAITED_BYTES_MAX as u64 }, self.server.now_ms());
        self.disconnected |= self.connection.stream.sent().await.is_err();
        self.connection.set_phase(Phase::Working, 0);
    }

    /// Sends the mailbox messages.
    pub async fn send_messages(&mut self) {
        loop {
            let all = self.take_messages(SEND_BYTES_MAX);
            self.deliver().await;
            if all || self.attempt.is_lost() || self.disconnected || self.info().is_killed() {
                return;
            }
        }
    }

    pub async fn sleep(&self, time: Duration) {
        self.server.executor.sleep(time).await;
    }

    pub async fn sleep_each(&self, pauses: impl Iterator<Item = Duration>) {
        for pause in pauses {
            self.sleep(pause).await;
        }
    }

    /// A future that completes after `time`, or never for `None`.
    pub fn timer(&self, time: Option<Duration>) -> LocalFuture<'static, ()> {
        time.map_or_else(
            || Box::pin(future::pending()) as LocalFuture<'static, ()>,
            |time| self.server.executor.sleep(time),
        )
    }

    /// Awaits a slow `result` while watching the peer. Returns `None` if the peer has disconnected,
    /// the connection must close, or the user has lost the permission for the request. The caller
    /// then writes no reply.
    pub fn wait_blocked<F: Future + Unpin>(&mut self, result: &mut F) -> impl Future<Output = Option<F::Output>> {
        self.wait_blocked_for(false, result)
    }

    /// Like [`Session::wait_blocked`]. For a client that `is_half_closed`, the end of its input is no disconnect.
    pub async fn wait_blocked_for<F: Future + Unpin>(
        &mut self,
        is_half_closed: bool,
        result: &mut F,
    ) -> Option<F::Output> {
        let connection = Rc::clone(&self.connection);
        let blocked = &Rc::clone(&self.server).shared.blocked;
        // A client is counted by the node that it is connected to.
        let count = usize::from(self.remote.is_none());
        blocked.fetch_add(count, Ordering::Relaxed);
        connection.info.set(ClientFlags::BLOCKED, true);
        self.attempt.has_blocked = true;
        self.deliver().await;
        let mut check = self.blocked_check();
        let mut is_interrupted = false;
        let completed = loop {
            connection.set_phase(Phase::Blocked, self.server.now_ms());
            let was_revoked = connection.info.rights.is_wait_revoked();
            if was_revoked && self.interrupt_revoked_wait() {
                is_interrupted = true;
                break None;
            }
            if self.is_attempt_over() || self.attempt.is_lost() {
                self.attempt.mark_lost();
                is_interrupted = true;
                break None;
            }
            let is_stopping = self.server.shared.services.is_stopping() && !self.outlives_engine;
            if self.is_closing() || connection.info.is_killed() || is_stopping {
                break None;
            }
            // Only reading detects a disconnect.
            let can_read_ahead =
                self.read_ahead.len() < self.limits.stored_request_len && self.remote.is_none() && !is_half_closed;
            // A revocation takes precedence over a result that arrived after it.
            let completed = future::poll_fn(|context| {
                if !was_revoked && connection.info.rights.is_wait_revoked() {
                    return Poll::Ready(WaitEvent::Mail);
                }
                Pin::new(&mut *result).poll(context).map(WaitEvent::Done)
            });
            let received = async {
                if !can_read_ahead {
                    return future::pending().await;
                }
                let (received, bytes) = connection.stream.recv(Vec::with_capacity(BLOCKED_RECV_BYTES)).await;
                WaitEvent::Bytes(received.is_ok_and(|count| count > 0).then_some(bytes))
            };
            let notified = async {
                connection.info.mailbox.notified().await;
                WaitEvent::Mail
            };
            let checked = async {
                let Some((started_ms, timer)) = &mut check else { return future::pending().await };
                timer.await;
                WaitEvent::StillBlocked(*started_ms)
            };
            match future::or(future::or(completed, received), future::or(notified, checked)).await {
                WaitEvent::StillBlocked(at_ms) => {
                    (self.attempt.since_ms, check) = (at_ms, self.blocked_check());
                    self.deliver().await;
                }
                WaitEvent::Done(result) => break Some(result),
                WaitEvent::Bytes(Some(bytes)) => self.read_ahead.extend_from_slice(&bytes),
                WaitEvent::Bytes(None) => break None,
                WaitEvent::Mail => self.send_messages().await,
            }
        };
        connection.set_phase(Phase::Working, 0);
        connection.info.set(ClientFlags::BLOCKED, false);
        blocked.fetch_sub(count, Ordering::Relaxed);
        self.disconnected |= completed.is_none() && !is_interrupted;
        completed
    }
}

async fn send_in_chunks(connection: &Connection, server: &ServerThread, ready: &[u8]) -> io::Result<Vec<u8>> {
    let mut buffer = Vec::with_capacity(SEND_BYTES_MAX);
    let mut left = ready.len();
    for chunk in ready.chunks(SEND_BYTES_MAX) {
        // Each chunk gets its own timeout.
        connection.set_phase(Phase::Sending { bytes: left as u64 }, server.now_ms());
        buffer.clear();
        buffer.extend_from_slice(chunk);
        buffer = connection.stream.send_all(buffer).await?;
        left -= chunk.len();
    }
    Ok(buffer)
}
