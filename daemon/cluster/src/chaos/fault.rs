//! Fault kinds, and each node's record of the faults in its cluster.
//!
//! Guards: a node without the setting `chaos` accepts no fault. No fault is accepted before the
//! previous one has ended.

use std::fmt;
use std::time::{Duration, Instant};

use corering_engine::runtime::peers::NodeId;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::protocol::Refusal;

/// The maximum duration of a fault.
pub const DURATION_MAX: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FaultKind {
    Stop,
    Kill,
    Partition,
    SlowDisk,
    TransferLeadership,
}

impl FaultKind {
    pub const ALL: [FaultKind; 5] =
        [FaultKind::Stop, FaultKind::Kill, FaultKind::Partition, FaultKind::SlowDisk, FaultKind::TransferLeadership];

    pub fn name(self) -> &'static str {
        match self {
            FaultKind::Stop => "stop",
            FaultKind::Kill => "kill",
            FaultKind::Partition => "cut",
            FaultKind::SlowDisk => "slow-disk",
            FaultKind::TransferLeadership => "lead",
        }
    }

    pub fn from_name(name: &str) -> Option<FaultKind> {
        FaultKind::ALL.into_iter().find(|kind| kind.name() == name)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fault {
    pub(super) kind: FaultKind,
    /// The target node.
    pub(super) node: NodeId,
    pub(super) duration: Duration,
}

impl Fault {
    /// Returns `None` if the fault would last longer than [`DURATION_MAX`].
    pub(super) fn new(kind: FaultKind, node: NodeId, duration_ms: u64) -> Option<Fault> {
        let duration = Duration::from_millis(duration_ms);
        (duration <= DURATION_MAX).then_some(Fault { kind, node, duration })
    }

    pub(super) fn to_json(self) -> Value {
        json!({ "kind": self.kind.name(), "node": self.node.0, "for_ms": self.duration.as_millis() as u64 })
    }

    pub(super) fn from_json(value: &Value) -> Option<Fault> {
        let node = NodeId(value["node"].as_u64()?.try_into().ok()?);
        Fault::new(FaultKind::from_name(value["kind"].as_str()?)?, node, value["for_ms"].as_u64()?)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at node {} for {:?}", self.kind.name(), self.node, self.duration)
    }
}

/// This node's fault injection state.
pub struct Chaos {
    pub is_allowed: bool,
    state: Mutex<ChaosState>,
}

#[derive(Default)]
struct ChaosState {
    latest: Option<RecordedFault>,
    counts: [u64; FaultKind::ALL.len()],
}

#[derive(Clone, Copy)]
struct RecordedFault {
    kind: FaultKind,
    until: Instant,
    is_local: bool,
}

impl ChaosState {
    fn active(&self) -> Option<RecordedFault> {
        self.latest.filter(|recorded| Instant::now() < recorded.until)
    }
}

impl Chaos {
    pub fn new(is_allowed: bool) -> Chaos {
        Chaos { is_allowed, state: Mutex::default() }
    }

    /// Records that a fault starts now. With `None`, only checks whether one could.
    pub(super) fn record(&self, fault: Option<&Fault>) -> Result<(), Refusal> {
        if !self.is_allowed {
            return Err(Refusal::Refused("it was not started with `chaos = yes`".to_owned()));
        }
        let mut state = self.state.lock();
        if state.active().is_some() {
            return Err(Refusal::Wait("another fault is still active".to_owned()));
        }
        let Some(fault) = fault else { return Ok(()) };
        state.latest =
            Some(RecordedFault { kind: fault.kind, until: Instant::now() + fault.duration, is_local: false });
        state.counts[fault.kind as usize] += 1;
        drop(state);
        // Not a warning, because the log would suppress it as a repeat of the previous one.
        tracing::info!("chaos: {fault}");
        Ok(())
    }

    /// Marks the last recorded fault as targeting this node.
    pub(super) fn mark_local(&self) {
        if let Some(recorded) = &mut self.state.lock().latest {
            recorded.is_local = true;
        }
    }

    /// Whether a fault of this kind is active on this node.
    pub fn is_injecting(&self, kind: FaultKind) -> bool {
        self.is_allowed && self.state.lock().active().is_some_and(|fault| fault.is_local && fault.kind == kind)
    }

    pub fn has_active_fault(&self) -> bool {
        self.state.lock().active().is_some()
    }

    /// The number of recorded faults of this kind, on any node.
    pub fn count(&self, kind: FaultKind) -> u64 {
        self.state.lock().counts[kind as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_fault_at_a_time_is_recorded_and_only_if_allowed() {
        let cut = |duration_ms| Fault::new(FaultKind::Partition, NodeId(1), duration_ms);
        assert_eq!(cut(30_001), None);
        let (finished, long) = (cut(0).unwrap(), cut(30_000).unwrap());
        assert_eq!(Fault::from_json(&long.to_json()), Some(long));
        assert!(matches!(Chaos::new(false).record(Some(&long)), Err(Refusal::Refused(_))));

        let chaos = Chaos::new(true);
        chaos.record(Some(&finished)).unwrap();
        chaos.mark_local();
        assert!(!chaos.is_injecting(FaultKind::Partition) && !chaos.has_active_fault());
        chaos.record(Some(&long)).unwrap();
        assert!(
            chaos.has_active_fault() && !chaos.is_injecting(FaultKind::Partition),
            "the fault targets another node"
        );
        chaos.mark_local();
        assert!(chaos.is_injecting(FaultKind::Partition) && !chaos.is_injecting(FaultKind::SlowDisk));
        assert!([None, Some(&finished)].into_iter().all(|next| matches!(chaos.record(next), Err(Refusal::Wait(_)))));
        assert_eq!(FaultKind::ALL.map(|kind| chaos.count(kind)), [0, 0, 2, 0, 0]);
    }
}
