//! Single promises of a follower's reader, on a network without random faults.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::backup::restore_on;
use corering_engine::raft::{FeatureLevel, RaftGroup};
use corering_engine::replication::{FollowerReader, ReadLevel};
use corering_engine::runtime::peers::NodeId;
use corering_engine::{
    Client, CommitTs, Engine, Error, Expiry, Keyspace, Kind, LoadOrder, Options, RestoreOptions, ScanRange,
    WriteOptions,
};
use corering_simulator::{CrashKind, Link};

use super::cluster::{Cluster, LEARNER, MS};
use super::counter::{self, KS};
use crate::support::for_each_seed;

const FRESH: ReadLevel = ReadLevel::Stale(Duration::ZERO);

fn for_each_cluster(scenario: fn(&Cluster)) {
    for_each_seed(0..3, |seed| {
        scenario(&Cluster::start(seed, Link::RELIABLE));
        Ok(())
    });
}

impl Cluster {
    pub fn at_leader<T: 'static>(&self, task: impl AsyncFnOnce(Client) -> Result<T, Error> + 'static) -> T {
        let leader = self.await_leader();
        let client = leader.client.borrow().clone().unwrap();
        self.run_on(&leader, async move { task(client).await.unwrap() })
    }

    /// Returns the last version, once the followers have had time to apply it.
    fn increment(&self, times: u64) -> CommitTs {
        let versions = (0..times).map(|_| self.at_leader(async |client| counter::increment(&client).await).1);
        let last = versions.max().unwrap();
        self.run_for(500 * MS);
        last
    }

    pub fn admit(&self, id: NodeId, level: ReadLevel) -> Result<Arc<FollowerReader>, Error> {
        let node = self.node(id);
        let (reader, reads) = (self.await_some("a reader", || node.reads.reader()), Arc::clone(&node.reads));
        self.run_on(
            &node,
            async move { reader.admit(level.freshness(reads.now_ns(), 0).unwrap()).await.map(|()| reader) },
        )
    }

    fn read(&self, level: ReadLevel) -> Option<u64> {
        self.admit(LEARNER, level).ok().map(|reader| counter::read_keys(reader.client()).unwrap())
    }
}

#[test]
fn without_a_leader_a_follower_serves_only_what_it_can_prove() {
    for_each_cluster(|cluster| {
        let version = cluster.increment(3);
        let next = ReadLevel::Since(CommitTs(version.0 + 1000));
        assert!(matches!(cluster.admit(LEARNER, next), Err(Error::InvalidArgument { .. })));
        cluster.world.isolate(LEARNER);
        cluster.increment(1);
        let served = [ReadLevel::Any, ReadLevel::Since(version), ReadLevel::Own, ReadLevel::Stale(60_000 * MS)];
        assert_eq!(served.map(|level| cluster.read(level)), [Some(3); 4]);
        assert_eq!([FRESH, ReadLevel::Stale(100 * MS), next].map(|level| cluster.read(level)), [None; 3]);
        cluster.restart(LEARNER, CrashKind::Machine);
        assert!(cluster.read(ReadLevel::Any).is_some() && cluster.read(ReadLevel::Own).is_none());
        cluster.world.heal();
        assert_eq!(cluster.await_some("a fresh read", || cluster.read(FRESH)), 4);
    });
}

#[test]
fn during_an_upgrade_a_follower_serves_the_levels_that_need_no_read_index() {
    for_each_cluster(|cluster| {
        *cluster.level_max.lock() = FeatureLevel::RAFT_RS;
        let version = cluster.increment(3);
        let levels = [ReadLevel::Any, ReadLevel::Since(version), ReadLevel::Own, FRESH];
        assert_eq!(levels.map(|level| cluster.read(level)), [Some(3), Some(3), None, None]);
        *cluster.level_max.lock() = FeatureLevel::CURRENT;
        assert_eq!(levels.map(|level| cluster.read(level)), [Some(3); 4]);
    });
}

#[test]
fn keys_expire_by_the_leaders_clock_also_at_a_follower_that_is_cut_off() {
    for_each_cluster(|cluster| {
        cluster.increment(1);
        let has = |level| cluster.admit(LEARNER, level).unwrap().client().get(KS, b"brief").unwrap().is_some();
        let put = || {
            let expiry_ms = cluster.at_leader(async |client| {
                let expiry_ms = client.clock().wall_ms() + 500;
                let options = WriteOptions { expiry: Expiry::at_ms(expiry_ms), ..WriteOptions::default() };
                client.put(KS, b"brief", b"", options).await.map(|_| expiry_ms)
            });
            assert!(has(FRESH));
            expiry_ms
        };
        let run_until = |unix_ms| {
            let has_come = || cluster.at_leader(async |client| Ok(client.clock().wall_ms())) > unix_ms;
            cluster.await_some("the time", || has_come().then_some(()));
        };
        // The group time tolerates both errors.
        for jump_ms in [800, -1600] {
            cluster.node(LEARNER).sim.jump_wall_ms(jump_ms);
            run_until(put());
            assert!(!has(FRESH));
        }
        (0..=LEARNER.0).for_each(|id| cluster.node(NodeId(id)).sim.jump_wall_ms(-60_000));
        cluster.run_for(300 * MS);
        assert!(!has(FRESH), "it reappeared after the clocks were set back");
        let expiry_ms = put();
        cluster.world.isolate(LEARNER);
        run_until(expiry_ms + 105);
        assert!(!has(ReadLevel::Any));
    });
}

