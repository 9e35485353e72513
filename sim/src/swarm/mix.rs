//! The swarm configuration that a seed selects: the machine, limits, operations, faults and ways to
//! end an epoch.
//!
//! Enabling everything at once makes every path as rare as its rarest ingredient. Leaving most
//! things out makes a few paths common (Groce and others, "Swarm Testing", 2012).

use std::time::Duration;

use corering_engine::{Durability, MEMTABLE_BYTES_MIN, Options, SEGMENT_BYTES_MIN};
use corering_simulator::{Fault, FaultRow, FaultRule, Faults, Rng, SimConfig, When, faults};

/// A kind of client operation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Act {
    Put,
    PutExpiring,
    PutIf,
    Delete,
    Batch,
    /// A program: reads and writes two keys atomically.
    Run,
    /// A batch with keys on any shards.
    BatchOver,
    /// A program that reads and writes keys on any shards.
    RunOver,
    /// A transaction that reads, locks, scans and writes keys on any shards.
    Transact,
    /// A read-only transaction.
    ReadOver,
    /// Several writes in flight at once.
    Burst,
    Count,
    Get,
    GetMany,
    TakeView,
    ReadView,
    Scan,
    ScanView,
    Sync,
    Checkpoint,
    Compact,
    Pause,
    /// Creates a session, keeps one alive or ends one.
    Session,
    /// Acquires a lock or changes a hold.
    Lock,
    /// Writes with a fencing token, valid or stale.
    Guarded,
    /// Puts, deletes or reads an ephemeral key.
    Own,
    /// Creates a sequential key.
    Number,
    /// Watches a prefix, or consumes a watch's events.
    Watch,
}

impl Act {
    /// Whether the operation writes one of the client's own keys.
    pub fn writes(self) -> bool {
        match self {
            Act::Put | Act::PutExpiring | Act::PutIf | Act::Delete | Act::Batch | Act::Run => true,
            Act::BatchOver | Act::RunOver | Act::Transact | Act::Burst => true,
            Act::Count | Act::Get | Act::GetMany | Act::TakeView | Act::ReadView | Act::ReadOver => false,
            Act::Scan | Act::ScanView | Act::Sync => false,
            Act::Checkpoint | Act::Compact | Act::Pause => false,
            Act::Session | Act::Lock | Act::Guarded | Act::Own | Act::Number | Act::Watch => false,
        }
    }
}

const ACTS: [(Act, u64); 28] = [
    (Act::Put, 12),
    (Act::PutExpiring, 4),
    (Act::PutIf, 4),
    (Act::Delete, 5),
    (Act::Batch, 4),
    (Act::Run, 3),
    (Act::BatchOver, 4),
    (Act::RunOver, 4),
    (Act::Transact, 5),
    (Act::ReadOver, 2),
    (Act::Burst, 4),
    (Act::Count, 4),
    (Act::Get, 6),
    (Act::GetMany, 2),
    (Act::TakeView, 2),
    (Act::ReadView, 3),
    (Act::Scan, 2),
    (Act::ScanView, 2),
    (Act::Sync, 1),
    (Act::Checkpoint, 1),
    (Act::Compact, 1),
    (Act::Pause, 2),
    (Act::Session, 3),
    (Act::Lock, 12),
    (Act::Guarded, 5),
    (Act::Own, 8),
    (Act::Number, 3),
    (Act::Watch, 4),
];

/// How an epoch ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum End {
    /// The database is closed after all clients have finished.
    Close,
    /// The database is closed while clients are running.
    CloseAtWork,
    /// The process is killed without a close.
    Kill,
}

#[derive(Clone, Debug)]
pub struct Mix {
    pub machine: SimConfig,
    pub options: Options,
    /// Shard counts to open the database with.
    pub shard_counts: Vec<u16>,
    pub clients: usize,
    pub keys_per_client: usize,
    pub acts_per_client: u64,
    pub acts: Vec<(Act, u64)>,
    pub levels: Vec<Durability>,
    pub value_lens: Vec<usize>,
    /// The number of epochs, each ended by a crash or a close.
    pub lives: u64,
    /// Exclusive upper bound for the index of the operation at which an epoch crashes.
    pub death_within: u64,
    /// One in this many epochs has injected faults.
    pub faults_one_in: u64,
    /// One in this many epochs has a lost or misdirected write.
    pub lies_one_in: u64,
    /// One in this many epochs has a temporarily full disk.
    pub full_one_in: u64,
    pub ends: Vec<End>,
    /// For one in this many writes, the waiting thread helps to flush.
    pub help_one_in: u64,
    /// One in this many pauses moves the wall clock forward.
    pub jump_one_in: u64,
}

