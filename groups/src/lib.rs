//! Several Raft groups in one cluster (docs/internals/groups.md). Each *data group* owns a range of
//! hash slots. The *root group* has every node as a member, and owns no slot.
//!
//! Guards: laws 18 to 27. Only the groups' own logs are durable. The slot map and the balancer's
//! orders are derived from reports, so safety depends on neither.
//! Leaves to the [`Environment`]: directories, and serving clients. All I/O uses the runtime's traits.

#![deny(unsafe_code)]

mod acknowledgements;
mod backup;
mod balancer;
mod calls;
mod canary;
mod coordinator;
mod deadlocks;
pub mod frames;
mod gate;
mod guests;
mod health;
mod hosting;
mod key_claims;
mod key_waits;
mod leader;
mod link_table;
mod links;
mod load;
mod local_replicas;
mod maintenance;
mod members;
mod node;
mod participant;
mod pause;
pub mod placement;
mod recovery;
mod replica;
pub mod report;
mod root_health;
mod run_ahead;
#[cfg(test)]
mod simulation;
mod slot_map;
mod snapshots;
mod staging;
mod stream;
mod tasks;
mod view;

pub use acknowledgements::{UNRESPONSIVE_AFTER, Unready};
pub use calls::{CallError, CallResult};
pub use coordinator::interactive::OutsideDecision;
pub use coordinator::{DecisionRecord, Transaction, TxnId};
pub use health::{GroupHealth, superseded_voters};
pub use hosting::delete_replica;
pub use key_claims::{Claim, Footprint};
pub use key_waits::KeyWaits;
pub use leader::Leader;
pub use maintenance::Task;
pub use node::{Config, Environment, Groups, SplitCheck};
pub use participant::{Draft, Participant};
pub use pause::{RunningCommit, UNIDENTIFIED};
pub use recovery::recoveries;
pub use replica::{Ended, LocalReplica};
pub use root_health::{Findings, RootHealth};
pub use slot_map::{GroupId, SlotMap};
pub use staging::{install_staged, recover_staged, refuse_half_installed};
pub use tasks::{join_all, timeout};
pub use view::{GroupView, View};
