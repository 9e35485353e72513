//! Results of the disk benchmark, and the advice derived from them.

use std::fmt::Write as _;

use corering_engine::runtime::DiskFacts;
use hdrhistogram::Histogram;
use serde_json::{Value, json};

use super::report::format_ns;

pub struct DiskResults {
    pub facts: DiskFacts,
    /// The file system supports direct I/O.
    pub direct: bool,
    pub figures: Vec<DiskMeasurement>,
}

/// The measurement of one kind of I/O.
pub struct DiskMeasurement {
    pub name: String,
    pub bytes: u64,
    /// Queue depth: the number of operations in flight.
    pub depth: u32,
    pub latencies: Histogram<u64>,
    pub per_second: f64,
}

impl DiskMeasurement {
    fn latency_at(&self, quantile: f64) -> u64 {
        self.latencies.value_at_quantile(quantile)
    }
}

impl DiskResults {
    pub fn find(&self, name: &str, bytes: u64, depth: u32) -> Option<&DiskMeasurement> {
        self.figures.iter().find(|figure| figure.name == name && figure.bytes == bytes && figure.depth == depth)
    }

    fn median(&self, name: &str, bytes: u64, depth: u32) -> f64 {
        self.find(name, bytes, depth).map_or(0.0, |figure| figure.latency_at(0.5) as f64)
    }

    /// Observations and recommended settings, each with its reason.
    pub fn advice(&self) -> Vec<String> {
        let durable = self.median("durable_blocking", 4096, 1).max(1.0);
        let mut advice = vec![format!(
            "single-threaded durable puts: at most {:.0} per second, {} each; higher throughput needs several writes in flight",
            1e9 / durable,
            format_ns(durable as u64)
        )];
        if !self.direct {
            advice.push("the file system does not support direct I/O: the log goes through the page cache, and each sync costs more; use ext4 or xfs".to_owned());
        }
        if durable < 2_000.0 {
            advice.push(
                "a durable write takes less than 2 us: this is memory, not a disk; its data does not survive a reboot"
                    .to_owned(),
            );
        }
        self.advise_device(&mut advice);
        self.advise_write_mode(&mut advice);
        self.advise_shards(&mut advice, durable);
        let reserved = self.median("durable_reserved", 4096, 1);
        let ratio = reserved / durable;
        if ratio > 1.2 {
            advice.push(format!("a write to preallocated space costs {ratio:.1} times as much as an overwrite: the engine zero-fills its log segments once and recycles them, so leave free space for one extra segment per shard (--segment-bytes)"));
        }
        if durable > 1_000_000.0 {
            advice.push(format!(
                "a flush takes {}: if losing the most recent writes is acceptable, --durability interval:{} acknowledges them immediately",
                format_ns(durable as u64),
                (durable / 1e6 * 10.0).round()
            ));
        }
        advice
    }

    fn advise_device(&self, advice: &mut Vec<String>) {
        let facts = &self.facts;
        match (facts.write_cache.as_deref(), facts.fua) {
            (Some("write through"), _) => advice.push("the disk reports no volatile cache: a write is durable when it returns; io_uring writes use RWF_DSYNC".to_owned()),
            (_, Some(true)) => advice.push("the disk has FUA: a single write becomes durable without a cache flush; io_uring writes use RWF_DSYNC".to_owned()),
            (None, _) => advice.push("the kernel reports nothing about the cache, so it is assumed volatile; each io_uring write is linked to a sync".to_owned()),
            (Some(_), _) => advice.push("the disk has a volatile cache without FUA: each durable write flushes it; each io_uring write is linked to a sync, because RWF_DSYNC on such a disk waits for timer ticks when all processors are busy".to_owned()),
        }
        if facts.rotational == Some(true) {
            advice.push("the kernel reports a rotational disk; if that is correct, use few shards, because each writes to a different location".to_owned());
        }
        let scheduler = facts.scheduler.as_deref().unwrap_or_default();
        if scheduler.contains("[bfq]") || scheduler.contains("[cfq]") {
            advice.push(format!("scheduler {scheduler}: on a fast disk 'none' or 'mq-deadline' is better (echo none > /sys/block/…/queue/scheduler)"));
        }
    }

    /// Reports whether blocking or io_uring durable writes are faster here. The engine measures
    /// both at runtime and chooses by its own results.
    fn advise_write_mode(&self, advice: &mut Vec<String>) {
        let mut faster = Vec::new();
        for bytes in [4096, 16_384, 65_536, 262_144] {
            let (blocking, ring) = (self.median("durable_blocking", bytes, 1), self.median("durable_ring", bytes, 1));
            if blocking > 0.0 && ring > 0.0 {
                let mode = if blocking <= ring { "a blocking call" } else { "io_uring" };
                let (less, more) = (blocking.min(ring) as u64, blocking.max(ring) as u64);
                faster.push(format!("{} KiB by {mode} ({} vs. {})", bytes >> 10, format_ns(less), format_ns(more)));
            }
        }
        if !faster.is_empty() {
            advice.push(format!(
                "fastest durable write: {}; the engine measures both modes at runtime and uses the better one, favouring io_uring for large batches because it leaves a core free",
                faster.join(", ")
            ));
        }
    }

