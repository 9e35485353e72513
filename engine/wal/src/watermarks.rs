//! The watermarks of a shard's write-ahead log: the LSN that each step has reached.

use corering_base::ids::Lsn;

/// `appended >= written >= durable >= applied >= trimmed`, checked at every change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Watermarks {
    appended: Lsn,
    written: Lsn,
    durable: Lsn,
    applied: Lsn,
    trimmed: Lsn,
}

impl Watermarks {
    /// The state after recovery: the log is durable up to `end`, and tables hold everything before
    /// `applied`.
    pub fn recovered(end: Lsn, applied: Lsn, trimmed: Lsn) -> Watermarks {
        Watermarks { appended: end, written: end, durable: end, applied, trimmed }.checked()
    }

    #[inline]
    fn checked(self) -> Watermarks {
        assert!(
            self.appended >= self.written
                && self.written >= self.durable
                && self.durable >= self.applied
                && self.applied >= self.trimmed,
            "watermarks out of order: {self:?}"
        );
        self
    }

    /// Appended to the log buffer, which outlives the process.
    pub fn appended(&self) -> Lsn {
        self.appended
    }

    /// Written: the write call has returned.
    pub fn written(&self) -> Lsn {
        self.written
    }

    /// Covered by a completed fsync.
    pub fn durable(&self) -> Lsn {
        self.durable
    }

    /// Flushed to tables that a manifest lists.
    pub fn applied(&self) -> Lsn {
        self.applied
    }

    /// Removed from the log.
    pub fn trimmed(&self) -> Lsn {
        self.trimmed
    }

    #[inline]
    pub fn set_appended(&mut self, to: Lsn) {
        assert!(to >= self.appended);
        *self = Watermarks { appended: to, ..*self }.checked();
    }

    pub fn set_written(&mut self, to: Lsn) {
        assert!(to >= self.written);
        *self = Watermarks { written: to, ..*self }.checked();
    }

    pub fn set_durable(&mut self, to: Lsn) {
        assert!(to >= self.durable);
        *self = Watermarks { durable: to, ..*self }.checked();
    }

    pub fn set_applied(&mut self, to: Lsn) {
        assert!(to >= self.applied);
        *self = Watermarks { applied: to, ..*self }.checked();
    }

    pub fn set_trimmed(&mut self, to: Lsn) {
        assert!(to >= self.trimmed);
        *self = Watermarks { trimmed: to, ..*self }.checked();
    }
}
