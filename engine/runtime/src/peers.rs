//! Frames between the nodes of a cluster.
//!
//! Guards: a frame arrives whole and as it was sent, or not at all. That is all: it may be lost without a word, arrive twice, late, or behind
//! frames that were sent after it, since connections break and are made anew under whoever sends.
//! Leaves to who sends: to send again, and to know what has arrived.

use std::fmt;
use std::sync::Arc;

use super::LocalFuture;

/// The longest frame.
pub const FRAME_LEN_MAX: usize = 16 << 20;

/// A node of a cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct NodeId(pub u16);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// A frame that arrived.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Arrived {
    pub from: NodeId,
    pub frame: Arc<[u8]>,
}

/// Too much is under way to that node: the frame was not taken. It may be sent again later, or something newer in its place.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Full;

/// One node's end of its connections to all others.
pub trait Peers: Send + Sync {
    /// Send a frame of at most [`FRAME_LEN_MAX`] bytes to another node. Never waits, and may be called from any thread.
    fn send(&self, to: NodeId, frame: Arc<[u8]>) -> Result<(), Full>;
    /// The next frame that arrives here. One task at a time may ask.
    fn receive(&self) -> LocalFuture<'static, Arrived>;
}
