//! Fills a new copy while the leader serves: with the leader's tables, and with the place in the group's log from which it goes on.
//!
//! Guards: the leader's log has everything behind that place when the new copy begins to follow, or another round is made. A copy counts as one
//! once all of it is durable.
//! Each table is checked by its checksum as it comes, and then block by block as the disk gives it back. If that fails, the leader checks its own
//! file, so that both ends can name the node with the damage.
//!
//! ```text
//! new copy                              leader
//! its id                         ---->  keeps its log from here on (Group::hold), then takes each shard's tables
//!                                <----  the plan: place and members, root record, which tables
//! asks for a table               ---->
//!                                <----  its bytes and their checksum              ... one after the other
//! "that was all"                 ---->
//!                                <----  "whole", if the log still has everything behind the place; else another plan,
//!                                       of which only the new tables are sent
//! becomes a copy, and follows    ---->  lets the log go once the copy follows, or after a minute
//! ```
//!
//! The hold ends when memory and files have no more room for it (`NodeOptions`), and another round begins. The first round gives way to
//! clients, and each later one less. It is shorter than the one before, unless the leader writes faster than the new copy can.
//!
//! | a crash or a broken connection | leaves | what comes next |
//! |---|---|---|
//! | before or among the tables | the mark `restoring`, shards, some tables | nothing opens it. The same process keeps its complete tables ([`Transfer`]); a new one starts over |
//! | once the root record is saved | the same, and a root record | the same |
//! | once `member` is saved | a whole copy that still has the mark | the same |
//! | once the mark is removed | a copy ([`has_copy`]) | it is opened, and follows |
//! | at the new copy, behind "that was all" | a member without a vote, maybe late | the next attempt replaces it, and is not replaced by it |
//! | at the leader, at any time | a connection that ends | the new copy asks the next leader, and keeps the tables that this one has too |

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

/// A leader that writes faster than the new copy can is given up after so many rounds.
const ROUNDS_MAX: usize = 16;
/// For so long the leader's log waits for a copy that was filled.
const HELD: Duration = Duration::from_secs(60);
const LOOK: Duration = Duration::from_millis(50);

/// Whether the directory of a host has a copy that belongs to a group. Else it has to be filled, or to be the first one.
pub fn has_copy(host: &Arc<dyn Host>) -> Result<bool> {
    let fs = host.fs();
    let is_there =
        |name: &str| fs.exists(Path::new(name)).map_err(|error| Error::io("look for", fs.root().join(name), error));
    let is_begun = is_there(RESTORING_FILE)? || !is_there(MEMBER_FILE)?;
    Ok(!is_begun && MirrorFile::peek(&fs, Path::new(MEMBER_FILE))?.is_some())
}

/// A copy that has its tables, and no place in its group yet.
pub struct Filled {
    host: Arc<dyn Host>,
    id: CopyId,
    /// Its tables have everything up to here.
    pub place: Place,
    /// As of there. The new copy may not be among them yet.
    pub members: Members,
    _lock: Box<dyn std::any::Any + Send + Sync>,
}

impl Filled {
    /// Make it a copy of this cluster's group. Then `Node` and [`Copy`](super::Copy) open it.
    pub fn join(self, cluster: u64) -> Result<()> {
        let fs = self.host.fs();
        Founding { cluster, id: self.id, members: self.members, filled: self.place }.create(&fs)?;
        forget_mark(&fs)
    }
}

/// Fill the directory of a host, over a connection at whose other end the leader [gives](give). What it has of a group is given up: its id is of no use
/// any more, and `me` has a new one. After an error it is filled from the beginning.
pub async fn fill(
    host: &Arc<dyn Host>,
    executor: &Rc<dyn Executor>,
    me: Member,
    chunks: &mut dyn Chunks,
) -> Result<Filled> {
    receive_snapshot(host, executor, me, chunks, &Transfer::default()).await
}

