//! The replicas in a stopped node's directory, and `corering cluster alone --group`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use corering_engine::check::check_on;
use corering_engine::layout::{GROUPS_DIR, NODE_FILE, ShardPaths};
use corering_engine::raft::Member;
use corering_engine::raft::store::RaftStore;
use corering_engine::replication::{has_replica, is_half_done, is_split, make_sole_voter_as, stored_slots};
use corering_engine::runtime::Host;
use corering_engine::runtime::host::Machine;
use corering_engine::slots::{SLOTS, SlotRange};
use corering_engine::{Error, Options};
use corering_exec::exit::{self, Failure};
use corering_groups::{GroupId, recover_staged, recoveries, refuse_half_installed};

use super::kept_entries::KeptEntries;
use super::survey::{Survey, stored_members, stored_peers};
use crate::directory_lock::DirectoryLock;
use crate::identity::{NodeIdentity, random_bytes};
use crate::join::run_on_thread;
use crate::node_dir::NodeDir;
use crate::node_info::NodeInfo;

/// Creates the group's directory if it is missing.
pub(super) fn host_of(root: &Arc<dyn Host>, group: GroupId) -> Result<Arc<dyn Host>, Error> {
    if group.is_root() {
        return Ok(Arc::clone(root));
    }
    host_at(root, &group.dir())
}

/// Creates the directory, which is relative to the node's, if it is missing.
pub(crate) fn host_at(root: &Arc<dyn Host>, dir: &Path) -> Result<Arc<dyn Host>, Error> {
    let host: Arc<dyn Host> = Arc::new(Machine::new(&root.fs().root().join(dir), true)?);
    Ok(root.fs().cipher().map(|cipher| cipher.attach_to_host(&host)).unwrap_or(host))
}

/// The data groups that have a directory, even a damaged one.
pub(super) fn group_directories(dir: &NodeDir) -> Result<BTreeSet<GroupId>, Error> {
    let (root, path) = (dir.host()?, dir.join(GROUPS_DIR));
    let names = path.exists().then(|| root.fs().list(GROUPS_DIR.as_ref())).transpose();
    let names = names.map_err(|error| Error::io("list", path, error))?.unwrap_or_default();
    Ok(names.iter().filter_map(|name| GroupId::from_dir_name(name)).collect())
}

/// The whole replicas of data groups, in the order of their slots.
pub fn stored_replicas(dir: &NodeDir) -> Result<BTreeMap<GroupId, Arc<dyn Host>>, Error> {
    let (root, mut replicas) = (dir.host()?, BTreeMap::new());
    for group in group_directories(dir)? {
        let host = host_of(&root, group)?;
        replicas.extend(has_replica(&host)?.then_some((group, host)));
    }
    Ok(replicas)
}

/// Completes or undoes the replacements of replicas that a crash has interrupted. Fails if the node is running.
pub fn recover_replacements(dir: &NodeDir) -> Result<(), Failure> {
    if dir.join(GROUPS_DIR).exists() {
        let _lock = dir.exclude_node()?;
        recover_staged(&*Machine::new(dir, false)?.fs())?;
    }
    Ok(())
}

/// For tools that write nothing, and would take such a replica for damaged.
pub fn refuse_unfinished_replacement(dir: &Path) -> Result<(), Error> {
    if dir.join(GROUPS_DIR).is_dir() { refuse_half_installed(&*Machine::new(dir, false)?.fs()) } else { Ok(()) }
}

/// Fails unless the directory is that of a stopped node with several groups.
pub(super) fn lock_grown_node(dir: &NodeDir) -> Result<(DirectoryLock, NodeIdentity), Failure> {
    recover_replacements(dir)?;
    let lock = dir.exclude_node()?;
    if !crate::join::is_node(dir)? || !dir.join(NODE_FILE).exists() || !is_split(&dir.host()?.fs())? {
        return Err(Failure::usage(format!("{} does not belong to a cluster with several groups", dir.display())));
    }
    crate::join::check_directory(dir)?;
    drop(lock);
    NodeIdentity::lock_and_load(dir)
}

