//! Counters for INFO. Each shard's thread writes its own, and a reader sums them.

pub mod command_times;
pub mod engine;
pub mod latency;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use corering_engine::ShardId;
use corering_exec::counter::Counter;
use corering_exec::lookups::Lookups;
use crossbeam_utils::CachePadded;
use parking_lot::Mutex;

use super::names::CommandNames;
use crate::connection::stats::command_times::{CommandSum, CommandTimes, SlowLog};
use crate::connection::stats::latency::LatencyMonitor;

/// Maximum number of distinct error codes counted, so that a client cannot invent unlimited ones.
const CODES_MAX: usize = 128;

macro_rules! counters {
    ($($name:ident,)*) => {
        /// One shard's counters.
        pub struct ShardStats { $(pub $name: Counter,)* pub commands_by_name: CommandTimes, pub lookups: Arc<Lookups> }

        impl ShardStats {
            fn new(commands: usize) -> ShardStats {
                ShardStats {
                    $($name: Counter::default(),)*
                    commands_by_name: CommandTimes::new(commands),
                    lookups: Arc::default(),
                }
            }
        }

        /// The counters of all shards together.
        #[derive(Clone, Copy, Default, Debug)]
        pub struct Sum { $(pub $name: u64,)* pub hits: u64, pub misses: u64 }

        impl Sum {
            fn add(&mut self, shard: &ShardStats) {
                $(self.$name += shard.$name.get();)*
                self.hits += shard.lookups.total(true);
                self.misses += shard.lookups.total(false);
            }

            fn since(self, base: Sum) -> Sum {
                Sum {
                    $($name: self.$name.saturating_sub(base.$name),)*
                    hits: self.hits.saturating_sub(base.hits),
                    misses: self.misses.saturating_sub(base.misses),
                }
            }
        }
    };
}

counters! { commands, connections, rejected, moved, input_bytes, output_bytes, receives, sends, errors,
exec_committed, exec_watched, }

/// Rates per second, over about the last second.
#[derive(Clone, Copy, Default, Debug)]
pub struct Rates {
    pub commands: u64,
    pub input_bytes: u64,
    pub output_bytes: u64,
}

struct Sample {
    at: Instant,
    sum: Sum,
    rates: Rates,
}

pub struct Stats {
    names: CommandNames,
    shards: Vec<CachePadded<ShardStats>>,
    /// The totals at the last CONFIG RESETSTAT.
    base: Mutex<Sum>,
    base_commands: Mutex<BTreeMap<u32, CommandSum>>,
    base_codes: Mutex<BTreeMap<String, u64>>,
    codes: Mutex<BTreeMap<String, u64>>,
    /// Number of writes refused because the disk was full.
    no_space: AtomicU64,
    pub refused_writes: RefusedWrites,
    pub slow_log: SlowLog,
    pub latency: LatencyMonitor,
    /// Number of commands reported to the slow log.
    pub slow_commands: AtomicU64,
    /// Number of commands that stalled their thread.
    pub stalls: AtomicU64,
    /// Connections that the server closed or refused, by reason.
    disconnects: Mutex<BTreeMap<&'static str, u64>>,
    sample: Mutex<Sample>,
}

impl Stats {
    pub fn new(shards: u16, names: CommandNames) -> Stats {
        Stats {
            names,
            shards: (0..shards).map(|_| CachePadded::new(ShardStats::new(names.count))).collect(),
            base: Mutex::default(),
            base_commands: Mutex::default(),
            base_codes: Mutex::default(),
            codes: Mutex::default(),
            no_space: AtomicU64::new(0),
            refused_writes: RefusedWrites::default(),
            slow_log: SlowLog::default(),
            latency: LatencyMonitor::default(),
            slow_commands: AtomicU64::new(0),
            stalls: AtomicU64::new(0),
            disconnects: Mutex::default(),
            sample: Mutex::new(Sample { at: Instant::now(), sum: Sum::default(), rates: Rates::default() }),
        }
    }

    /// A shard's counters. Only that shard's thread may write them.
    pub fn shard(&self, shard: ShardId) -> Option<&ShardStats> {
        self.shards.get(shard.index()).map(|stats| &**stats)
    }

