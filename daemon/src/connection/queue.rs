//! A client's MULTI state: the commands queued for EXEC, and the watched keys.

use corering_exec::errors::{CommandError, Outcome};
use corering_exec::watched::{Summarize, Watched};
use corering_resp::{KeptRequest, Request};

use super::session::Session;

/// Commands between MULTI and EXEC.
#[derive(Default)]
pub struct Queue {
    /// Each request with its command's index in the command table.
    pub requests: Vec<(u32, KeptRequest)>,
    bytes: usize,
    /// A command was refused, so EXEC will be refused too.
    pub refused: bool,
}

impl Session {
    pub fn queue(&mut self) -> Option<&mut Queue> {
        self.queue.as_mut()
    }

    /// The queued requests, each with its command's index in the command table.
    pub fn queued(&self) -> &[(u32, KeptRequest)] {
        self.queue.as_ref().map_or(&[], |queue| &queue.requests)
    }

    pub fn is_queueing(&self) -> bool {
        self.queue.is_some()
    }

    pub fn begin_queue(&mut self) {
        self.queue = Some(Queue::default());
        self.info().set_queued(Some((0, 0)));
    }

    /// Queues a command for EXEC.
    pub fn enqueue(&mut self, command: u32, request: Request<'_>) -> Outcome {
        let max = self.limits().kept_request_len;
        let kept = KeptRequest::new(request);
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
    pub fn end_queue(&mut self) -> Option<(Queue, Vec<Watched>)> {
        let queue = self.queue.take()?;
        self.info().set_queued(None);
        self.info().set_watched_keys(0);
        Some((queue, std::mem::take(&mut self.watched)))
    }

    pub fn unwatch(&mut self) {
        self.watched.clear();
        self.info().set_watched_keys(0);
    }

    /// Captures the state of the keys (WATCH). A key that is already watched keeps its earlier
    /// state. `summary` gives the part of a value whose changes count.
    pub async fn watch(&mut self, request: Request<'_>, summary: Summarize) -> Outcome {
        let keyspace = self.keyspace();
        let is_new = |key: &&[u8]| !self.watched.iter().any(|watched| watched.is_of(keyspace, key));
        let keys: Vec<&[u8]> = request.iter().skip(1).filter(is_new).collect();
        if !keys.is_empty() {
            let looked = self.asker().look_at(&keys, summary).await?;
            self.watched.extend(looked);
            self.info().set_watched_keys(self.watched.len());
        }
        Ok(())
    }
}