/// Those of `stored` that are named. Any other name is an error.
pub(super) fn named_groups(dir: &NodeDir, names: &[&str], stored: &[GroupId]) -> Result<Vec<GroupId>, Failure> {
    let known = Vec::from_iter(stored.iter().map(GroupId::to_string));
    if let Some(name) = names.iter().find(|name| !known.iter().any(|known| known == *name)) {
        let (dir, known) = (dir.display(), known.join(", "));
        return Err(Failure::usage(format!("{dir} has no replica of group {name}, only of: {known}")));
    }
    Ok(stored.iter().copied().filter(|group| names.contains(&&*group.to_string())).collect())
}

/// Makes this node the only voter of the named groups. `all` names each of which it has a replica.
/// With `discard_newer`, it may overwrite replicas that have newer entries.
pub fn recover(dir: &NodeDir, names: &[&str], options: &Options, discard_newer: bool) -> Result<Vec<GroupId>, Failure> {
    let (mut lock, mut identity) = lock_grown_node(dir)?;
    let stored = || stored_replicas(dir).map(|all| Vec::from_iter(all.into_keys().chain([GroupId::ROOT])));
    let known = stored()?;
    named_groups(dir, &Vec::from_iter(names.iter().copied().filter(|name| *name != "all")), &known)?;
    let is_named = |group: &GroupId| names.iter().any(|name| *name == "all" || *name == group.to_string());
    let (survey, mut done) = (Survey::take(dir, &identity)?, Vec::new());
    let check = |group| survey.check(group, &*host_of(&dir.host()?, group)?, discard_newer);
    // A refusal should come before the first change.
    stored()?.into_iter().filter(is_named).try_for_each(check)?;
    for group in stored()?.into_iter().filter(is_named) {
        let host = host_of(&dir.host()?, group)?;
        own_member(dir, &identity, group)?;
        check_log(group, &*host, options)?;
        check_tables(group, host, options)?;
    }
    let unreached = Vec::from_iter(survey.unreached(dir, &identity)?.iter().map(|node| format!("node {node}")));
    if !unreached.is_empty() {
        exit::warn(&format!("{} could not be asked; writes that only they have will be lost", unreached.join(", ")));
    }
    // `corering cluster discard` must find them even after their removal.
    identity.add_peers(stored_peers(dir, &identity)?.1);
    // A split in a replica's log adds another replica.
    while let Some(group) = stored()?.into_iter().find(|group| is_named(group) && !done.contains(group)) {
        let mut recover_group = || {
            check(group)?;
            let own = own_member(dir, &identity, group)?;
            // The conversion deletes the log.
            note_kept(&mut identity.kept_entries, group, &*host_of(&dir.host()?, group)?, &own, discard_newer)?;
            identity.refusals.forget(group);
            identity.save(&mut lock)?;
            Ok::<_, Failure>(convert(dir, group, own, options.clone())?)
        };
        recover_group().map_err(|mut failure| {
            if !done.is_empty() {
                let done = Vec::from_iter(done.iter().map(GroupId::to_string)).join(", ");
                failure.message += &format!(
                    "; this node is already the only voter of the groups {done}, so do not recover those on another"
                );
            }
            failure
        })?;
        done.push(group);
    }
    // Another node may have a newer replica of such a group, so only the operator can name it.
    for group in stored()?.iter().filter(|group| !done.contains(group) && !known.contains(group)) {
        exit::warn(&format!(
            "a split in the log has added a replica of group {group}. If that group has no quorum either, compare its replicas \
             with `corering stat`, and run this command with `--group {group}` on the newest"
        ));
    }
    // The node would otherwise go on waiting for a snapshot of the group that it now leads.
    identity.needs_rebuild &= !done.contains(&GroupId::ROOT);
    identity.is_root_discarded &= identity.needs_rebuild;
    identity.save(&mut lock)?;
    done.iter().try_for_each(|&group| survey.check_slots(group, &*host_of(&dir.host()?, group)?))?;
    Ok(done)
}

fn note_kept(
    kept: &mut KeptEntries,
    group: GroupId,
    host: &dyn Host,
    own: &Member,
    discard_newer: bool,
) -> Result<(), Error> {
    let fs = host.fs();
    let record = RaftStore::peek_record(&fs)?;
    kept.set_discarding(group.0, record.hard_state.term, discard_newer);
    kept.set_origin(group.0, record.hard_state.term, (own.node.0, u32::from_le_bytes(random_bytes())));
    if !is_half_done(host, &fs.root())? {
        // Any other replica is better than one with an unreadable log.
        let last = RaftStore::peek_intact_log(&fs).map(|log| log.last()).unwrap_or_default();
        kept.keep(group.0, last);
        kept.keep_nothing_of(group.0, recoveries(last.term) + 1..=recoveries(record.hard_state.term));
    }
    Ok(())
}

