//! The record of a transaction, as seen by its client.

/// One micro-operation of a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Appends to a list. A value is appended to a key at most once in a history.
    Append {
        key: u64,
        value: i64,
    },
    ReadList {
        key: u64,
        values: Vec<i64>,
    },
    /// Writes a register. A value is written to a key at most once in a history.
    Write {
        key: u64,
        value: i64,
    },
    Read {
        key: u64,
        value: Option<i64>,
    },
}

impl Action {
    pub fn key(&self) -> u64 {
        match *self {
            Action::Append { key, .. }
            | Action::ReadList { key, .. }
            | Action::Write { key, .. }
            | Action::Read { key, .. } => key,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    Committed {
        at: u64,
    },
    /// Its writes must not be visible to others. Its own reads are not checked.
    Aborted,
    /// It committed if another transaction observed it; otherwise either outcome is possible. Its
    /// reads are not checked.
    Unknown,
}

/// A transaction; a key is used as a list or as a register, not as both.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Txn {
    pub client: u32,
    pub actions: Vec<Action>,
    pub invoked: u64,
    pub outcome: Outcome,
}
