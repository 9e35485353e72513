//! Decides when a thread checks that a command's keys are in memory before it locks their shards.
//!
//! A check costs a second lookup, so a thread whose data is in memory only takes samples.

use std::cell::Cell;

/// Every command is checked until this many checks in a row have found their keys in memory.
const WARM_CHECKS: u32 = 1024;
/// From then on, one command in this many is checked.
const SAMPLE_INTERVAL: u32 = 61;

#[derive(Default)]
pub struct Probing {
    warm_checks: Cell<u32>,
    commands_to_skip: Cell<u32>,
}

impl Probing {
    /// Counts a command, and returns whether to check it.
    #[inline(always)]
    pub fn is_due(&self) -> bool {
        self.commands_to_skip.replace(self.commands_to_skip.get().saturating_sub(1)) == 0
    }

    /// Records the result of a check, or that a read has missed.
    pub fn record(&self, is_cold: bool) {
        self.warm_checks.set(if is_cold { 0 } else { self.warm_checks.get().saturating_add(1) });
        self.commands_to_skip.set(if self.warm_checks.get() < WARM_CHECKS { 0 } else { SAMPLE_INTERVAL - 1 });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_miss_makes_a_thread_check_every_command_again() {
        let probing = Probing::default();
        let checks = |commands| (0..commands).filter(|_| probing.is_due()).map(|_| probing.record(false)).count();
        assert_eq!(checks(WARM_CHECKS + 10 * SAMPLE_INTERVAL), WARM_CHECKS as usize + 10);
        probing.record(true);
        assert_eq!(checks(100), 100);
    }
}
