//! The reasons for which a simulation run stops early.

use std::fmt;

use super::points::{CrashPoint, Phase};

/// What a run was doing when it stopped.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StopReport {
    pub seed: u64,
    pub now_ns: u64,
    pub steps: u64,
    /// The blocked tasks.
    pub waiting: Vec<String>,
    pub runnable: Vec<String>,
    /// The most recently polled tasks, oldest first.
    pub recent: Vec<String>,
}

impl fmt::Display for StopReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "seed {}, virtual time {} ns, {} polls", self.seed, self.now_ns, self.steps)?;
        writeln!(f, "  waiting:  {}", self.waiting.join(", "))?;
        writeln!(f, "  runnable: {}", self.runnable.join(", "))?;
        write!(f, "  ran last: {}", self.recent.join(", "))
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Stop {
    /// The run reached the armed crash point. Call `Sim::crash` to continue with the surviving
    /// state.
    Crashed { point: CrashPoint, phase: Phase },
    /// No task is runnable and no event is scheduled.
    Deadlock(Box<StopReport>),
    /// The budget of polls or of virtual time was used up.
    Livelock(Box<StopReport>),
    /// A task panicked, or the driver's future did.
    Panicked { task: String, message: String, report: Box<StopReport> },
    /// An invariant that the harness checks at every step failed.
    InvariantViolated { message: String, report: Box<StopReport> },
}

impl fmt::Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Stop::Crashed { point, phase } => write!(f, "crashed at {point}, {phase:?}"),
            Stop::Deadlock(report) => write!(f, "deadlock: nothing can run and nothing is due; {report}"),
            Stop::Livelock(report) => write!(f, "no progress within the budget; {report}"),
            Stop::Panicked { task, message, report } => write!(f, "{task} panicked: {message}; {report}"),
            Stop::InvariantViolated { message, report } => write!(f, "{message}; {report}"),
        }
    }
}

impl std::error::Error for Stop {}
