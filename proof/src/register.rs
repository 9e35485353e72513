//! The sequential specification of one key, as a register.
//!
//! Values are integers, so that the same key can be incremented. `None` is an absent key.

use std::fmt;

/// The condition of a conditional put on the current value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Condition {
    Absent,
    Present,
    Equal(i64),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Op {
    Get,
    Put(i64),
    Delete,
    PutIf(Condition, i64),
    /// An absent key counts as zero.
    Incr(i64),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ret {
    Value(Option<i64>),
    Done,
    /// The result of a delete: whether the key existed.
    Existed(bool),
    /// The result of a conditional put: whether it was applied.
    Applied(bool),
    /// The result of an increment: the new value.
    Sum(i64),
}

/// The value of a key.
pub type RegisterState = Option<i64>;

impl Op {
    pub fn is_read_only(self) -> bool {
        matches!(self, Op::Get)
    }

    /// Returns the new state and the operation's result.
    pub fn apply(self, state: RegisterState) -> (RegisterState, Ret) {
        match self {
            Op::Get => (state, Ret::Value(state)),
            Op::Put(value) => (Some(value), Ret::Done),
            Op::Delete => (None, Ret::Existed(state.is_some())),
            Op::PutIf(condition, value) => {
                let holds = match condition {
                    Condition::Absent => state.is_none(),
                    Condition::Present => state.is_some(),
                    Condition::Equal(expected) => state == Some(expected),
                };
                (if holds { Some(value) } else { state }, Ret::Applied(holds))
            }
            Op::Incr(by) => {
                // Tests add small numbers to small numbers.
                let sum = state.unwrap_or(0).wrapping_add(by);
                (Some(sum), Ret::Sum(sum))
            }
        }
    }
}

impl fmt::Display for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Op::Get => f.write_str("get"),
            Op::Put(value) => write!(f, "put {value}"),
            Op::Delete => f.write_str("delete"),
            Op::PutIf(Condition::Absent, value) => write!(f, "put {value} if absent"),
            Op::PutIf(Condition::Present, value) => write!(f, "put {value} if present"),
            Op::PutIf(Condition::Equal(expected), value) => write!(f, "put {value} if {expected}"),
            Op::Incr(by) => write!(f, "add {by}"),
        }
    }
}

impl fmt::Display for Ret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Ret::Value(None) => f.write_str("nothing"),
            Ret::Value(Some(value)) => write!(f, "{value}"),
            Ret::Done => f.write_str("done"),
            Ret::Existed(existed) => f.write_str(if *existed { "deleted" } else { "did not exist" }),
            Ret::Applied(applied) => f.write_str(if *applied { "applied" } else { "not applied" }),
            Ret::Sum(sum) => write!(f, "sum {sum}"),
        }
    }
}
