//! Disk fault injection, driven by a table of rules from the harness.
//!
//! No faults are injected by default. A rule names the files (a path pattern), the fault and its
//! trigger. The seed decides only what the rule leaves open. The harness, not this module, defines
//! how the engine must respond to each fault.

use std::path::Path;

use super::points::OpKind;
use super::rng::Rng;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Fault {
    /// EIO; the buffer holds nothing useful.
    ReadError,
    /// EIO; any sectors of the write may have reached the disk.
    WriteError,
    /// ENOSPC from a write, allocation, file extension, creation or rename. The operation has no effect.
    NoSpace,
    /// EIO. Part of the covered data is durable. The rest never will be, even if a later sync
    /// succeeds.
    SyncError,
    /// EIO from a directory sync. The covered entries may or may not be durable, and a later sync
    /// does not help.
    SyncDirError,
    /// EIO from create, open, rename or remove. The operation has no effect.
    NameError,
    /// Reads fewer bytes than requested although the file has more. Violates the contract of
    /// `IoOp::Read`.
    ShortRead,
    /// Writes fewer bytes than given and reports that count. Violates the contract of
    /// `IoOp::Write`.
    ShortWrite,
    /// Success is reported and nothing was written.
    LostWrite,
    /// Success is reported, but the data is written to another block of the same file.
    MisdirectedWrite,
    /// A bit of the data about to be read or mapped flips permanently on the medium.
    BitRot,
    /// The operation takes up to thousands of times longer.
    Slow,
}

impl Fault {
    pub const ALL: [Fault; 12] = [
        Fault::ReadError,
        Fault::WriteError,
        Fault::NoSpace,
        Fault::SyncError,
        Fault::SyncDirError,
        Fault::NameError,
        Fault::ShortRead,
        Fault::ShortWrite,
        Fault::LostWrite,
        Fault::MisdirectedWrite,
        Fault::BitRot,
        Fault::Slow,
    ];

    /// Whether the faulty operation reports success.
    pub fn is_silent(self) -> bool {
        matches!(self, Fault::LostWrite | Fault::MisdirectedWrite)
    }

    fn applies_to(self, op: OpKind) -> bool {
        use OpKind::*;
        match self {
            Fault::ReadError => matches!(op, Read | Map),
            Fault::ShortRead => op == Read,
            Fault::BitRot => matches!(op, Read | Map),
            Fault::WriteError | Fault::ShortWrite | Fault::LostWrite | Fault::MisdirectedWrite => {
                matches!(op, Write | WriteDurable)
            }
            Fault::NoSpace => matches!(op, Write | WriteDurable | Allocate | SetLen | Create | CreateDir | Rename),
            Fault::SyncError => matches!(op, Sync | WriteDurable),
            Fault::SyncDirError => op == SyncDir,
            Fault::NameError => matches!(op, Open | Create | CreateDir | Rename | Remove | RemoveDir),
            Fault::Slow => op != RegionStore,
        }
    }
}

/// Which of the matching operations trigger a rule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Trigger {
    /// Each one with this probability, in parts per million.
    Probability(u32),
    /// Only the n-th, counted from 0.
    Nth(u64),
    /// The n-th and all later ones: a permanent disk failure.
    From(u64),
}

#[derive(Clone, Debug)]
pub struct FaultRule {
    /// A path pattern. `*` matches any bytes, including `/`; all else is literal. Examples:
    /// `*.seg`, `shard-0/*`, `*`.
    pub files: String,
    pub fault: Fault,
    pub when: Trigger,
}

impl FaultRule {
    pub fn new(files: impl Into<String>, fault: Fault, when: Trigger) -> FaultRule {
        FaultRule { files: files.into(), fault, when }
    }
}

/// The active rules, each with its count of matching operations.
#[derive(Clone, Default, Debug)]
pub struct Faults {
    rules: Vec<(FaultRule, u64)>,
}

impl Faults {
    pub fn new(rules: impl IntoIterator<Item = FaultRule>) -> Faults {
        Faults { rules: rules.into_iter().map(|rule| (rule, 0)).collect() }
    }

    pub(super) fn add(&mut self, rule: FaultRule) {
        self.rules.push((rule, 0));
    }

