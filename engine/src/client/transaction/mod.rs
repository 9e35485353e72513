//! Transactions over any keys, all or nothing (docs/transactions.md).
//!
//! Guards: what it reads is one state of the database, with all that was acknowledged before and nothing that a crash could take back;
//! what it writes stays here until the commit, which takes effect only if what it read still holds.

mod reads;
mod savepoints;
mod writes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Expiry, Keyspace, ShardId};
use corering_base::options::{BATCH_BYTES_MAX, Durability};
use corering_base::pending::Pending;
use corering_lsm::range::Range;
use corering_txn::lock::Guard;
use corering_txn::{TxError, TxLife, TxNumber};

use super::commit::{Attempted, Check};
use super::{Client, Snapshot, WriteOptions};
use crate::shard::tx::TxWrite;

/// Keys and ranges that a transaction may have read, so that its commit is quick.
const READS_MAX: usize = 1 << 20;
/// Of the keys read.
const READ_BYTES_MAX: usize = BATCH_BYTES_MAX;
/// With what savepoints remember. The trace that the commit leaves is a write, too.
const WRITE_BYTES_MAX: usize = BATCH_BYTES_MAX - 256;
const GUARDS_MAX: usize = 1000;
const SAVEPOINTS_MAX: usize = 10_000;

/// Which transactions it must look as if it had run alone among.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Isolation {
    /// All, in an order that agrees with real time.
    #[default]
    StrictSerializable,
    /// It reads one state, and nobody else wrote the keys that it writes since; two that read each other's keys may both commit.
    Snapshot,
}

/// How a transaction is begun.
#[derive(Clone, Debug)]
pub struct TransactionOptions {
    pub isolation: Isolation,
    /// `None`: the engine's. Over several shards a commit is always durable when it is answered.
    pub durability: Option<Durability>,
    /// Writes are refused. It waits for no other transaction, and none has it abort; its timeout ends it as any other.
    pub read_only: bool,
    /// It is ended when it was open for so long.
    pub timeout: Duration,
    /// How long its fate can be asked after it committed; zero: not at all, which saves a write.
    pub remember: Duration,
    /// The age of a transaction that is run again: the older one wins.
    pub again: Option<TxNumber>,
}

impl Default for TransactionOptions {
    fn default() -> TransactionOptions {
        TransactionOptions {
            isolation: Isolation::StrictSerializable,
            durability: None,
            read_only: false,
            timeout: Duration::from_secs(60),
            remember: Duration::from_secs(600),
            again: None,
        }
    }
}

/// Names a transaction for ever: until when its fate can be asked, at least, in milliseconds of the wall clock (48 bits), and 80 random bits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TransactionId(pub u128);

const RANDOM_BITS: u32 = 80;

impl TransactionId {
    fn new(until_ms: u64, random: impl Fn() -> u64) -> TransactionId {
        let random = u128::from(random()) << 64 | u128::from(random());
        let until = u128::from(until_ms.min((1 << (128 - RANDOM_BITS)) - 1));
        TransactionId(until << RANDOM_BITS | random >> (128 - RANDOM_BITS))
    }

    /// Before that, whoever finds no trace of it knows that it did not commit.
    pub fn until_ms(self) -> u64 {
        (self.0 >> RANDOM_BITS) as u64
    }
}

impl std::fmt::Display for TransactionId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// A place in a transaction to go back to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Savepoint(pub u64);

/// How much of what a transaction may have it has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Usage {
    pub write_bytes: u64,
    pub write_bytes_max: u64,
    pub reads: u64,
    pub reads_max: u64,
    pub age_ms: u64,
    pub age_ms_max: u64,
}

pub(super) type Key = (Keyspace, Vec<u8>);

/// See the module. Dropping it rolls it back.
pub struct Transaction {
    client: Client,
    id: TransactionId,
    life: Arc<TxLife>,
    options: TransactionOptions,
    begun_ms: u64,
    /// Taken at the first read.
    view: Option<Arc<Snapshot>>,
    /// The version of each key read; none: it had no value.
    reads: BTreeMap<Key, Option<CommitTs>>,
    scans: Vec<Range>,
    /// When the first value that a scan saw expires.
    expires: Expiry,
    writes: BTreeMap<Key, TxWrite>,
    /// Of the keys in `reads`.
    read_bytes: usize,
    write_bytes: usize,
    /// Each with what the writes after it, up to the next one, replaced first.
    savepoints: Vec<(Savepoint, Undo)>,
    /// Of all that they replaced.
    undo_bytes: usize,
    next_savepoint: u64,
    guards: Vec<Guard>,
    /// Keys that are kept until the end, and their shards.
    kept: BTreeSet<Key>,
    kept_at: BTreeSet<ShardId>,
    ended: Option<&'static str>,
}

impl Client {
    pub fn begin(&self, options: TransactionOptions) -> Result<Transaction> {
        self.check_open()?;
        if options.timeout.is_zero() {
            return Err(Error::invalid("a transaction's timeout is at least 1 ms"));
        }
        let remember_ms = options.remember.as_millis().try_into().unwrap_or(u64::MAX);
        let id = TransactionId::new(self.shared.clock.wall_ms().saturating_add(remember_ms), &self.shared.random);
        let begun_ms = self.now_ms();
        let deadline_ms = begun_ms.saturating_add(options.timeout.as_millis().try_into().unwrap_or(u64::MAX));
        let life = self.shared.transactions.begin(options.again, begun_ms, deadline_ms)?;
        Ok(Transaction {
            client: self.clone(),
            id,
            life,
            options,
            begun_ms,
            view: None,
            reads: BTreeMap::new(),
            scans: Vec::new(),
            expires: Expiry::NEVER,
            writes: BTreeMap::new(),
            read_bytes: 0,
            write_bytes: 0,
            savepoints: Vec::new(),
            undo_bytes: 0,
            next_savepoint: 1,
            guards: Vec::new(),
            kept: BTreeSet::new(),
            kept_at: BTreeSet::new(),
            ended: None,
        })
    }
}

