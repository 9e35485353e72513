//! Prints benchmark results as text or JSON.

use std::fmt::Write as _;
use std::time::Duration;

use corering_exec::exit;
use corering_exec::exit::Failure;
use serde_json::json;

use super::measure::Measured;
use super::plan::{Plan, Target};

pub fn print(plan: &Plan, results: &[Measured]) -> Result<(), Failure> {
    if plan.json {
        exit::print(format_args!("{}\n", as_json(plan, results)))
    } else {
        exit::print(format_args!("{}", as_text(plan, results)))
    }
}

fn as_text(plan: &Plan, results: &[Measured]) -> String {
    let mut text = describe(plan) + "\n";
    let _ = writeln!(
        text,
        "{:>6} {:>12} {:>14} {:>10} {:>10} {:>10} {:>10}",
        "", "operations", "per second", "p50", "p99", "p99.9", "max"
    );
    for measured in results {
        let at = |quantile| time(measured.latencies.value_at_quantile(quantile));
        let _ = writeln!(
            text,
            "{:>6} {:>12} {:>14.0} {:>10} {:>10} {:>10} {:>10}",
            measured.workload.name(),
            measured.operations,
            per_second(measured),
            at(0.5),
            at(0.99),
            at(0.999),
            time(measured.latencies.max()),
        );
        if let Some(paced) = &measured.paced {
            let late = |quantile| time(paced.late.value_at_quantile(quantile));
            let _ = writeln!(
                text,
                "       start delay {} (p50), {} (p99), {} (max); {} rejected because a queue was full",
                late(0.5),
                late(0.99),
                time(paced.late.max()),
                paced.refused
            );
            if let Some(longest) = paced.long.longest_but_for(&paced.pauses)
                && paced.pauses.count() > 0
            {
                let _ = writeln!(
                    text,
                    "       the machine paused {} times (late timers), for at most {}; max latency without these pauses: {}",
                    paced.pauses.count(),
                    time(ns(paced.pauses.longest())),
                    time(ns(longest))
                );
            }
        }
    }
    text
}

fn per_second(measured: &Measured) -> f64 {
    measured.operations as f64 / measured.took.as_secs_f64().max(1e-9)
}

fn describe(plan: &Plan) -> String {
    let target = match &plan.target {
        Target::InProcess { durability, .. } => format!("in process, durability {durability}"),
        Target::Socket { address } => format!("over {address}"),
    };
    let load = match plan.rate {
        Some(rate) => format!("{} threads, {rate} operations per second, latency from the scheduled start", plan.threads),
        None => format!("{} threads, {} operations in flight each", plan.threads, plan.pipeline),
    };
    format!(
        "{target}; {load}; {} keys, values of {} bytes, {} per batch or scan",
        plan.keys, plan.value_len, plan.batch_len
    )
}

fn ns(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// Formats nanoseconds in a readable unit.
pub fn time(ns: u64) -> String {
    match ns {
        0..10_000 => format!("{ns} ns"),
        10_000..10_000_000 => format!("{:.1} us", ns as f64 / 1e3),
        10_000_000.. => format!("{:.1} ms", ns as f64 / 1e6),
    }
}

fn as_json(plan: &Plan, results: &[Measured]) -> serde_json::Value {
    let rows: Vec<_> = results
        .iter()
        .map(|measured| {
            let at = |quantile| measured.latencies.value_at_quantile(quantile);
            json!({
                "workload": measured.workload.name(),
                "operations": measured.operations,
                "seconds": measured.took.as_secs_f64(),
                "per_second": per_second(measured),
                "latency_ns": {
                    "p50": at(0.5), "p99": at(0.99), "p99_9": at(0.999), "max": measured.latencies.max(),
                    "mean": measured.latencies.mean(),
                },
                "refused": measured.paced.as_ref().map(|paced| paced.refused),
                "late_ns": measured.paced.as_ref().map(|paced| json!({
                    "p50": paced.late.value_at_quantile(0.5),
                    "p99": paced.late.value_at_quantile(0.99),
                    "max": paced.late.max(),
                })),
                "machine_pauses": measured.paced.as_ref().map(|paced| json!({
                    "count": paced.pauses.count(),
                    "longest_ns": ns(paced.pauses.longest()),
                    "latency_max_but_for_them_ns": paced.long.longest_but_for(&paced.pauses).map(ns),
                })),
            })
        })
        .collect();
    let (mode, address, durability) = match &plan.target {
        Target::InProcess { durability, .. } => ("in-process", None, Some(durability.to_string())),
        Target::Socket { address } => ("socket", Some(address.clone()), None),
    };
    json!({
        "mode": mode,
        "address": address,
        "durability": durability,
        "threads": plan.threads,
        "rate": plan.rate,
        "pipeline": plan.pipeline,
        "keys": plan.keys,
        "value_bytes": plan.value_len,
        "batch": plan.batch_len,
        "results": rows,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_for_people() {
        assert_eq!(time(950), "950 ns");
        assert_eq!(time(45_200), "45.2 us");
        assert_eq!(time(12_345_678), "12.3 ms");
    }
}
