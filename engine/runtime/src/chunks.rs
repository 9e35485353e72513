//! A connection between two nodes for what is large and in no hurry: the tables of a new copy.
//!
//! Guards: chunks arrive whole, each once and in the order in which they were sent, until the connection ends for good. Frames of `peers.rs` travel by
//! another one, which this traffic does not hold up.
//! Leaves to who uses it: to check what the chunks hold, and to begin anew after a failure, over another connection.

use std::io;

use super::LocalFuture;

/// The longest chunk.
pub const CHUNK_LEN_MAX: usize = 1 << 20;

/// One end of such a connection. Dropping it ends the connection, and the other end notices.
///
/// The two sides take turns: one sends some chunks while the other receives them, then the other way round. So an implementation needs no buffer
/// but that of its socket, and no task of its own.
pub trait Chunks {
    /// Send a chunk of 1 to [`CHUNK_LEN_MAX`] bytes. Ready when the next one may be sent, which says nothing of the arrival: a slow receiver makes
    /// the sender wait. Fails once the connection has ended.
    fn send(&mut self, chunk: Vec<u8>) -> LocalFuture<'_, io::Result<()>>;

    /// The next chunk. The other side may work for minutes before it sends one, so silence alone is no failure. A machine that is gone is one:
    /// the implementation finds out within half a minute or so, as by TCP's keep-alive. What was sent before an end in order still arrives.
    fn receive(&mut self) -> LocalFuture<'_, io::Result<Vec<u8>>>;
}