impl Transaction {
    pub fn id(&self) -> TransactionId {
        self.id
    }

    /// What to give to the transaction that runs the same again.
    pub fn number(&self) -> TxNumber {
        self.life.number
    }

    /// The commit takes effect only if this token holds its lock at that moment.
    pub fn guard(&mut self, guard: Guard) -> Result<()> {
        self.check()?;
        corering_txn::lock::check_name(&guard.name)?;
        at_most("guards", self.guards.len() + 1, GUARDS_MAX)?;
        self.guards.push(guard);
        Ok(())
    }

    pub fn usage(&self) -> Usage {
        Usage {
            write_bytes: (self.write_bytes + self.undo_bytes) as u64,
            write_bytes_max: WRITE_BYTES_MAX as u64,
            reads: (self.reads.len() + self.scans.len()) as u64,
            reads_max: READS_MAX as u64,
            age_ms: self.age_ms(),
            age_ms_max: self.options.timeout.as_millis() as u64,
        }
    }

    /// Ends it. Answered with the commit (zero if it wrote nothing) once it is durable and visible everywhere; with a refusal if it did not
    /// happen; with an error that [`Error::may_have_committed`] if nobody knows before the next opening.
    pub fn commit(&mut self) -> Pending<CommitTs> {
        if let Err(error) = self.check() {
            return Pending::ready(Err(error));
        }
        self.ended = Some(COMMITTED);
        if self.writes.is_empty() && self.kept.is_empty() && self.guards.is_empty() {
            // It saw one state; nothing can have changed that.
            self.client.shared.transactions.ended(self.life.number, Ok(()));
            self.let_go();
            return Pending::ready(Ok(CommitTs::ZERO));
        }
        let guards = std::mem::take(&mut self.guards);
        let mut writes = std::mem::take(&mut self.writes);
        if !writes.is_empty() && !self.options.remember.is_zero() {
            self.client.remember(self.id, self.options.remember, &mut writes);
        }
        let attempted = Attempted {
            check: Check {
                isolation: self.options.isolation,
                view: self.view.take(),
                reads: std::mem::take(&mut self.reads),
                scans: std::mem::take(&mut self.scans),
                expires: self.expires,
                kept: std::mem::take(&mut self.kept),
                life: Arc::clone(&self.life),
            },
            writes,
            places: std::mem::take(&mut self.kept_at),
        };
        self.client.commit(
            attempted,
            guards,
            WriteOptions { durability: self.options.durability, ..Default::default() },
        )
    }

    /// Ends it; nothing was done.
    pub fn rollback(&mut self) -> Result<()> {
        if let Some(how) = self.ended {
            return Err(Error::Tx(TxError::Ended { how }));
        }
        self.end("it was rolled back");
        self.client.shared.transactions.rolled_back(self.life.number);
        Ok(())
    }

    /// As every other call does first: an error if it has ended, or has to.
    pub fn check_open(&mut self) -> Result<()> {
        self.check()
    }

    pub fn is_open(&self) -> bool {
        self.ended.is_none()
    }

    /// Whether its commit was asked for; what came of it, that call's answer says.
    pub fn was_committed(&self) -> bool {
        self.ended == Some(COMMITTED)
    }

    // -- within

    fn end(&mut self, how: &'static str) {
        self.ended = Some(how);
        self.view = None;
        self.reads.clear();
        self.writes.clear();
        self.savepoints.clear();
        self.let_go();
    }

    /// Keys that were kept are free.
    fn let_go(&mut self) {
        // What still waits in an inbox keeps nothing from now on, so that nothing has to stand in line behind it: a full inbox may have
        // to wait for this very thread.
        self.life.end();
        for shard in std::mem::take(&mut self.kept_at) {
            self.client.shared.shards[shard.index()].with_core(|core| core.end_key_locks(self.life.number));
        }
    }

    fn age_ms(&self) -> u64 {
        self.client.now_ms().saturating_sub(self.begun_ms)
    }

    fn check(&mut self) -> Result<()> {
        self.client.check_open()?;
        if let Some(how) = self.ended {
            return Err(Error::Tx(TxError::Ended { how }));
        }
        let (age_ms, max_ms) = (self.age_ms(), self.options.timeout.as_millis() as u64);
        let refusal = if self.life.is_wounded() {
            TxError::Wounded
        } else if age_ms > max_ms {
            TxError::TooOld { age_ms, max_ms }
        } else {
            return Ok(());
        };
        let how = if refusal == TxError::Wounded { "an older one needed its keys" } else { "it was open for too long" };
        Err(self.abort(refusal, how))
    }

    /// End it with a refusal.
    fn abort(&mut self, refusal: TxError, how: &'static str) -> Error {
        self.end(how);
        let error = Error::Tx(refusal);
        self.client.shared.transactions.ended(self.life.number, Err(&error));
        error
    }
}

/// How a transaction ended whose commit was asked for.
const COMMITTED: &str = "it was committed";

/// What to go back to: what each key was to have before; `None`, nothing.
type Undo = BTreeMap<Key, Option<TxWrite>>;

fn at_most(what: &'static str, used: usize, max: usize) -> Result<()> {
    if used <= max {
        return Ok(());
    }
    Err(Error::Tx(TxError::TooLarge { what, used: used as u64, max: max as u64 }))
}

impl Drop for Transaction {
    fn drop(&mut self) {
        let _ = self.rollback();
    }
}
