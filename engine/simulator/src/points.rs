//! Crash points: every operation that changes the disk has an index at which a run can crash.
//!
//! Runs with the same seed pass the same points in the same order. So one run can count the points
//! and later runs can crash at each: before the operation takes effect, or after it does but before
//! the caller learns of it.

use std::fmt;
use std::path::PathBuf;

/// The kind of a disk operation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum OpKind {
    Open,
    Read,
    Map,
    Write,
    WriteDurable,
    Sync,
    SyncDir,
    Create,
    CreateDir,
    Rename,
    Remove,
    RemoveDir,
    Allocate,
    SetLen,
    /// A shared region changed since the last point. This is not an operation, but a state in which
    /// to crash.
    RegionStore,
    /// Not an operation either: the scenario has finished, and may crash there.
    End,
}

impl OpKind {
    /// Whether the operation changes the disk, which makes it a distinct crash point.
    pub fn is_crash_point(self) -> bool {
        match self {
            OpKind::Open | OpKind::Read | OpKind::Map => false,
            OpKind::Write
            | OpKind::WriteDurable
            | OpKind::Sync
            | OpKind::SyncDir
            | OpKind::Create
            | OpKind::CreateDir
            | OpKind::Rename
            | OpKind::Remove
            | OpKind::RemoveDir
            | OpKind::Allocate
            | OpKind::SetLen
            | OpKind::RegionStore
            | OpKind::End => true,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Phase {
    /// The operation was issued but has not taken effect. An in-flight asynchronous write may be
    /// partly applied.
    Before,
    /// The operation has taken effect, but the caller has not been notified.
    After,
}

/// One point at which a run can crash.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CrashPoint {
    /// Counted from 0 since the start of the current epoch.
    pub index: u64,
    pub kind: OpKind,
    pub path: PathBuf,
    pub offset: u64,
    pub len: u64,
}

impl fmt::Display for CrashPoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "point {}: {:?} {}", self.index, self.kind, self.path.display())?;
        if self.len > 0 {
            write!(f, " [{}..{}]", self.offset, self.offset + self.len)?;
        }
        Ok(())
    }
}

#[derive(Default)]
pub(super) struct CrashPoints {
    next: u64,
    armed: Option<(u64, Phase)>,
    /// A hook is installed for every point.
    pub watched: bool,
}

impl CrashPoints {
    pub fn count(&self) -> u64 {
        self.next
    }

    pub fn arm(&mut self, arm: Option<(u64, Phase)>) {
        self.armed = arm;
    }

    pub fn take_index(&mut self) -> u64 {
        self.next += 1;
        self.next - 1
    }

    pub fn is_armed(&self, index: u64, phase: Phase) -> bool {
        self.armed == Some((index, phase))
    }

    /// Resets the count and disarms the crash point for a new epoch.
    pub fn restart(&mut self) {
        self.next = 0;
        self.armed = None;
    }
}