impl Mix {
    pub fn of_seed(seed: u64) -> Mix {
        let mut rng = Rng::stream(seed, "mix");
        let ms = Duration::from_millis;
        let levels = [Durability::Sync, Durability::None, Durability::Interval(ms(3)), Durability::Interval(ms(200))];
        let (one_count, counts) = (rng.between(1, 3) as u16, vec![1, 2, 3, 4]);
        Mix {
            machine: SimConfig { step_budget: 400_000, ..SimConfig::of_seed(seed) },
            options: Options {
                // The smallest size has one block for records after the header block.
                segment_bytes: *rng.pick(&[SEGMENT_BYTES_MIN, 16 << 10, 64 << 10, 64 << 10, 128 << 10, 1 << 20]),
                memtable_bytes: *rng.pick(&[MEMTABLE_BYTES_MIN, 16 << 10, 64 << 10, 64 << 10, 256 << 10, 8 << 20]),
                inbox_len: *rng.pick(&[2, 2, 4, 64]),
                ..Options::default()
            },
            shard_counts: if rng.one_in(3) { counts } else { vec![one_count] },
            clients: rng.between(1, 4) as usize,
            keys_per_client: rng.between(2, 9) as usize,
            acts_per_client: rng.between(6, 40),
            acts: some(&mut rng, &ACTS, 9),
            levels: some(&mut rng, &levels, 2),
            value_lens: some(&mut rng, &[8, 60, 200, 700, 3_000, 9_000, 20_000], 3),
            lives: rng.between(2, 4),
            death_within: *rng.pick(&[20, 60, 200, 600, 2_000]),
            faults_one_in: *rng.pick(&[1, 2, 4, 1_000]),
            full_one_in: *rng.pick(&[4, 1_000, 1_000]),
            ends: some(&mut rng, &[End::Close, End::CloseAtWork, End::Kill], 2),
            help_one_in: *rng.pick(&[1, 2, 1_000]),
            jump_one_in: *rng.pick(&[3, 1_000]),
            lies_one_in: *rng.pick(&[2, 1_000, 1_000]),
        }
    }
}

/// Picks a random non-empty subset, with `wanted` elements on average.
fn some<T: Copy>(rng: &mut Rng, from: &[T], wanted: u64) -> Vec<T> {
    let chance = u32::try_from(wanted * 1_000_000 / from.len() as u64).unwrap_or(u32::MAX);
    let mut chosen: Vec<T> = from.iter().copied().filter(|_| rng.per_million(chance)).collect();
    if chosen.is_empty() {
        chosen.push(*rng.pick(from));
    }
    chosen
}

const fn row(kind: &'static str, files: &'static str, fault: Fault, why_we_survive: &'static str) -> FaultRow {
    FaultRow { kind, files, fault, chance: 20_000, why_we_survive }
}

