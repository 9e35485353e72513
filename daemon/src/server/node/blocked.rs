//! Disconnects the clients of a thread or a deposed engine that is blocked by a faulty disk.
//!
//! The cluster goes on without them, so they would miss messages and invalidations, and could not tell.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use corering_cluster::node::Node;
use parking_lot::Mutex;

use crate::connection::shared::Shared;

const BLOCKED_MAX: Duration = Duration::from_secs(2);

/// `shared` is the state that needs no engine.
pub fn watch(node: &Node, shared: &Arc<Shared>) {
    let (shared, deposed_at) = (Arc::downgrade(shared), Mutex::new(None));
    let check = move |node: &Node| {
        let mut deposed_at = deposed_at.lock();
        let since = deposed_at.take().unwrap_or_else(Instant::now);
        let is_left_behind = node.groups.disk_fault().is_some() && node.followed_term().is_some();
        let Some(shared) = shared.upgrade().filter(|_| is_left_behind) else { return };
        *deposed_at = serves_deposed_engine(node, &shared).then_some(since);
        let is_engine_blocked = deposed_at.is_some() && since.elapsed() > BLOCKED_MAX;
        let is_blocked = |thread| is_engine_blocked || !shared.is_thread_alive(thread, BLOCKED_MAX);
        if shared.registry.disconnect_from(is_blocked) > 0 {
            tracing::warn!("disconnecting clients: their thread or engine waits for the faulty disk");
        }
    };
    let _ = node.on_monitor_tick.set(Box::new(check));
}

/// Another node must lead the root group.
fn serves_deposed_engine(node: &Node, shared: &Shared) -> bool {
    let led = Vec::from_iter(shared.led_groups.lock().values().filter_map(Weak::upgrade));
    let mut leaders = led.iter().filter(|it| !it.services.is_stopping()).filter_map(|it| it.group.as_ref());
    node.client().is_some() || leaders.any(|it| node.groups.leader_of(it.group).is_some_and(|(_, term)| term > it.term))
}
