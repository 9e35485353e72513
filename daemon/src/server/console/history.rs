//! The recent rates and latencies of this process, so that the charts show what happened before the
//! page was opened.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use corering_engine::raft::Term;
use corering_engine::shard::stages::Stage;
use corering_groups::GroupId;
use parking_lot::Mutex;
use serde_json::{Value as Json, json};

use crate::connection::shared::Shared;
use crate::connection::stats::command_times::CommandSum;
use crate::process::Process;

const INTERVAL: Duration = Duration::from_secs(1);
const SAMPLES_MAX: usize = 15 * 60;
/// Buckets of write latency: four for each doubling, from 1 µs to 14 s.
const BUCKETS: usize = 96;

fn bucket_bound_ns(bucket: usize) -> u64 {
    (1e3 * (bucket as f64 / 4.0).exp2()) as u64
}

/// The address of the root group's state, and the data groups' leaderships.
type Engines = (Option<*const Shared>, Vec<(GroupId, Term)>);

/// Totals at one moment.
struct Reading {
    at: Instant,
    counters: [(&'static str, f64); 5],
    commands: CommandSum,
    /// The serving engines, and the cumulative histogram of their durable writes.
    /// A follower has none.
    writes: Option<(Engines, Vec<u64>)>,
}

impl Reading {
    fn take(server: &Shared) -> Reading {
        let (total, cpu) = (server.stats.total(), Process::cpu_times());
        let serving = server.latest.lock().upgrade().filter(|serving| !serving.services.is_stopping());
        let led = Vec::from_iter(server.led_groups().iter().map(|leader| (leader.group, leader.term)));
        let bounds: [u64; BUCKETS] = std::array::from_fn(bucket_bound_ns);
        Reading {
            at: Instant::now(),
            counters: [
                ("commands", total.commands as f64),
                ("errors", total.errors as f64),
                ("received", total.input_bytes as f64),
                ("sent", total.output_bytes as f64),
                ("cpu", cpu.user + cpu.system),
            ],
            commands: server.stats.total_commands().iter().fold(CommandSum::default(), |all, (_, one)| all.merge(one)),
            writes: (serving.is_some() || !led.is_empty()).then(|| {
                let stages = serving.as_deref().unwrap_or(server).node_stats().stages();
                ((serving.as_ref().map(Arc::as_ptr), led), stages.up_to(Stage::Applied, &bounds).0)
            }),
        }
    }

    /// Rates per second, and percentiles in milliseconds, of the time since `before`.
    fn since(&self, before: &Reading) -> Json {
        let seconds = (self.at - before.at).as_secs_f64();
        let mut sample = json!({ "memory": Process::memory().anonymous, "follows": self.writes.is_none() });
        for ((name, now), (_, before)) in self.counters.into_iter().zip(before.counters) {
            // The counters restart when a standalone server becomes a cluster node.
            sample[name] = ((now - before).max(0.0) / seconds).into();
        }
        let commands = self.commands.clone().since(&before.commands);
        let writes = self.writes.as_ref().zip(before.writes.as_ref()).filter(|(now, before)| now.0 == before.0);
        for percent in [50u8, 99] {
            let command_ns = Some(commands.percentile_ns(percent.into())).filter(|ns| *ns > 0);
            let write_ns = writes.and_then(|(now, before)| percentile_ns(&now.1, &before.1, percent));
            for (name, ns) in [("command", command_ns), ("write", write_ns)] {
                sample[format!("{name}-p{percent}")] = ns.map(|ns| ns as f64 / 1e6).into();
            }
        }
        sample
    }
}

/// A percentile of what a cumulative histogram has gained, if anything.
fn percentile_ns(now: &[u64], before: &[u64], percent: u8) -> Option<u64> {
    let mut gained = now.iter().zip(before).map(|(now, before)| now.saturating_sub(*before));
    let total = gained.clone().next_back().filter(|total| *total > 0)?;
    gained.position(|count| count * 100 >= total * u64::from(percent)).map(bucket_bound_ns)
}

#[derive(Default)]
pub struct History(Mutex<VecDeque<Json>>);

impl History {
    /// Takes samples until the process exits.
    pub fn record(&self, server: impl Fn() -> Option<Arc<Shared>>) {
        // The samples stay in order if the wall clock is set back.
        let (started, started_unix) =
            (Instant::now(), SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default());
        let mut before = None;
        loop {
            let now = server().map(|server| Reading::take(&server));
            if let (Some(now), Some(before)) = (&now, &before) {
                let mut sample = now.since(before);
                sample["time"] = ((started_unix + (now.at - started)).as_millis() as u64).into();
                let mut samples = self.0.lock();
                if samples.len() == SAMPLES_MAX {
                    samples.pop_front();
                }
                samples.push_back(sample);
            }
            before = now;
            std::thread::sleep(INTERVAL);
        }
    }

    pub fn after(&self, unix_ms: u64) -> Json {
        self.0.lock().iter().filter(|sample| sample["time"].as_u64() > Some(unix_ms)).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_ignore_earlier_writes() {
        let (before, now) = ([1000, 1000, 1000, 1000], [1000, 1050, 1098, 1100]);
        assert_eq!(percentile_ns(&now, &before, 50), Some(bucket_bound_ns(1)));
        assert_eq!(percentile_ns(&now, &before, 99), Some(bucket_bound_ns(3)));
        assert_eq!(percentile_ns(&now, &now, 50), None);
    }
}