    /// Returns the fault of the first rule that this operation triggers. Every matching rule counts
    /// the operation, so a one-shot rule is independent of other rules.
    pub(super) fn inject(&mut self, rng: &mut Rng, op: OpKind, path: &Path) -> Option<Fault> {
        self.evaluate(rng, op, path, |fault| fault != Fault::Slow)
    }

    pub(super) fn slow(&mut self, rng: &mut Rng, op: OpKind, path: &Path) -> bool {
        self.evaluate(rng, op, path, |fault| fault == Fault::Slow).is_some()
    }

    fn evaluate(&mut self, rng: &mut Rng, op: OpKind, path: &Path, filter: impl Fn(Fault) -> bool) -> Option<Fault> {
        if self.rules.is_empty() {
            return None;
        }
        let name = path.to_string_lossy();
        let mut injected = None;
        for (rule, seen) in &mut self.rules {
            if !filter(rule.fault) || !rule.fault.applies_to(op) || !matches(&rule.files, &name) {
                continue;
            }
            let index = *seen;
            *seen += 1;
            let hit = match rule.when {
                Trigger::Probability(probability_ppm) => rng.per_million(probability_ppm),
                Trigger::Nth(n) => index == n,
                Trigger::From(n) => index >= n,
            };
            if hit && injected.is_none() {
                injected = Some(rule.fault);
            }
        }
        injected
    }
}

/// A row of a harness's fault table: which fault may affect which files, and why the engine
/// survives it.
#[derive(Clone, Copy, Debug)]
pub struct FaultRow {
    /// A description of the files, such as "log segment".
    pub kind: &'static str,
    pub files: &'static str,
    pub fault: Fault,
    /// The probability per operation, in parts per million, when the row is selected.
    pub probability_ppm: u32,
    pub why_we_survive: &'static str,
}

/// Draws a seed's fault mix: about one row in three, each either probabilistic or a one-shot at an
/// early operation.
pub fn draw(rows: &[FaultRow], rng: &mut Rng) -> Faults {
    let mut rules = Vec::new();
    for row in rows {
        if rng.below(3) == 0 {
            let when = if rng.coin() { Trigger::Probability(row.probability_ppm) } else { Trigger::Nth(rng.below(64)) };
            rules.push(FaultRule::new(row.files, row.fault, when));
        }
    }
    Faults::new(rules)
}

/// Whether the wildcard `pattern` matches all of `text`.
fn matches(pattern: &str, text: &str) -> bool {
    let mut parts = pattern.split('*');
    let first = parts.next().unwrap_or("");
    let Some(mut rest) = text.strip_prefix(first) else { return false };
    let mut parts: Vec<&str> = parts.collect();
    let Some(last) = parts.pop() else { return rest.is_empty() };
    for part in parts {
        match rest.find(part) {
            Some(at) => rest = &rest[at + part.len()..],
            None => return false,
        }
    }
    rest.ends_with(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_cover_whole_paths() {
        assert!(matches("*", "a/b"));
        assert!(matches("a/*.seg", "a/0001.seg"));
        assert!(!matches("a/*.seg", "b/0001.seg"));
        assert!(!matches("a", "ab"));
        assert!(matches("a*b*c", "a-b-b-c"));
        assert!(!matches("a*bc*c", "a-bc"), "a byte is not used twice");
    }

    #[test]
    fn a_one_shot_rule_fires_once_and_a_broken_disk_stays_broken() {
        let mut rng = Rng::new(0);
        let path = Path::new("log/1.seg");
        let mut once = Faults::new([FaultRule::new("log/*", Fault::WriteError, Trigger::Nth(1))]);
        let mut broken = Faults::new([FaultRule::new("log/*", Fault::WriteError, Trigger::From(1))]);
        let injected = |faults: &mut Faults, rng: &mut Rng| -> Vec<bool> {
            (0..4).map(|_| faults.inject(rng, OpKind::Write, path).is_some()).collect()
        };
        assert_eq!(injected(&mut once, &mut rng), [false, true, false, false]);
        assert_eq!(injected(&mut broken, &mut rng), [false, true, true, true]);
        assert_eq!(once.inject(&mut rng, OpKind::Sync, path), None, "a write fault does not affect a sync");
    }
}