#[test]
fn a_fresh_read_waits_for_a_renewal_that_began_before_the_expiry() {
    for_each_cluster(|cluster| {
        cluster.at_leader(async |client| {
            let expiry = Expiry::at_ms(client.clock().wall_ms() + 300);
            client.put(KS, b"brief", b"", WriteOptions { expiry, ..WriteOptions::default() }).await
        });
        cluster.run_for(150 * MS);
        (0..LEARNER.0).for_each(|id| cluster.node(NodeId(id)).sim.hang_disk(250 * MS));
        let _renewal = cluster.at_leader(async |client| Ok(client.expire(KS, b"brief", WriteOptions::default())));
        cluster.run_for(170 * MS);
        assert!(cluster.admit(LEARNER, FRESH).unwrap().client().get(KS, b"brief").unwrap().is_some());
    });
}

#[test]
fn a_follower_refuses_writes_and_its_reader_outlives_a_promotion() {
    for_each_cluster(|cluster| {
        cluster.increment(20);
        let leader = cluster.await_leader();
        let node = cluster.node(NodeId((leader.id.0 + 1) % LEARNER.0));
        let reader = cluster.admit(node.id, FRESH).unwrap();
        let (client, engine) = (reader.client().clone(), reader.engine().clone());
        cluster.run_on(&node, async move {
            let options = WriteOptions::default();
            client.put(KS, b"k", b"", options).await.unwrap_err();
            counter::increment(&client).await.unwrap_err();
            let internal =
                client.run(b"k", options, |tx| tx.put(Keyspace(0xfffe), b"k", b"", Kind::BYTES, Expiry::NEVER));
            internal.await.unwrap_err();
            engine.checkpoint_async().await.unwrap_err();
            client.in_order().await.unwrap();
        });
        leader.group.transfer_leadership(leader.group.status().term, Some(node.group.status().id)).unwrap();
        cluster.await_some("the promotion", || node.client.borrow().clone());
        cluster.increment(60);
        assert!(node.reads.reader().is_none());
        let values = cluster.run_on(&node, async move {
            let client = reader.client();
            [counter::read_atomically(client).await, counter::read_snapshot(client, &client.view().unwrap()).await]
        });
        assert_eq!(values.map(Result::unwrap), [20; 2]);
    });
}

#[test]
fn a_follower_shows_a_bulk_load() {
    for_each_cluster(|cluster| {
        cluster.increment(1);
        let version = cluster.at_leader(async |client| {
            let mut load = client.load(LoadOrder::Sorted)?;
            for key in 0..200u32 {
                load.put_async(Keyspace(1), &key.to_be_bytes(), b"loaded", Expiry::NEVER).await?;
            }
            load.commit().await
        });
        let reader = cluster.await_some("the load", || cluster.admit(LEARNER, ReadLevel::Since(version)).ok());
        let client = reader.client();
        let scan = client.scan_async(&client.view().unwrap(), ScanRange::all(Keyspace(1)));
        assert_eq!(cluster.run_on(&cluster.node(LEARNER), async { scan.await.unwrap().count() }), 200);
    });
}

#[test]
fn the_backup_of_a_follower_under_load_restores_to_one_commit() {
    for_each_cluster(|cluster| {
        cluster.increment(40);
        let (leader, node) = (cluster.await_leader(), cluster.node(LEARNER));
        let client = leader.client.borrow().clone().unwrap();
        drop(leader.sim.spawn("writer", async move {
            for _ in 0..100 {
                counter::increment(&client).await.unwrap();
            }
        }));
        cluster.run_for(10 * MS);
        let (reader, sim) = (cluster.admit(LEARNER, FRESH).unwrap(), node.sim.clone());
        let least = counter::read_keys(reader.client()).unwrap();
        let restored = cluster.run_on(&node, async move {
            let report = reader.engine().backup_async("backup").await?;
            sim.host().fs_at(Path::new("restored"))?;
            let (backup, host) = (sim.host().fs_at(Path::new("backup"))?, sim.host_at("restored"));
            restore_on(&sim.executor("restore"), &backup, None, &host, &RestoreOptions::default()).await?;
            let engine = Engine::open_on(host, Options::default()).await?;
            let client = engine.client();
            assert!(client.get(KS, b"a")?.unwrap().version <= report.at);
            let value = counter::read_snapshot(&client, &client.view()?).await?;
            engine.close_async().await.map(|()| value)
        });
        assert!(restored.unwrap() >= least);
    });
}
