//! A cache of recently modified collections, so that the next operation on one need not reread its
//! pages.
//!
//! Guards: an operation gets a cached collection only if its key still has the value that the last
//! change wrote. Pages are always written together with that value, so none of them can be stale.

use corering_base::ids::{CommitTs, Expiry, Keyspace, Kind};

use super::edit::PAGE_BYTES;
use super::held::Held;

/// Maximum number of cached collections.
const KEPT_MAX: usize = 8;
/// Approximate memory per page, including index overhead.
const PAGE_TAKES: u64 = PAGE_BYTES as u64 + 256;

/// Identifies a collection cached by an operation that has not committed yet. The default
/// identifies none.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Ticket(u64);

/// A collection that an operation has open.
pub struct Opened {
    pub keyspace: Keyspace,
    pub key: Vec<u8>,
    pub kind: Kind,
    pub expiry: Expiry,
    /// The commit that wrote the matching value of the key: `CommitTs::MAX` for the current
    /// operation, zero if there is none.
    pub version: CommitTs,
    pub held: Held,
}

impl Opened {
    /// Creates an empty collection with `trees` trees.
    pub fn new(keyspace: Keyspace, key: &[u8], kind: Kind, trees: usize) -> Opened {
        let (expiry, version, held) = (Expiry::NEVER, CommitTs::ZERO, Held::new(trees));
        Opened { keyspace, key: key.to_vec(), kind, expiry, version, held }
    }

    pub fn is(&self, keyspace: Keyspace, key: &[u8]) -> bool {
        self.keyspace == keyspace && self.key == key
    }
}

struct Kept {
    opened: Opened,
    ticket: Ticket,
    /// The commit that wrote this state, once it is known.
    commit: Option<CommitTs>,
}

/// The cache of recently modified collections.
pub struct Recent {
    /// Most recent last.
    kept: Vec<Kept>,
    tickets: u64,
    /// The page limit for all cached collections together.
    pages_max: usize,
}

impl Recent {
    pub fn new(bytes_max: u64) -> Recent {
        Recent { kept: Vec::new(), tickets: 0, pages_max: (bytes_max / PAGE_TAKES) as usize }
    }

    /// Empties the cache. Returns the contents, because freeing them is slow.
    pub fn take_all(&mut self) -> impl Sized + use<> {
        std::mem::take(&mut self.kept)
    }

    /// Takes the key's collection if it matches the value written by commit `version`.
    pub fn take(&mut self, keyspace: Keyspace, key: &[u8], version: CommitTs) -> Option<Opened> {
        let at = self.kept.iter().position(|kept| kept.opened.is(keyspace, key))?;
        let Kept { opened, commit, .. } = self.kept.remove(at);
        (commit == Some(version)).then_some(opened)
    }

    /// Caches a collection after an operation. If the operation changed it, report the commit with
    /// the returned ticket.
    pub fn leave(&mut self, mut opened: Opened) -> Ticket {
        self.kept.retain(|kept| !kept.opened.is(opened.keyspace, &opened.key));
        opened.held.limit(self.pages_max);
        let commit = Some(opened.version).filter(|version| *version != CommitTs::MAX);
        let ticket = if commit.is_none() {
            self.tickets += 1;
            Ticket(self.tickets)
        } else {
            Ticket::default()
        };
        self.kept.push(Kept { opened, ticket, commit });
        let mut pages: usize = self.kept.iter().map(|kept| kept.opened.held.page_count()).sum();
        while self.kept.len() > KEPT_MAX || (pages > self.pages_max && self.kept.len() > 1) {
            pages -= self.kept.remove(0).opened.held.page_count();
        }
        ticket
    }

    /// Records the commit of the operation that got this ticket.
    pub fn committed(&mut self, ticket: Ticket, commit: CommitTs) {
        if let Some(kept) = self.kept.iter_mut().rev().find(|kept| kept.ticket == ticket) {
            kept.commit = Some(commit);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_is_given_only_as_its_commit_left_it() {
        let key = |n: u8| vec![n];
        let opened = |n: u8| Opened {
            keyspace: Keyspace::DEFAULT,
            key: key(n),
            kind: Kind::FIRST_COLLECTION,
            expiry: Expiry::NEVER,
            version: CommitTs::MAX,
            held: Held::new(1),
        };
        let mut recent = Recent::new(1 << 20);
        let take = |recent: &mut Recent, n, commit| recent.take(Keyspace::DEFAULT, &key(n), CommitTs(commit)).is_some();
        recent.leave(opened(1));
        assert!(!take(&mut recent, 1, 7), "it is not committed");
        let (first, second) = (recent.leave(opened(1)), recent.leave(opened(1)));
        recent.committed(first, CommitTs(7));
        assert!(!take(&mut recent, 1, 7), "a later operation replaced it");
        recent.committed(second, CommitTs(8));
        assert!(!take(&mut recent, 1, 8), "the previous take removed it");
        assert_eq!(recent.leave(Opened { version: CommitTs(5), ..opened(1) }), Ticket::default());
        assert!(take(&mut recent, 1, 5), "it was not changed");
        for n in 0..=KEPT_MAX as u8 {
            let ticket = recent.leave(opened(n));
            recent.committed(ticket, CommitTs(n.into()));
        }
        assert!(!take(&mut recent, 0, 0) && !take(&mut recent, 1, 2), "it was changed since, or is too old");
        assert!(take(&mut recent, 2, 2) && take(&mut recent, KEPT_MAX as u8, KEPT_MAX as u64));
    }
}
