//! One machine's share of a backup that is restored onto several (docs/internals/groups.md).
//!
//! Guards: a share's replicas get their Raft state only before their node first runs.
//! Crash leaves: the marker `restoring`, and the restore must be repeated; or a whole share.
//! Leaves to `roster.rs`: that a cluster has each share exactly once.

use std::cmp::Reverse;
use std::io::{self, ErrorKind};
use std::path::Path;

use aws_lc_rs::digest::{SHA256, digest};
use corering_engine::Error;
use corering_engine::backup::{GroupImages, RestoreReport};
use corering_engine::layout::{GROUPS_DIR, MEMBER_FILE, NODE_FILE, RESTORING_FILE};
use corering_engine::raft::{Algorithm, Bootstrap, LogId, Member};
use corering_engine::replication::stored_slots;
use corering_engine::runtime::host::Machine;
use corering_engine::runtime::peers::NodeId;
use corering_engine::runtime::{Host as _, InlineExecutor};
use corering_exec::exit::{self, Failure};
use corering_groups::GroupId;
use serde_json::{Value, json};

use super::recovery::host_of;
use super::roster::Roster;
use crate::directory_lock::DirectoryLock;
use crate::identity::{NodeIdentity, hex};
use crate::join::{cluster_id, is_node, new_replica_id};
use crate::node_dir::NodeDir;

/// Share `number` of `count`, counted from 1.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Position {
    pub(super) number: u16,
    pub(super) count: u16,
}

impl Position {
    pub fn is_first(self) -> bool {
        self.number == 1
    }

    /// What the operator does with the restored directory.
    pub fn next_step(self) -> &'static str {
        match self.is_first() {
            true => "serve it without `join`, and run `corering cluster start`",
            false => "serve it with `join` set to the invitation from the node of share 1",
        }
    }
}

impl std::str::FromStr for Position {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Position, &'static str> {
        let parse =
            |(number, count): (&str, &str)| Some(Position { number: number.parse().ok()?, count: count.parse().ok()? });
        let position = text.split_once('/').and_then(parse).filter(|it| (1..=it.count).contains(&it.number));
        position.ok_or("expected this machine's number, from 1, and the number of machines, such as 2/5")
    }
}

impl std::fmt::Display for Position {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.number, self.count)
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Share {
    pub position: Position,
    /// Names the backup and its division. Shares fit together exactly if this is equal.
    pub(super) plan: String,
    pub(super) groups: Vec<GroupId>,
}

impl Share {
    /// The share in a directory that belongs to no cluster yet.
    pub fn read(dir: &NodeDir) -> Result<Option<Share>, Failure> {
        Ok(if dir.join(NODE_FILE).exists() && !is_node(dir)? { NodeIdentity::load_or_create(dir)?.share } else { None })
    }

    pub(crate) fn to_json(&self) -> Value {
        let groups = Vec::from_iter(self.groups.iter().map(|group| group.0));
        json!({ "position": self.position.to_string(), "plan": self.plan, "groups": groups })
    }

    pub(crate) fn from_json(value: &Value) -> Option<Share> {
        let groups = value["groups"].as_array()?.iter().map(|group| group.as_u64()?.try_into().ok().map(GroupId));
        let (position, plan) = (value["position"].as_str()?.parse().ok()?, value["plan"].as_str()?.to_owned());
        Some(Share { position, plan, groups: groups.collect::<Option<_>>()? })
    }
}

/// Gives each group, from the largest down, to the emptiest share. Group 0 goes to the first, because
/// nodes can join only once it runs (law 20).
fn divide(mut sizes: Vec<(GroupId, u64)>, count: u16) -> Vec<Vec<GroupId>> {
    let mut shares = vec![(0, Vec::new()); count.into()];
    sizes.sort_by_key(|(group, bytes)| (*group != GroupId(0), Reverse(*bytes), *group));
    for (group, bytes) in sizes {
        if let Some((sum, groups)) = shares.iter_mut().min_by_key(|(sum, groups)| (*sum, groups.len())) {
            *sum += bytes;
            groups.push(group);
        }
    }
    shares.into_iter().map(|(_, groups)| groups).collect()
}

