//! Snapshot transfer: initializes a new replica while the leader serves, with the leader's tables
//! and the log id from which to continue.
//!
//! Guards: when the new replica starts to follow, the leader's log has all entries after that id;
//! otherwise another round is made. A directory counts as a replica only once all of it is durable.
//!
//! Each table's checksum is verified on arrival, and then each block is read back from disk and
//! verified. If that fails, the leader verifies its own file, so that both ends can name the node
//! with the damage.
//!
//! ```text
//! new replica                           leader
//! Start: its id                  ---->  pins its log (RaftGroup::pin_log), then each shard's tables
//!                                <----  the plan: log id, members, superblock, list of tables
//! Table: requests a table        ---->
//!                                <----  its bytes and their checksum         ... for each table
//! Done                           ---->
//!                                <----  Complete, if the log still has all entries after the log id;
//!                                       else another plan, of which only the new tables are sent
//! becomes a replica, and follows ---->  unpins the log once the replica follows, or after a minute
//! ```
//!
//! The pin lapses when memory and disk have no more space for it (`RaftOptions`), and another round
//! starts. The first round yields to clients, and each later one yields less. A round is shorter
//! than the previous one, unless the leader writes faster than the new replica can receive.
//!
//! | a crash or a broken connection | leaves | what comes next |
//! |---|---|---|
//! | before or between tables | the marker `restoring`, shards, some tables | it cannot be opened. The same process keeps its complete tables ([`SnapshotTransfer`]); a new one starts over |
//! | once the superblock is saved | the same, and a superblock | the same |
//! | once `member` is saved | a complete replica that still has the marker | the same |
//! | once the marker is removed | a replica ([`has_replica`]) | it is opened, and follows |
//! | at the new replica, after `Done` | a learner, possibly added late | the next attempt replaces that learner, and is not replaced by it |
//! | at the leader, at any time | a closed connection | the new replica asks the next leader, and keeps the tables that this leader has too |

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::layout::{MEMBER_FILE, RESTORING_FILE, ShardPaths};
use corering_format::backup::BackupRoot;
use corering_format::mirror_file::MirrorFile;
use corering_raft::{
    Algorithm, Bootstrap, LogId, LogPin, Member, Members, RaftError, RaftGroup, RaftStatus, ReplicaId,
};
use corering_runtime::chunks::{CHUNK_LEN_MAX, ChunkStream};
use corering_runtime::{Executor, Fs, Host, LocalFuture};

use super::membership::with_learner;
use super::snapshot_progress::SnapshotTransfer;
use crate::backup::{SnapshotSource, SnapshotTarget, TableCopier, forget_mark};
use crate::client::Client;
use crate::replication::format::snapshot_wire::{
    SnapshotPlan, SnapshotReply, SnapshotRequest, VerifyReply, VerifyRequest,
};

/// The transfer fails after this many rounds: the leader writes faster than the new replica can
/// receive.
const ROUNDS_MAX: usize = 16;
/// How long the leader's log stays pinned for a replica that has received its snapshot.
const PIN_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Whether a host's directory contains a replica of a group. If not, it needs a snapshot, or must
/// become the first replica.
pub fn has_replica(host: &Arc<dyn Host>) -> Result<bool> {
    let fs = host.fs();
    let exists =
        |name: &str| fs.exists(Path::new(name)).map_err(|error| Error::io("look for", fs.root().join(name), error));
    let is_incomplete = exists(RESTORING_FILE)? || !exists(MEMBER_FILE)?;
    Ok(!is_incomplete && MirrorFile::peek(&fs, Path::new(MEMBER_FILE))?.is_some())
}

/// A received snapshot: the tables of a replica that has no Raft state yet.
pub struct ReceivedSnapshot {
    host: Arc<dyn Host>,
    id: ReplicaId,
    /// Its tables contain all entries up to this one.
    pub log_id: LogId,
    /// The membership as of that entry. It may not include the new replica yet.
    pub members: Members,
    _lock: Box<dyn std::any::Any + Send + Sync>,
}

impl ReceivedSnapshot {
    /// [`ReceivedSnapshot::join_with`] for a Raft group.
    pub fn join(self, cluster: u64) -> Result<()> {
        self.join_with(cluster, Algorithm::Raft)
    }

