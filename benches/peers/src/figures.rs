//! Figures other than rates and latencies that some workloads report.

use serde::Deserialize;

use crate::results::Series;
use crate::text::{ratio, time};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Figure {
    /// The rate without a change to the database, divided by the rate with it.
    Slowdown,
    /// The rate divided by that of one thread.
    Speedup,
    /// The 99th percentile of the latency.
    TailNs,
    /// The latency of the slowest call.
    LongestNs,
    /// The latency of a workload's only call.
    DurationNs,
    /// The size of the database, logs included.
    DiskGb,
    /// The largest error of an estimate.
    ErrorPercent,
    /// The number of retried transactions, including those of the warm-up.
    Conflicts,
    DiskBeforeMib,
    DiskAfterMib,
    /// Peak resident memory of the process.
    ResidentMib,
    /// The same without mapped files.
    AnonymousMib,
}

impl Figure {
    pub const ALL: &[Figure] = &[
        Figure::Slowdown,
        Figure::Speedup,
        Figure::TailNs,
        Figure::LongestNs,
        Figure::DurationNs,
        Figure::DiskGb,
        Figure::ErrorPercent,
        Figure::Conflicts,
        Figure::DiskBeforeMib,
        Figure::DiskAfterMib,
        Figure::ResidentMib,
        Figure::AnonymousMib,
    ];

    /// The key in the results.
    pub fn name(self) -> &'static str {
        match self {
            Figure::Slowdown => "slowdown",
            Figure::Speedup => "speedup",
            Figure::TailNs => "tail_ns",
            Figure::LongestNs => "longest_ns",
            Figure::DurationNs => "duration_ns",
            Figure::DiskGb => "disk_gb",
            Figure::ErrorPercent => "error_percent",
            Figure::Conflicts => "conflicts",
            Figure::DiskBeforeMib => "disk_before_mib",
            Figure::DiskAfterMib => "disk_after_mib",
            Figure::ResidentMib => "resident_mib",
            Figure::AnonymousMib => "anonymous_mib",
        }
    }

    /// The median of the rounds for a ratio, and otherwise the worst round.
    pub fn of(self, series: &Series) -> Option<f64> {
        let is_ratio = matches!(self, Figure::Slowdown | Figure::Speedup);
        series.of(self.name()).map(|spread| if is_ratio { spread.median } else { spread.max })
    }

    pub fn format(self, value: f64) -> String {
        match self {
            Figure::Slowdown => format!("{} the time", ratio(value)),
            Figure::Speedup => format!("{} one thread", ratio(value)),
            Figure::TailNs => format!("p99 {}", time(value)),
            Figure::LongestNs => format!("{} for the longest call", time(value)),
            Figure::DurationNs => time(value),
            Figure::DiskGb => format!("{value:.2} GB on disk"),
            Figure::ErrorPercent => format!("{value:.1} % error"),
            Figure::Conflicts => format!("{value:.0} conflicts"),
            Figure::DiskBeforeMib => format!("{value:.0} MiB on disk before"),
            Figure::DiskAfterMib => format!("{value:.0} MiB after compaction"),
            Figure::ResidentMib => format!("{value:.0} MiB resident"),
            Figure::AnonymousMib => format!("{value:.0} MiB anonymous"),
        }
    }
}

pub fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

/// All figures of one system, or `None` if it has none.
pub fn describe(series: &Series) -> Option<String> {
    let figures: Vec<String> =
        Figure::ALL.iter().filter_map(|figure| Some(figure.format(figure.of(series)?))).collect();
    (!figures.is_empty()).then(|| figures.join(", "))
}

/// The figures of each system that has some, after its name.
pub fn describe_all(systems: &[(String, Series)]) -> Vec<String> {
    systems.iter().filter_map(|(system, series)| Some(format!("{system}: {}", describe(series)?))).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn one_round_with_conflicts_is_not_hidden_by_the_median() {
        let mut series = Series::default();
        assert_eq!(describe(&series), None);
        for (conflicts, slowdown) in [(0, 1.0), (7, 3.0), (0, 1.25)] {
            series.push(&json!({ "conflicts": conflicts, "slowdown": slowdown }));
        }
        assert_eq!(describe(&series).as_deref(), Some("1.25x the time, 7 conflicts"));
    }
}
