//! Snapshots of all groups. The root group's leader serves all waiting requests with one pause, in
//! which each leader captures a snapshot for each of them (docs/internals/remote-calls.md).
//!
//! Guards: a request shares only a pause that starts after its arrival. A capture has a random token,
//! so a late duplicate replaces none. Snapshots that nobody takes are dropped.

use std::collections::BTreeMap;

use corering_engine::Snapshot;
use corering_engine::mailbox::Mailbox;
use corering_engine::runtime::Executor;
use corering_engine::runtime::peers::NodeId;
use corering_engine::slots::SlotRange;
use corering_engine::wire::Wire;
use futures_lite::future::poll_once;
use parking_lot::Mutex;

use crate::canary::{Canary, planted};
use crate::frames::{Call, Message};
use crate::tasks::join_all;
use crate::{CallError, CallResult, GroupId, Groups, Leader};

#[derive(Default)]
pub(crate) struct Snapshots {
    /// At the root group.
    pub requests: Mailbox<SnapshotRequest>,
    captures: Mutex<BTreeMap<u64, Capture>>,
}

pub(crate) struct SnapshotRequest {
    pub from: NodeId,
    pub id: u64,
    pub is_exact: bool,
}

struct Capture {
    exact: Vec<Snapshot>,
    views: Vec<Snapshot>,
    until_ns: u64,
}

impl Leader {
    /// Returns this group's part of [`Groups::snapshot_all`], once for each request.
    pub fn take_snapshot(&self, token: u64, is_exact: bool) -> CallResult<Snapshot> {
        let mut captures = self.gate.snapshots.captures.lock();
        let capture = captures.get_mut(&token).ok_or(CallError::Conflict)?;
        if is_exact { capture.exact.pop() } else { capture.views.pop() }.ok_or(CallError::Conflict)
    }

    pub(crate) fn drop_abandoned_snapshots(&self) {
        let now_ns = self.now_ns();
        self.gate.snapshots.captures.lock().retain(|_, capture| now_ns < capture.until_ns);
    }
}

impl Groups {
    /// Returns the slots of each group in order, with its token for [`Leader::take_snapshot`]. An exact
    /// snapshot has just the commits up to its version.
    pub async fn snapshot_all(&self, is_exact: bool, executor: &dyn Executor) -> CallResult<Vec<(SlotRange, u64)>> {
        self.call(executor, GroupId::ROOT, Call::SnapshotAll { is_exact }).await
    }

    pub(crate) async fn serve_snapshot_requests<T>(&self, leader: &Leader, executor: &dyn Executor) -> T {
        let waiting = &leader.gate.snapshots.requests;
        let add_waiting = async |requests: &mut Vec<_>| {
            while let Some(request) = poll_once(waiting.receive()).await {
                requests.push(request);
            }
        };
        loop {
            let mut requests = vec![waiting.receive().await];
            leader.await_next_pause(executor).await;
            add_waiting(&mut requests).await;
            let result = self.capture_for(&requests, executor).await;
            if planted(Canary::ShareEarlierCapture) {
                add_waiting(&mut requests).await;
            }
            for SnapshotRequest { from, id, .. } in requests {
                self.send(from, Message::Reply { id, result: result.clone() });
            }
        }
    }

    async fn capture_for(&self, requests: &[SnapshotRequest], executor: &dyn Executor) -> CallResult {
        let map = Some(self.slot_map()).filter(|map| map.is_complete());
        let ranges = map.map(|map| map.ranges().to_vec()).ok_or(CallError::Unavailable)?;
        let groups = Vec::from_iter(ranges.iter().copied().map(GroupId::of));
        let [exact, views] = [true, false].map(|kind| requests.iter().filter(|it| it.is_exact == kind).count() as u32);
        let capture = join_all(ranges.into_iter().map(|slots| async move {
            let call = Call::CaptureSnapshots { slots, exact, views };
            Ok((slots, self.call::<u64>(executor, GroupId::of(slots), call).await?))
        }));
        let tokens = self.pause(self.root.host.random_u64().max(1), &groups, executor, capture).await?;
        Ok(tokens.into_iter().collect::<CallResult<Vec<_>>>()?.to_wire())
    }

    pub(crate) async fn capture_snapshots(
        &self,
        leader: &Leader,
        slots: SlotRange,
        exact: u32,
        views: u32,
    ) -> CallResult<u64> {
        let client = &leader.client;
        (client.slots() == Some(slots)).then_some(()).ok_or(CallError::Unavailable)?;
        client.let_in().await?;
        let views = (0..views).map(|_| client.view()).collect::<Result<_, _>>()?;
        let mut capture = Capture { exact: Vec::new(), views, until_ns: leader.now_ns() + 3 * self.failover_ns() };
        for _ in 0..exact {
            capture.exact.push(client.snapshot_async().await?);
        }
        let token = self.root.host.random_u64();
        leader.gate.snapshots.captures.lock().insert(token, capture);
        Ok(token)
    }
}