    /// Makes the directory a replica of this cluster. `RaftNode` and [`Replica`](super::Replica)
    /// can then open it.
    pub fn join_with(self, cluster: u64, algorithm: Algorithm) -> Result<()> {
        let fs = self.host.fs();
        Bootstrap { cluster, id: self.id, members: self.members, last_included: self.log_id }
            .create_with(&fs, algorithm)?;
        forget_mark(&fs)
    }
}

/// Receives a snapshot into a host's directory, from a leader that runs [`serve_snapshot`]. Any
/// Raft state in the directory is discarded: its id is never used again, and `own_member` has a new
/// one. After an error, the transfer starts over.
pub async fn fetch_snapshot(
    host: &Arc<dyn Host>,
    executor: &Rc<dyn Executor>,
    own_member: Member,
    chunks: &mut dyn ChunkStream,
) -> Result<ReceivedSnapshot> {
    receive_snapshot(host, executor, own_member, chunks, &SnapshotTransfer::default()).await
}

/// Like [`fetch_snapshot`], and reports progress to `transfer`. After an error, another call with
/// the same `transfer` keeps the tables that are complete.
pub fn receive_snapshot<'a>(
    host: &'a Arc<dyn Host>,
    executor: &'a Rc<dyn Executor>,
    own_member: Member,
    chunks: &'a mut dyn ChunkStream,
    transfer: &'a SnapshotTransfer,
) -> LocalFuture<'a, Result<ReceivedSnapshot>> {
    Box::pin(async move {
        let suspended = transfer.suspended.lock().take();
        let mut received = match suspended {
            Some(suspended) => SnapshotTarget::resume(host, executor, suspended),
            None => SnapshotTarget::begin(host, executor).await?,
        };
        let (fs, id) = (host.fs(), own_member.id);
        let mut receiver = SnapshotReceiver { fs: &fs, chunks, transfer };
        let mut next = receiver.request_plan(SnapshotRequest::Start(own_member)).await;
        let mut plan = None;
        let failure = loop {
            match next {
                Ok(Some(new)) => {
                    // After a failure here the directory no longer matches `received`, so the next
                    // attempt starts over.
                    received.plan(&new.image).await?;
                    next = receiver.fetch_tables(&mut received, &new.image).await;
                    plan = Some(new);
                }
                Ok(None) => {
                    let Some(SnapshotPlan { log_id, members, image }) = plan else {
                        break Error::invalid("the leader completed the snapshot transfer without sending a plan");
                    };
                    let lock = received.finish(&image).await?;
                    return Ok(ReceivedSnapshot { host: Arc::clone(host), id, log_id, members, _lock: lock });
                }
                Err(error) => break error,
            }
        };
        *transfer.suspended.lock() = Some(received.suspend());
        Err(failure)
    })
}

/// The new replica's end of the connection.
struct SnapshotReceiver<'a> {
    fs: &'a Arc<dyn Fs>,
    chunks: &'a mut dyn ChunkStream,
    transfer: &'a SnapshotTransfer,
}

