//! Clients that receive every command (MONITOR).
//!
//! Costs: one atomic load per command while there is no monitor.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::RwLock;

use super::registry::{ClientFlags, ClientInfo};

#[derive(Default)]
pub struct Monitors {
    count: AtomicUsize,
    all: RwLock<Vec<Arc<ClientInfo>>>,
}

impl Monitors {
    pub fn has_any(&self) -> bool {
        self.count.load(Ordering::Relaxed) > 0
    }

    pub fn add(&self, client: &Arc<ClientInfo>) {
        let mut all = self.all.write();
        if !client.is_monitor() {
            client.set(ClientFlags::MONITOR, true);
            all.push(Arc::clone(client));
            self.count.store(all.len(), Ordering::Relaxed);
        }
    }

    pub fn remove(&self, client: &ClientInfo) {
        if client.is_monitor() {
            client.set(ClientFlags::MONITOR, false);
            let mut all = self.all.write();
            all.retain(|other| other.id != client.id);
            self.count.store(all.len(), Ordering::Relaxed);
        }
    }

    /// Sends a line to each monitor. Calls `check_limit` with the bytes queued in each mailbox.
    pub fn broadcast(&self, line: &[u8], check_limit: impl Fn(&ClientInfo, usize)) {
        let line: Arc<[u8]> = line.into();
        for client in self.all.read().iter().filter(|client| !client.is_killed()) {
            let queued_bytes = client.mailbox.put(Arc::clone(&line));
            check_limit(client, queued_bytes);
        }
    }
}
