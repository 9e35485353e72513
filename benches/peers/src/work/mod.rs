//! The workloads: their names, descriptions and participating systems.
//!
//! Workloads that share a loaded database form a group. One process measures one group of one
//! system.

mod bulk_load;
pub mod counter;
mod cursors;
mod group_commit;
pub mod limits;
mod overwrite;
mod ranges;
pub mod recovery;
pub mod scans;
pub mod store;
pub mod transactions;

use std::time::Duration;

use crate::measure::PhaseDurations;

/// Workloads measured by one process, one after the other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Group {
    Durable,
    NoWait,
    Small,
    Random,
    Large,
    Cold,
    Overwrite,
    Scans,
    Ycsb,
    Transactions,
    Recovery,
    Cursors,
    Ranges,
    Counter,
    BulkLoad,
    Python,
    PythonPool,
    Server,
}

impl Group {
    pub const ALL: [Group; 18] = [
        Group::Durable,
        Group::NoWait,
        Group::Small,
        Group::Random,
        Group::Large,
        Group::Cold,
        Group::Overwrite,
        Group::Scans,
        Group::Ycsb,
        Group::Transactions,
        Group::Recovery,
        Group::Cursors,
        Group::Ranges,
        Group::Counter,
        Group::BulkLoad,
        Group::Python,
        Group::PythonPool,
        Group::Server,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Group::Durable => "durable",
            Group::NoWait => "nowait",
            Group::Small => "get1m",
            Group::Random => "random",
            Group::Large => "get10m",
            Group::Cold => "cold",
            Group::Overwrite => "overwrite",
            Group::Scans => "scans",
            Group::Ycsb => "ycsb",
            Group::Transactions => "transactions",
            Group::Recovery => "recovery",
            Group::Cursors => "cursors",
            Group::Ranges => "ranges",
            Group::Counter => "counter",
            Group::BulkLoad => "load",
            Group::Python => "python",
            Group::PythonPool => "python_pool",
            Group::Server => "server",
        }
    }

    /// Corering comes first and the machine's limits last.
    pub fn systems(self) -> &'static [&'static str] {
        match self {
            Group::Durable => &["corering", "corering-c", "rocksdb", "lmdb", "redb", "fjall", "disk"],
            Group::NoWait => &["corering", "corering-c", "rocksdb", "lmdb", "redb", "fjall"],
            Group::Small => &["corering", "corering-tuned", "corering-c", "rocksdb", "lmdb", "redb", "fjall", "memory"],
            Group::Random => &["corering", "rocksdb", "lmdb", "redb", "fjall"],
            Group::Large => &["corering", "corering-tuned", "rocksdb", "lmdb", "redb", "fjall", "memory"],
            Group::Cold => &["corering", "rocksdb", "lmdb", "redb", "fjall", "disk"],
            Group::Scans => &["corering", "rocksdb", "lmdb", "disk"],
            Group::Ycsb => &["corering", "rocksdb", "lmdb", "redb", "fjall"],
            Group::Transactions => &["corering", "corering-kept", "rocksdb", "rocksdb-optimistic", "etcd"],
            Group::Recovery => &["corering", "rocksdb", "lmdb", "redb", "fjall", "disk"],
            Group::Cursors => &["corering", "rocksdb", "lmdb"],
            Group::Overwrite | Group::Ranges => &["corering", "rocksdb"],
            Group::Counter => &["corering", "rocksdb", "rocksdb-optimistic"],
            Group::BulkLoad => &["corering", "rocksdb", "disk"],
            Group::Python => &["corering", "lmdb", "rocksdict", "call"],
            Group::PythonPool => &["corering", "lmdb", "call"],
            Group::Server => &[
                "corering-sync",
                "corering-none",
                "redis-always",
                "redis-everysec",
                "redis-none",
                "valkey-always",
                "valkey-none",
                "loopback",
            ],
        }
    }
}

/// Whether the name is one of the machine's limits, which do not count as peers.
pub fn is_limit(system: &str) -> bool {
    matches!(system, "disk" | "memory" | "loopback" | "call")
}

pub fn is_ours(system: &str) -> bool {
    system.starts_with("corering")
}

pub struct Workload {
    pub name: &'static str,
    pub group: Group,
    /// The unit of the rate.
    pub unit: &'static str,
    pub what: &'static str,
}

const fn workload(name: &'static str, group: Group, unit: &'static str, what: &'static str) -> Workload {
    Workload { name, group, unit, what }
}