impl SnapshotReceiver<'_> {
    /// Sends a request, and returns the leader's next plan. `None`: the snapshot is complete.
    async fn request_plan(&mut self, request: SnapshotRequest) -> Result<Option<SnapshotPlan>> {
        let root = self.fs.root();
        let failed = |error| Error::io("receive a snapshot into", &root, error);
        let damaged = |damage: corering_format::damage::Damage| damage.in_file(&root, 0);
        self.chunks.send(request.encode()).await.map_err(failed)?;
        let reply = SnapshotReply::decode(&self.chunks.receive().await.map_err(failed)?).map_err(damaged)?;
        let SnapshotReply::Plan { len } = reply else { return Ok(None) };
        let mut bytes = Vec::new();
        while (bytes.len() as u64) < len {
            bytes.extend(self.chunks.receive().await.map_err(failed)?);
        }
        SnapshotPlan::decode(&bytes).map(Some).map_err(damaged)
    }

    /// Fetches the missing tables of a plan, then [requests](SnapshotReceiver::request_plan) the
    /// next plan.
    async fn fetch_tables(
        &mut self,
        received: &mut SnapshotTarget,
        image: &BackupRoot,
    ) -> Result<Option<SnapshotPlan>> {
        for table in image.tables() {
            if received.has(&table) {
                continue;
            }
            let (shard, id) = (table.shard, table.meta.id);
            self.transfer.advance_to(image, Some((shard, id)));
            let sent = self.chunks.send(SnapshotRequest::Table { shard, id }.encode()).await;
            sent.map_err(|error| Error::io("receive a snapshot into", self.fs.root(), error))?;
            let outcome = received.receive(table, &mut self.transfer.counting(self.chunks, table.meta.bytes)).await;
            if let Err(error) = outcome {
                // The file may not exist. If it cannot be removed, the next attempt fails to create
                // it and removes it again.
                let _ = self.fs.remove_file(&ShardPaths::of(shard).table(id));
                return Err(self.locate_damage(error, VerifyRequest { shard, id }).await);
            }
        }
        self.transfer.advance_to(image, None);
        self.request_plan(SnapshotRequest::Done).await
    }

    /// If a table arrived damaged, asks the leader to check its own file, and names the node that
    /// has the damage.
    async fn locate_damage(&mut self, error: Error, table: VerifyRequest) -> Error {
        let Error::Corrupt { path, offset, what } = error else { return error };
        let sent = self.chunks.send(table.encode()).await;
        let reply = if sent.is_ok() { self.chunks.receive().await.ok() } else { None };
        match reply.and_then(|bytes| VerifyReply::decode(&bytes)) {
            Some(VerifyReply::Damaged { at }) => {
                let file = ShardPaths::of(table.shard).table(table.id);
                Error::corrupt(format!("{} on node {at} (the leader)", file.display()), offset, what)
            }
            Some(VerifyReply::Intact) => Error::corrupt(path, offset, format!("{what}; the leader's file is intact")),
            None => Error::corrupt(path, offset, format!("{what}; the leader's file may have the same damage")),
        }
    }
}

/// Sends a snapshot to the replica at the other end of a connection, and adds it as a learner. Call
/// it on the leader, with a client of its engine. Returns the new replica's id once it follows. It
/// becomes a voter when it has caught up and enough others have too (`membership.rs`).
pub async fn serve_snapshot(
    client: &Client,
    group: &Arc<dyn RaftGroup>,
    executor: &Rc<dyn Executor>,
    chunks: &mut dyn ChunkStream,
) -> Result<ReplicaId> {
    send_snapshot(client, group, executor, chunks, &SnapshotTransfer::default()).await
}

/// Like [`serve_snapshot`], and reports progress to `transfer`.
pub fn send_snapshot<'a>(
    client: &'a Client,
    group: &'a Arc<dyn RaftGroup>,
    executor: &'a Rc<dyn Executor>,
    chunks: &'a mut dyn ChunkStream,
    transfer: &'a SnapshotTransfer,
) -> LocalFuture<'a, Result<ReplicaId>> {
    Box::pin(async move {
        let mut carrier = TableCopier::new(Rc::clone(executor), client.clock());
        let first = chunks.receive().await.map_err(send_error)?;
        let SnapshotRequest::Start(member) = decode_request(&first)? else { return Err(unexpected_request()) };
        let (id, before) = (member.id, group.status().members);
        for _ in 0..ROUNDS_MAX {
            // Pin the log first: the tables may contain more than the log id says, but never less.
            let mut pin = group.pin_log();
            let lent = SnapshotSource::capture(client)?;
            if planted(Canary::PinLogLate) {
                // Release the first pin.
                pin.pinned_after = Arc::default();
                executor.sleep(2 * POLL_INTERVAL).await;
                pin = group.pin_log();
            }
            if !client.is_leader() {
                // The log may have advanced past entries that only the tables of a later open contain.
                return Err(Error::Closed);
            }
            send_plan(&pin, &lent, chunks).await?;
            let sent = send_tables(&**group, &lent, &carrier, chunks, transfer).await;
            sent.inspect_err(|error| client.proposer().iter().for_each(|entries| entries.note_damage(error)))?;
            drop(lent);
            if group.retained_after() > pin.log_id.index {
                carrier.raise_urgency();
                continue;
            }
            add_learner(&**group, &**executor, &before, member).await?;
            chunks.send(SnapshotReply::Complete.encode()).await.map_err(send_error)?;
            return await_following(&**group, &**executor, &pin, id).await.map(|()| id);
        }
        Err(Error::Busy { queue: "the leader writes faster than the new replica can receive its snapshot", limit: 0 })
    })
}

