//! A cache of recently modified collections, so that the next operation on one need not reread its
//! pages.
//!
//! Guards: an operation gets a cached collection only if its key still has the value that the last
//! change wrote. Pages are always written together with that value, so none of them can be stale.

use corering_base::ids::{CommitTs, Expiry, Keyspace, Kind};

use super::edit::PAGE_BYTES;
use super::working_copy::WorkingCopy;

/// Maximum number of cached collections.
const CACHED_MAX: usize = 8;
/// Approximate memory per page, including index overhead.
const PAGE_MEMORY_BYTES: u64 = PAGE_BYTES as u64 + 256;

/// Identifies a collection cached by an operation that has not committed yet. The default
/// identifies none.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CacheTicket(u64);

/// A collection that an operation has open.
pub struct OpenCollection {
    pub keyspace: Keyspace,
    pub key: Vec<u8>,
    pub kind: Kind,
    pub expiry: Expiry,
    /// The commit that wrote the matching value of the key: `CommitTs::MAX` for the current
    /// operation, zero if there is none.
    pub version: CommitTs,
    pub working_copy: WorkingCopy,
}

impl OpenCollection {
    /// Creates an empty collection with `trees` trees.
    pub fn new(keyspace: Keyspace, key: &[u8], kind: Kind, trees: usize) -> OpenCollection {
        let (expiry, version, working_copy) = (Expiry::NEVER, CommitTs::ZERO, WorkingCopy::new(trees));
        OpenCollection { keyspace, key: key.to_vec(), kind, expiry, version, working_copy }
    }

    pub fn has_key(&self, keyspace: Keyspace, key: &[u8]) -> bool {
        self.keyspace == keyspace && self.key == key
    }
}

struct CacheEntry {
    collection: OpenCollection,
    ticket: CacheTicket,
    /// The commit that wrote this state, once it is known.
    commit: Option<CommitTs>,
}

/// The cache of recently modified collections.
pub struct CollectionCache {
    /// Most recent last.
    entries: Vec<CacheEntry>,
    tickets: u64,
    /// The page limit for all cached collections together.
    pages_max: usize,
}

impl CollectionCache {
    pub fn new(bytes_max: u64) -> CollectionCache {
        CollectionCache { entries: Vec::new(), tickets: 0, pages_max: (bytes_max / PAGE_MEMORY_BYTES) as usize }
    }

    /// Empties the cache. Returns the contents, because freeing them is slow.
    pub fn take_all(&mut self) -> impl Sized + use<> {
        std::mem::take(&mut self.entries)
    }

    /// Takes the key's collection if it matches the value written by commit `version`.
    pub fn take(&mut self, keyspace: Keyspace, key: &[u8], version: CommitTs) -> Option<OpenCollection> {
        let at = self.entries.iter().position(|entry| entry.collection.has_key(keyspace, key))?;
        let CacheEntry { collection, commit, .. } = self.entries.remove(at);
        (commit == Some(version)).then_some(collection)
    }

    /// Caches a collection after an operation. If the operation changed it, report the commit with
    /// the returned ticket.
    pub fn insert(&mut self, mut collection: OpenCollection) -> CacheTicket {
        self.entries.retain(|entry| !entry.collection.has_key(collection.keyspace, &collection.key));
        collection.working_copy.limit(self.pages_max);
        let commit = Some(collection.version).filter(|version| *version != CommitTs::MAX);
        let ticket = if commit.is_none() {
            self.tickets += 1;
            CacheTicket(self.tickets)
        } else {
            CacheTicket::default()
        };
        self.entries.push(CacheEntry { collection, ticket, commit });
        let mut pages: usize = self.entries.iter().map(|entry| entry.collection.working_copy.page_count()).sum();
        while self.entries.len() > CACHED_MAX || (pages > self.pages_max && self.entries.len() > 1) {
            pages -= self.entries.remove(0).collection.working_copy.page_count();
        }
        ticket
    }

    /// Records the commit of the operation that got this ticket.
    #[inline]
    pub fn set_committed(&mut self, ticket: CacheTicket, commit: CommitTs) {
        if let Some(entry) = self.entries.iter_mut().rev().find(|entry| entry.ticket == ticket) {
            entry.commit = Some(commit);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_collection_is_returned_only_for_the_commit_that_wrote_it() {
        let key = |n: u8| vec![n];
        let collection = |n: u8| OpenCollection {
            keyspace: Keyspace::DEFAULT,
            key: key(n),
            kind: Kind::FIRST_COLLECTION,
            expiry: Expiry::NEVER,
            version: CommitTs::MAX,
            working_copy: WorkingCopy::new(1),
        };
        let mut recent = CollectionCache::new(1 << 20);
        let take = |recent: &mut CollectionCache, n, commit| {
            recent.take(Keyspace::DEFAULT, &key(n), CommitTs(commit)).is_some()
        };
        recent.insert(collection(1));
        assert!(!take(&mut recent, 1, 7), "it is not committed");
        let (first, second) = (recent.insert(collection(1)), recent.insert(collection(1)));
        recent.set_committed(first, CommitTs(7));
        assert!(!take(&mut recent, 1, 7), "a later operation replaced it");
        recent.set_committed(second, CommitTs(8));
        assert!(!take(&mut recent, 1, 8), "the previous take removed it");
        assert_eq!(recent.insert(OpenCollection { version: CommitTs(5), ..collection(1) }), CacheTicket::default());
        assert!(take(&mut recent, 1, 5), "it was not changed");
        for n in 0..=CACHED_MAX as u8 {
            let ticket = recent.insert(collection(n));
            recent.set_committed(ticket, CommitTs(n.into()));
        }
        assert!(!take(&mut recent, 0, 0) && !take(&mut recent, 1, 2), "it was changed since, or is too old");
        assert!(take(&mut recent, 2, 2) && take(&mut recent, CACHED_MAX as u8, CACHED_MAX as u64));
    }
}
