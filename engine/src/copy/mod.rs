//! A database in several copies: one leads and serves, the others follow and are ready to take over (docs/internals/copies.md).
//!
//! Guards: what is answered is agreed, so every later leader has it; a copy's tables and the memory of those that follow hold nothing else.
//! Crash leaves: tables, and the group's log with what they lack. Opening a copy puts the two together.
//! Does not: agree (`consensus/`), or know how nodes reach each other.
//!
//! A copy that follows is an opening that has not ended: its shards take one cut after the other, as they would replay a log. So a take-over is the end
//! of an opening, by the same steps as after a crash.

mod alone;
mod fill;
mod follow;
mod lead;
mod members;

use std::collections::VecDeque;
use std::sync::Arc;

pub use alone::alone;
pub use fill::{Filled, fill, give, has_copy};
pub use follow::{Copy, Taken};
pub use lead::Lead;
pub use members::Voting;

use crate::consensus::Index;
use crate::engine::Engine;
use crate::error::Result;
use crate::ids::CommitTs;
use crate::open::following::make_copy;
use crate::options::Options;
use crate::runtime::Host;

/// Make the database of a host, which is closed, the first copy of a group; an empty one is created if there is none. All copies of a group
/// begin with the same content.
pub async fn found(host: &Arc<dyn Host>, options: Options) -> Result<()> {
    // Its tables have everything then.
    Engine::open_on(Arc::clone(host), options).await?.close_async().await?;
    make_copy(host)
}

/// Cuts that tables may lack, oldest first: the last entry of each, and its end.
#[derive(Default)]
struct Unsaved(VecDeque<(Index, CommitTs)>);

impl Unsaved {
    fn push(&mut self, last: Index, through: CommitTs) {
        self.0.push_back((last, through));
    }

    /// Tables have every commit up to this one: up to which entry the group's log is not needed here any more.
    fn saved(&mut self, in_tables: CommitTs) -> Option<Index> {
        let count = self.0.iter().take_while(|(_, through)| *through <= in_tables).count();
        self.0.drain(..count).next_back().map(|(last, _)| last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_go_once_tables_have_the_whole_cut() {
        let mut unsaved = Unsaved::default();
        for (last, through) in [(3, 10), (4, 20), (9, 30)] {
            unsaved.push(Index(last), CommitTs(through));
        }
        assert_eq!(unsaved.saved(CommitTs(9)), None);
        assert_eq!(unsaved.saved(CommitTs(20)), Some(Index(4)));
        assert_eq!(unsaved.saved(CommitTs(29)), None);
        assert_eq!(unsaved.saved(CommitTs::MAX), Some(Index(9)));
    }
}
