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
use corering_exec::errors::{CommandError, Outcome};
use corering_exec::output::Failed;
use corering_resp::Reply;
use futures_lite::future;

use super::registry::ClientFlags;
use super::session::Session;
use super::thread::Thread;
use crate::connection::handle::{Connection, Phase};

/// Maximum bytes per send. A peer that accepts less within its timeout counts as not reading.
const SEND_BYTES_MAX: usize = 256 << 10;

/// Sends up to this size are not awaited. They fit into the socket buffer unless the peer does not
/// read, and then the next send waits.
const UNWATCHED_BYTES_MAX: usize = 4 << 10;

/// Maximum bytes read ahead from a blocked client, in order to detect a disconnect. Beyond this, a
/// disconnect goes unnoticed.
const EARLY_BYTES_MAX: usize = 64 << 10;
const EARLY_RECEIVE: usize = 4 << 10;

/// A client that has not read its replies for this long may still be writing.
const BEFORE_TAKING_IN: Duration = Duration::from_millis(5);
const TAKEN_IN: usize = 64 << 10;

/// The event that ends one iteration of a long wait.
enum Seen<T> {
    Answer(T),
    /// `None` at the end of the stream.
    Bytes(Option<Vec<u8>>),
    Mail,
}

/// The peer has disconnected. This error is never sent.
pub const GONE: CommandError = CommandError::fixed("GONE");