/// This node's replica as a member of its group. A replica that has just received a snapshot is not listed yet.
fn own_member(dir: &NodeDir, identity: &NodeIdentity, group: GroupId) -> Result<Member, Failure> {
    let (root, key) = (dir.host()?, identity.tls()?.fingerprint);
    let host = host_of(&root, group)?;
    let id = RaftStore::peek_record(&host.fs())?.id;
    if let Some(listed) = stored_members(&*host)?.into_iter().find(|member| member.id == id) {
        return Ok(listed);
    }
    let is_own = |member: &Member| NodeInfo::from_member(member).is_some_and(|info| info.key == key);
    let Member { node, metadata, .. } = stored_members(&*root)?.into_iter().find(is_own).ok_or_else(|| {
        Failure::usage(format!(
            "this node had not finished joining, and is not a member of group {group}; nothing was changed. Recover that \
             group on another node"
        ))
    })?;
    Ok(Member { id, node, is_voter: true, metadata: if group.is_root() { metadata } else { [].into() } })
}

fn check_log(group: GroupId, host: &dyn Host, options: &Options) -> Result<(), Failure> {
    match RaftStore::peek_log(&host.fs()) {
        Err(_) if is_half_done(host, &host.fs().root())? => Ok(()),
        Err(error @ Error::Corrupt { .. }) if options.skip_damaged_blocks => {
            exit::warn(&format!("{error}; group {group} loses the later writes that its tables do not have"));
            Ok(())
        }
        Err(error @ Error::Corrupt { .. }) => {
            let mut failure = Failure::from(error);
            failure.message += &format!(
                "; nothing was changed. Recover group {group} on another node that has it, or else add --skip-damaged-blocks, \
                 which loses the writes after the damage"
            );
            Err(failure)
        }
        read => Ok(read.map(drop)?),
    }
}

/// The other replicas are deleted for a snapshot of this one, which a damaged table cannot provide.
fn check_tables(group: GroupId, host: Arc<dyn Host>, options: &Options) -> Result<(), Failure> {
    // The root group has given its keys away.
    if group.is_root() {
        return Ok(());
    }
    let (root, report) = (host.fs().root(), futures_lite::future::block_on(check_on(host, &mut |_| ()))?);
    let tables = Vec::from_iter(report.shards.iter().map(|it| root.join(ShardPaths::of(it.shard).tables)));
    let Some(damage) = report.damages.iter().find(|it| tables.iter().any(|dir| it.path.starts_with(dir))) else {
        return Ok(());
    };
    let found = format!("group {group} has a damaged table, {}: {}", damage.path.display(), damage.what);
    if options.skip_damaged_blocks {
        exit::warn(&format!("{found}; its keys stay unreadable, and no other replica can be built from it"));
        return Ok(());
    }
    let advice = "nothing was changed. Recover it on another node that has it, or else add --skip-damaged-blocks";
    Err(Failure::new(exit::DAMAGED, format!("{found}; {advice}")))
}

fn convert(dir: &NodeDir, group: GroupId, own: Member, options: Options) -> Result<(), Error> {
    run_on_thread(dir, "corering-alone", move |root, executor| {
        Box::pin(async move {
            let (host, child_host) = (host_of(&root, group)?, |slots| host_of(&root, GroupId::of(slots)));
            make_sole_voter_as(&host, &host.fs().root(), options, &executor, &child_host, Some(&own)).await
        })
    })
}

/// The slots of which the node has no replica.
pub fn missing_slots(dir: &NodeDir) -> Result<Vec<SlotRange>, Error> {
    let (mut missing, mut next) = (Vec::new(), 0);
    for host in stored_replicas(dir)?.values() {
        let Some(slots) = stored_slots(&host.fs())? else { continue };
        missing.extend(SlotRange::new(next, slots.start()));
        next = next.max(slots.end());
    }
    missing.extend(SlotRange::new(next, SLOTS));
    missing.retain(|slots| !slots.is_empty());
    Ok(missing)
}
