//! A client's snapshot of all groups, by the steps of the library.

use std::rc::Rc;
use std::sync::Arc;

use corering_engine::wire::Wire;

use super::cluster::Cluster;
use super::drafts::{Command, ListDraft};
use crate::{CallResult, Draft as _, GroupId, Leader, Transaction};

/// Makes one attempt at the leader of `key`, or else the root group's. Returns the lists, without
/// those that are prepared for outside coordinators.
pub async fn read_snapshot(
    cluster: &Rc<Cluster>,
    key: Option<&[u8]>,
    lists: Vec<u64>,
) -> CallResult<Vec<(u64, Vec<u8>)>> {
    let this = Rc::clone(cluster);
    let attempt = async move |node, leader: Arc<Leader>| {
        let (groups, executor) =
            (Arc::clone(&this.nodes.borrow()[&node]), this.world.machine(node).executor("snapshot"));
        let (mut own, is_exact) = (ListDraft::new(&leader), this.below(2) == 0);
        let parts = groups.snapshot_all(is_exact, &*executor).await?;
        let mut txn = Transaction::new(groups, Arc::clone(&leader), Rc::clone(&executor));
        let mut found = Vec::new();
        for (slots, token) in parts {
            let (group, read) =
                (GroupId::of(slots), Command::ReadSnapshot { token, is_exact, lists: lists.clone() }.to_wire());
            let reply = if group == leader.group {
                own.run(&read, &*executor).await?
            } else {
                txn.run(vec![(group, read)]).await?.remove(0)
            };
            found.extend(Vec::<(u64, Vec<u8>)>::from_wire(&reply).unwrap());
        }
        Ok(found)
    };
    cluster.try_request_at(key, async move |node, leader| Ok(attempt(node, leader).await)).await?
}
