//! Collections that were changed last, for the steps that change them next: their pages need not be read again.
//!
//! Guards: a step is given one only if its key still has the value that the change left. All pages of a collection are written together with that, so
//! that none of them can be another.

use corering_base::ids::{CommitTs, Expiry, Keyspace, Kind};

use super::edit::PAGE_BYTES;
use super::held::Held;

/// So many are kept.
const KEPT_MAX: usize = 8;
/// Bytes that a page takes in memory, about, with what finds it.
const PAGE_TAKES: u64 = PAGE_BYTES as u64 + 256;

/// Names a collection that was left by a step which has not been committed yet. The default one names none.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Ticket(u64);

/// A collection as a step has it.
pub struct Opened {
    pub keyspace: Keyspace,
    pub key: Vec<u8>,
    pub kind: Kind,
    pub expiry: Expiry,
    /// The commit that wrote the key's value which it is like; `CommitTs::MAX` for one of the step itself, zero if there is none.
    pub version: CommitTs,
    pub held: Held,
}

impl Opened {
    /// A new collection of so many trees, without entries.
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
    /// The commit that left it so, once there is one.
    commit: Option<CommitTs>,
}

/// See the module.
pub struct Recent {
    /// The latest last.
    kept: Vec<Kept>,
    tickets: u64,
    /// Of all of them.
    pages_max: usize,
}

impl Recent {
    pub fn new(bytes_max: u64) -> Recent {
        Recent { kept: Vec::new(), tickets: 0, pages_max: (bytes_max / PAGE_TAKES) as usize }
    }

    /// Forgets them all. Gives them, because to free their memory takes a while.
    pub fn take_all(&mut self) -> impl Sized + use<> {
        std::mem::take(&mut self.kept)
    }

    /// The collection of this key, whose value was written by the commit `version`.
    pub fn take(&mut self, keyspace: Keyspace, key: &[u8], version: CommitTs) -> Option<Opened> {
        let at = self.kept.iter().position(|kept| kept.opened.is(keyspace, key))?;
        let Kept { opened, commit, .. } = self.kept.remove(at);
        (commit == Some(version)).then_some(opened)
    }

    /// A step leaves it like this. If the step changed it, its commit is to be told by the ticket.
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

    /// The step that left it was committed.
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
        assert!(!take(&mut recent, 1, 7), "nobody has committed it");
        let (first, second) = (recent.leave(opened(1)), recent.leave(opened(1)));
        recent.committed(first, CommitTs(7));
        assert!(!take(&mut recent, 1, 7), "another step came behind");
        recent.committed(second, CommitTs(8));
        assert!(!take(&mut recent, 1, 8), "it was asked for, and is gone");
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
