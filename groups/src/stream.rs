//! The stream of a snapshot transfer, over the frames between two nodes.
//!
//! Guards: chunks arrive once and in order. One is in flight at a time, so that log entries on the
//! same connection wait for no more than that. The sender keeps to `Config::move_rate`.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::event::Event;
use corering_engine::runtime::chunks::ChunkStream;
use corering_engine::runtime::peers::NodeId;
use corering_engine::runtime::{Executor, LocalFuture};
use parking_lot::Mutex;

use crate::frames::{Message, StreamEvent};
use crate::tasks::timeout;
use crate::{GroupId, Groups};

pub(crate) type Streams = Mutex<BTreeMap<u64, Arc<Endpoint>>>;

#[derive(Default)]
pub(crate) struct Endpoint {
    state: Mutex<EndpointState>,
    changed: Event,
}

#[derive(Default)]
struct EndpointState {
    /// The chunks that this end has taken, and those that the other has.
    taken: u64,
    delivered: u64,
    next: Option<Vec<u8>>,
    is_closed: bool,
}

pub(crate) struct Stream<'a> {
    groups: &'a Groups,
    executor: &'a dyn Executor,
    peer: NodeId,
    id: u64,
    endpoint: Arc<Endpoint>,
    /// The stream fails once another node leads this group. A sender whose disk hangs would never close it.
    pub sender_leads: Option<GroupId>,
}

impl Groups {
    /// An id must never be opened again: the new end and the old other end would wait for each other.
    pub(crate) fn open_stream<'a>(&'a self, executor: &'a dyn Executor, peer: NodeId, id: u64) -> Stream<'a> {
        let endpoint = Arc::clone(self.streams.lock().entry(id).or_default());
        Stream { groups: self, executor, peer, id, endpoint, sender_leads: None }
    }

    pub(crate) fn on_stream_event(&self, from: NodeId, id: u64, event: StreamEvent) {
        let endpoint = self.streams.lock().get(&id).cloned();
        let reply = match endpoint {
            Some(endpoint) => endpoint.on_event(event),
            None => (event != StreamEvent::Closed).then_some(StreamEvent::Closed),
        };
        reply.into_iter().for_each(|event| self.send(from, Message::Stream { id, event }));
    }
}

impl Endpoint {
    fn on_event(&self, event: StreamEvent) -> Option<StreamEvent> {
        let mut state = self.state.lock();
        match event {
            StreamEvent::Chunk { number, bytes } if number == state.taken => state.next = Some(bytes),
            StreamEvent::Chunk { .. } => return Some(StreamEvent::Taken(state.taken)),
            StreamEvent::Taken(count) => state.delivered = state.delivered.max(count),
            StreamEvent::Closed => state.is_closed = true,
        }
        drop(state);
        self.changed.set();
        None
    }
}

impl Stream<'_> {
    fn post(&self, event: StreamEvent) {
        self.groups.send(self.peer, Message::Stream { id: self.id, event });
    }

    /// Repeats `reminder` until `ready` returns a value. A peer without the stream answers `Closed`.
    async fn wait<T>(&self, reminder: &StreamEvent, ready: impl Fn(&mut EndpointState) -> Option<T>) -> io::Result<T> {
        let mut pause = self.groups.tick();
        loop {
            let outcome = async {
                loop {
                    if let Some(value) = ready(&mut self.endpoint.state.lock()) {
                        return Ok(value);
                    }
                    if self.endpoint.state.lock().is_closed {
                        return Err(io::ErrorKind::ConnectionReset.into());
                    }
                    self.endpoint.changed.wait().await;
                }
            };
            if let Some(outcome) = timeout(self.executor, pause, outcome).await {
                return outcome;
            }
            let leader = self.sender_leads.and_then(|group| self.groups.leader_of(group));
            let is_deposed = leader.is_some_and(|(leader, _)| leader != self.peer);
            if is_deposed || !self.groups.is_reporting(&self.groups.view.lock(), self.peer) {
                return Err(io::ErrorKind::TimedOut.into());
            }
            self.post(reminder.clone());
            pause = self.groups.config.raft.failover.min(2 * pause);
        }
    }
}

impl ChunkStream for Stream<'_> {
    fn send(&mut self, bytes: Vec<u8>) -> LocalFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let due_ns =
                self.groups.now_ns() + bytes.len() as u64 * 1_000_000_000 / self.groups.config.move_rate.max(1);
            let number = self.endpoint.state.lock().delivered;
            let chunk = StreamEvent::Chunk { number, bytes };
            self.post(chunk.clone());
            self.wait(&chunk, |state| (state.delivered > number).then_some(())).await?;
            self.executor.sleep(Duration::from_nanos(due_ns.saturating_sub(self.groups.now_ns()))).await;
            Ok(())
        })
    }

    fn receive(&mut self) -> LocalFuture<'_, io::Result<Vec<u8>>> {
        Box::pin(async move {
            let taken = self.endpoint.state.lock().taken;
            let bytes =
                self.wait(&StreamEvent::Taken(taken), |state| state.next.take().inspect(|_| state.taken += 1)).await?;
            self.post(StreamEvent::Taken(taken + 1));
            Ok(bytes)
        })
    }
}

impl Drop for Stream<'_> {
    fn drop(&mut self) {
        self.groups.streams.lock().remove(&self.id);
    }
}
