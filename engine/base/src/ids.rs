//! Newtypes for identifiers, positions and timestamps. Each has only the arithmetic that is
//! meaningful for it.

use std::fmt;

use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Identifies a shard: one core's partition of the data. Shards are numbered from zero.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct ShardId(pub u16);

impl ShardId {
    /// Returns the shard's index in a per-shard slice.
    pub fn index(self) -> usize {
        usize::from(self.0)
    }
}

impl fmt::Display for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// A log sequence number: a byte position in one shard's write-ahead log. It increases
/// monotonically across all segments and epochs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Lsn(pub u64);

impl Lsn {
    /// The start of a log.
    pub const ZERO: Lsn = Lsn(0);
    /// An upper bound that no log reaches: it would take fifteen years at 10 GB/s. Decoders reject
    /// larger positions, so that sums of positions read from disk cannot overflow.
    pub const LIMIT: Lsn = Lsn(1 << 62);

    /// Returns the position `bytes` later. Panics on overflow.
    #[must_use]
    #[inline]
    pub fn advance(self, bytes: u64) -> Lsn {
        Lsn(self.0.checked_add(bytes).expect("a log holds less than 2^64 bytes"))
    }

    /// Returns the number of bytes from `earlier` to this position. Panics if `earlier` is later.
    #[inline]
    pub fn bytes_since(self, earlier: Lsn) -> u64 {
        self.0.checked_sub(earlier.0).expect("the earlier LSN is not after the later one")
    }
}

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// A commit number: a logical timestamp that orders the commits of all shards. It is also the
/// version of the values that the commit wrote.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct CommitTs(pub u64);

impl CommitTs {
    /// Precedes every commit.
    pub const ZERO: CommitTs = CommitTs(0);
    /// Follows every commit.
    pub const MAX: CommitTs = CommitTs(u64::MAX);
}

impl fmt::Display for CommitTs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Identifies a session, which owns locks. It is chosen at random when the session is created.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SessionId(pub u64);

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The fencing token of a lock grant. It is larger than the tokens of all earlier grants, because
/// it is the number of the commit that recorded the grant.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct FencingToken(pub u64);

impl fmt::Display for FencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Counts how often a database was opened for writing. All written data carries the epoch that
/// wrote it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Epoch(pub u64);

impl Epoch {
    /// Returns the following epoch.
    #[must_use]
    pub fn next(self) -> Epoch {
        Epoch(self.0 + 1)
    }
}

/// A position on the hash ring.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Token(pub u64);

/// A namespace of keys. Keyspaces `0..=15` are the databases that Redis clients see. Those from
/// `0xff00` on are internal to the engine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Keyspace(pub u16);

impl Keyspace {
    /// Keyspace 0.
    pub const DEFAULT: Keyspace = Keyspace(0);
    /// Named keyspaces get their numbers from here up, starting with the highest.
    pub const FIRST_NAMED: Keyspace = Keyspace(0x8000);
    /// The keyspaces in which the daemon keeps its own data. No name is assigned to them.
    pub const OF_DAEMON: [Keyspace; 2] = [Keyspace(0xfe00), Keyspace(0xfe01)];
    /// The first keyspace that is reserved for the engine.
    pub const FIRST_INTERNAL: Keyspace = Keyspace(0xff00);

    /// Hashes a key of this keyspace for in-memory hash tables. A secret seed prevents hash
    /// flooding.
    #[inline]
    pub fn hash(self, key: &[u8], seed: u64) -> u64 {
        xxh3_64_with_seed(key, seed.wrapping_add(u64::from(self.0) << 32))
    }
}

/// The type tag of a value. The engine stores and returns it; its meaning is up to the application.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Kind(pub u8);

impl Kind {
    /// Plain bytes: the values of C and Python programs, and Redis strings.
    pub const BYTES: Kind = Kind(0);
    /// This kind and those above it are collections (`collection/`).
    pub const FIRST_COLLECTION: Kind = Kind(0x80);
    /// In an SSTable, stands for plain bytes that are in a value table. No read returns it.
    #[doc(hidden)]
    pub const REFERENCE: Kind = Kind(0xfe);
    /// Plain bytes that are stored in pieces (`collection/pieces.rs`). Reads return them as
    /// [`Kind::BYTES`], except for reads that are documented to return the stored form.
    pub const PIECES: Kind = Kind(0xff);
}

/// The wall-clock time at which a value expires, in milliseconds since the Unix epoch. Zero means
/// never.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Expiry(pub u64);

impl Expiry {
    /// The value does not expire.
    pub const NEVER: Expiry = Expiry(0);

    /// Returns an expiry at `unix_ms`. Zero is rounded up to 1, because it would mean never.
    pub fn at_ms(unix_ms: u64) -> Expiry {
        Expiry(unix_ms.max(1))
    }

    /// Returns whether this is [`Expiry::NEVER`].
    pub fn is_never(self) -> bool {
        self.0 == 0
    }

    /// Returns whether the expiry is at or before `now_unix_ms`.
    pub fn is_past(self, now_unix_ms: u64) -> bool {
        self.0 != 0 && self.0 <= now_unix_ms
    }

    /// Returns the time in Unix milliseconds, or `None` for [`Expiry::NEVER`].
    pub fn unix_ms(self) -> Option<u64> {
        (self.0 != 0).then_some(self.0)
    }
}
