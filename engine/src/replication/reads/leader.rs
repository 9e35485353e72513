//! The leader's side of reads at followers: it gives read indexes, and announces its commits.
//!
//! Guards: a read index is taken under the lease, or after a quorum has confirmed the leadership
//! (law 13). A commit is announced only once it is visible here (law 11). Shards are
//! involved only while an expiry is delayed.

use std::collections::BTreeMap;
use std::sync::Arc;

use corering_base::canary::{Canary, planted};
use corering_base::ids::CommitTs;
use corering_base::now::Now;
use corering_base::pending::Pending;
use corering_raft::LogId;
use corering_runtime::Clock;
use corering_runtime::peers::{NodeId, PeerTransport};
use parking_lot::Mutex;

use crate::client::Client;
use crate::replication::format::read_index::{CommitNotice, ReadFrame, ReadIndex, ReadIndexRequest};

/// A subscription ends unless a request renews it within this time.
const SUBSCRIPTION_NS: u64 = 1_000_000_000;

pub struct ReadIndexServer {
    peers: Arc<dyn PeerTransport>,
    clock: Arc<dyn Clock>,
    state: Mutex<ServerState>,
}

#[derive(Default)]
struct ServerState {
    /// Set while this node serves as leader.
    client: Option<Client>,
    /// The last entry and the last commit of the last committed proposal.
    committed: LogId,
    through: CommitTs,
    subscribers: BTreeMap<NodeId, Subscription>,
}

struct Subscription {
    reader: u64,
    until_ns: u64,
}

impl ServerState {
    fn shown(&self) -> Option<CommitTs> {
        // A bulk load is committed long before it is visible.
        let settled = self.client.as_ref()?.shards().iter().map(|shard| shard.view.in_flight.oldest().0 - 1);
        Some(CommitTs(settled.fold(self.through.0, u64::min)))
    }

    fn notice(&self, reader: u64, reply: Option<ReadIndex>) -> Option<Arc<[u8]>> {
        let shown = self.shown()?;
        Some(ReadFrame::Notice(CommitNotice { reader, committed: self.committed, shown, reply }).encode().into())
    }
}

impl ReadIndexServer {
    pub(super) fn new(peers: Arc<dyn PeerTransport>, clock: Arc<dyn Clock>) -> ReadIndexServer {
        ReadIndexServer { peers, clock, state: Mutex::default() }
    }

    pub fn serve(&self, client: Client) {
        self.state.lock().client = client.is_leader().then_some(client);
    }

    /// While this node leads: the commit up to which all are visible here.
    pub(super) fn shown(&self) -> Option<CommitTs> {
        self.state.lock().shown()
    }

    pub fn step_down(&self) {
        let _state = std::mem::take(&mut *self.state.lock());
    }

    /// Announces a committed proposal, of which the shards were already notified.
    pub fn on_committed(&self, committed: LogId, through: CommitTs) {
        let mut state = self.state.lock();
        (state.committed, state.through) = (committed, through);
        state.subscribers.retain(|_, subscription| subscription.until_ns > self.clock.boot_ns());
        let notices = state.subscribers.iter().filter_map(|(node, to)| Some((*node, state.notice(to.reader, None)?)));
        let notices: Vec<_> = notices.collect();
        drop(state);
        for (node, notice) in notices {
            // The follower's next request replaces a lost notice.
            let _ = self.peers.send(node, notice);
        }
    }

    pub(super) fn on_request(self: &Arc<Self>, from: NodeId, request: ReadIndexRequest) {
        let mut state = self.state.lock();
        let Some(client) = state.client.clone() else { return };
        if request.subscribe {
            let until_ns = self.clock.boot_ns() + SUBSCRIPTION_NS;
            state.subscribers.insert(from, Subscription { reader: request.reader, until_ns });
        }
        drop(state);
        if client.lets_in() || planted(Canary::ReadIndexWithoutLease) {
            return self.reply(&client, from, request);
        }
        let server = Arc::clone(self);
        client.let_in().on_ready(move |confirmed| {
            if confirmed.is_ok() {
                server.reply(&client, from, request);
            }
        });
    }

    fn reply(self: &Arc<Self>, client: &Client, to: NodeId, request: ReadIndexRequest) {
        let now = client.clock().now();
        let fences = client.fence_expiry_delays(now);
        if fences.is_empty() {
            return self.send_index(client, to, request, now);
        }
        // A follower has one time for all shards, so the index must include the commit that delays an expiry.
        let (server, leader) = (Arc::clone(self), client.clone());
        Pending::all(fences).on_ready(move |visible| {
            if visible.is_ok() {
                server.send_index(&leader, to, request, now);
            }
        });
    }

    fn send_index(&self, client: &Client, to: NodeId, request: ReadIndexRequest, now: Now) {
        let commit = client.shards().iter().map(|shard| shard.view.visible()).max().unwrap_or_default();
        // No proposal has reported these set-backs yet.
        let set_backs = now.set_backs.iter().filter(|back| back.up_to >= commit);
        let unix_ms = set_backs.map(|back| back.latest_ms).fold(now.unix_ms, u64::max);
        let index = ReadIndex { asked_ns: request.asked_ns, commit, unix_ms };
        let notice = self.state.lock().notice(request.reader, Some(index));
        if let Some(notice) = notice {
            let _ = self.peers.send(to, notice);
        }
    }
}
