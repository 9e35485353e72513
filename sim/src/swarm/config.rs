//! The swarm configuration that a seed selects: the machine, limits, operations, faults and ways to
//! end an epoch.
//!
//! Enabling everything at once makes every path as rare as its rarest ingredient. Leaving most
//! things out makes a few paths common (Groce and others, "Swarm Testing", 2012).

use std::time::Duration;

use corering_engine::{Durability, MEMTABLE_BYTES_MIN, Options, SEGMENT_BYTES_MIN};
use corering_simulator::{Fault, FaultRow, FaultRule, Faults, Rng, SimConfig, Trigger, faults};

/// A kind of client operation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Op {
    Put,
    PutExpiring,
    PutIf,
    Delete,
    Batch,
    /// A program: reads and writes two keys atomically.
    Program,
    /// A batch with keys on any shards.
    CrossShardBatch,
    /// A program that reads and writes keys on any shards.
    CrossShardProgram,
    /// A transaction that reads, locks, scans and writes keys on any shards.
    Transaction,
    /// A read-only transaction.
    ReadOnlyTransaction,
    /// Several writes in flight at once.
    Burst,
    Incr,
    Get,
    MultiGet,
    TakeSnapshot,
    ReadSnapshot,
    Scan,
    ScanSnapshot,
    Sync,
    Checkpoint,
    Compact,
    Pause,
    /// Creates a session, keeps one alive or ends one.
    Session,
    /// Acquires a lock or changes a hold.
    Lock,
    /// Writes with a fencing token, valid or stale.
    GuardedWrite,
    /// Puts, deletes or reads an ephemeral key.
    EphemeralKey,
    /// Creates a sequential key.
    SequentialKey,
    /// Watches a prefix, or consumes a watch's events.
    Watch,
}

impl Op {
    /// Whether the operation writes one of the client's own keys.
    pub fn writes_own_key(self) -> bool {
        match self {
            Op::Put | Op::PutExpiring | Op::PutIf | Op::Delete | Op::Batch | Op::Program => true,
            Op::CrossShardBatch | Op::CrossShardProgram | Op::Transaction | Op::Burst => true,
            Op::Incr | Op::Get | Op::MultiGet | Op::TakeSnapshot | Op::ReadSnapshot | Op::ReadOnlyTransaction => false,
            Op::Scan | Op::ScanSnapshot | Op::Sync => false,
            Op::Checkpoint | Op::Compact | Op::Pause => false,
            Op::Session | Op::Lock | Op::GuardedWrite | Op::EphemeralKey | Op::SequentialKey | Op::Watch => false,
        }
    }
}

const OP_WEIGHTS: [(Op, u64); 28] = [
    (Op::Put, 12),
    (Op::PutExpiring, 4),
    (Op::PutIf, 4),
    (Op::Delete, 5),
    (Op::Batch, 4),
    (Op::Program, 3),
    (Op::CrossShardBatch, 4),
    (Op::CrossShardProgram, 4),
    (Op::Transaction, 5),
    (Op::ReadOnlyTransaction, 2),
    (Op::Burst, 4),
    (Op::Incr, 4),
    (Op::Get, 6),
    (Op::MultiGet, 2),
    (Op::TakeSnapshot, 2),
    (Op::ReadSnapshot, 3),
    (Op::Scan, 2),
    (Op::ScanSnapshot, 2),
    (Op::Sync, 1),
    (Op::Checkpoint, 1),
    (Op::Compact, 1),
    (Op::Pause, 2),
    (Op::Session, 3),
    (Op::Lock, 12),
    (Op::GuardedWrite, 5),
    (Op::EphemeralKey, 8),
    (Op::SequentialKey, 3),
    (Op::Watch, 4),
];

/// How an epoch ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EpochEnd {
    /// The database is closed after all clients have finished.
    Close,
    /// The database is closed while clients are running.
    CloseUnderLoad,
    /// The process is killed without a close.
    Kill,
}