/// As [`fill`], and reports its progress to `transfer`. After an error, another call with the same `transfer` keeps the tables that are complete.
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
                // After a failure here the directory is not as `received` knows it, so the next attempt starts over.
                received.plan(&new.image).await?;
                next = receiver.fetch_tables(&mut received, &new.image).await;
                plan = Some(new);
            }
            Ok(None) => {
                let Some(Plan { place, members, image }) = plan else {
                    break Error::invalid("the leader sends no plan");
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
    /// Gives the leader's next plan. `None`: the replica is complete.
    async fn ask(&mut self, request: Request) -> Result<Option<Plan>> {
        let root = self.fs.root();
        let failed = |error| Error::io("fill", &root, error);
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

    /// Fetches the missing tables of a plan, then [asks](Receiver::ask) for the next one.
    async fn fetch_tables(&mut self, received: &mut Received, image: &Image) -> Result<Option<Plan>> {
        for table in image.tables() {
            if received.has(&table) {
                continue;
            }
            let (shard, id) = (table.shard, table.meta.id);
            self.transfer.reach(image, Some((shard, id)));
            let sent = self.chunks.send(Request::Table { shard, id }.encode()).await;
            sent.map_err(|error| Error::io("fill", self.fs.root(), error))?;
            let outcome = received.receive(table, &mut self.transfer.count(self.chunks, table.meta.bytes)).await;
            if let Err(error) = outcome {
                // It may not exist. If it stays, the next attempt fails to create it and removes it again.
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
            Some(Verified::Sound) => Error::corrupt(path, offset, format!("{what}; the leader's file is sound")),
            None => Error::corrupt(path, offset, format!("{what}; the leader's file may have the same damage")),
        }
    }
}

/// Fill the copy at the other end of a connection, and have it follow. To be called where the engine of the group's leader is. Returns the new
/// copy's id once it follows; it votes when it has everything and there are enough of them (`members.rs`).
pub async fn give(
    client: &Client,
    group: &Arc<dyn Group>,
    executor: &Rc<dyn Executor>,
    chunks: &mut dyn Chunks,
) -> Result<CopyId> {
    send_snapshot(client, group, executor, chunks, &Transfer::default()).await
}

/// As [`give`], and reports its progress to `transfer`.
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
        // In this order: tables may have more than they need to, and not less.
        let mut hold = group.hold();
        let lent = Lent::take(client)?;
        if planted(Canary::HoldLate) {
            // The first one ends.
            hold.from = Arc::default();
            executor.sleep(2 * LOOK).await;
            hold = group.hold();
        }
        if !client.leads() {
            // The log may have gone on with what the tables of a later opening have.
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
    Err(Error::Busy { queue: "the leader writes faster than a new copy can", limit: 0 })
}

fn failed(error: std::io::Error) -> Error {
    Error::io("fill", "a new copy", error)
}

fn out_of_turn() -> Error {
    Error::invalid("a new copy asks for something out of turn")
}

fn decode_request(bytes: &[u8]) -> Result<Request> {
    Request::decode(bytes).map_err(|damage| damage.in_file(Path::new("a new copy"), 0))
}

/// Answers requests until the receiver has all tables of the plan.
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
            // The damage matters more than a connection that has ended.
            let _ = chunks.send(answer.encode()).await;
            verified?;
            return Err(Error::invalid(format!(
                "table {id} of shard {shard} is sound here, and damaged at the new node"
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

/// Have the group agree that this copy follows. These were the members `before` its filling began.
async fn join(group: &dyn Group, executor: &dyn Executor, before: &Members, member: Member) -> Result<()> {
    let refused = |refused: Refused| Error::invalid(format!("the new copy cannot join: {refused}"));
    let too_late = || refused(Refused::Members { why: "its node has another one by now" });
    let place = loop {
        let status = group.status();
        match group.change(&status, joined(&status.members, before, &member).ok_or_else(too_late)?) {
            Ok(place) => break place,
            // Another change is under way, or the lead goes elsewhere, which the next attempt will tell.
            Err(Refused::Members { .. } | Refused::HandingOver | Refused::Full) => executor.sleep(LOOK).await,
            Err(gone @ Refused::NotLeading { .. }) => return Err(refused(gone)),
        }
    };
    loop {
        let is_agreed = group.status().agreed >= place.index;
        // Asked afterwards: under another leader, another entry may be agreed in that place.
        group.ask(place.term).await.map_err(refused)?;
        if is_agreed {
            return Ok(());
        }
        executor.sleep(LOOK).await;
    }
}

/// Keep the log until the copy has taken it up.
async fn follows(group: &dyn Group, executor: &dyn Executor, hold: &Hold, id: CopyId) -> Result<()> {
    for _ in 0..HELD.as_millis() / LOOK.as_millis() {
        let behind = group.status().behind;
        if behind.iter().any(|(copy, matched)| *copy == id && *matched >= hold.place.index && matched.0 > 0) {
            return Ok(());
        }
        executor.sleep(LOOK).await;
    }
    Err(Error::invalid(format!("copy {id} was filled, and does not follow")))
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

    /// A leader of which each look shows one more entry agreed. Its term is over once `deposed_at` is.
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

    /// Else the new node has a copy that is no member, and waits for ever.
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
