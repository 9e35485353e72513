//! The reasons for which a simulation run stops early.

use std::fmt;

use super::points::{CrashPoint, Phase};

/// What a run was doing when it stopped.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stuck {
    pub seed: u64,
    pub now_ns: u64,
    pub steps: u64,
    /// The blocked tasks.
    pub waiting: Vec<String>,
    pub runnable: Vec<String>,
    /// The most recently polled tasks, oldest first.
    pub recent: Vec<String>,
}

impl fmt::Display for Stuck {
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
    Deadlock(Box<Stuck>),
    /// The budget of polls or of virtual time was used up.
    Livelock(Box<Stuck>),
    /// A task panicked, or the driver's future did.
    Panicked { task: String, message: String, stuck: Box<Stuck> },
    /// An invariant that the harness checks at every step failed.
    Broken { message: String, stuck: Box<Stuck> },
}

impl fmt::Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Stop::Crashed { point, phase } => write!(f, "crashed at {point}, {phase:?}"),
            Stop::Deadlock(stuck) => write!(f, "deadlock: nothing can run and nothing is due; {stuck}"),
            Stop::Livelock(stuck) => write!(f, "no progress within the budget; {stuck}"),
            Stop::Panicked { task, message, stuck } => write!(f, "{task} panicked: {message}; {stuck}"),
            Stop::Broken { message, stuck } => write!(f, "{message}; {stuck}"),
        }
    }
}

impl std::error::Error for Stop {}
