//! An outside coordinator of a transaction over groups, by the steps of the library.

use std::rc::Rc;
use std::sync::Arc;

use corering_engine::prepared::{Decision, INTENT_CONFLICT, Prepare};
use corering_engine::slots::SlotRange;
use corering_engine::wire::Wire;

use super::cluster::{Cluster, FAILOVER, key_in};
use super::drafts::{Command, ListDraft, Step, run_steps};
use crate::{GroupId, Leader, OutsideDecision, Transaction};

/// Prepares under a name, and later commits or rolls back. Returns the lists if it has committed.
pub async fn prepare_and_resolve(cluster: &Rc<Cluster>, name: Vec<u8>, steps: Vec<Step>) -> Option<Vec<Vec<u8>>> {
    let home = cluster.try_request(Some(&steps[0].0), async |leader| Ok(leader.group)).await.ok()?;
    let prepared = prepare(cluster, home, name.clone(), steps).await;
    cluster.executor.sleep(FAILOVER / (1 << cluster.below(12))).await;
    let lists = prepared.filter(|_| cluster.below(4) > 0);
    resolve(cluster, home, name, if lists.is_some() { Decision::Commit } else { Decision::Rollback }).await;
    lists
}

/// A key that stays in the group through splits.
fn key_of(home: GroupId) -> Option<Vec<u8>> {
    (!home.is_root()).then(|| key_in(SlotRange::new(home.0, home.0 + 256).unwrap(), "", 0))
}

/// Returns the lists that it has read, if it is known to be prepared.
pub async fn prepare(cluster: &Rc<Cluster>, home: GroupId, name: Vec<u8>, steps: Vec<Step>) -> Option<Vec<Vec<u8>>> {
    let (this, record) = (Rc::clone(cluster), Prepare { name, coordinator: Vec::new(), guards: Vec::new() });
    let prepare = async move |node, leader: Arc<Leader>| {
        (leader.group == home).then_some(()).ok_or(INTENT_CONFLICT)?;
        let (groups, executor) =
            (Arc::clone(&this.nodes.borrow()[&node]), this.world.machine(node).executor("outside"));
        let map = Arc::clone(&groups.slot_map());
        let mut txn = Transaction::new(groups, Arc::clone(&leader), executor);
        let mut own = ListDraft::new(&leader);
        let lists = run_steps(&mut txn, &mut own, &map, steps).await.or(Err(INTENT_CONFLICT))?;
        let id = *own.id.insert(leader.client.begin(Default::default())?.id());
        let identify = txn.groups().map(|group| (group, Command::Identify(id).to_wire())).collect();
        txn.run(identify).await.or(Err(INTENT_CONFLICT))?;
        let _running = txn.start_commit().await;
        let decision = txn.prepare().await.or(Err(INTENT_CONFLICT))?;
        leader.prepare_outside(own.prepare_with(record, decision)).await.map(|()| lists)
    };
    cluster.try_request_at(key_of(home).as_deref(), prepare).await.ok()
}

pub async fn resolve(cluster: &Rc<Cluster>, home: GroupId, name: Vec<u8>, decision: Decision) {
    let resolve = async move |leader: Arc<Leader>| {
        (leader.group == home).then_some(()).ok_or(INTENT_CONFLICT)?;
        let resolved = leader.client.resolve(&name, decision, |tx| OutsideDecision::find(tx)).await?;
        resolved.value.into_iter().flatten().for_each(|decision| decision.deliver(&leader));
        Ok(())
    };
    cluster.request(key_of(home).as_deref(), resolve).await.expect("a prepared transaction can be resolved");
}
