//! The chunk stream that carries a snapshot transfer between nodes.
//!
//! Guards: the contract of [`ChunkStream`]. Calls block on the peer, so each such connection has
//! its own thread.

use std::future::ready;
use std::io::{self, Read, Write};

use corering_engine::runtime::LocalFuture;
use corering_engine::runtime::chunks::{CHUNK_LEN_MAX, ChunkStream};

/// Prefixes each chunk with its length: four bytes, little-endian.
pub struct FramedChunks<S>(pub S);

impl<S: Read + Write> FramedChunks<S> {
    fn write_chunk(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.0.write_all(&(chunk.len() as u32).to_le_bytes())?;
        self.0.write_all(chunk)?;
        self.0.flush()
    }

    fn read_chunk(&mut self) -> io::Result<Vec<u8>> {
        let mut len = [0; 4];
        self.0.read_exact(&mut len)?;
        let len = u32::from_le_bytes(len) as usize;
        if !(1..=CHUNK_LEN_MAX).contains(&len) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("invalid snapshot chunk length: {len} bytes"),
            ));
        }
        let mut chunk = vec![0; len];
        self.0.read_exact(&mut chunk)?;
        Ok(chunk)
    }
}

impl<S: Read + Write> ChunkStream for FramedChunks<S> {
    fn send(&mut self, chunk: Vec<u8>) -> LocalFuture<'_, io::Result<()>> {
        Box::pin(ready(self.write_chunk(&chunk)))
    }

    fn receive(&mut self) -> LocalFuture<'_, io::Result<Vec<u8>>> {
        Box::pin(ready(self.read_chunk()))
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;

    use super::*;

    #[test]
    fn chunks_arrive_intact_and_in_order() {
        let mut chunks = FramedChunks(io::Cursor::new(Vec::new()));
        for chunk in [vec![1; 5], vec![2; CHUNK_LEN_MAX]] {
            block_on(chunks.send(chunk)).unwrap();
        }
        chunks.0.set_position(0);
        assert_eq!(block_on(chunks.receive()).unwrap(), [1; 5]);
        assert_eq!(block_on(chunks.receive()).unwrap().len(), CHUNK_LEN_MAX);
        assert!(block_on(chunks.receive()).is_err());
        assert!(block_on(FramedChunks(io::Cursor::new(b"GET / HTTP".to_vec())).receive()).is_err());
    }
}
