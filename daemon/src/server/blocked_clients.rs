//! Disconnects the clients that a faulty disk leaves with stale data, because it blocks a thread or a
//! deposed engine. They would miss invalidations or messages, and could not tell.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use corering_cluster::node::Node;
use parking_lot::Mutex;

use crate::connection::registry::{ClientFlags, ClientInfo};
use crate::connection::shared::Shared;

const BLOCKED_MAX: Duration = Duration::from_secs(2);

/// Call it while the disk is faulty. It covers the tracking clients of all threads, because any thread
/// may have to send their invalidations.
pub fn disconnect_caches(shared: &Shared) {
    if !shared.is_alive(BLOCKED_MAX) {
        disconnect(shared, |client| client.has(ClientFlags::TRACKING) || client.has(ClientFlags::REDIRECT_TARGET));
    }
}

/// `shared` is the node's state that needs no engine.
pub fn watch_node(node: &Node, shared: &Arc<Shared>) {
    let (shared, deposed_at) = (Arc::downgrade(shared), Mutex::new(None));
    let check = move |node: &Node| {
        let mut deposed_at = deposed_at.lock();
        let since = deposed_at.take().unwrap_or_else(Instant::now);
        let Some(shared) = shared.upgrade().filter(|_| node.groups.disk_fault().is_some()) else { return };
        disconnect_caches(&shared);
        if node.followed_term().is_some() {
            *deposed_at = serves_deposed_engine(node, &shared).then_some(since);
            let is_engine_blocked = deposed_at.is_some() && since.elapsed() > BLOCKED_MAX;
            disconnect(&shared, |client| is_engine_blocked || !shared.is_thread_alive(client.thread(), BLOCKED_MAX));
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

fn disconnect(shared: &Shared, is_affected: impl Fn(&ClientInfo) -> bool) {
    let mut clients = shared.registry.all();
    clients.retain(|client| is_affected(client));
    // A cache that redirects its invalidations watches only the connection that receives them.
    let targets = Vec::from_iter(clients.iter().filter_map(|client| shared.registry.find(client.redirect_target()?)));
    clients.iter().chain(&targets).for_each(|client| shared.registry.kill_and_shut_down(client));
    if !clients.is_empty() {
        tracing::warn!("disconnecting clients: a thread or an engine waits for the faulty disk");
    }
}