fn send_error(error: std::io::Error) -> Error {
    Error::io("send a snapshot to", "a new replica", error)
}

fn unexpected_request() -> Error {
    Error::invalid("a new replica sent an unexpected snapshot request")
}

fn decode_request(bytes: &[u8]) -> Result<SnapshotRequest> {
    SnapshotRequest::decode(bytes).map_err(|damage| damage.in_file(Path::new("a new replica"), 0))
}

/// Serves requests until the receiver has all tables of the plan.
async fn send_tables(
    group: &dyn RaftGroup,
    lent: &SnapshotSource,
    carrier: &TableCopier,
    chunks: &mut dyn ChunkStream,
    transfer: &SnapshotTransfer,
) -> Result<()> {
    let find = |shard, id| lent.backup.tables().find(|table| (table.shard, table.meta.id) == (shard, id));
    loop {
        let bytes = chunks.receive().await.map_err(send_error)?;
        if let Some(VerifyRequest { shard, id }) = VerifyRequest::decode(&bytes) {
            let verified = lent.verify(carrier, &find(shard, id).ok_or_else(unexpected_request)?).await;
            let status = group.status();
            let own = status.members.iter().find(|member| member.id == status.id).ok_or(Error::Closed)?;
            let reply = if verified.is_ok() { VerifyReply::Intact } else { VerifyReply::Damaged { at: own.node } };
            // Reporting the damage matters more than a closed connection.
            let _ = chunks.send(reply.encode()).await;
            verified?;
            return Err(Error::invalid(format!(
                "table {id} of shard {shard} is intact on this node, but damaged on the new node"
            )));
        }
        match decode_request(&bytes)? {
            SnapshotRequest::Table { shard, id } => {
                let len = find(shard, id).map_or(0, |table| table.meta.bytes);
                transfer.advance_to(&lent.backup, Some((shard, id)));
                lent.send(carrier, shard, id, &mut transfer.counting(chunks, len)).await?;
            }
            SnapshotRequest::Done => {
                transfer.advance_to(&lent.backup, None);
                return Ok(());
            }
            SnapshotRequest::Start(_) => return Err(unexpected_request()),
        }
    }
}

async fn send_plan(pin: &LogPin, lent: &SnapshotSource, chunks: &mut dyn ChunkStream) -> Result<()> {
    let plan =
        SnapshotPlan { log_id: pin.log_id, members: pin.members.clone(), image: lent.backup.clone() }.encode()?;
    chunks.send(SnapshotReply::Plan { len: plan.len() as u64 }.encode()).await.map_err(send_error)?;
    for part in plan.chunks(CHUNK_LEN_MAX) {
        chunks.send(part.to_vec()).await.map_err(send_error)?;
    }
    Ok(())
}

/// Commits a membership that has this replica as a learner. `before` is the membership at the start
/// of its snapshot transfer.
async fn add_learner(group: &dyn RaftGroup, executor: &dyn Executor, before: &Members, member: Member) -> Result<()> {
    let refused = |refused: RaftError| Error::invalid(format!("the new replica cannot join: {refused}"));
    let too_late =
        || refused(RaftError::InvalidMembership { reason: "another replica has joined on its node in the meantime" });
    let log_id = loop {
        let status = group.status();
        match group.change_members(&status, with_learner(&status.members, before, &member).ok_or_else(too_late)?) {
            Ok(log_id) => break log_id,
            // Another change or a leadership transfer is in progress. The next attempt shows the
            // outcome.
            Err(
                RaftError::InvalidMembership { .. } | RaftError::TransferInProgress | RaftError::TooManyUncommitted,
            ) => executor.sleep(POLL_INTERVAL).await,
            Err(gone @ RaftError::NotLeader { .. }) => return Err(refused(gone)),
        }
    };
    loop {
        let is_committed = group.status().commit_index >= log_id.index;
        // Confirm leadership afterwards: another leader may have committed a different entry at
        // that index.
        group.read_index(log_id.term).await.map_err(refused)?;
        if is_committed {
            return Ok(());
        }
        executor.sleep(POLL_INTERVAL).await;
    }
}

