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
use corering_format::image::Image;
use corering_format::mirror_file::MirrorFile;
use corering_raft::{CopyId, Founding, Group, Hold, Member, Members, Place, Refused};
use corering_runtime::chunks::{CHUNK_LEN_MAX, Chunks};
use corering_runtime::{Executor, Fs, Host};

use super::members::joined;
use super::transfer::Transfer;
use crate::backup::{Carrier, Lent, Received, forget_mark};
use crate::client::Client;
use crate::replication::format::fill::{Answer, Plan, Request, Verified, Verify};

/// The transfer fails after this many rounds: the leader writes faster than the new replica can
/// receive.
const ROUNDS_MAX: usize = 16;
/// How long the leader's log stays pinned for a replica that has received its snapshot.
const HELD: Duration = Duration::from_secs(60);
const LOOK: Duration = Duration::from_millis(50);

/// Whether a host's directory contains a replica of a group. If not, it needs a snapshot, or must
/// become the first replica.
pub fn has_copy(host: &Arc<dyn Host>) -> Result<bool> {
    let fs = host.fs();
    let is_there =
        |name: &str| fs.exists(Path::new(name)).map_err(|error| Error::io("look for", fs.root().join(name), error));
    let is_begun = is_there(RESTORING_FILE)? || !is_there(MEMBER_FILE)?;
    Ok(!is_begun && MirrorFile::peek(&fs, Path::new(MEMBER_FILE))?.is_some())
}

/// A received snapshot: the tables of a replica that has no Raft state yet.
pub struct Filled {
    host: Arc<dyn Host>,
    id: CopyId,
    /// Its tables contain all entries up to this one.
    pub place: Place,
    /// The membership as of that entry. It may not include the new replica yet.
    pub members: Members,
    _lock: Box<dyn std::any::Any + Send + Sync>,
}

impl Filled {
    /// Makes the directory a replica of this cluster. `RaftNode` and [`Replica`](super::Replica)
    /// can then open it.
    pub fn join(self, cluster: u64) -> Result<()> {
        let fs = self.host.fs();
        Founding { cluster, id: self.id, members: self.members, filled: self.place }.create(&fs)?;
        forget_mark(&fs)
    }
}

/// Receives a snapshot into a host's directory, from a leader that runs [`serve_snapshot`]. Any
/// Raft state in the directory is discarded: its id is never used again, and `own_member` has a new
/// one. After an error, the transfer starts over.
pub async fn fill(
    host: &Arc<dyn Host>,
    executor: &Rc<dyn Executor>,
    me: Member,
    chunks: &mut dyn Chunks,
) -> Result<Filled> {
    receive_snapshot(host, executor, me, chunks, &Transfer::default()).await
}

/// Like [`fetch_snapshot`], and reports progress to `transfer`. After an error, another call with
/// the same `transfer` keeps the tables that are complete.
pub async fn receive_snapshot(
    host: &Arc<dyn Host>,
    executor: &Rc<dyn Executor>,
    me: Member,
    chunks: &mut dyn Chunks,
    transfer: &Transfer,
) -> Result<Filled> {
    let suspended = transfer.suspended.lock().take();
    let mut received = match suspended {
        Some(suspended) => Received::resume(host, executor, suspended),
        None => Received::begin(host, executor).await?,
    };
    let (fs, id) = (host.fs(), me.id);
    let mut receiver = Receiver { fs: &fs, chunks, transfer };
    let mut next = receiver.ask(Request::Fill(me)).await;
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
                let Some(Plan { place, members, image }) = plan else {
                    break Error::invalid("the leader completed the snapshot transfer without sending a plan");
                };
                let lock = received.finish(&image).await?;
                return Ok(Filled { host: Arc::clone(host), id, place, members, _lock: lock });
            }
            Err(error) => break error,
        }
    };
    *transfer.suspended.lock() = Some(received.suspend());
    Err(failure)
}

/// The new replica's end of the connection.
struct Receiver<'a> {
    fs: &'a Arc<dyn Fs>,
    chunks: &'a mut dyn Chunks,
    transfer: &'a Transfer,
}