pub const WORKLOADS: &[Workload] = &[
    workload("put_durable_1", Group::Durable, "puts", "durable puts, 1 blocking thread"),
    workload("put_durable_8", Group::Durable, "puts", "durable puts, 8 blocking threads"),
    workload("put_durable_64", Group::Durable, "puts", "durable puts, 64 blocking threads"),
    workload("put_durable_async64", Group::Durable, "puts", "durable puts, 1 thread with 64 in flight"),
    workload("batch100_durable", Group::Durable, "puts", "durable atomic batches of 100 puts, 1 thread"),
    workload("put_nowait_1", Group::NoWait, "puts", "puts that do not wait for the disk, 1 thread"),
    workload("batch100_nowait", Group::NoWait, "puts", "atomic batches of 100 puts that do not wait, 1 thread"),
    workload("get_1m_uniform_1", Group::Small, "gets", "hot gets of 1 million keys, uniform, 1 thread"),
    workload("get_1m_uniform_2", Group::Small, "gets", "hot gets of 1 million keys, uniform, 2 threads"),
    workload("get_1m_uniform_4", Group::Small, "gets", "hot gets of 1 million keys, uniform, 4 threads"),
    workload("get_1m_zipf_1", Group::Small, "gets", "hot gets of 1 million keys, Zipf 0.99, 1 thread"),
    workload("get_1m_zipf_4", Group::Small, "gets", "hot gets of 1 million keys, Zipf 0.99, 4 threads"),
    workload("multi_get16_1m", Group::Small, "keys", "multi_get of 16 of 1 million keys, uniform, 1 thread"),
    workload("scan_1m", Group::Small, "rows", "full scans of 1 million keys in order, 1 thread"),
    workload(
        "get_1m_random_uniform_1",
        Group::Random,
        "gets",
        "hot gets of 1 million keys whose values are random bytes, uniform, 1 thread",
    ),
    workload("get_10m_uniform_1", Group::Large, "gets", "hot gets of 10 million keys, uniform, 1 thread"),
    workload("get_10m_uniform_4", Group::Large, "gets", "hot gets of 10 million keys, uniform, 4 threads"),
    workload("get_10m_zipf_1", Group::Large, "gets", "hot gets of 10 million keys, Zipf 0.99, 1 thread"),
    workload("get_10m_zipf_4", Group::Large, "gets", "hot gets of 10 million keys, Zipf 0.99, 4 threads"),
    workload("multi_get16_10m", Group::Large, "keys", "multi_get of 16 of 10 million keys, uniform, 1 thread"),
    workload("scan_10m", Group::Large, "rows", "full scans of 10 million keys in order, 1 thread"),
    workload(
        "get_cold_1",
        Group::Cold,
        "gets",
        "gets while the page cache refills after it was emptied (mostly cache hits, not the rate of the disk), 1 thread",
    ),
    workload(
        "get_cold_4",
        Group::Cold,
        "gets",
        "gets while the page cache refills after it was emptied (mostly cache hits, not the rate of the disk), 4 threads",
    ),
    workload("get_scarce_1", Group::Cold, "gets", "gets with memory for a quarter of the keys and values, 1 thread"),
    workload("get_scarce_4", Group::Cold, "gets", "gets with memory for a quarter of the keys and values, 4 threads"),
    workload(
        "overwrite_load",
        Group::Overwrite,
        "puts",
        "6 million random values of 400 bytes in 1.5 GB of memory: unsorted batches of 100 that do not wait",
    ),
    workload("overwrite_put", Group::Overwrite, "puts", "then single puts that overwrite a quarter of the keys"),
    workload("overwrite_get_4", Group::Overwrite, "gets", "then, at once, uniform gets by 4 threads"),
    workload("overwrite_reopen", Group::Overwrite, "opens", "then, after a close, an open and one get"),
    workload(
        "scan_first",
        Group::Scans,
        "rows",
        "the first full scan, right after 1 million keys were written in random order",
    ),
    workload(
        "queue_fresh",
        Group::Scans,
        "steps",
        "a queue that deletes its first key and appends a new one at each step: the first 3,000 steps",
    ),
    workload("queue_aged", Group::Scans, "steps", "the same queue: 3,000 steps after the first 30,000"),
    workload(
        "scan_scarce",
        Group::Scans,
        "bytes",
        "a scan of 400-byte rows from disk, with memory for less than half of the data",
    ),
    workload(
        "ycsb_a",
        Group::Ycsb,
        "operations",
        "YCSB A: half reads, half updates, Zipf; 1000-byte values, 4 threads, not waiting for the disk",
    ),
    workload("ycsb_b", Group::Ycsb, "operations", "YCSB B: 95 % reads, 5 % updates, Zipf"),
    workload("ycsb_c", Group::Ycsb, "operations", "YCSB C: reads, Zipf"),
    workload("ycsb_d", Group::Ycsb, "operations", "YCSB D: 95 % reads of recent keys, 5 % inserts"),
    workload("ycsb_e", Group::Ycsb, "operations", "YCSB E: 95 % scans of 1 to 100 rows, 5 % inserts"),
    workload("ycsb_f", Group::Ycsb, "operations", "YCSB F: half reads, half read-modify-writes"),
    workload(
        "ycsbt",
        Group::Transactions,
        "transactions",
        "YCSB-T: half reads of two accounts, half transfers, Zipf; durable, 8 threads",
    ),
    workload("ycsbt_1", Group::Transactions, "transactions", "YCSB-T, 1 thread"),
    workload(
        "tpcc",
        Group::Transactions,
        "transactions",
        "TPC-C's new-order and payment, half of each; durable, 8 threads",
    ),
    workload("tpcc_1", Group::Transactions, "transactions", "TPC-C's new-order and payment, 1 thread"),
    workload(
        "recovery",
        Group::Recovery,
        "bytes",
        "recovery after a kill, with memtables tuned to hold all keys; counts the keys and values in the log; 100-byte values",
    ),
    workload(
        "recovery_1000",
        Group::Recovery,
        "bytes",
        "recovery after a kill, with the same tuning; 1000-byte values",
    ),
    workload(
        "seek_forward",
        Group::Cursors,
        "seeks",
        "a seek and 100 steps forward with a reused cursor, 1 million keys",
    ),
    workload("seek_backward", Group::Cursors, "seeks", "a seek and 100 steps backward with a reused cursor"),
    workload("count_500k", Group::Cursors, "keys", "an exact count of a range of 500,000 keys"),
    workload("estimate_2k", Group::Cursors, "estimates", "size estimates of random ranges of 2,000 keys"),
    workload("estimate_20k", Group::Cursors, "estimates", "size estimates of random ranges of 20,000 keys"),
    workload("estimate_500k", Group::Cursors, "estimates", "size estimates of random ranges of 500,000 keys"),
    workload("range_delete_500k", Group::Ranges, "deletes", "one durable range delete of 500,000 of 1 million keys"),
    workload("get_after_deletes", Group::Ranges, "gets", "hot gets after 10,000 range deletes of 10 keys each"),
    workload("seek_after_deletes", Group::Ranges, "scans", "scans of 100 rows after the same deletes"),
    workload("scan_after_deletes", Group::Ranges, "rows", "full scans after the same deletes"),
    workload("keyspace_drop_1k", Group::Ranges, "drops", "one drop of a keyspace with 1,000 keys"),
    workload("keyspace_drop_1m", Group::Ranges, "drops", "one drop of a keyspace with 1 million keys"),
    workload("counter_64", Group::Counter, "transactions", "durable increments of one counter, 64 threads"),
    workload("load_sorted", Group::BulkLoad, "bytes", "a durable bulk load of sorted keys and values"),
    workload("load_sorted_random", Group::BulkLoad, "bytes", "the same load with values of random bytes"),
    workload("load_unsorted", Group::BulkLoad, "bytes", "a durable bulk load of unsorted keys, memory = 64 MiB"),
    workload("python_put_durable", Group::Python, "puts", "Python: durable puts, 1 thread"),
    workload("python_put_nowait", Group::Python, "puts", "Python: puts that do not wait, 1 thread"),
    workload("python_get", Group::Python, "gets", "Python: hot gets of 200,000 keys, uniform, 1 thread"),
    workload("python_pool_get", Group::PythonPool, "gets", "Python: 4 forked workers read 200,000 values of 100 bytes"),
    workload("python_pool_get_100k", Group::PythonPool, "gets", "Python: 4 forked workers read 1,000 values of 100 kB"),
    workload("python_pool_buffer", Group::PythonPool, "gets", "Python: the same values of 100 kB, as buffers"),
    workload("server_set_p1", Group::Server, "requests", "SET from redis-benchmark, 50 connections"),
    workload("server_set_p16", Group::Server, "requests", "SET, 50 connections, 16 in a pipeline"),
    workload("server_get_p1", Group::Server, "requests", "GET, 50 connections"),
    workload("server_get_p16", Group::Server, "requests", "GET, 50 connections, 16 in a pipeline"),
    workload("server_mset_p1", Group::Server, "requests", "MSET of 10 keys, 50 connections"),
    workload("server_mset_p16", Group::Server, "requests", "MSET of 10 keys, 50 connections, 16 in a pipeline"),
    workload("server_incr_p1", Group::Server, "requests", "INCR, 50 connections"),
    workload("server_incr_p16", Group::Server, "requests", "INCR, 50 connections, 16 in a pipeline"),
];