/// Restores the root group and one share of the data groups. It reads no other group's tables.
pub fn restore(images: &GroupImages, position: Position, dir: &NodeDir) -> Result<RestoreReport, Failure> {
    let sizes = Vec::from_iter(images.sizes().map(|(slots, bytes)| (GroupId::of(slots), bytes)));
    if sizes.len() < usize::from(position.count) {
        let groups = sizes.len();
        return Err(Failure::usage(format!(
            "the backup has {groups} groups: restore at most that many shares, and let further machines join"
        )));
    }
    let mut shares = divide(sizes, position.count);
    let division = Value::from_iter(shares.iter().map(|groups| Value::from_iter(groups.iter().map(|group| group.0))));
    let division = hex(&digest(&SHA256, division.to_string().as_bytes()).as_ref()[..4]);
    let plan = format!("{} in {} shares ({division})", images.name, position.count);
    let share = Share { position, plan, groups: shares.swap_remove(usize::from(position.number - 1)) };
    if is_node(dir)? {
        return Err(Failure::usage(format!("{} is not empty: it belongs to a cluster node", dir.display())));
    }
    discard_interrupted(dir)?;
    let _lock = images.begin(&Machine::new(dir, true)?.fs())?;
    // Another restore must not take this one for interrupted.
    let (mut node_lock, mut identity) = NodeIdentity::lock_and_load(dir)?;
    (identity.roster, identity.share) = (position.is_first().then(|| Roster::new(&share)), Some(share.clone()));
    identity.save(&mut node_lock)?;
    let (root, executor) = (dir.host()?, InlineExecutor::executor());
    let (is_chosen, host) =
        (|slots| share.groups.contains(&GroupId::of(slots)), |slots| host_of(&root, GroupId::of(slots)));
    Ok(futures_lite::future::block_on(images.restore(&is_chosen, &host, &executor))?)
}

/// Before any restore into `dir`: removes the groups and the identity of an interrupted share.
pub fn discard_interrupted(dir: &NodeDir) -> Result<(), Failure> {
    // A node that receives a snapshot has the same marker.
    if !dir.join(RESTORING_FILE).exists() || !matches!(Share::read(dir), Ok(Some(_))) {
        return Ok(());
    }
    let _lock = DirectoryLock::acquire(dir)?;
    remove(&dir.join(GROUPS_DIR), std::fs::remove_dir_all)?;
    Ok(remove(&dir.join(NODE_FILE), std::fs::remove_file)?)
}

fn remove<'a>(path: &'a Path, remove: fn(&'a Path) -> io::Result<()>) -> Result<(), Error> {
    match remove(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(Error::io("remove", path, error)),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Refuses to serve a share that is incomplete, or whose setting `join` does not fit it.
pub fn check(dir: &NodeDir, join: Option<&str>) -> Result<(), Failure> {
    let Some(Share { position, groups, .. }) = Share::read(dir)? else { return Ok(()) };
    let holds = format!("{} holds share {position} of a backup", dir.display());
    if dir.join(RESTORING_FILE).exists() {
        return Err(Failure::usage(format!("{holds}, but its restore was interrupted: run it again")));
    }
    if position.is_first() == join.is_some() {
        return Err(Failure::usage(format!("{holds}: {}", position.next_step())));
    }
    let root = dir.host()?;
    for group in groups {
        if !dir.join(group.dir()).exists() || stored_slots(&host_of(&root, group)?.fs())?.is_none() {
            return Err(Failure::new(
                exit::DAMAGED,
                format!("{holds}, but lacks group {group}: restore it into an empty directory"),
            ));
        }
    }
    Ok(())
}

/// Makes `node` the only voter of each group in its share, if it has one. Must precede the root
/// replica's Raft state, so that it is repeated after a crash.
pub(crate) fn bootstrap(
    dir: &NodeDir,
    identity: &NodeIdentity,
    node: NodeId,
    algorithm: Algorithm,
) -> Result<(), Error> {
    for group in identity.share.iter().flat_map(|share| &share.groups) {
        // An earlier attempt to join may have had another node number.
        remove(&dir.join(group.dir()).join(MEMBER_FILE), std::fs::remove_file)?;
        let (id, cluster) = (new_replica_id(), group.raft_cluster(cluster_id(&identity.secret)));
        let members = vec![Member { id, node, is_voter: true, metadata: [].into() }];
        Bootstrap { cluster, id, members, last_included: LogId::default() }
            .create_with(&host_of(&dir.host()?, *group)?.fs(), algorithm)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_have_each_group_once_and_differ_by_at_most_the_largest() {
        for (count, scale) in (1..=16).flat_map(|count| [(count, 0), (count, 1)]) {
            let size = |group: &GroupId| u64::from(group.0 * group.0 % 17) * scale;
            let shares = divide((0..16).map(GroupId).map(|group| (group, size(&group))).collect(), count);
            let (mut all, sums) = (shares.concat(), shares.iter().map(|it| it.iter().map(size).sum::<u64>()));
            assert!(all[0] == GroupId(0) && shares.iter().all(|groups| !groups.is_empty()), "{shares:?}");
            assert!(sums.clone().max().unwrap() - sums.min().unwrap() <= 16, "{shares:?}");
            all.sort_unstable();
            assert!(all.into_iter().eq((0..16).map(GroupId)));
        }
    }

    #[test]
    fn a_position_lies_within_its_count() {
        assert_eq!("2/5".parse(), Ok(Position { number: 2, count: 5 }));
        assert!(["0/3", "4/3", "0/0", "3", "1/", "-1/2", "1/2/3"].iter().all(|text| text.parse::<Position>().is_err()));
    }
}
