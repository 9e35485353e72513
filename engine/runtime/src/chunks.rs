//! A bulk transfer connection between two nodes, for the tables of a snapshot.
//!
//! Guards: chunks arrive intact, exactly once and in order, until the connection is closed. The
//! frames of `peers.rs` use another connection, which this traffic does not block.
//! Leaves to the caller: verifying the content of the chunks, and restarting over a new connection
//! after a failure.

use std::io;

use super::LocalFuture;

/// The maximum length of a chunk.
pub const CHUNK_LEN_MAX: usize = 1 << 20;

/// One end of a bulk transfer connection. Dropping it closes the connection, which the other end
/// notices.
///
/// The connection is half-duplex: one side sends some chunks while the other receives, then they
/// swap. An implementation therefore needs no buffer besides its socket's, and no task of its own.
pub trait ChunkStream {
    /// Sends a chunk of 1 to [`CHUNK_LEN_MAX`] bytes. Resolves when the next one may be sent, which
    /// does not imply delivery. A slow receiver makes the sender wait. Fails once the connection is
    /// closed.
    fn send(&mut self, chunk: Vec<u8>) -> LocalFuture<'_, io::Result<()>>;

    /// Receives the next chunk. The peer may work for minutes before it sends one, so silence alone
    /// is not a failure. A dead peer is: the implementation detects it within about half a minute,
    /// for example by TCP keep-alive. Chunks sent before an orderly close still arrive.
    fn receive(&mut self) -> LocalFuture<'_, io::Result<Vec<u8>>>;
}
