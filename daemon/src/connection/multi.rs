//! A client's MULTI state: the commands queued for EXEC, and the watched keys.

use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::watched::{Summarize, WatchedKey};
use corering_resp::{OwnedRequest, Request};

use super::session::Session;

/// Commands between MULTI and EXEC.
#[derive(Default)]
pub struct MultiQueue {
    /// Each request with its command's index in the command table.
    pub requests: Vec<(u32, OwnedRequest)>,
    bytes: usize,
    /// A command was refused, so EXEC will be refused too.
    pub refused: bool,
}

impl Session {
    pub fn queue(&mut self) -> Option<&mut MultiQueue> {
        self.queue.as_mut()
    }

    /// The queued requests, each with its command's index in the command table.
    pub fn queued(&self) -> &[(u32, OwnedRequest)] {
        self.queue.as_ref().map_or(&[], |queue| &queue.requests)
    }

    pub fn is_queueing(&self) -> bool {
        self.queue.is_some()
    }

    pub fn begin_multi(&mut self) {
        self.queue = Some(MultiQueue::default());
        self.info().set_queued(Some((0, 0)));
    }

    /// Queues a command for EXEC.
    pub fn enqueue(&mut self, command: u32, request: Request<'_>) -> CommandResult {
        // The source of a replayed transaction has applied its own limit.
        let max = if self.replayed.is_some() { usize::MAX } else { self.limits().stored_request_len };
        let kept = OwnedRequest::new(request);
        if let Some(queue) = &mut self.queue {
            queue.bytes += kept.size();
            if queue.bytes > max {
                return Err(CommandError::text(format!(
                    "ERR the transaction has more than {max} bytes (client-query-buffer-limit); split it"
                )));
            }
            queue.requests.push((command, kept));
            let queued = (queue.requests.len(), queue.bytes);
            self.info().set_queued(Some(queued));
        }
        Ok(())
    }

    /// Ends the transaction and returns its commands and watched keys. No key is watched
    /// afterwards.
    pub fn end_multi(&mut self) -> Option<(MultiQueue, Vec<WatchedKey>)> {
        let queue = self.take_queue()?;
        self.info().set_watched_keys(0);
        Some((queue, std::mem::take(&mut self.watched)))
    }

    /// Ends the transaction and returns its commands. The keys stay watched.
    pub fn take_queue(&mut self) -> Option<MultiQueue> {
        self.queue.take().inspect(|_| self.info().set_queued(None))
    }

    pub fn unwatch(&mut self) {
        self.watched.clear();
        self.info().set_watched_keys(0);
    }

    /// Captures the state of the keys (WATCH). A key that is already watched keeps its earlier
    /// state. `summary` gives the part of a value whose changes count.
    pub async fn watch(&mut self, request: Request<'_>, summary: Summarize) -> CommandResult {
        let keyspace = self.keyspace();
        let is_new = |key: &&[u8]| !self.watched.iter().any(|watched| watched.is_key(keyspace, key));
        let keys: Vec<&[u8]> = request.iter().skip(1).filter(is_new).collect();
        if !keys.is_empty() {
            let captured = self.ctx().watch_keys(&keys, summary).await?;
            self.watched.extend(captured);
            self.info().set_watched_keys(self.watched.len());
        }
        Ok(())
    }
}
