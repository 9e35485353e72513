//! The frames that groups add to the connections between nodes. The root group's stay as they are.
//!
//! ```text
//!                    0       2   4      5      6
//!  of a data group:  | group | 0 | 0x90 | kind | that group's frame ...
//!  a message:        | 0         | 0x91 | kind | the message (`corering_engine::wire`) ...
//! ```
//!
//! Byte 4 is the version of a Raft frame. `kind` decides whether the frame may overtake others; it
//! repeats that of the inner frame. There is no checksum, because the transport has its own.

use std::sync::Arc;

use corering_engine::backup::BackupTarget;
use corering_engine::raft::ReplicaId;
use corering_engine::runtime::LocalFuture;
use corering_engine::runtime::peers::{NodeId, PeerTransport, ReceivedFrame, SendQueueFull};
use corering_engine::wire::Wire;
use corering_engine::{SessionId, SessionKey, wire_enums};

use crate::link_table::LinkState;
use crate::maintenance::Task;
use crate::report::{NodeReport, Obstacles};
use crate::{CallError, GroupId, TxnId};

const OF_GROUP: u8 = 0x90;
const MESSAGE: u8 = 0x91;
const KIND_AT: usize = 5;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Frame<'a> {
    OfGroup(GroupId, &'a [u8]),
    Message(Message),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Message {
    Report(NodeReport),
    /// Accompanies the reports of a node while it has any. Older releases ignore it.
    Obstacles(Obstacles),
    Call {
        id: u64,
        group: GroupId,
        call: Call,
    },
    Reply {
        id: u64,
        result: Result<Vec<u8>, CallError>,
    },
    Stream {
        id: u64,
        event: StreamEvent,
    },
    /// For [`Environment::on_notice`](crate::Environment::on_notice) at the root group's leader.
    Notice(Vec<u8>),
    /// Older releases ignore it.
    LinkState(LinkState),
}

/// A request to a group's leader. A duplicate does no harm.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Call {
    /// Whether the removal of this replica is committed.
    IsRemoved(ReplicaId),
    /// Send a snapshot on a new stream, which the reply names.
    Snapshot,
    Deadlock(crate::deadlocks::DeadlockCall),
    /// For [`KeyWaits::wait`](crate::KeyWaits::wait).
    AwaitKeys(Vec<u8>),
    /// Which of the `wanted` sessions are live, and which `guests` have ended.
    Sessions {
        wanted: Vec<SessionKey>,
        guests: Vec<SessionId>,
    },
    /// The steps of a backup, with the number of the attempt.
    Flush,
    Pause(u64),
    /// Like `Pause`, but does not wait for outside coordinators.
    PauseBesidePrepared(u64),
    /// Lists the prepared transactions, which the capture then requires to be the same.
    ListPrepared(u64),
    Capture(u64),
    /// To the root group: unavailable until it has compared the catalogs after these [recoveries](crate::Groups::recoveries).
    AwaitCatalogs(Vec<(GroupId, u64)>),
    WriteBackup {
        attempt: u64,
        target: BackupTarget,
    },
    /// Several [`TxnStep::Run`] in a row.
    RunAhead {
        id: TxnId,
        token: u64,
        commands: Vec<Vec<u8>>,
    },
    RemoveEarlierBackups(BackupTarget),
    /// Start this task. `None` while it is running, then the leader's slots.
    Maintain {
        id: u64,
        task: Task,
    },
    /// For [`Environment::describe`](crate::Environment::describe).
    Describe(String),
    /// A step of a transaction at a participant.
    Txn {
        id: TxnId,
        step: TxnStep,
    },
    /// To the coordinator's group: whether it has committed. `None` while it is running.
    Outcome(TxnId),
    /// A step of a snapshot of all groups.
    PauseFor {
        owner: u64,
        step: crate::pause::PauseStep,
    },
    /// To the root group.
    SnapshotAll {
        is_exact: bool,
    },
    /// During a pause: take so many snapshots of each kind.
    CaptureSnapshots {
        slots: corering_engine::slots::SlotRange,
        exact: u32,
        views: u32,
    },
    /// Ask for the outcomes of all prepared transactions.
    Settle,
    /// To the root group, for the lock's session.
    LockLost(corering_engine::LockLost),
}

