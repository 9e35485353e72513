//! Intents at followers and over failovers, on replicas with different numbers of shards.

use std::time::Duration;

use corering_engine::raft::FeatureLevel;
use corering_engine::replication::ReadLevel;
use corering_simulator::Link;

use super::crashes::prepare_edits;
use super::*;
use crate::edits::{Model, verify};
use crate::follower_reads::cluster::{Cluster, LEARNER};

#[test]
fn every_replica_honours_intents_and_any_leader_resolves_them() {
    let scenario = |seed| {
        let (cluster, mut model) = (Cluster::start(seed, Link::RELIABLE), Model::default());
        let reader = || cluster.await_some("a read", || cluster.admit(LEARNER, ReadLevel::Stale(Duration::ZERO)).ok());
        for round in 0..16_u64 {
            model = cluster.at_leader(async move |db| {
                let mut tx = db.begin(Default::default())?;
                tx.get(KS, b"read").and(tx.put(KS, b"written", round.to_string().as_bytes()))?;
                tx.prepare(format!("keys {round}")).await?;
                prepare_edits(&db, &format!("edits {round}"), model, seed << 8 | round).await
            });
            match round % 4 {
                1 => drop(cluster.restart(cluster.await_leader().id, CrashKind::Machine)),
                2 => drop(cluster.restart(LEARNER, CrashKind::Machine)),
                _ => {}
            }
            let follower = reader();
            assert!(is_held(get(follower.client(), b"written")), "a follower read past an intent");
            let before = follower.client().view().unwrap();
            cluster.at_leader(async move |db| {
                assert!(is_held(put(&db, b"read", b"").await), "a leader wrote past an intent");
                db.commit_prepared(format!("keys {round}"))
                    .await
                    .and(db.commit_prepared(format!("edits {round}")).await)
            });
            assert_eq!(get(reader().client(), b"written").unwrap(), round.to_string());
            assert!(conflicts(follower.client().get_at(&before, KS, b"written")) && !follower.client().has_intents());
            verify(follower.client(), &model).unwrap();
        }
    };
    check(
        scenario,
        &[(Canary::FollowerIgnoresIntents, "a follower read"), (Canary::ForgetReadIntents, "a leader wrote")],
    );
}

#[test]
fn nothing_is_prepared_until_all_members_are_upgraded() {
    let cluster = Cluster::start(0, Link::RELIABLE);
    let prepare = || cluster.at_leader(async |db| Ok(db.begin(Default::default())?.prepare("t").await));
    *cluster.level_max.lock() = FeatureLevel::EVERY_NODE_SERVES;
    assert!(matches!(prepare(), Err(Error::Unsupported { .. })));
    *cluster.level_max.lock() = FeatureLevel::CURRENT;
    cluster.await_some("the upgrade", || prepare().ok());
}
