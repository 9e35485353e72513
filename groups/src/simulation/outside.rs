//! An outside coordinator of a transaction over groups, by the steps of the library.

use std::rc::Rc;
use std::sync::Arc;

use corering_engine::prepared::{Decision, INTENT_CONFLICT, Prepare};
use corering_engine::slots::SlotRange;
use corering_engine::wire::Wire;

use super::cluster::{Cluster, FAILOVER, key_in};
use super::drafts::{Command, ListDraft, Step, run_steps};
use crate::{Leader, OutsideDecision, Transaction};

/// Prepares under a name, and later commits or rolls back. Returns the lists if it has committed.
pub async fn prepare_and_resolve(cluster: &Rc<Cluster>, name: Vec<u8>, steps: Vec<Step>) -> Option<Vec<Vec<u8>>> {
    let home = cluster.try_request(Some(&steps[0].0), async |leader| Ok(leader.group)).await.ok()?;
    // It stays in that group through splits.
    let key = (!home.is_root()).then(|| key_in(SlotRange::new(home.0, home.0 + 256).unwrap(), "", 0));
    let (this, record) =
        (Rc::clone(cluster), Prepare { name: name.clone(), coordinator: Vec::new(), guards: Vec::new() });
    let prepare = async move |node, leader: Arc<Leader>| {
        (leader.group == home).then_some(()).ok_or(INTENT_CONFLICT)?;
        let (groups, executor) =
            (Arc::clone(&this.nodes.borrow()[&node]), this.world.machine(node).executor("outside"));
        let map = Arc::clone(&groups.slot_map());
        let mut txn = Transaction::new(groups, Arc::clone(&leader), executor);
        let mut own = ListDraft::new(&leader);
        let lists = run_steps(&mut txn, &mut own, &map, steps).await.or(Err(INTENT_CONFLICT))?;
        let identify = txn.groups().map(|group| (group, Command::Identify.to_wire())).collect();
        txn.run(identify).await.or(Err(INTENT_CONFLICT))?;
        let _running = txn.start_commit().await;
        let decision = txn.prepare().await.or(Err(INTENT_CONFLICT))?;
        leader.prepare_outside(async { own.prepare_with(record, decision).await }).await.map(|()| lists)
    };
    let prepared = cluster.try_request_at(key.as_deref(), prepare).await.ok();
    cluster.executor.sleep(FAILOVER / (1 << cluster.below(12))).await;
    let lists = prepared.filter(|_| cluster.below(4) > 0);
    let decision = if lists.is_some() { Decision::Commit } else { Decision::Rollback };
    let resolve = async move |leader: Arc<Leader>| {
        (leader.group == home).then_some(()).ok_or(INTENT_CONFLICT)?;
        let resolved = leader.client.resolve(&name, decision, |tx| OutsideDecision::find(tx)).await?;
        resolved.value.into_iter().flatten().for_each(|decision| decision.deliver(&leader));
        Ok(())
    };
    cluster.request(key.as_deref(), resolve).await.expect("a prepared transaction can be resolved");
    lists
}
