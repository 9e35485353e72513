//! Agreement of several copies on one order of entries, of which this room knows only the bytes.
//!
//! Guards: an entry that is *agreed* is durable on a majority of the copies that vote, and stays: every later leader has it, at the same place.
//! Crash leaves: any part of what was not agreed. It is kept, and shown only once a leader has agreed on it.
//! Leaves to `copy/`: what an entry holds, how a leader makes entries of its shards' work, and how a copy applies them.
//!
//! [`Group`] is the contract. The words:
//!
//! - **copy**: all data of a group on one node. **Group**: the copies that share one log of entries.
//! - **term**: the number of a lead. It only grows, and each term has one leader at most.
//! - **index**: an entry's place in the log. Term and index together are a [`Place`], and equal places hold equal bytes.
//! - **agreed**: durable on a majority. What is agreed is answered to clients, and nothing else is.
//! - **fell**: a leader lost its lead before its entry was agreed, and another entry was agreed on in its place.
//!
//! ```text
//!            propose            a majority has it         this disk has it, too
//!    cut ------------> written ------------------> Agreed ------------------> Entry ---> tables
//!                         |
//!                         +-- another copy leads: LeadsNoMore --> Entry again (it was agreed after all) or Fell
//! ```

#![deny(unsafe_code)]

pub mod format;
mod lease;
mod node;
pub mod protocol;
mod pulse;
mod replay;
mod shelf;
mod spares;
pub mod store;
mod teller;
mod time;

use std::fmt;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_base::error::Error;
use corering_runtime::peers::NodeId;
use corering_runtime::{Clock, Executor, LocalFuture};

pub use self::node::{Node, NodeOptions};
pub use self::store::Founding;
pub use self::time::OFF_MS_MAX;

/// The number of a lead.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Term(pub u64);

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// An entry's place in the log. The first entry has index 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Index(pub u64);

impl Index {
    /// Before the first entry.
    pub const ZERO: Index = Index(0);

    #[must_use]
    pub fn next(self) -> Index {
        Index(self.0 + 1)
    }
}

impl fmt::Display for Index {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Names an entry: no two entries of a group have the same place and different bytes. The order is that of logs: the later term is ahead.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Place {
    pub term: Term,
    pub index: Index,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.term, self.index)
    }
}

/// A copy, for ever: the number is drawn when the copy is made, and used once. A directory that was emptied, copied or put back from a
/// backup is another copy.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct CopyId(pub u64);

impl fmt::Display for CopyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A copy of the group as the others know it.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Member {
    pub id: CopyId,
    /// Where frames reach it.
    pub node: NodeId,
    /// Whether it counts for majorities and may lead. Others only follow.
    pub votes: bool,
    /// What the cluster keeps beside it: addresses, keys.
    pub about: Arc<[u8]>,
}

/// The copies of a group, in the order of their ids.
pub type Members = Vec<Member>;

/// The longest entry. With what goes with it, it fits into one frame.
pub const ENTRY_LEN_MAX: usize = 15 << 20;

/// What became of the group, in the order in which it happened.
#[derive(Clone, Debug)]
pub enum Event {
    /// Agreed, and durable in this copy's log: it may go into tables. Entries come in the order of the log, on leader and followers alike; the
    /// leader gets back the bytes that it proposed. Indexes may leave gaps, since the group's own entries have places, too.
    Entry { place: Place, bytes: Arc<[u8]> },
    /// Only at the leader: a majority has everything up to here, so clients may be answered. The leader's own disk may not have it yet:
    /// [`Event::Entry`] says when it does.
    Agreed { through: Index },
    /// This node leads from now on. Every entry of earlier terms came before this event, and none will come any more: the state is whole.
    Leads { term: Term },
    /// This node leads no more. What it proposed and was not told as agreed is undecided: memory that holds it must go, and its clients are
    /// told neither that it happened nor that it did not, until [`Event::Entry`] or [`Event::Fell`] comes.
    LeadsNoMore { term: Term },
    /// The leader that this copy follows now; `None`: it has lost it.
    Follows { term: Term, leader: Option<CopyId> },
    /// Of what this node proposed in `term`, the entries from this index on were not agreed, and never will be.
    Fell { term: Term, from: Index },
    /// The members from now on, agreed.
    Members { place: Place, members: Members },
    /// This copy needs entries that the leader has [let go](Group::let_go). It has to be filled from tables. Told at the leader, and at that copy.
    /// A copy that has lost entries which it acknowledged, or may have, is told so once it hears a leader.
    NeedsFilling { copy: CopyId },
    /// This copy's disk failed, or what it holds is damaged. It takes part in nothing any more.
    Failed { error: Error },
}

/// Why a call was refused. Nothing has happened.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Refused {
    /// This node does not lead in that term. `leader`: who does, as far as is known.
    NotLeading { leader: Option<CopyId> },
    /// Too much is under way that is not agreed. [`Group::turn`] says when there is room.
    Full,
    /// The lead is being handed over.
    HandingOver,
    /// Such members cannot be, or not now.
    Members { why: &'static str },
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refused::NotLeading { leader: Some(leader) } => write!(f, "copy {leader} leads"),
            Refused::NotLeading { leader: None } => f.write_str("this node does not lead"),
            Refused::Full => f.write_str("too many entries wait to be agreed on"),
            Refused::HandingOver => f.write_str("the lead is being handed over"),
            Refused::Members { why } => f.write_str(why),
        }
    }
}