impl Receiver<'_> {
    /// Sends a request, and returns the leader's next plan. `None`: the snapshot is complete.
    async fn ask(&mut self, request: Request) -> Result<Option<Plan>> {
        let root = self.fs.root();
        let failed = |error| Error::io("receive a snapshot into", &root, error);
        let damaged = |damage: corering_format::damage::Damage| damage.in_file(&root, 0);
        self.chunks.send(request.encode()).await.map_err(failed)?;
        let answer = Answer::decode(&self.chunks.receive().await.map_err(failed)?).map_err(damaged)?;
        let Answer::Plan { len } = answer else { return Ok(None) };
        let mut bytes = Vec::new();
        while (bytes.len() as u64) < len {
            bytes.extend(self.chunks.receive().await.map_err(failed)?);
        }
        Plan::decode(&bytes).map(Some).map_err(damaged)
    }

    /// Fetches the missing tables of a plan, then [requests](SnapshotReceiver::request_plan) the
    /// next plan.
    async fn fetch_tables(&mut self, received: &mut Received, image: &Image) -> Result<Option<Plan>> {
        for table in image.tables() {
            if received.has(&table) {
                continue;
            }
            let (shard, id) = (table.shard, table.meta.id);
            self.transfer.reach(image, Some((shard, id)));
            let sent = self.chunks.send(Request::Table { shard, id }.encode()).await;
            sent.map_err(|error| Error::io("receive a snapshot into", self.fs.root(), error))?;
            let outcome = received.receive(table, &mut self.transfer.count(self.chunks, table.meta.bytes)).await;
            if let Err(error) = outcome {
                // The file may not exist. If it cannot be removed, the next attempt fails to create
                // it and removes it again.
                let _ = self.fs.remove_file(&ShardPaths::of(shard).table(id));
                return Err(self.locate_damage(error, Verify { shard, id }).await);
            }
        }
        self.transfer.reach(image, None);
        self.ask(Request::Whole).await
    }

    /// If a table arrived damaged, asks the leader to check its own file, and names the node that has the damage.
    async fn locate_damage(&mut self, error: Error, table: Verify) -> Error {
        let Error::Corrupt { path, offset, what } = error else { return error };
        let sent = self.chunks.send(table.encode()).await;
        let answer = if sent.is_ok() { self.chunks.receive().await.ok() } else { None };
        match answer.and_then(|bytes| Verified::decode(&bytes)) {
            Some(Verified::Damaged { at }) => {
                let file = ShardPaths::of(table.shard).table(table.id);
                Error::corrupt(format!("{} on node {at} (the leader)", file.display()), offset, what)
            }
            Some(Verified::Sound) => Error::corrupt(path, offset, format!("{what}; the leader's file is intact")),
            None => Error::corrupt(path, offset, format!("{what}; the leader's file may have the same damage")),
        }
    }
}

/// Sends a snapshot to the replica at the other end of a connection, and adds it as a learner. Call
/// it on the leader, with a client of its engine. Returns the new replica's id once it follows. It
/// becomes a voter when it has caught up and enough others have too (`membership.rs`).
pub async fn give(
    client: &Client,
    group: &Arc<dyn Group>,
    executor: &Rc<dyn Executor>,
    chunks: &mut dyn Chunks,
) -> Result<CopyId> {
    send_snapshot(client, group, executor, chunks, &Transfer::default()).await
}

