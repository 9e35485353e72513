//! What copies say to each other.

use super::Entry;
use crate::{Index, Place, Term};

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Message {
    /// "Would you vote for me in this term?" Nobody is bound by question or answer.
    Canvass { term: Term, last: Place },
    /// "Vote for me." `ordered`: the leader itself has told this copy to stand.
    Stand { term: Term, last: Place, ordered: bool },
    /// "I would", to a canvass for this term.
    Would { term: Term },
    /// "I do", in this term.
    Vote { term: Term },
    /// "You are behind: there was this term."
    Behind { term: Term },
    /// "I lead. Do you follow?" `asked` numbers the question, by the leader's clock. Some copy may lack what comes behind `needed`.
    Beat { term: Term, asked: u64, agreed: Index, needed: Index },
    /// "I follow", to that question. The sender grants no vote for `silence` nanoseconds; zero: not reported.
    Follow { term: Term, asked: u64, silence: u64 },
    /// Entries that come behind `before`, none to ask whether that is there.
    Append { term: Term, before: Place, agreed: Index, entries: Vec<Entry> },
    /// "My log is yours up to here, durably."
    Have { term: Term, through: Index },
    /// "I lack what comes before `refused`." `hint`: the last entry that may be common to both.
    Lack { term: Term, refused: Index, hint: Place },
    /// "What you lack is gone: my log begins behind `before`."
    Gone { term: Term, before: Place },
    /// "Stand at once": the leader hands over.
    TakeOver { term: Term },
}