impl Session {
    pub fn reply(&mut self) -> Reply<'_> {
        self.desk.reply()
    }

    /// A writer for output that is sent regardless of the reply mode.
    pub fn news(&mut self) -> Reply<'_> {
        Reply::new(self.desk.output.buffer(), self.desk.asker.protocol)
    }

    /// Moves all mailbox messages to the output, ahead of the next reply.
    pub fn hear(&mut self) {
        self.take_messages(usize::MAX);
    }

    /// Maximum size of one reply, in bytes.
    pub fn reply_bytes_max(&self) -> u64 {
        self.desk.asker.reply_bytes_max()
    }

    pub fn must_relieve(&self) -> bool {
        self.desk.output.is_full()
    }

    /// Sends the ready output if the buffer is full, then yields.
    pub async fn relieve(&mut self) -> Outcome {
        self.relieve_if_full().await?;
        self.yield_now().await;
        Ok(())
    }

    pub async fn relieve_if_full(&mut self) -> Outcome {
        if self.desk.output.is_full() {
            self.send().await;
        }
        if self.gone { Err(GONE) } else { Ok(()) }
    }

    /// Awaits all pending replies. Sends whenever the buffer is full.
    pub async fn settle(&mut self) {
        self.interrupt_timing();
        if self.desk.output.has_joined() && self.server.together.has_gathered() {
            // Yield first, so that other connections can add to the batch.
            self.yield_now().await;
            self.server.together.run_together();
        }
        loop {
            self.server.together.room.give_back(self.desk.output.settle_ready());
            let Some(settled) = self.desk.output.settle_one().await else { break };
            self.server.together.room.give_back(1);
            if let Err(Failed { error, command }) = settled {
                self.count_error(&error);
                if let Some(stats) = self.shard_stats() {
                    stats.commands_by_name.failed(command);
                }
            }
            if self.desk.output.is_full() {
                self.send().await;
            }
        }
    }

    /// The non-waiting part of [`Session::order_after_batches`]. Returns false if a wait is needed.
    pub fn comes_behind_at_once(&mut self, joins: Option<usize>) -> bool {
        if self.desk.must_settle_apart(joins) {
            return false;
        }
        if !self.desk.output.has_joined() {
            return true;
        }
        if joins.is_none() {
            self.interrupt_timing();
            self.desk.company.parted();
            self.server.together.run_together();
        }
        !self.server.together.could_be_overtaken()
    }

    /// Orders the next command behind the connection's batched commands. If it is batched itself
    /// (`batch_bytes` is set), the batches stay pending for it.
    pub async fn come_behind_joined(&mut self, joins: Option<usize>) {
        if self.desk.must_settle_apart(joins) {
            self.settle().await;
        }
        if !self.desk.output.has_joined() {
            return;
        }
        if joins.is_none() {
            self.interrupt_timing();
            self.desk.company.parted();
            self.server.together.run_together();
        }
        if self.server.together.could_be_overtaken() {
            self.settle().await;
        }
    }

    /// Sends the ready output. If the peer has disconnected, the output is dropped.
    pub async fn send(&mut self) {
        let ready = self.desk.output.take_ready();
        if ready.is_empty() || self.gone {
            self.desk.output.restore(Vec::new());
            return;
        }
        if let Some(stats) = self.shard_stats() {
            stats.sends.add(1);
            stats.output_bytes.add(ready.len() as u64);
        }
        self.info().set_buffers(0, 0, ready.len(), ready.capacity() + self.desk.output.capacity());
        let (connection, server) = (Rc::clone(&self.connection), Rc::clone(&self.server));
        connection.enter(Phase::Sending { bytes: ready.len() as u64 }, server.now_ms());
        let mut sending = pin!(async {
            if ready.len() <= UNWATCHED_BYTES_MAX {
                connection.stream.send(ready).await
            } else if ready.len() <= SEND_BYTES_MAX {
                connection.stream.send_all(ready).await
            } else {
                send_in_chunks(&connection, &server, &ready).await
            }
        });
        let patience = async {
            server.executor.sleep(BEFORE_TAKING_IN).await;
            None
        };
        let sent = match future::or(async { Some(sending.as_mut().await) }, patience).await {
            Some(sent) => sent,
            // Boxed, so that an idle connection's future does not include its space.
            None => Box::pin(self.take_in_while(sending)).await,
        };
        self.connection.enter(Phase::Working, 0);
        match sent {
            Ok(buffer) => self.desk.output.restore(buffer),
            Err(_) => self.gone = true,
        }
    }

    /// Many clients write a whole pipeline before they read a reply. So while a send is stalled,
    /// this keeps reading requests and lets the client finish. Otherwise both sides would deadlock.
    async fn take_in_while<T>(&mut self, mut sending: Pin<&mut impl Future<Output = T>>) -> T {
        let connection = Rc::clone(&self.connection);
        while self.early.len() < self.limits.kept_request_len {
            let received = async { Err(connection.stream.recv(Vec::with_capacity(TAKEN_IN)).await) };
            match future::or(async { Ok(sending.as_mut().await) }, received).await {
                Ok(sent) => return sent,
                Err((Ok(1..), bytes)) => {
                    self.early.extend_from_slice(&bytes);
                    // The client is making progress, so restart its timeout.
                    connection.enter(connection.phase.get(), self.server.now_ms());
                }
                // The client sends no more, but may still read its replies.
                Err(_) => break,
            }
        }
        sending.await
    }

    /// Waits until all earlier sends have completed.
    pub async fn flush(&mut self) {
        self.connection.enter(Phase::Sending { bytes: UNWATCHED_BYTES_MAX as u64 }, self.server.now_ms());
        self.gone |= self.connection.stream.sent().await.is_err();
        self.connection.enter(Phase::Working, 0);
    }

    /// Sends the mailbox messages.
    pub async fn deliver(&mut self) {
        loop {
            let all = self.take_messages(SEND_BYTES_MAX);
            self.send().await;
            if all || self.gone || self.info().is_killed() {
                return;
            }
        }
    }

    pub async fn pause(&self, time: Duration) {
        self.server.executor.sleep(time).await;
    }

    /// A future that completes after `time`, or never for `None`.
    pub fn sleeper(&self, time: Option<Duration>) -> LocalFuture<'static, ()> {
        time.map_or_else(
            || Box::pin(future::pending()) as LocalFuture<'static, ()>,
            |time| self.server.executor.sleep(time),
        )
    }

    /// Awaits a slow `result` while watching the peer. Returns `None` if the peer has disconnected,
    /// the connection must close, or the user has lost the permission for the request. The caller
    /// then writes no reply.
    pub async fn wait_watching<F: Future + Unpin>(&mut self, answer: &mut F) -> Option<F::Output> {
        self.send().await;
        let connection = Rc::clone(&self.connection);
        let blocked = &Rc::clone(&self.server).shared.blocked;
        blocked.fetch_add(1, Ordering::Relaxed);
        connection.info.set(ClientFlags::BLOCKED, true);
        let mut is_interrupted = false;
        let answered = loop {
            connection.enter(Phase::Blocked, self.server.now_ms());
            let was_revoked = connection.info.rights.is_wait_revoked();
            if was_revoked && self.interrupt_revoked_wait() {
                is_interrupted = true;
                break None;
            }
            if self.is_closing() || connection.info.is_killed() || self.server.shared.hub.is_stopping() {
                break None;
            }
            let has_room = self.early.len() < EARLY_BYTES_MAX;
            // A revocation takes precedence over a result that arrived after it.
            let answered = future::poll_fn(|context| {
                if !was_revoked && connection.info.rights.is_wait_revoked() {
                    return Poll::Ready(Seen::Mail);
                }
                Pin::new(&mut *answer).poll(context).map(Seen::Answer)
            });
            let received = async {
                if !has_room {
                    return future::pending().await;
                }
                let (received, bytes) = connection.stream.recv(Vec::with_capacity(EARLY_RECEIVE)).await;
                Seen::Bytes(received.is_ok_and(|count| count > 0).then_some(bytes))
            };
            let told = async {
                connection.info.mailbox.heard().await;
                Seen::Mail
            };
            match future::or(answered, future::or(received, told)).await {
                Seen::Answer(answer) => break Some(answer),
                Seen::Bytes(Some(bytes)) => self.early.extend_from_slice(&bytes),
                Seen::Bytes(None) => break None,
                Seen::Mail => self.deliver().await,
            }
        };
        connection.enter(Phase::Working, 0);
        connection.info.set(ClientFlags::BLOCKED, false);
        blocked.fetch_sub(1, Ordering::Relaxed);
        self.gone |= answered.is_none() && !is_interrupted;
        answered
    }
}

async fn send_in_chunks(connection: &Connection, server: &Thread, ready: &[u8]) -> io::Result<Vec<u8>> {
    let mut buffer = Vec::with_capacity(SEND_BYTES_MAX);
    let mut left = ready.len();
    for chunk in ready.chunks(SEND_BYTES_MAX) {
        // Each chunk gets its own timeout.
        connection.enter(Phase::Sending { bytes: left as u64 }, server.now_ms());
        buffer.clear();
        buffer.extend_from_slice(chunk);
        buffer = connection.stream.send_all(buffer).await?;
        left -= chunk.len();
    }
    Ok(buffer)
}