    fn advise_shards(&self, advice: &mut Vec<String>, durable: f64) {
        let Some(two) = self.find("durable_two_files", 4096, 2) else { return };
        let gain = two.per_second * durable / 1e9;
        advice.push(if gain > 1.3 {
            format!("two concurrent logs achieve {gain:.1} times the durable writes of one: one shard per processor (the default) also helps durable writes")
        } else {
            format!("two concurrent logs achieve only {gain:.1} times the durable writes of one, at {} each: more shards help reads and writes that do not wait for the disk, but not durable writes; --shards 1 gives a single durable writer the best latency", format_ns(two.latency_at(0.5)))
        });
    }
}

pub fn as_text(results: &DiskResults) -> String {
    let facts = &results.facts;
    let or_unknown = |value: Option<String>| value.unwrap_or_else(|| "unknown".to_owned());
    let mut text = format!(
        "device: cache {}, FUA {}, scheduler {}, {} requests; direct I/O: {}\n\n{:>18} {:>9} {:>6} {:>12} {:>10} {:>10} {:>10} {:>10} {:>10}\n",
        or_unknown(facts.write_cache.clone()),
        or_unknown(facts.fua.map(|fua| if fua { "yes" } else { "no" }.to_owned())),
        or_unknown(facts.scheduler.clone()),
        or_unknown(facts.nr_requests.map(|n| n.to_string())),
        if results.direct { "yes" } else { "no" },
        "",
        "bytes",
        "depth",
        "per second",
        "MB/s",
        "p50",
        "p99",
        "p99.9",
        "max"
    );
    for figure in &results.figures {
        // Writing to a string does not fail.
        let _ = writeln!(
            text,
            "{:>18} {:>9} {:>6} {:>12.0} {:>10.0} {:>10} {:>10} {:>10} {:>10}",
            figure.name,
            figure.bytes,
            figure.depth,
            figure.per_second,
            figure.per_second * figure.bytes as f64 / 1e6,
            format_ns(figure.latency_at(0.5)),
            format_ns(figure.latency_at(0.99)),
            format_ns(figure.latency_at(0.999)),
            format_ns(figure.latencies.max())
        );
    }
    text.push('\n');
    for advice in results.advice() {
        let _ = writeln!(text, "- {advice}");
    }
    text
}

pub fn as_json(results: &DiskResults) -> Value {
    let facts = &results.facts;
    let figures = results.figures.iter().map(|figure| {
        json!({
            "name": figure.name,
            "bytes": figure.bytes,
            "depth": figure.depth,
            "per_second": figure.per_second,
            "p50_ns": figure.latency_at(0.5),
            "p99_ns": figure.latency_at(0.99),
            "p99_9_ns": figure.latency_at(0.999),
            "max_ns": figure.latencies.max(),
        })
    });
    json!({
        "write_cache": facts.write_cache,
        "fua": facts.fua,
        "scheduler": facts.scheduler,
        "nr_requests": facts.nr_requests,
        "rotational": facts.rotational,
        "direct": results.direct,
        "figures": figures.collect::<Vec<_>>(),
        "advice": results.advice(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::bench::measure::histogram;

    fn make_results(facts: DiskFacts, figures: &[(&str, u64, u32, u64)]) -> DiskResults {
        let figures = figures.iter().map(|&(name, bytes, depth, ns)| {
            let mut latencies = histogram();
            latencies.saturating_record(ns);
            DiskMeasurement {
                name: name.to_owned(),
                bytes,
                depth,
                latencies,
                per_second: f64::from(depth) * 1e9 / ns as f64,
            }
        });
        DiskResults { facts, direct: true, figures: figures.collect() }
    }

    #[test]
    fn a_slow_flush_and_poor_log_scaling_are_reported() {
        let facts = DiskFacts { write_cache: Some("write back".to_owned()), fua: Some(false), ..DiskFacts::default() };
        let found = make_results(
            facts,
            &[("durable_blocking", 4096, 1, 8_000_000), ("durable_two_files", 4096, 2, 16_000_000)],
        );
        let text = found.advice().join("\n");
        for part in ["125 per second", "without FUA", "interval:80", "only 1.0 times"] {
            assert!(text.contains(part), "{part} is missing in {text}");
        }
    }

    #[test]
    fn a_ram_disk_and_the_faster_write_mode_are_reported() {
        let facts = DiskFacts { fua: Some(true), ..DiskFacts::default() };
        let figures = [
            ("durable_blocking", 4096, 1, 900),
            ("durable_ring", 4096, 1, 500),
            ("durable_reserved", 4096, 1, 2000),
            ("durable_two_files", 4096, 2, 900),
        ];
        let text = make_results(facts, &figures).advice().join("\n");
        for part in [
            "this is memory",
            "has FUA",
            "4 KiB by io_uring (500 ns vs. 900 ns)",
            "preallocated space costs 2.2",
            "achieve 2.0 times",
        ] {
            assert!(text.contains(part), "{part} is missing in {text}");
        }
    }
}