/// The faults injected into a running or opening engine, each with the reason why it survives. Bit
/// rot is left to `rot.rs` and `log_corruption.rs`, which know the block's contents. See also
/// `SILENT_FAULTS`.
pub const FAULTS: [FaultRow; 34] = [
    row("log segment", "*.seg", Fault::WriteError, "the shard stops; no waiting write is acknowledged"),
    row("log segment", "*.seg", Fault::SyncError, "the same; the sync is not retried"),
    row("log segment", "*.seg", Fault::ShortWrite, "treated as a write error"),
    row("log segment", "*.seg", Fault::ReadError, "the open fails and can be retried"),
    row("log segment", "*.seg", Fault::NoSpace, "puts are rejected; a segment is preallocated later"),
    row(
        "log segment",
        "*.seg",
        Fault::NameError,
        "a segment is preallocated later; a trimmed one is removed at the next open",
    ),
    row("log directory", "*/wal", Fault::SyncDirError, "the new segment is removed and created again"),
    row("table", "*.table", Fault::WriteError, "the flush is retried; the log still has all data"),
    row("table", "*.table", Fault::ShortWrite, "the same"),
    row("table", "*.table", Fault::SyncError, "the same, in another file"),
    row("table", "*.table", Fault::NameError, "the same"),
    row("table", "*.table", Fault::NoSpace, "the same"),
    row("table", "*.table", Fault::ReadError, "the same: no manifest lists it yet; or the open fails"),
    row("table directory", "*/tables", Fault::SyncDirError, "the shard stops; no manifest lists the tables"),
    row("manifest", "*/manifest", Fault::WriteError, "the other copy is intact; the flush is retried"),
    row("manifest", "*/manifest", Fault::ShortWrite, "the same"),
    row("manifest", "*/manifest", Fault::SyncError, "the shard stops"),
    row("manifest", "*/manifest", Fault::ReadError, "the open fails and can be retried"),
    row("superblock", "superblock", Fault::WriteError, "the open fails; the other copy is intact"),
    row("superblock", "superblock", Fault::SyncError, "the same"),
    row("superblock", "superblock", Fault::ReadError, "the same"),
    row("log buffer", "*/stage", Fault::ReadError, "the open fails and can be retried"),
    row(
        "journal",
        "journal*",
        Fault::WriteError,
        "the journal is no longer used; each log still has its records in memory",
    ),
    row("journal", "journal*", Fault::SyncError, "the same"),
    row("journal", "journal*", Fault::ShortWrite, "the same"),
    row("journal", "journal*", Fault::NoSpace, "that epoch runs without a journal"),
    row("journal", "journal*", Fault::ReadError, "the open fails and can be retried"),
    row("journal", "journal*", Fault::ShortRead, "the same"),
    row("log segment", "*.seg", Fault::ShortRead, "the open fails and can be retried"),
    row("manifest", "*/manifest", Fault::ShortRead, "the same: it is not mistaken for a damaged copy"),
    row("superblock", "superblock", Fault::ShortRead, "the same"),
    row("log buffer", "*/stage", Fault::ShortRead, "the same: its contents are not treated as truncated"),
    row("names", "*", Fault::NameError, "an error; nothing is lost"),
    row("anything", "*", Fault::Slow, "no write is acknowledged early, and nothing hangs"),
];

/// Draws the faults of one epoch. Most epochs have none.
pub fn faults_of_life(mix: &Mix, rng: &mut Rng) -> Option<Faults> {
    if !rng.one_in(mix.faults_one_in) {
        return None;
    }
    if rng.coin() {
        return Some(faults::draw(&FAULTS, rng));
    }
    // A single fault at a random operation.
    let row = rng.pick(&FAULTS);
    Some(Faults::new([FaultRule::new(row.files, row.fault, When::Nth(rng.below(60)))]))
}

/// Lost and misdirected writes, which the disk reports as successful, each with the guarantee that
/// remains. At most one is injected per epoch. The log buffer is absent because it is memory-mapped
/// and not written.
pub const LIES: [FaultRow; 10] = [
    row(
        "log segment",
        LOG,
        Fault::LostWrite,
        "if a later batch or segment records it as durable, the open fails with file and offset; at the log's tail it counts as \
         never written and all earlier data survives, unless another shard knows of a commit in it",
    ),
    row("log segment", LOG, Fault::MisdirectedWrite, "the same; a batch at the wrong offset is detected too"),
    row(
        "journal",
        "journal",
        Fault::LostWrite,
        "if a later record needs it, the open fails with file and offset; the last record counts as never written, like a log's tail",
    ),
    row("journal", "journal", Fault::MisdirectedWrite, "the same"),
    row(
        "table",
        "*.table",
        Fault::LostWrite,
        "the table is read back and verified before a manifest lists it, and is then rewritten",
    ),
    row("table", "*.table", Fault::MisdirectedWrite, "the same"),
    row("manifest", "*/manifest", Fault::LostWrite, "the other copy is intact and repairs it at the next open"),
    row("manifest", "*/manifest", Fault::MisdirectedWrite, "the same"),
    row("superblock", "superblock", Fault::LostWrite, "the same"),
    row("superblock", "superblock", Fault::MisdirectedWrite, "the same"),
];

/// The log's files. Writes that recovery itself makes to them get no silent faults: the model
/// treats all recovered data as durable, but a lost log tail counts as never written.
pub const LOG: &str = "*.seg";

/// Draws the silent fault of one epoch. Most epochs have none.
pub fn lie_of_life(mix: &Mix, rng: &mut Rng) -> Option<FaultRule> {
    if !rng.one_in(mix.lies_one_in) {
        return None;
    }
    let row = rng.pick(&LIES);
    Some(FaultRule::new(row.files, row.fault, When::Nth(rng.below(16))))
}