pub fn find(name: &str) -> Option<&'static Workload> {
    WORKLOADS.iter().find(|workload| workload.name == name)
}

/// The scale of a run: data sizes, durations and rounds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Size {
    /// A smoke test of the harness.
    Tiny,
    Quick,
    Full,
}

impl Size {
    pub fn parse(name: &str) -> Option<Size> {
        [Size::Tiny, Size::Quick, Size::Full].into_iter().find(|size| size.name() == name)
    }

    pub fn name(self) -> &'static str {
        match self {
            Size::Tiny => "tiny",
            Size::Quick => "quick",
            Size::Full => "full",
        }
    }

    fn pick<T>(self, tiny: T, quick: T, full: T) -> T {
        match self {
            Size::Tiny => tiny,
            Size::Quick => quick,
            Size::Full => full,
        }
    }

    pub fn times(self) -> PhaseDurations {
        let (warm, count) = self.pick((20, 60), (150, 500), (500, 2500));
        PhaseDurations { warm: Duration::from_millis(warm), count: Duration::from_millis(count) }
    }

    /// For gets right after an overwrite: long enough to span several compactions.
    pub fn times_beside_compaction(self) -> PhaseDurations {
        PhaseDurations { warm: Duration::ZERO, count: Duration::from_millis(self.pick(60, 10_000, 10_000)) }
    }

    /// The number of rounds for a group.
    pub fn rounds(self, group: Group) -> u32 {
        match group {
            Group::Large | Group::Cold | Group::Scans | Group::Recovery => self.pick(1, 1, 3),
            Group::Overwrite | Group::Ycsb | Group::Transactions => self.pick(1, 1, 3),
            _ => self.pick(1, 3, 5),
        }
    }

    /// The number of keys in a loaded database.
    pub fn keys(self, group: Group) -> u64 {
        match group {
            Group::Large => self.pick(2000, 10_000_000, 10_000_000),
            Group::Cold => self.pick(2000, 6_000_000, 10_000_000),
            Group::Overwrite => self.pick(2000, 6_000_000, 6_000_000),
            Group::Scans => self.pick(2000, 2_000_000, 8_000_000),
            Group::Ycsb => self.pick(2000, 100_000, 1_000_000),
            Group::BulkLoad => self.pick(20_000, 3_000_000, 20_000_000),
            Group::Python => self.pick(2000, 200_000, 200_000),
            _ => self.pick(2000, 1_000_000, 1_000_000),
        }
    }

    /// Whether a run that names no workloads skips this group.
    pub fn leaves_out(self, group: Group) -> bool {
        match self {
            Size::Full => false,
            Size::Quick => matches!(group, Group::Large),
            // These need a compiler, the network or other programs.
            Size::Tiny => matches!(group, Group::Python | Group::PythonPool | Group::Server),
        }
    }

    /// The number of YCSB-T accounts.
    pub fn accounts(self) -> u64 {
        self.pick(200, 20_000, 100_000)
    }

    /// The number of TPC-C warehouses.
    pub fn warehouses(self) -> u64 {
        self.pick(1, 2, 4)
    }

    pub fn items(self) -> u64 {
        self.pick(100, 2_000, 10_000)
    }

    /// Bytes of keys and values in the log to replay. Peers get an eighth of the amount for
    /// Corering and the disk, and need about 15 seconds for that.
    pub fn recovery_bytes(self, system: &str) -> u64 {
        let (small, large) = (1 << 20, 1 << 30);
        if is_ours(system) || is_limit(system) {
            self.pick(small, large, large)
        } else {
            self.pick(small, large / 8, large / 8)
        }
    }

    /// The time after which a process is killed. It covers one group under both conditions.
    pub fn timeout(self, group: Group) -> Duration {
        let workloads = WORKLOADS.iter().filter(|workload| workload.group == group).count() as u64;
        let times = self.times();
        let measuring = (times.warm + times.count) * workloads as u32 * 2;
        let loading = match group {
            Group::Large | Group::Cold | Group::Scans => self.pick(20, 180, 400),
            Group::Ycsb => self.pick(20, 60, 240),
            Group::Ranges => self.pick(60, 180, 240),
            // RocksDB needs about 15 seconds for each recovery.
            Group::Recovery => self.pick(20, 240, 240),
            // Some systems take one request per row, for loading and for verification.
            Group::Transactions => self.pick(60, 240, 900),
            Group::Counter => 60,
            Group::Overwrite => self.pick(60, 900, 900),
            Group::BulkLoad => self.pick(60, 180, 900),
            // These runs are bounded by a request count, not by time.
            Group::Server => 180,
            _ => self.pick(20, 60, 120),
        };
        measuring * 3 + Duration::from_secs(loading)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_and_every_group_has_workloads() {
        let names: std::collections::HashSet<_> = WORKLOADS.iter().map(|workload| workload.name).collect();
        assert_eq!(names.len(), WORKLOADS.len());
        for group in Group::ALL {
            assert!(WORKLOADS.iter().any(|workload| workload.group == group), "{}", group.name());
            assert!(is_ours(group.systems()[0]), "{}", group.name());
        }
    }
}
