//! The chain of crashes that led to a failure, and its text form for replay.
//!
//! `7/12b:m3/2a:p0` means: the scenario with seed 7 has a machine crash with damage 3, before point
//! 12 takes effect. The following recovery has a process crash with damage 0, after its point 2
//! takes effect.

use std::fmt;

use crate::{CrashKind, Phase};

/// The environment variable that makes [`super::enumerate`] replay one failure, with an event log.
pub const REPLAY_VARIABLE: &str = "SIM_REPLAY";

/// One crash in a chain.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct InjectedCrash {
    pub point: u64,
    pub phase: Phase,
    pub kind: CrashKind,
    pub damage: u64,
}

impl fmt::Display for InjectedCrash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let phase = match self.phase {
            Phase::Before => 'b',
            Phase::After => 'a',
        };
        let kind = match self.kind {
            CrashKind::Process => 'p',
            CrashKind::Machine => 'm',
        };
        write!(f, "{}{phase}:{kind}{}", self.point, self.damage)
    }
}

impl InjectedCrash {
    fn parse(text: &str) -> Option<InjectedCrash> {
        let (position, damage) = text.split_once(':')?;
        let (point, phase) = match (position.strip_suffix('b'), position.strip_suffix('a')) {
            (Some(point), _) => (point, Phase::Before),
            (None, Some(point)) => (point, Phase::After),
            (None, None) => return None,
        };
        let (damage, kind) = match (damage.strip_prefix('p'), damage.strip_prefix('m')) {
            (Some(damage), _) => (damage, CrashKind::Process),
            (None, Some(damage)) => (damage, CrashKind::Machine),
            (None, None) => return None,
        };
        Some(InjectedCrash { point: point.parse().ok()?, phase, kind, damage: damage.parse().ok()? })
    }
}

/// A failed run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    pub scenario: String,
    pub seed: u64,
    /// The crashes that led to the failure. Empty if the scenario itself failed.
    pub crashes: Vec<InjectedCrash>,
    /// The same crashes in readable form.
    pub descriptions: Vec<String>,
    pub message: String,
}

impl Failure {
    /// The value of [`REPLAY_VARIABLE`].
    pub fn replay(&self) -> String {
        let crashes: String = self.crashes.iter().map(|crash| format!("/{crash}")).collect();
        format!("{}{crashes}", self.seed)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}, seed {}: {}", self.scenario, self.seed, self.message)?;
        for line in &self.descriptions {
            writeln!(f, "  {line}")?;
        }
        write!(f, "replay: {REPLAY_VARIABLE}='{}' cargo test --workspace {}", self.replay(), self.scenario)
    }
}

impl std::error::Error for Failure {}

/// Parses a seed and a chain of crashes, as [`Failure::replay`] writes them.
pub(super) fn parse(text: &str) -> Option<(u64, Vec<InjectedCrash>)> {
    let mut parts = text.split('/');
    let seed = parts.next()?.parse().ok()?;
    Some((seed, parts.map(InjectedCrash::parse).collect::<Option<_>>()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replay_string_round_trips() {
        let crashes = vec![
            InjectedCrash { point: 12, phase: Phase::Before, kind: CrashKind::Machine, damage: 3 },
            InjectedCrash { point: 2, phase: Phase::After, kind: CrashKind::Process, damage: 0 },
        ];
        let failure = Failure {
            scenario: "s".into(),
            seed: 7,
            crashes: crashes.clone(),
            descriptions: vec![],
            message: "m".into(),
        };
        assert_eq!(failure.replay(), "7/12b:m3/2a:p0");
        assert_eq!(parse(&failure.replay()), Some((7, crashes)));
        assert_eq!(parse("7"), Some((7, vec![])));
        for bad in ["", "x", "7/", "7/1:m1", "7/1b:1", "7/b:m1", "7/1b:m"] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }
}