    pub fn lookups(&self, shard: ShardId) -> Arc<Lookups> {
        self.shard(shard).map(|stats| Arc::clone(&stats.lookups)).unwrap_or_default()
    }

    /// Totals since the start, ignoring resets.
    pub fn total(&self) -> Sum {
        let mut sum = Sum::default();
        for shard in &self.shards {
            sum.add(shard);
        }
        sum
    }

    pub fn sum(&self) -> Sum {
        self.total().since(*self.base.lock())
    }

    pub fn reset(&self) {
        *self.base.lock() = self.total();
        *self.base_commands.lock() = self.all_commands();
        *self.base_codes.lock() = self.codes.lock().clone();
    }

    /// Command statistics since the start, by index in the command table.
    fn all_commands(&self) -> BTreeMap<u32, CommandSum> {
        let mut sums = BTreeMap::new();
        self.shards.iter().for_each(|shard| shard.commands_by_name.add_to(&mut sums));
        sums
    }

    /// Command statistics since the start, by name.
    pub fn total_commands(&self) -> Vec<(&'static str, CommandSum)> {
        self.all_commands().into_iter().map(|(index, sum)| ((self.names.name_at)(index), sum)).collect()
    }

    /// Command statistics since the last reset, by name.
    pub fn commands(&self) -> Vec<(&'static str, CommandSum)> {
        let base = self.base_commands.lock();
        let since = |(index, sum): (u32, CommandSum)| match base.get(&index) {
            Some(base) => ((self.names.name_at)(index), sum.since(base)),
            None => ((self.names.name_at)(index), sum),
        };
        let was_called = |(_, sum): &(_, CommandSum)| sum.calls + sum.rejected > 0;
        self.all_commands().into_iter().map(since).filter(was_called).collect()
    }

    /// Counts a connection that the server closed or refused.
    pub fn count_disconnect(&self, reason: &'static str) {
        *self.disconnects.lock().entry(reason).or_default() += 1;
    }

    pub fn disconnects(&self) -> BTreeMap<&'static str, u64> {
        self.disconnects.lock().clone()
    }

    /// Number of writes refused because the disk was full, since the start.
    pub fn no_space(&self) -> u64 {
        self.no_space.load(Ordering::Relaxed)
    }

    /// Whether writes are being refused, as far as is known.
    pub fn refuses_writes(&self) -> bool {
        self.refused_writes.is_ongoing(self.no_space())
    }

    /// Counts an error reply by its code, the first word of its text.
    pub fn count_error(&self, code: &[u8]) {
        // This server uses MISCONF only for a full disk.
        if code == b"MISCONF" {
            self.no_space.fetch_add(1, Ordering::Relaxed);
        }
        let code = String::from_utf8_lossy(code).into_owned();
        let mut codes = self.codes.lock();
        if codes.len() < CODES_MAX || codes.contains_key(&code) {
            *codes.entry(code).or_default() += 1;
        }
    }

    /// Error counts by code since the last reset.
    pub fn errors(&self) -> Vec<(String, u64)> {
        let base = self.base_codes.lock();
        let since = |(code, count): (String, u64)| {
            let count = count - base.get(&code).copied().unwrap_or(0);
            (count > 0).then_some((code, count))
        };
        self.total_errors().into_iter().filter_map(since).collect()
    }

    /// Error counts by code since the start.
    pub fn total_errors(&self) -> Vec<(String, u64)> {
        self.codes.lock().iter().map(|(code, count)| (code.clone(), *count)).collect()
    }

    /// Called about once a second.
    pub fn sample(&self, now: Instant) {
        let sum = self.total();
        let mut sample = self.sample.lock();
        let time = now.saturating_duration_since(sample.at).max(Duration::from_millis(1));
        let per_second = |after: u64, before: u64| (after.saturating_sub(before) as f64 / time.as_secs_f64()) as u64;
        sample.rates = Rates {
            commands: per_second(sum.commands, sample.sum.commands),
            input_bytes: per_second(sum.input_bytes, sample.sum.input_bytes),
            output_bytes: per_second(sum.output_bytes, sample.sum.output_bytes),
        };
        sample.at = now;
        sample.sum = sum;
    }

    pub fn rates(&self) -> Rates {
        self.sample.lock().rates
    }
}

