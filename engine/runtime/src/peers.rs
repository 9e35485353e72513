//! The interface of the peer transport, which carries frames between the nodes of a cluster.
//!
//! Guards: a frame arrives intact or not at all. Nothing more is guaranteed: it may be silently
//! lost, duplicated, delayed or reordered, because connections break and are reopened without
//! notice to the sender.
//! Leaves to the sender: acknowledgement and retransmission.

use std::fmt;
use std::sync::Arc;

use super::LocalFuture;

/// The maximum length of a frame.
pub const FRAME_LEN_MAX: usize = 16 << 20;

/// A node of a cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct NodeId(pub u16);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// A received frame.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReceivedFrame {
    pub from: NodeId,
    pub frame: Arc<[u8]>,
}

/// The send queue to that node is full, and the frame was not accepted. The caller may retry later,
/// or send a newer frame instead.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SendQueueFull;

/// One node's connections to all its peers.
pub trait PeerTransport: Send + Sync {
    /// Sends a frame of at most [`FRAME_LEN_MAX`] bytes to another node. Never blocks, and may be
    /// called from any thread.
    fn send(&self, to: NodeId, frame: Arc<[u8]>) -> Result<(), SendQueueFull>;
    /// Receives the next frame. Only one task may call this at a time.
    fn receive(&self) -> LocalFuture<'static, ReceivedFrame>;
}
