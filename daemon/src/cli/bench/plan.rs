//! The parameters of a benchmark.

use std::path::PathBuf;
use std::time::Duration;

use corering_engine::Durability;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Workload {
    Put,
    Get,
    Incr,
    /// Several puts in one operation: an atomic batch in process, MSET over a socket.
    Batch,
    /// Reads `batch_len` keys in order. Starts at a key chosen by the distribution (in process), or
    /// where the previous scan ended.
    Scan,
}

impl Workload {
    pub const ALL: [Workload; 5] = [Workload::Put, Workload::Get, Workload::Incr, Workload::Batch, Workload::Scan];

    pub fn name(self) -> &'static str {
        match self {
            Workload::Put => "put",
            Workload::Get => "get",
            Workload::Incr => "incr",
            Workload::Batch => "batch",
            Workload::Scan => "scan",
        }
    }

    /// Whether the keys must be preloaded.
    pub fn needs_keys(self) -> bool {
        matches!(self, Workload::Get | Workload::Scan)
    }
}

/// The distribution from which keys are drawn.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Distribution {
    Uniform,
    /// Draws the n-th key with a probability proportional to `1 / n^exponent`.
    Zipf {
        exponent: f64,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Limit {
    Time(Duration),
    Operations(u64),
}

#[derive(Clone, PartialEq, Debug)]
pub enum Target {
    /// An engine in this process: in `dir`, or in a temporary directory.
    InProcess {
        dir: Option<PathBuf>,
        shards: Option<u16>,
        durability: Durability,
        key: Option<corering_engine::EncryptionKey>,
    },
    /// `HOST:PORT`, or the path of a Unix socket.
    Socket { address: String },
}

#[derive(Clone, PartialEq, Debug)]
pub struct Plan {
    pub workloads: Vec<Workload>,
    pub target: Target,
    /// Number of threads. Over a socket, each has its own connection.
    pub threads: u32,
    /// Operations in flight per thread.
    pub pipeline: u32,
    pub keys: u64,
    pub value_len: usize,
    pub batch_len: u32,
    pub distribution: Distribution,
    pub limit: Limit,
    /// Open loop: operations per second over all threads, started on schedule without waiting for
    /// replies. `None` is a closed loop: each operation starts when an earlier one completes.
    pub rate: Option<f64>,
    pub seed: u64,
    pub json: bool,
}
