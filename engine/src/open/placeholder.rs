//! The state of an engine that was never open; see [`crate::Engine::placeholder`].

use std::sync::Arc;

use corering_base::options::Options;
use corering_base::ring::{Ring, VNODES};
use corering_runtime::{Clock, Host};
use corering_txn::snapshots::Snapshots;
use corering_txn::stats::Transactions;

use super::create::new_superblock;
use crate::client::{ClientShared, Loads};
use crate::eviction::caches::Caches;
use crate::root::Root;
use crate::watch::hub::WatchHub;

pub fn closed_client(host: &Arc<dyn Host>, clock: Arc<dyn Clock>) -> ClientShared {
    let options = Options::default();
    let shared = ClientShared {
        ring: Arc::new(Ring::new(1, VNODES)),
        ring_version: 1,
        shards: Vec::new(),
        snapshots: Arc::new(Snapshots::new(Arc::default())),
        root: Arc::new(Root::with_file(host, Arc::clone(&clock), None, new_superblock(host, 1))),
        clock,
        durability: options.durability,
        read_only: true,
        skips_damage: false,
        sessions: Arc::default(),
        transactions: Arc::new(Transactions::new(host.clock(), Default::default())),
        hub: Arc::new(WatchHub::new(Arc::default(), 0)),
        batch_seed: 0,
        read_flags: Default::default(),
        caches: Arc::new(Caches::new(0, 0, 0)),
        random: Box::new(|| 0),
        dropped_keyspaces: Arc::default(),
        occupied_keyspaces: Default::default(),
        closed: Default::default(),
        proposer: None,
        follower: None,
        wait_queues: Vec::new(),
        forked_ranges: None,
        loads: Loads::new(&options),
    };
    shared.close();
    shared
}
