//! The leader lease, readable without a lock by all threads that serve requests.
//!
//! Guards: a thread that finds the lease valid held it at the time of the check. A lease that is
//! given up ends here before any message reveals that.

use std::sync::atomic::{AtomicU64, Ordering};

use super::Term;

/// Only one thread at a time may update it.
#[derive(Default)]
pub struct Lease {
    term: AtomicU64,
    /// Expiry by the boot clock. Zero: no lease.
    until_ns: AtomicU64,
}

impl Lease {
    pub fn set(&self, term: Term, until_ns: u64) {
        if self.term.load(Ordering::Relaxed) != term.0 {
            self.until_ns.store(0, Ordering::SeqCst);
            self.term.store(term.0, Ordering::SeqCst);
        }
        self.until_ns.store(until_ns, Ordering::SeqCst);
    }

    /// Reads the clock last, so that everything read before this call is older than that reading.
    pub fn is_valid(&self, term: Term, now_ns: impl FnOnce() -> u64) -> bool {
        let until_ns = self.until_ns.load(Ordering::SeqCst);
        let is_unchanged =
            self.term.load(Ordering::SeqCst) == term.0 && self.until_ns.load(Ordering::SeqCst) == until_ns;
        is_unchanged && now_ns() < until_ns
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_is_valid_only_in_its_term() {
        let lease = Lease::default();
        assert!(!lease.is_valid(Term(0), || 0));
        lease.set(Term(3), 100);
        assert_eq!([99, 100].map(|now| lease.is_valid(Term(3), || now)), [true, false]);
        assert!(!lease.is_valid(Term(2), || 99));
        lease.set(Term(4), 0);
        assert!(!lease.is_valid(Term(4), || 0) && !lease.is_valid(Term(3), || 0));
    }
}