/// Keeps the log pinned until the replica has started to follow it.
async fn await_following(group: &dyn RaftGroup, executor: &dyn Executor, pin: &LogPin, id: ReplicaId) -> Result<()> {
    for _ in 0..PIN_TIMEOUT.as_millis() / POLL_INTERVAL.as_millis() {
        let RaftStatus { members, match_indexes, .. } = group.status();
        if members.iter().all(|member| member.id != id) {
            break;
        }
        if match_indexes
            .iter()
            .any(|(replica, matched)| *replica == id && *matched >= pin.log_id.index && matched.0 > 0)
        {
            return Ok(());
        }
        executor.sleep(POLL_INTERVAL).await;
    }
    Err(Error::invalid(format!("replica {id} received its snapshot, but does not follow the leader")))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

    use corering_raft::{LogIndex, RaftEvent, Term};
    use corering_runtime::LocalFuture;
    use corering_runtime::peers::NodeId;
    use corering_simulator::Sim;

    use super::*;

    type RaftResult<T> = std::result::Result<T, RaftError>;

    const CHANGE: LogId = LogId { term: Term(1), index: LogIndex(5) };

    /// A leader whose commit index advances with each `status` call. Its term ends when the index
    /// reaches `deposed_at`.
    struct FakeLeader {
        commit_index: AtomicU64,
        deposed_at: u64,
    }

    impl RaftGroup for FakeLeader {
        fn status(&self) -> RaftStatus {
            let commit_index = LogIndex(self.commit_index.fetch_add(1, Relaxed) + 1);
            RaftStatus {
                id: ReplicaId(1),
                term: CHANGE.term,
                leader: None,
                members: Members::new(),
                log_range: (LogIndex(1), commit_index),
                durable_index: commit_index,
                commit_index,
                match_indexes: Vec::new(),
                since_last_contact: Vec::new(),
            }
        }

        fn change_members(&self, _: &RaftStatus, _: Members) -> RaftResult<LogId> {
            Ok(CHANGE)
        }

        fn read_index(&self, term: Term) -> LocalFuture<'static, RaftResult<()>> {
            let is_leader = self.has_lease(term);
            Box::pin(async move { is_leader.then_some(()).ok_or(RaftError::NotLeader { leader: None }) })
        }

        fn has_lease(&self, _: Term) -> bool {
            self.commit_index.load(Relaxed) < self.deposed_at
        }

        fn propose(&self, _: Term, _: Arc<[u8]>) -> RaftResult<LogId> {
            unreachable!()
        }

        fn ready_to_propose(&self, _: Term) -> LocalFuture<'static, RaftResult<()>> {
            unreachable!()
        }

        fn next_event(&self, _: LogIndex) -> LocalFuture<'static, RaftEvent> {
            unreachable!()
        }

        fn compact_log(&self, _: LogIndex) {
            unreachable!()
        }

        fn pin_log(&self) -> LogPin {
            unreachable!()
        }

        fn transfer_leadership(&self, _: Term, _: Option<ReplicaId>) -> RaftResult<()> {
            unreachable!()
        }
    }

    /// Otherwise the new node would have a replica that is not a member, and would wait forever.
    #[test]
    fn joining_fails_if_the_next_leader_may_have_overwritten_the_membership_entry() {
        for deposed_at in 2..10 {
            let (sim, leader) = (Sim::new(0), FakeLeader { commit_index: AtomicU64::new(0), deposed_at });
            let new = Member { id: ReplicaId(2), node: NodeId(1), is_voter: false, metadata: [].into() };
            let joined = sim.block_on(add_learner(&leader, &*sim.executor("leader"), &Members::new(), new)).unwrap();
            assert_eq!(joined.is_ok(), deposed_at > CHANGE.index.0, "deposed at {deposed_at}: {joined:?}");
        }
    }
}
