//! The stored records of a saga (`../codec.rs` has the encoding).
//!
//! ```text
//!  table 'r' RUNS    run id    StoredRun; expires once the run has ended
//!  index by id       run id    empty, for each run that has not ended
//!
//!  class by time     time                    id
//!  0 CLAIMED         the task's timeout      run id
//!  1 WAITING         claimable from          run id
//!  2 PARKED          0                       run id
//! ```

use super::super::codec::record;

pub const RUNS: u8 = b'r';

record! {
    /// What a task asks of its step.
    pub enum Phase {
        /// The step's action; in TCC, *try*.
        Action = 0,
        /// In TCC only: *confirm*, after every try has succeeded.
        Confirm = 1,
        /// The step's compensation; in TCC, *cancel*.
        Compensate = 2,
    }
}

record! {
    /// The progress of a run's current task. The first three are the classes of the index.
    pub enum Progress {
        Claimed = 0,
        Waiting = 1,
        Parked = 2,
        Ended = 3,
    }
}

record! {
    #[derive(Default)]
    pub struct SagaHeader {
        pub started: u64,
        pub completed: u64,
        pub compensated: u64,
        pub failed_attempts: u64,
    }
}

record! {
    pub struct StoredStep {
        pub name: Vec<u8>,
        pub timeout_ms: u64,
        pub max_attempts: u32,
    }
}

record! {
    pub struct StoredPlan {
        pub is_tcc: bool,
        pub steps: Vec<StoredStep>,
        pub backoff_ms: u64,
        pub backoff_max_ms: u64,
        pub park_after: u32,
        pub retention_ms: u64,
    }
}

record! {
    pub struct StoredRun {
        pub progress: Progress,
        pub phase: Phase,
        pub step: u32,
        /// Claims of the current task.
        pub attempts: u32,
        /// The time of its index entry.
        pub due_ms: u64,
        /// The token of the last claim.
        pub token: u64,
        /// The actions must have succeeded before this time. Zero after an abort.
        pub deadline_ms: u64,
        /// With `started_ms`, it distinguishes runs that reuse an id.
        pub number: u64,
        pub started_ms: u64,
        /// Why the run compensates.
        pub cause: Vec<u8>,
        /// Why the last attempt of the current task failed.
        pub last_error: Vec<u8>,
        pub plan: StoredPlan,
        pub input: Vec<u8>,
        /// The results of the actions that have succeeded.
        pub results: Vec<Vec<u8>>,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::codec::Record;

    #[test]
    fn golden_bytes() {
        let steps = vec![StoredStep { name: b"pay".into(), timeout_ms: 10, max_attempts: 11 }];
        let run = StoredRun {
            progress: Progress::Waiting,
            phase: Phase::Compensate,
            step: 3,
            attempts: 4,
            due_ms: 5,
            token: 6,
            deadline_ms: 7,
            number: 8,
            started_ms: 9,
            cause: b"x".into(),
            last_error: b"y".into(),
            plan: StoredPlan {
                is_tcc: true,
                steps,
                backoff_ms: 12,
                backoff_max_ms: 13,
                park_after: 14,
                retention_ms: 15,
            },
            input: b"in".into(),
            results: vec![b"ok".into()],
        };
        let bytes =
            b"\x01\x02\x03\x04\x05\x06\x07\x08\x09\x01x\x01y\x01\x01\x03pay\x0a\x0b\x0c\x0d\x0e\x0f\x02in\x01\x02ok";
        assert_eq!(run.encode(), bytes);
        assert_eq!(StoredRun::decode(bytes), Some(run));
        assert_eq!(SagaHeader { started: 1, completed: 2, compensated: 3, failed_attempts: 4 }.encode(), [1, 2, 3, 4]);
    }
}
