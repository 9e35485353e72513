//! A decoder's report of corrupt bytes.

use std::path::Path;

use corering_base::error::Error;

/// What is corrupt, and its offset from the start of the decoded bytes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Damage {
    pub at: u64,
    pub what: String,
}

impl Damage {
    pub fn new(at: usize, what: impl Into<String>) -> Damage {
        Damage { at: at as u64, what: what.into() }
    }

    /// Converts to a corruption error for a file in which the decoded bytes start at `base`.
    pub fn in_file(self, path: &Path, base: u64) -> Error {
        Error::corrupt(path, base.saturating_add(self.at), self.what)
    }
}