/// Like [`serve_snapshot`], and reports progress to `transfer`.
pub async fn send_snapshot(
    client: &Client,
    group: &Arc<dyn Group>,
    executor: &Rc<dyn Executor>,
    chunks: &mut dyn Chunks,
    transfer: &Transfer,
) -> Result<CopyId> {
    let mut carrier = Carrier::new(Rc::clone(executor), client.clock());
    let first = chunks.receive().await.map_err(failed)?;
    let Request::Fill(member) = decode_request(&first)? else { return Err(out_of_turn()) };
    let (id, before) = (member.id, group.status().members);
    for _ in 0..ROUNDS_MAX {
        // Pin the log first: the tables may contain more than the log id says, but never less.
        let mut hold = group.hold();
        let lent = Lent::take(client)?;
        if planted(Canary::HoldLate) {
            // Release the first pin.
            hold.from = Arc::default();
            executor.sleep(2 * LOOK).await;
            hold = group.hold();
        }
        if !client.leads() {
            // The log may have advanced past entries that only the tables of a later open contain.
            return Err(Error::Closed);
        }
        offer(&hold, &lent, chunks).await?;
        let sent = send_tables(&**group, &lent, &carrier, chunks, transfer).await;
        sent.inspect_err(|error| client.entries().iter().for_each(|entries| entries.note_damage(error)))?;
        drop(lent);
        if group.oldest() > hold.place.index {
            carrier.hurry();
            continue;
        }
        join(&**group, &**executor, &before, member).await?;
        chunks.send(Answer::Whole.encode()).await.map_err(failed)?;
        return follows(&**group, &**executor, &hold, id).await.map(|()| id);
    }
    Err(Error::Busy { queue: "the leader writes faster than the new replica can receive its snapshot", limit: 0 })
}

fn failed(error: std::io::Error) -> Error {
    Error::io("send a snapshot to", "a new replica", error)
}

fn out_of_turn() -> Error {
    Error::invalid("a new replica sent an unexpected snapshot request")
}

fn decode_request(bytes: &[u8]) -> Result<Request> {
    Request::decode(bytes).map_err(|damage| damage.in_file(Path::new("a new replica"), 0))
}

/// Serves requests until the receiver has all tables of the plan.
async fn send_tables(
    group: &dyn Group,
    lent: &Lent,
    carrier: &Carrier,
    chunks: &mut dyn Chunks,
    transfer: &Transfer,
) -> Result<()> {
    let find = |shard, id| lent.image.tables().find(|table| (table.shard, table.meta.id) == (shard, id));
    loop {
        let bytes = chunks.receive().await.map_err(failed)?;
        if let Some(Verify { shard, id }) = Verify::decode(&bytes) {
            let verified = lent.verify(carrier, &find(shard, id).ok_or_else(out_of_turn)?).await;
            let status = group.status();
            let own = status.members.iter().find(|member| member.id == status.id).ok_or(Error::Closed)?;
            let answer = if verified.is_ok() { Verified::Sound } else { Verified::Damaged { at: own.node } };
            // Reporting the damage matters more than a closed connection.
            let _ = chunks.send(answer.encode()).await;
            verified?;
            return Err(Error::invalid(format!(
                "table {id} of shard {shard} is intact on this node, but damaged on the new node"
            )));
        }
        match decode_request(&bytes)? {
            Request::Table { shard, id } => {
                let len = find(shard, id).map_or(0, |table| table.meta.bytes);
                transfer.reach(&lent.image, Some((shard, id)));
                lent.send(carrier, shard, id, &mut transfer.count(chunks, len)).await?;
            }
            Request::Whole => {
                transfer.reach(&lent.image, None);
                return Ok(());
            }
            Request::Fill(_) => return Err(out_of_turn()),
        }
    }
}

async fn offer(hold: &Hold, lent: &Lent, chunks: &mut dyn Chunks) -> Result<()> {
    let plan = Plan { place: hold.place, members: hold.members.clone(), image: lent.image.clone() }.encode()?;
    chunks.send(Answer::Plan { len: plan.len() as u64 }.encode()).await.map_err(failed)?;
    for part in plan.chunks(CHUNK_LEN_MAX) {
        chunks.send(part.to_vec()).await.map_err(failed)?;
    }
    Ok(())
}

