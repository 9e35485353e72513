//! Fills a new copy while the leader serves: with the leader's tables, and with the place in the group's log from which it goes on.
//!
//! Guards: the leader's log has everything behind that place when the new copy begins to follow, or another round is made. A copy counts as one
//! once all of it is durable.
//! Each table is checked by its checksum as it comes, and then block by block as the disk gives it back.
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
//! | before or among the tables | the mark `restoring`, shards, some tables | nothing opens it; it is cleared and filled from the beginning |
//! | once the root record is saved | the same, and a root record | the same |
//! | once `member` is saved | a whole copy that still has the mark | the same |
//! | once the mark is removed | a copy ([`has_copy`]) | it is opened, and follows |
//! | at the new copy, behind "that was all" | a member without a vote, maybe late | the next attempt replaces it, and is not replaced by it |
//! | at the leader, at any time | a connection that ends | the new copy asks the next leader, from the beginning |

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::members::joined;
use crate::backup::{Carrier, Lent, Received, forget_mark};
use crate::canary::{Canary, planted};
use crate::client::Client;
use crate::consensus::{CopyId, Founding, Group, Hold, Member, Members, Place, Refused};
use crate::error::{Error, Result};
use crate::format::fill::{Answer, Plan, Request};
use crate::layout::{MEMBER_FILE, RESTORING_FILE};
use crate::mirror::MirrorFile;
use crate::runtime::chunks::{CHUNK_LEN_MAX, Chunks};
use crate::runtime::{Executor, Host};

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
    let root = host.fs().root();
    let failed = |error| Error::io("fill", &root, error);
    let damaged = |damage: crate::format::damage::Damage| damage.in_file(&root, 0);
    let mut received = Received::begin(host, executor).await?;
    let id = me.id;
    chunks.send(Request::Fill(me).encode()).await.map_err(failed)?;
    let mut plan = None;
    loop {
        let answer = Answer::decode(&chunks.receive().await.map_err(failed)?).map_err(damaged)?;
        let len = match (answer, plan) {
            (Answer::Plan { len }, _) => len,
            (Answer::Whole, Some(Plan { place, members, image })) => {
                let lock = received.finish(&image).await?;
                return Ok(Filled { host: Arc::clone(host), id, place, members, _lock: lock });
            }
            (Answer::Whole, None) => return Err(Error::invalid("the leader sends no plan")),
        };
        let mut bytes = Vec::new();
        while (bytes.len() as u64) < len {
            bytes.extend(chunks.receive().await.map_err(failed)?);
        }
        let next = Plan::decode(&bytes).map_err(damaged)?;
        received.plan(&next.image).await?;
        for table in next.image.tables() {
            if !received.has(&table) {
                let request = Request::Table { shard: table.shard, id: table.meta.id };
                chunks.send(request.encode()).await.map_err(failed)?;
                received.receive(table, chunks).await?;
            }
        }
        chunks.send(Request::Whole.encode()).await.map_err(failed)?;
        plan = Some(next);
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
    let mut carrier = Carrier::new(Rc::clone(executor), client.clock());
    let Request::Fill(member) = request(chunks).await? else { return Err(out_of_turn()) };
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
        loop {
            match request(chunks).await? {
                Request::Table { shard, id } => lent.send(&carrier, shard, id, chunks).await?,
                Request::Whole => break,
                Request::Fill(_) => return Err(out_of_turn()),
            }
        }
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

async fn request(chunks: &mut dyn Chunks) -> Result<Request> {
    let bytes = chunks.receive().await.map_err(failed)?;
    Request::decode(&bytes).map_err(|damage| damage.in_file(Path::new("a new copy"), 0))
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

    use super::*;
    use crate::consensus::{Event, Index, Status, Term};
    use crate::runtime::LocalFuture;
    use crate::runtime::peers::NodeId;
    use crate::runtime::sim::Sim;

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