/// Detects when writes start to be refused for lack of disk space, and when they succeed again.
#[derive(Default)]
pub struct RefusedWrites(Mutex<RefusalState>);

#[derive(Default)]
struct RefusalState {
    /// The numbers of refused and completed writes at the last check.
    refused: u64,
    done: u64,
    /// The current episode: its start, the number of refusals before it, and the time of its latest
    /// refusal.
    episode: Option<(Instant, u64, Instant)>,
}

/// A change of state that should be logged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RefusalChange {
    Started,
    Ended { after: Duration, refused: u64 },
}

/// An episode ends only after no write was refused for this long, because deletes succeed while
/// other writes fail.
const REFUSED_GRACE: Duration = Duration::from_secs(5);

impl RefusedWrites {
    /// Called about once a second with the total numbers of refused and completed writes.
    pub fn check(&self, refused: u64, done: u64, now: Instant) -> Option<RefusalChange> {
        let mut last = self.0.lock();
        let (more_refused, more_done) = (refused > last.refused, done > last.done);
        let before = std::mem::replace(&mut last.refused, refused);
        last.done = done;
        match &mut last.episode {
            None if more_refused => {
                last.episode = Some((now, before, now));
                Some(RefusalChange::Started)
            }
            None => None,
            Some((.., seen)) if more_refused => {
                *seen = now;
                None
            }
            Some((started, before, seen)) if more_done && now.saturating_duration_since(*seen) >= REFUSED_GRACE => {
                let change = RefusalChange::Ended { after: seen.duration_since(*started), refused: refused - *before };
                last.episode = None;
                Some(change)
            }
            Some(_) => None,
        }
    }

    fn is_ongoing(&self, refused: u64) -> bool {
        let last = self.0.lock();
        last.episode.is_some() || refused > last.refused
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMES: CommandNames = CommandNames { count: 3, name_at: |_| "get" };

    #[test]
    fn shards_are_summed_and_reset_zeroes_the_counts() {
        let stats = Stats::new(2, NAMES);
        stats.shard(ShardId(0)).unwrap().commands.add(3);
        stats.shard(ShardId(1)).unwrap().commands.add(4);
        assert_eq!(stats.sum().commands, 7);
        stats.count_error(b"ERR");
        stats.reset();
        stats.shard(ShardId(1)).unwrap().commands.add(1);
        assert_eq!(stats.sum().commands, 1);
        assert!(stats.errors().is_empty());
        assert!(stats.shard(ShardId(2)).is_none());
    }

    #[test]
    fn a_full_disk_is_reported_once_at_its_start_and_once_at_its_end() {
        let stats = Stats::new(1, NAMES);
        let start = Instant::now();
        let check =
            |done, second| stats.refused_writes.check(stats.no_space(), done, start + Duration::from_secs(second));
        assert_eq!(check(5, 0), None);
        stats.count_error(b"MISCONF");
        assert!(stats.refuses_writes(), "before the first check");
        assert_eq!(check(5, 1), Some(RefusalChange::Started));
        stats.count_error(b"MISCONF");
        assert_eq!(check(6, 2), None);
        assert_eq!(check(7, 4), None, "the completed write may have been a delete");
        assert_eq!(check(7, 60), None, "no write has completed since");
        assert!(stats.refuses_writes());
        assert_eq!(check(8, 61), Some(RefusalChange::Ended { after: Duration::from_secs(1), refused: 2 }));
        assert!(!stats.refuses_writes());
        assert_eq!(check(9, 62), None);
    }

    #[test]
    fn rates_are_per_second() {
        let stats = Stats::new(1, NAMES);
        let start = Instant::now();
        stats.sample(start);
        stats.shard(ShardId(0)).unwrap().commands.add(100);
        stats.sample(start + Duration::from_millis(500));
        assert!((199..=201).contains(&stats.rates().commands), "{:?}", stats.rates());
    }

    #[test]
    fn made_up_error_codes_are_bounded() {
        let stats = Stats::new(1, NAMES);
        for i in 0..1000 {
            stats.count_error(format!("CODE{i}").as_bytes());
        }
        assert_eq!(stats.errors().len(), CODES_MAX);
    }
}
