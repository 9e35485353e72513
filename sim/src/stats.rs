//! Run statistics: what a range of seeds exercised.

use std::collections::BTreeMap;
use std::fmt;

use corering_simulator::harness::Summary;
use corering_simulator::{Counters, CrashKind, Fault};

/// Counters of one run, or the sum over many.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct RunStats {
    pub seeds: u64,
    /// Successful opens of the database.
    pub epochs: u64,
    /// Operations at which a crash could have been injected.
    pub crash_points: u64,
    pub process_crashes: u64,
    pub machine_crashes: u64,
    pub closes: u64,
    pub resharded: u64,
    /// Opens that failed because of an injected fault.
    pub failed_opens: u64,
    /// Client operations by name, and rejections by the fault or limit that explains them.
    pub ops: BTreeMap<&'static str, u64>,
    pub rejections: BTreeMap<&'static str, u64>,
    /// Background work done during the run.
    pub checkpoints: u64,
    pub compactions: u64,
    pub stalls: u64,
    pub machine: Counters,
    /// Combined hash of the traces of all runs.
    pub trace_hash: u64,
}

impl RunStats {
    pub fn record_op(&mut self, name: &'static str) {
        *self.ops.entry(name).or_default() += 1;
    }

    pub fn record_rejection(&mut self, reason: &'static str) {
        *self.rejections.entry(reason).or_default() += 1;
    }

    pub fn record_crash(&mut self, kind: CrashKind) {
        match kind {
            CrashKind::Process => self.process_crashes += 1,
            CrashKind::Machine => self.machine_crashes += 1,
        }
    }

    /// The statistics of a crash enumeration.
    pub fn from_enumeration(summary: &Summary) -> RunStats {
        let recoveries: u64 = summary.recoveries.iter().sum();
        RunStats {
            epochs: 1 + recoveries,
            crash_points: summary.points,
            machine: summary.counters.clone(),
            ops: BTreeMap::from([("recoveries from an enumerated crash", recoveries)]),
            ..RunStats::default()
        }
    }

    pub fn merge(&mut self, other: &RunStats) {
        let RunStats { seeds, epochs, crash_points, process_crashes, machine_crashes, closes, resharded, .. } = other;
        self.seeds += seeds;
        self.epochs += epochs;
        self.crash_points += crash_points;
        self.process_crashes += process_crashes;
        self.machine_crashes += machine_crashes;
        self.closes += closes;
        self.resharded += resharded;
        self.failed_opens += other.failed_opens;
        self.checkpoints += other.checkpoints;
        self.compactions += other.compactions;
        self.stalls += other.stalls;
        for (mine, theirs) in [(&mut self.ops, &other.ops), (&mut self.rejections, &other.rejections)] {
            for (name, n) in theirs {
                *mine.entry(name).or_default() += n;
            }
        }
        self.machine.merge(&other.machine);
        self.trace_hash = self.trace_hash.rotate_left(7) ^ other.trace_hash;
    }
}

fn format_counts<'a>(counts: impl IntoIterator<Item = (String, &'a u64)>) -> String {
    let parts: Vec<String> = counts.into_iter().map(|(name, n)| format!("{n} {name}")).collect();
    if parts.is_empty() { "none".to_owned() } else { parts.join(", ") }
}

impl fmt::Display for RunStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let named =
            |counts: &BTreeMap<&'static str, u64>| format_counts(counts.iter().map(|(name, n)| (name.to_string(), n)));
        let faults: BTreeMap<Fault, u64> = self.machine.faults.clone();
        let operations: u64 = self.machine.ops.values().sum();
        writeln!(f, "seeds         {}", self.seeds)?;
        writeln!(
            f,
            "epochs        {}, ended by {} closes, {} process crashes, {} machine crashes; {} failed opens; {} changes of the shard count",
            self.epochs, self.closes, self.process_crashes, self.machine_crashes, self.failed_opens, self.resharded
        )?;
        writeln!(f, "crash points  {}", self.crash_points)?;
        writeln!(f, "clients       {}", named(&self.ops))?;
        writeln!(f, "rejections    {}", named(&self.rejections))?;
        writeln!(
            f,
            "background    {} flushes, {} compactions, {} stalls",
            self.checkpoints, self.compactions, self.stalls
        )?;
        writeln!(f, "disk          {operations} operations, {} task polls", self.machine.polls)?;
        write!(f, "faults        {}", format_counts(faults.iter().map(|(fault, n)| (format!("{fault:?}"), n))))
    }
}
