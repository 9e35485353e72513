//! The recoveries on this node that another node has refused.
//!
//! Guards: such a replica serves nothing after a restart, although the other side may start later. The operator
//! discards it, or repeats the recovery.

use std::collections::BTreeMap;

use corering_engine::layout::NODE_FILE;
use corering_exec::exit::Failure;
use corering_groups::GroupId;
use serde_json::{Value, json};

use crate::identity::NodeIdentity;
use crate::node_dir::NodeDir;

/// The other node's objection, by group.
#[derive(Clone, PartialEq, Eq, Default)]
pub(crate) struct Refusals(BTreeMap<u16, String>);

impl Refusals {
    pub fn add(&mut self, groups: impl Iterator<Item = GroupId>, objection: &str) {
        self.0.extend(groups.map(|group| (group.0, objection.to_owned())));
    }

    pub fn forget(&mut self, group: GroupId) {
        self.0.remove(&group.0);
    }

    /// Without those whose replicas were deleted.
    fn in_force<'a>(&'a self, dir: &'a NodeDir) -> impl Iterator<Item = (GroupId, &'a String)> {
        let all = self.0.iter().map(|(group, objection)| (GroupId(*group), objection));
        all.filter(|(group, _)| group.is_root() || dir.join(group.dir()).exists())
    }

    /// Fails if the node must not start.
    pub fn check(&self, dir: &NodeDir) -> Result<(), Failure> {
        let Some((_, objection)) = self.in_force(dir).next() else { return Ok(()) };
        let groups = Vec::from_iter(self.in_force(dir).map(|(group, _)| group.to_string())).join(",");
        let advice = advise_on_refusal(dir, &groups);
        Err(Failure::usage(format!("another node has refused this node's recovery ({objection}). {advice}")))
    }

    pub fn to_json(&self) -> Value {
        json!(self.0)
    }

    pub fn from_json(value: &Value) -> Refusals {
        Refusals(serde_json::from_value(value.clone()).unwrap_or_default())
    }
}

/// The groups whose recovery in this directory was refused.
pub fn refused_groups(dir: &NodeDir) -> Result<Vec<GroupId>, Failure> {
    if !dir.join(NODE_FILE).exists() {
        return Ok(Vec::new());
    }
    Ok(NodeIdentity::load_or_create(dir)?.refusals.in_force(dir).map(|(group, _)| group).collect())
}

pub(super) fn advise_on_refusal(dir: &NodeDir, groups: &str) -> String {
    let dir = dir.display();
    format!(
        "Do not empty the directory, which may have the last replica of other groups. While the other nodes run, run \
         `corering cluster discard {dir} --group {groups}`, and start this node again. To overwrite the others' replicas \
         instead, stop their nodes, run `corering cluster alone {dir} --group {groups} --discard-newer`, and start this \
         node. Then run that `discard` command with `--discard-newer` on each of them, and start it"
    )
}
