//! `corering bench`: workloads for an in-process engine, or for a server over a socket.
//!
//! Guards: every operation is counted and its latency recorded, errors end the run, and both modes
//! measure the same workloads in the same way.

pub mod cli;
mod disk;
mod disk_report;
mod in_process;
mod keys;
mod measure;
mod open_loop;
mod pauses;
mod plan;
mod report;
mod socket;

use corering_exec::exit::Failure;

pub use self::plan::{Distribution, Limit, Plan, Target, Workload};

/// Runs the plan's workloads in order and prints the results.
pub fn run(plan: &Plan) -> Result<(), Failure> {
    let results = match &plan.target {
        Target::InProcess { .. } => in_process::run(plan)?,
        Target::Socket { address } => socket::run(plan, address)?,
    };
    report::print(plan, &results)
}
