//! The data groups in a cluster's status.

use corering_engine::runtime::peers::NodeId;
use corering_engine::slots::SlotRange;
use corering_groups::{GroupId, GroupView, Groups};

use crate::transfer::{TransferProgress, describe};

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GroupReport {
    pub slots: SlotRange,
    pub leader: Option<NodeId>,
    pub voters: Vec<NodeId>,
    pub table_bytes: u64,
    /// What is being done to the group, and what is wrong with it. Empty if nothing is.
    pub state: String,
}

pub(crate) fn report(groups: &Groups) -> Vec<GroupReport> {
    let (view, orders) = (groups.view(), groups.orders());
    let describe_group = |(id, group): (&GroupId, &GroupView)| {
        let mut state = Vec::from_iter(orders.iter().filter(|order| order.group() == *id).map(ToString::to_string));
        for (node, (report, _)) in &view.nodes {
            for transfer in report.transfers.iter().filter(|transfer| transfer.group == *id && transfer.bytes_total > 0)
            {
                let progress = TransferProgress { bytes_done: transfer.bytes_done, bytes_total: transfer.bytes_total };
                state.push(format!("node {node} has received {}", describe(progress)));
            }
        }
        let voters = &group.members.voters;
        state.extend(
            voters
                .iter()
                .filter(|node| !groups.is_reporting(&view, **node))
                .map(|node| format!("node {node} is silent")),
        );
        if state.is_empty() && !voters.iter().all(|node| view.is_pure(*node, group.slots)) {
            state.push("a replica is opening, or compacting after a split".to_owned());
        }
        GroupReport {
            slots: group.slots,
            leader: group.leader,
            voters: voters.clone(),
            table_bytes: group.table_bytes,
            state: state.join("; "),
        }
    };
    view.groups.iter().map(describe_group).collect()
}