#[derive(Clone, Debug)]
pub struct SwarmConfig {
    pub machine: SimConfig,
    pub options: Options,
    /// Shard counts to open the database with.
    pub shard_counts: Vec<u16>,
    pub clients: usize,
    pub keys_per_client: usize,
    pub ops_per_client: u64,
    pub ops: Vec<(Op, u64)>,
    pub levels: Vec<Durability>,
    pub value_lens: Vec<usize>,
    /// The number of epochs, each ended by a crash or a close.
    pub epochs: u64,
    /// Exclusive upper bound for the index of the operation at which an epoch crashes.
    pub crash_within: u64,
    /// One in this many epochs has injected faults.
    pub faults_one_in: u64,
    /// One in this many epochs has a lost or misdirected write.
    pub silent_faults_one_in: u64,
    /// One in this many epochs has a temporarily full disk.
    pub full_one_in: u64,
    pub ends: Vec<EpochEnd>,
    /// For one in this many writes, the waiting thread helps to flush.
    pub help_one_in: u64,
    /// One in this many pauses moves the wall clock forward.
    pub jump_one_in: u64,
}

impl SwarmConfig {
    pub fn from_seed(seed: u64) -> SwarmConfig {
        let mut rng = Rng::stream(seed, "mix");
        let ms = Duration::from_millis;
        let levels = [Durability::Sync, Durability::None, Durability::Interval(ms(3)), Durability::Interval(ms(200))];
        let (one_count, counts) = (rng.between(1, 3) as u16, vec![1, 2, 3, 4]);
        SwarmConfig {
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
            ops_per_client: rng.between(6, 40),
            ops: random_subset(&mut rng, &OP_WEIGHTS, 9),
            levels: random_subset(&mut rng, &levels, 2),
            value_lens: random_subset(&mut rng, &[8, 60, 200, 700, 3_000, 9_000, 20_000], 3),
            epochs: rng.between(2, 4),
            crash_within: *rng.pick(&[20, 60, 200, 600, 2_000]),
            faults_one_in: *rng.pick(&[1, 2, 4, 1_000]),
            full_one_in: *rng.pick(&[4, 1_000, 1_000]),
            ends: random_subset(&mut rng, &[EpochEnd::Close, EpochEnd::CloseUnderLoad, EpochEnd::Kill], 2),
            help_one_in: *rng.pick(&[1, 2, 1_000]),
            jump_one_in: *rng.pick(&[3, 1_000]),
            silent_faults_one_in: *rng.pick(&[2, 1_000, 1_000]),
        }
    }
}

/// Picks a random non-empty subset, with `wanted` elements on average.
fn random_subset<T: Copy>(rng: &mut Rng, from: &[T], wanted: u64) -> Vec<T> {
    let probability_ppm = u32::try_from(wanted * 1_000_000 / from.len() as u64).unwrap_or(u32::MAX);
    let mut chosen: Vec<T> = from.iter().copied().filter(|_| rng.per_million(probability_ppm)).collect();
    if chosen.is_empty() {
        chosen.push(*rng.pick(from));
    }
    chosen
}

const fn row(kind: &'static str, files: &'static str, fault: Fault, why_we_survive: &'static str) -> FaultRow {
    FaultRow { kind, files, fault, probability_ppm: 20_000, why_we_survive }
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
pub fn draw_faults(config: &SwarmConfig, rng: &mut Rng) -> Option<Faults> {
    if !rng.one_in(config.faults_one_in) {
        return None;
    }
    if rng.coin() {
        return Some(faults::draw(&FAULTS, rng));
    }
    // A single fault at a random operation.
    let row = rng.pick(&FAULTS);
    Some(Faults::new([FaultRule::new(row.files, row.fault, Trigger::Nth(rng.below(60)))]))
}

/// Lost and misdirected writes, which the disk reports as successful, each with the guarantee that
/// remains. At most one is injected per epoch. The log buffer is absent because it is memory-mapped
/// and not written.
pub const SILENT_FAULTS: [FaultRow; 10] = [
    row(
        "log segment",
        LOG_FILES,
        Fault::LostWrite,
        "if a later batch or segment records it as durable, the open fails with file and offset; at the log's tail it counts as \
         never written and all earlier data survives, unless another shard knows of a commit in it",
    ),
    row("log segment", LOG_FILES, Fault::MisdirectedWrite, "the same; a batch at the wrong offset is detected too"),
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
pub const LOG_FILES: &str = "*.seg";

/// Draws the silent fault of one epoch. Most epochs have none.
pub fn draw_silent_fault(config: &SwarmConfig, rng: &mut Rng) -> Option<FaultRule> {
    if !rng.one_in(config.silent_faults_one_in) {
        return None;
    }
    let row = rng.pick(&SILENT_FAULTS);
    Some(FaultRule::new(row.files, row.fault, Trigger::Nth(rng.below(16))))
}