impl std::error::Error for Refused {}

/// A look at the group from this copy, for status pages and metrics. Nothing may be decided by it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Status {
    pub id: CopyId,
    pub term: Term,
    pub leader: Option<CopyId>,
    pub members: Members,
    /// The first entry that is still there, and the last.
    pub log: (Index, Index),
    /// Up to here this copy's log is durable.
    pub durable: Index,
    /// Up to here this copy knows that a majority has it.
    pub agreed: Index,
    /// Only at the leader: up to where each copy's log agrees with this one, durably.
    pub behind: Vec<(CopyId, Index)>,
    /// Only at the leader: for how long nothing was heard of each copy.
    pub silent: Vec<(CopyId, Duration)>,
}

impl Status {
    /// The log in memory begins behind this entry.
    pub fn before(&self) -> Index {
        Index(self.log.0.0.saturating_sub(1))
    }
}

/// The group's log from one place on, which this copy keeps as long as this value lives, for a copy that is being filled. If that takes too
/// much room the entries go nevertheless, as [`Group::oldest`] tells.
#[derive(Clone, Debug)]
pub struct Hold {
    /// This copy's tables have every entry up to here.
    pub place: Place,
    /// The members as of there.
    pub members: Members,
    /// Kept by this.
    pub from: Arc<Index>,
}

/// Agreed entries that follow each other, and the index of the last. The group's own are left out, and count for the index.
pub type Agreed = (Vec<Arc<[u8]>>, Index);

/// This node's part in its group. The calls may be made from any thread, take a lock for microseconds and never wait for a disk or a network.
///
/// Terms are passed in so that nobody acts for a lead that is over: whoever was told [`Event::Leads`] passes that term, and is refused as soon
/// as it has ended, also if this node leads again by then.
pub trait Group: Send + Sync {
    /// Give the next entry its place, at the leader. It is sent to the others while it is written here. Entries get their places in the order
    /// of these calls, so the caller holds whatever says what comes first. An entry has at least one byte and at most [`ENTRY_LEN_MAX`].
    fn propose(&self, term: Term, entry: Arc<[u8]>) -> Result<Place, Refused>;

    /// Ready when the next entry is best made: this node leads in that term, and no entry of its own waits for its disk. So an entry takes along
    /// all that came while the one before was written. Refused once the term is over.
    fn turn(&self, term: Term) -> LocalFuture<'static, Result<(), Refused>>;

    /// What happens next, for a copy that has applied everything up to `applied`: the index of the last [`Event::Entry`] or [`Event::Members`] that
    /// it was told, or of what its tables hold. So a copy that has to forget its memory, as after [`Event::LeadsNoMore`], reads its tables back and
    /// is told all that they lack by asking from there. What was [let go](Group::let_go) does not come again. All other events come once.
    /// One task at a time may ask.
    fn next(&self, applied: Index) -> LocalFuture<'static, Event>;

    /// Whether no other copy can have led, and answered anything, before the call. This is the leader's lease: what this copy has from now on
    /// is new enough for every request that came before.
    fn may_answer(&self, term: Term) -> bool;

    /// The same without a lease, by a round trip: ready when a majority has said, after this call, that this node still led. For when
    /// [`Group::may_answer`] says no though this node leads: just after an election, during a hand-over, and with leases turned off.
    fn ask(&self, term: Term) -> LocalFuture<'static, Result<(), Refused>>;

    /// Entries up to here are in tables and in nobody's way any more. Their files go once no copy that is near needs them.
    fn let_go(&self, through: Index);

    /// Entries behind this one are still there, in memory or in files.
    fn oldest(&self) -> Index {
        self.status().before()
    }

    /// The next agreed entries behind `after`, about a megabyte of them. `None`: they are gone, or there are none.
    fn read(&self, _executor: &Rc<dyn Executor>, _after: Index) -> LocalFuture<'static, Option<Agreed>> {
        Box::pin(std::future::ready(None))
    }

    /// This machine's clock with the time of day of the group; `None`: the group has none but this machine's.
    fn clock(&self) -> Option<Arc<dyn Clock>> {
        None
    }

    /// Keep the log as it is now, from its first entry on.
    fn hold(&self) -> Hold;

    /// Give the lead to that copy, or to the one that is best prepared. Answers under the lease stop at once; [`Event::LeadsNoMore`] says that it
    /// worked, or that nobody took it within an election's time: then whoever can is elected.
    fn hand_over(&self, term: Term, to: Option<CopyId>) -> Result<(), Refused>;

    /// Have these members from now on, all in one step. [`Event::Members`] says when it is so. One change at a time.
    /// Refused unless term and members are still those that were `seen`: it would undo a change that came in between.
    fn change(&self, seen: &Status, members: Members) -> Result<Place, Refused>;

    /// See [`Status`].
    fn status(&self) -> Status;
}
