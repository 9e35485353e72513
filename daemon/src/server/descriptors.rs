//! Divides the process's file descriptors between its clients and its storage.
//!
//! Guards: clients are refused before a log or a table can no longer be opened, which stops a node.

use std::os::fd::AsRawFd as _;

use corering_engine::runtime::host::{DESCRIPTORS_AMPLE, descriptors_for_mappings};

use crate::connection::shared::Shared;

/// File descriptors besides those of clients: logs, tables, io_uring instances and listeners.
const OWN_DESCRIPTORS: u64 = 512;
const SPARE_DESCRIPTORS_MIN: u64 = 128;

/// Whether a new connection may stay beside the `clients`. A node with many shards and groups needs
/// more descriptors than [`fit_maxclients`] can foresee.
pub fn admit_client(clients: usize) -> bool {
    let Ok(limit) = rlimit::Resource::NOFILE.get_soft() else { return true };
    // The kernel returns the lowest free number.
    match rustix::io::fcntl_dupfd_cloexec(std::io::stderr(), 0) {
        Ok(lowest) => leaves_spare(lowest.as_raw_fd().unsigned_abs().into(), clients as u64, limit),
        Err(error) => error != rustix::io::Errno::MFILE,
    }
}

/// The descriptors that are open besides those of clients, and the limit for all.
fn own_use(shared: &Shared) -> Option<(u64, u64)> {
    let own = std::fs::read_dir("/proc/self/fd").ok()?.count().saturating_sub(shared.registry.count());
    Some((own as u64, rlimit::Resource::NOFILE.get_soft().ok()?))
}

/// Restores the reserve of [`admit_client`] after the node's own use has grown. The longest idle clients go first.
pub fn disconnect_excess_clients(shared: &Shared) {
    let Some((own, limit)) = own_use(shared) else { return };
    let mut clients = shared.registry.all();
    let excess = (1..=clients.len() as u64).filter(|count| !leaves_spare(own + count, *count, limit)).count();
    if excess > 0 {
        tracing::warn!(
            "disconnecting {excess} clients, because replicas need their open files; raise the limit (ulimit -n, LimitNOFILE=)"
        );
        clients.sort_by_cached_key(|client| client.active_ms());
        for client in &clients[..excess] {
            shared.stats.count_disconnect("maxclients");
            shared.registry.kill(client);
        }
    }
}

/// Whether one more replica would leave as many descriptors to spare, and as many again for clients.
pub fn suffice_for_split(shared: &Shared, replicas: usize) -> bool {
    own_use(shared).is_none_or(|(own, limit)| own + 3 * own / replicas.max(2) as u64 <= limit)
}

/// The server's own use may grow by half, but clients get at least half of what it leaves now.
fn leaves_spare(open: u64, clients: u64, limit: u64) -> bool {
    let own = open.saturating_sub(clients);
    open + (own / 2).max(SPARE_DESCRIPTORS_MIN).min(limit.saturating_sub(own) / 2) <= limit
}

/// Raises the open file limit for `wanted` clients. Returns a lower client limit if that is not
/// possible.
pub fn fit_maxclients(wanted: u32) -> u32 {
    let needed = u64::from(wanted) + OWN_DESCRIPTORS;
    // Under a high limit, tables may keep a quarter of the descriptors for their reads.
    let usable = |limit: u64| if limit < DESCRIPTORS_AMPLE { limit } else { limit - descriptors_for_mappings(limit) };
    match rlimit::increase_nofile_limit((2 * needed).max(2 * DESCRIPTORS_AMPLE)).map(usable) {
        Ok(limit) if limit < needed => {
            let allowed = u32::try_from(limit.saturating_sub(OWN_DESCRIPTORS)).unwrap_or(wanted).max(1);
            tracing::warn!(
                "maxclients = {wanted} needs {needed} open files and the limit is {limit}: {allowed} clients are allowed; \
                 raise the limit (ulimit -n, LimitNOFILE=) for more"
            );
            allowed
        }
        Ok(_) => wanted,
        Err(error) => {
            tracing::warn!(error.message = %error, "cannot read the open file limit; maxclients stays {wanted}");
            wanted
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_grows_with_the_servers_own_use() {
        let clients = |own| (0..).find(|clients| !leaves_spare(own + clients, *clients, 1024)).unwrap();
        assert_eq!([60, 340, 520, 1000].map(clients), [837, 515, 253, 13]);
    }
}
