//! Requests to a copy that leads its group: it may have been replaced without knowing it (docs/internals/copies.md).
//!
//! Guards: a request that was let in sees all that anybody was answered before it came. Nothing else checks that, so whoever takes
//! requests for a copy lets each one in before it runs.

use corering_base::canary::{Canary, planted};
use corering_base::pending::{Pending, pending};

use super::Client;
use crate::shard::entries::Entries;

impl Client {
    /// Whether the requests that came before this call may run at once. At a copy of a group that is so while it has its lease.
    #[inline]
    pub fn lets_in(&self) -> bool {
        self.entries().is_none_or(|entries| planted(Canary::AnswerWithoutLease) || entries.group.has_lease())
    }

    /// Ready when the requests that came before this call may run. Without a lease a majority is asked, which takes a round trip. Fails if
    /// this copy leads no more.
    pub fn let_in(&self) -> Pending<()> {
        let Some(entries) = self.entries().filter(|_| !self.lets_in()) else { return Pending::ready(Ok(())) };
        let (completer, answer) = pending(None);
        entries.confirm(completer);
        answer
    }

    /// Whether this is the engine of a copy that leads its group, as far as the copy was told.
    pub(crate) fn leads(&self) -> bool {
        self.entries().is_some_and(|entries| !entries.is_over())
    }

    #[inline]
    pub(crate) fn entries(&self) -> Option<&Entries> {
        self.shared.entries.as_deref()
    }
}