/// `token` names the state of the draft. It is zero before the first command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TxnStep {
    Reserve,
    Run { token: u64, command: Vec<u8> },
    Validate { token: u64 },
    Prepare { token: u64 },
    Resolve { commits: bool },
    Report,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StreamEvent {
    Chunk {
        number: u64,
        bytes: Vec<u8>,
    },
    /// The receiver has taken this many chunks.
    Taken(u64),
    Closed,
}

wire_enums! {
    Message {
        0 => Report(report), 1 => Call { id, group, call }, 2 => Reply { id, result }, 3 => Stream { id, event },
        4 => Notice(bytes), 5 => Obstacles(obstacles), 6 => LinkState(state),
    }
    Call {
        0 => IsRemoved(replica), 1 => Snapshot, 2 => Sessions { wanted, guests },
        40 => Deadlock(call), 41 => AwaitKeys(poll),
        3 => Flush, 4 => Pause(attempt), 5 => Capture(attempt), 6 => WriteBackup { attempt, target },
        60 => RemoveEarlierBackups(target), 61 => Maintain { id, task }, 62 => Describe(request),
        63 => PauseBesidePrepared(attempt), 64 => ListPrepared(attempt), 65 => AwaitCatalogs(recoveries),
        7 => Txn { id, step }, 8 => Outcome(id), 9 => RunAhead { id, token, commands },
        20 => PauseFor { owner, step }, 21 => Settle, 22 => LockLost(lost),
        23 => SnapshotAll { is_exact }, 24 => CaptureSnapshots { slots, exact, views },
    }
    StreamEvent { 0 => Chunk { number, bytes }, 1 => Taken(count), 2 => Closed }
    TxnStep {
        0 => Reserve, 1 => Run { token, command }, 2 => Validate { token }, 3 => Prepare { token },
        4 => Resolve { commits },
        20 => Report,
    }
    CallError { 0 => Unavailable, 1 => Failed(reason), 2 => Conflict }
}

impl Frame<'_> {
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Frame::OfGroup(group, inner) => {
                let ([low, high], kind) = (group.0.to_le_bytes(), inner.get(KIND_AT).copied().unwrap_or(0));
                [&[low, high, 0, 0, OF_GROUP, kind], *inner].concat()
            }
            Frame::Message(message) => {
                let may_overtake = matches!(message, Message::Report(_) | Message::LinkState(_));
                let mut out = vec![0, 0, 0, 0, MESSAGE, may_overtake.into()];
                message.encode(&mut out);
                out
            }
        }
    }

    /// Returns `None` for a frame of the root group, and for a malformed one.
    pub fn decode(bytes: &[u8]) -> Option<Frame<'_>> {
        match bytes.split_first_chunk()? {
            ([low, high, 0, 0, OF_GROUP, _], inner) => {
                Some(Frame::OfGroup(GroupId(u16::from_le_bytes([*low, *high])), inner))
            }
            ([0, 0, 0, 0, MESSAGE, _], message) => Message::from_wire(message).map(Frame::Message),
            _ => None,
        }
    }
}

/// One data group's share of the node's connections.
pub(crate) struct GroupTransport {
    pub group: GroupId,
    pub peers: Arc<dyn PeerTransport>,
}

impl PeerTransport for GroupTransport {
    fn send(&self, to: NodeId, frame: Arc<[u8]>) -> Result<(), SendQueueFull> {
        self.peers.send(to, Frame::OfGroup(self.group, &frame).encode().into())
    }

    /// [`Groups::on_frame`](crate::Groups::on_frame) delivers the frames instead.
    fn receive(&self) -> LocalFuture<'static, ReceivedFrame> {
        Box::pin(std::future::pending())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let call = Message::Call { id: 2, group: GroupId(3), call: Call::Pause(5) };
        let cases: [(Frame<'_>, &[u8]); 2] = [
            (Frame::OfGroup(GroupId(8192), &[9, 9, 9, 9, 1, 6]), &[0, 0x20, 0, 0, 0x90, 6, 9, 9, 9, 9, 1, 6]),
            (Frame::Message(call), &[0, 0, 0, 0, 0x91, 0, 1, 2, 0, 0, 0, 0, 0, 0, 0, 3, 0, 4, 5, 0, 0, 0, 0, 0, 0, 0]),
        ];
        for (frame, bytes) in cases {
            assert_eq!(frame.encode(), bytes);
            assert_eq!(Frame::decode(bytes), Some(frame));
        }
        assert_eq!(Frame::decode(&[0, 0, 0, 0, 1, 6, 0]), None);
    }
}