/// Commits a membership that has this replica as a learner. `before` is the membership at the start
/// of its snapshot transfer.
async fn join(group: &dyn Group, executor: &dyn Executor, before: &Members, member: Member) -> Result<()> {
    let refused = |refused: Refused| Error::invalid(format!("the new replica cannot join: {refused}"));
    let too_late = || refused(Refused::Members { why: "another replica has joined on its node in the meantime" });
    let place = loop {
        let status = group.status();
        match group.change(&status, joined(&status.members, before, &member).ok_or_else(too_late)?) {
            Ok(place) => break place,
            // Another change or a leadership transfer is in progress. The next attempt shows the
            // outcome.
            Err(Refused::Members { .. } | Refused::HandingOver | Refused::Full) => executor.sleep(LOOK).await,
            Err(gone @ Refused::NotLeading { .. }) => return Err(refused(gone)),
        }
    };
    loop {
        let is_agreed = group.status().agreed >= place.index;
        // Confirm leadership afterwards: another leader may have committed a different entry at
        // that index.
        group.ask(place.term).await.map_err(refused)?;
        if is_agreed {
            return Ok(());
        }
        executor.sleep(LOOK).await;
    }
}

/// Keeps the log pinned until the replica has started to follow it.
async fn follows(group: &dyn Group, executor: &dyn Executor, hold: &Hold, id: CopyId) -> Result<()> {
    for _ in 0..HELD.as_millis() / LOOK.as_millis() {
        let behind = group.status().behind;
        if behind.iter().any(|(copy, matched)| *copy == id && *matched >= hold.place.index && matched.0 > 0) {
            return Ok(());
        }
        executor.sleep(LOOK).await;
    }
    Err(Error::invalid(format!("replica {id} received its snapshot, but does not follow the leader")))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

    use corering_raft::{Event, Index, Status, Term};
    use corering_runtime::LocalFuture;
    use corering_runtime::peers::NodeId;
    use corering_simulator::Sim;

    use super::*;

    type Verdict<T> = std::result::Result<T, Refused>;

    const CHANGE: Place = Place { term: Term(1), index: Index(5) };

    /// A leader whose commit index advances with each `status` call. Its term ends when the index
    /// reaches `deposed_at`.
    struct Leader {
        agreed: AtomicU64,
        deposed_at: u64,
    }

    impl Group for Leader {
        fn status(&self) -> Status {
            let agreed = Index(self.agreed.fetch_add(1, Relaxed) + 1);
            Status {
                id: CopyId(1),
                term: CHANGE.term,
                leader: None,
                members: Members::new(),
                log: (Index(1), agreed),
                durable: agreed,
                agreed,
                behind: Vec::new(),
                silent: Vec::new(),
            }
        }

        fn change(&self, _: &Status, _: Members) -> Verdict<Place> {
            Ok(CHANGE)
        }

        fn ask(&self, term: Term) -> LocalFuture<'static, Verdict<()>> {
            let leads = self.may_answer(term);
            Box::pin(async move { leads.then_some(()).ok_or(Refused::NotLeading { leader: None }) })
        }

        fn may_answer(&self, _: Term) -> bool {
            self.agreed.load(Relaxed) < self.deposed_at
        }

        fn propose(&self, _: Term, _: Arc<[u8]>) -> Verdict<Place> {
            unreachable!()
        }

        fn turn(&self, _: Term) -> LocalFuture<'static, Verdict<()>> {
            unreachable!()
        }

        fn next(&self, _: Index) -> LocalFuture<'static, Event> {
            unreachable!()
        }

        fn let_go(&self, _: Index) {
            unreachable!()
        }

        fn hold(&self) -> Hold {
            unreachable!()
        }

        fn hand_over(&self, _: Term, _: Option<CopyId>) -> Verdict<()> {
            unreachable!()
        }
    }

    /// Otherwise the new node would have a replica that is not a member, and would wait forever.
    #[test]
    fn a_copy_has_not_joined_if_the_next_leader_may_have_filled_the_place_of_its_entry() {
        for deposed_at in 2..10 {
            let (sim, leader) = (Sim::new(0), Leader { agreed: AtomicU64::new(0), deposed_at });
            let new = Member { id: CopyId(2), node: NodeId(1), votes: false, about: [].into() };
            let joined = sim.block_on(join(&leader, &*sim.executor("leader"), &Members::new(), new)).unwrap();
            assert_eq!(joined.is_ok(), deposed_at > CHANGE.index.0, "deposed at {deposed_at}: {joined:?}");
        }
    }
}
