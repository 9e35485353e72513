//! Fault kinds, and each node's record of the faults in its cluster.
//!
//! Guards: a node without the setting `chaos` accepts no fault. No fault is accepted before the
//! previous one has ended.

use std::fmt;
use std::time::{Duration, Instant};

use corering_engine::runtime::peers::NodeId;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::words::Refusal;

/// The maximum duration of a fault.
pub const TIME_MAX: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    Stop,
    Kill,
    Cut,
    SlowDisk,
    Lead,
}

impl Kind {
    pub const ALL: [Kind; 5] = [Kind::Stop, Kind::Kill, Kind::Cut, Kind::SlowDisk, Kind::Lead];

    pub fn name(self) -> &'static str {
        match self {
            Kind::Stop => "stop",
            Kind::Kill => "kill",
            Kind::Cut => "cut",
            Kind::SlowDisk => "slow-disk",
            Kind::Lead => "lead",
        }
    }

    pub fn named(name: &str) -> Option<Kind> {
        Kind::ALL.into_iter().find(|kind| kind.name() == name)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fault {
    pub(super) kind: Kind,
    /// The target node.
    pub(super) node: NodeId,
    pub(super) time: Duration,
}

impl Fault {
    /// Returns `None` if the fault would last longer than [`DURATION_MAX`].
    pub(super) fn new(kind: Kind, node: NodeId, time_ms: u64) -> Option<Fault> {
        let time = Duration::from_millis(time_ms);
        (time <= TIME_MAX).then_some(Fault { kind, node, time })
    }

    pub(super) fn to_json(self) -> Value {
        json!({ "kind": self.kind.name(), "node": self.node.0, "for_ms": self.time.as_millis() as u64 })
    }

    pub(super) fn from_json(value: &Value) -> Option<Fault> {
        let node = NodeId(value["node"].as_u64()?.try_into().ok()?);
        Fault::new(Kind::named(value["kind"].as_str()?)?, node, value["for_ms"].as_u64()?)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at node {} for {:?}", self.kind.name(), self.node, self.time)
    }
}

/// This node's fault injection state.
pub struct Chaos {
    pub is_allowed: bool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    latest: Option<Noted>,
    counts: [u64; Kind::ALL.len()],
}

#[derive(Clone, Copy)]
struct Noted {
    kind: Kind,
    until: Instant,
    is_suffered_here: bool,
}

impl State {
    fn under_way(&self) -> Option<Noted> {
        self.latest.filter(|noted| Instant::now() < noted.until)
    }
}

impl Chaos {
    pub fn new(is_allowed: bool) -> Chaos {
        Chaos { is_allowed, state: Mutex::default() }
    }

    /// Records that a fault starts now. With `None`, only checks whether one could.
    pub(super) fn note(&self, fault: Option<&Fault>) -> Result<(), Refusal> {
        if !self.is_allowed {
            return Err(Refusal::Refused("it was not started with `chaos = yes`".to_owned()));
        }
        let mut state = self.state.lock();
        if state.under_way().is_some() {
            return Err(Refusal::Wait("another fault is still active".to_owned()));
        }
        let Some(fault) = fault else { return Ok(()) };
        state.latest = Some(Noted { kind: fault.kind, until: Instant::now() + fault.time, is_suffered_here: false });
        state.counts[fault.kind as usize] += 1;
        drop(state);
        // Not a warning, because the log would suppress it as a repeat of the previous one.
        tracing::info!("chaos: {fault}");
        Ok(())
    }

    /// Marks the last recorded fault as targeting this node.
    pub(super) fn suffer(&self) {
        if let Some(noted) = &mut self.state.lock().latest {
            noted.is_suffered_here = true;
        }
    }

    /// Whether a fault of this kind is active on this node.
    pub fn suffers(&self, kind: Kind) -> bool {
        self.is_allowed && self.state.lock().under_way().is_some_and(|now| now.is_suffered_here && now.kind == kind)
    }

    pub fn is_under_way(&self) -> bool {
        self.state.lock().under_way().is_some()
    }

    /// The number of recorded faults of this kind, on any node.
    pub fn count(&self, kind: Kind) -> u64 {
        self.state.lock().counts[kind as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_fault_at_a_time_is_noted_and_only_where_that_is_allowed() {
        let cut = |time_ms| Fault::new(Kind::Cut, NodeId(1), time_ms);
        assert_eq!(cut(30_001), None);
        let (over, long) = (cut(0).unwrap(), cut(30_000).unwrap());
        assert_eq!(Fault::from_json(&long.to_json()), Some(long));
        assert!(matches!(Chaos::new(false).note(Some(&long)), Err(Refusal::Refused(_))));

        let chaos = Chaos::new(true);
        chaos.note(Some(&over)).unwrap();
        chaos.suffer();
        assert!(!chaos.suffers(Kind::Cut) && !chaos.is_under_way());
        chaos.note(Some(&long)).unwrap();
        assert!(chaos.is_under_way() && !chaos.suffers(Kind::Cut), "the fault targets another node");
        chaos.suffer();
        assert!(chaos.suffers(Kind::Cut) && !chaos.suffers(Kind::SlowDisk));
        assert!([None, Some(&over)].into_iter().all(|next| matches!(chaos.note(next), Err(Refusal::Wait(_)))));
        assert_eq!(Kind::ALL.map(|kind| chaos.count(kind)), [0, 0, 2, 0, 0]);
    }
}
