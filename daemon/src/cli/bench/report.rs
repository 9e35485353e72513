//! Prints benchmark results as text or JSON.

use std::fmt::Write as _;
use std::time::Duration;

use corering_exec::exit;
use corering_exec::exit::Failure;
use serde_json::json;

use super::measure::WorkloadResult;
use super::plan::{Plan, Target};

pub fn print(plan: &Plan, results: &[WorkloadResult]) -> Result<(), Failure> {
    if plan.json {
        exit::print(format_args!("{}\n", as_json(plan, results)))
    } else {
        exit::print(format_args!("{}", as_text(plan, results)))
    }
}

fn as_text(plan: &Plan, results: &[WorkloadResult]) -> String {
    let mut text = describe(plan) + "\n";
    let _ = writeln!(
        text,
        "{:>6} {:>12} {:>14} {:>10} {:>10} {:>10} {:>10}",
        "", "operations", "per second", "p50", "p99", "p99.9", "max"
    );
    for result in results {
        let at = |quantile| format_ns(result.latencies.value_at_quantile(quantile));
        let _ = writeln!(
            text,
            "{:>6} {:>12} {:>14.0} {:>10} {:>10} {:>10} {:>10}",
            result.workload.name(),
            result.operations,
            per_second(result),
            at(0.5),
            at(0.99),
            at(0.999),
            format_ns(result.latencies.max()),
        );
        if let Some(paced) = &result.paced {
            let late = |quantile| format_ns(paced.start_delays.value_at_quantile(quantile));
            let _ = writeln!(
                text,
                "       start delay {} (p50), {} (p99), {} (max); {} rejected because a queue was full",
                late(0.5),
                late(0.99),
                format_ns(paced.start_delays.max()),
                paced.refused
            );
            if let Some(longest) = paced.slow.longest_excluding(&paced.pauses)
                && paced.pauses.count() > 0
            {
                let _ = writeln!(
                    text,
                    "       the machine paused {} times (late timers), for at most {}; max latency without these pauses: {}",
                    paced.pauses.count(),
                    format_ns(ns(paced.pauses.longest())),
                    format_ns(ns(longest))
                );
            }
        }
    }
    text
}

fn per_second(result: &WorkloadResult) -> f64 {
    result.operations as f64 / result.elapsed.as_secs_f64().max(1e-9)
}

fn describe(plan: &Plan) -> String {
    let target = match &plan.target {
        Target::InProcess { durability, .. } => format!("in process, durability {durability}"),
        Target::Socket { address } => format!("over {address}"),
    };
    let load = match plan.rate {
        Some(rate) => {
            format!("{} threads, {rate} operations per second, latency from the scheduled start", plan.threads)
        }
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
pub fn format_ns(ns: u64) -> String {
    match ns {
        0..10_000 => format!("{ns} ns"),
        10_000..10_000_000 => format!("{:.1} us", ns as f64 / 1e3),
        10_000_000.. => format!("{:.1} ms", ns as f64 / 1e6),
    }
}

fn as_json(plan: &Plan, results: &[WorkloadResult]) -> serde_json::Value {
    let rows: Vec<_> = results
        .iter()
        .map(|result| {
            let at = |quantile| result.latencies.value_at_quantile(quantile);
            json!({
                "workload": result.workload.name(),
                "operations": result.operations,
                "seconds": result.elapsed.as_secs_f64(),
                "per_second": per_second(result),
                "latency_ns": {
                    "p50": at(0.5), "p99": at(0.99), "p99_9": at(0.999), "max": result.latencies.max(),
                    "mean": result.latencies.mean(),
                },
                "refused": result.paced.as_ref().map(|paced| paced.refused),
                "late_ns": result.paced.as_ref().map(|paced| json!({
                    "p50": paced.start_delays.value_at_quantile(0.5),
                    "p99": paced.start_delays.value_at_quantile(0.99),
                    "max": paced.start_delays.max(),
                })),
                "machine_pauses": result.paced.as_ref().map(|paced| json!({
                    "count": paced.pauses.count(),
                    "longest_ns": ns(paced.pauses.longest()),
                    "latency_max_but_for_them_ns": paced.slow.longest_excluding(&paced.pauses).map(ns),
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
    fn durations_use_readable_units() {
        assert_eq!(format_ns(950), "950 ns");
        assert_eq!(format_ns(45_200), "45.2 us");
        assert_eq!(format_ns(12_345_678), "12.3 ms");
    }
}
