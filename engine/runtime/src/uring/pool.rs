//! The provided buffer ring: receive buffers that the kernel assigns to whichever connection has
//! data first.
//!
//! Guards: the kernel exclusively owns a buffer from when it is provided until a completion returns
//! it.

#![allow(unsafe_code)]

use std::io;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU16, Ordering};

use io_uring::types::BufRingEntry;
use io_uring::{IoUring, Probe, opcode};

use crate::AlignedBuf;

/// The buffer group ID.
pub const GROUP: u16 = 0;
/// Large enough for unpipelined requests. All buffers together fit into the CPU cache.
pub const PIECE: usize = 1 << 10;
/// A power of two. When all buffers are full, the kernel ends the receive and it is resubmitted.
const PIECES: u16 = 128;

pub struct Pool {
    /// The ring of available buffers. The reserved bytes of the first entry hold the tail.
    entries: NonNull<BufRingEntry>,
    end: u16,
    pieces: NonNull<u8>,
    /// Owns the memory of `entries` and `buffers`.
    _memory: [AlignedBuf; 2],
}

impl Pool {
    /// Fails if the kernel lacks multishot receive, which was added in 6.0.
    pub fn new(io: &IoUring) -> io::Result<Pool> {
        let mut probe = Probe::new();
        io.submitter().register_probe(&mut probe)?;
        // `IORING_OP_SEND_ZC` was added in the same release.
        if !probe.is_supported(opcode::SendZc::CODE) {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let mut entries = AlignedBuf::zeroed(usize::from(PIECES) * size_of::<BufRingEntry>());
        let mut pieces = AlignedBuf::zeroed(usize::from(PIECES) * PIECE);
        let mut pool = Pool {
            entries: NonNull::from(&mut entries[..]).cast(),
            end: 0,
            pieces: NonNull::from(&mut pieces[..]).cast(),
            _memory: [entries, pieces],
        };
        let address = pool.entries.as_ptr() as u64;
        // SAFETY: the memory is page-aligned, holds `BUFFER_COUNT` entries, and is kept until the
        // ring is closed.
        unsafe { io.submitter().register_buf_ring_with_flags(address, PIECES, GROUP, 0)? };
        (0..PIECES).for_each(|id| pool.give(id));
        Ok(pool)
    }

    fn piece(&self, id: u16) -> NonNull<u8> {
        assert!(id < PIECES, "the kernel returns only buffers that were provided");
        // SAFETY: inside the allocation, as was just checked.
        unsafe { self.pieces.add(usize::from(id) * PIECE) }
    }

    fn give(&mut self, id: u16) {
        let address = self.piece(id).as_ptr() as u64;
        // SAFETY: inside the allocation. The kernel reads only entries before the tail.
        let entry = unsafe { self.entries.add(usize::from(self.end % PIECES)).as_mut() };
        entry.set_addr(address);
        entry.set_len(PIECE as u32);
        entry.set_bid(id);
        self.end = self.end.wrapping_add(1);
        // SAFETY: the first entry is initialised, and its reserved bytes are aligned and written only here.
        let end = unsafe { AtomicU16::from_ptr(BufRingEntry::tail(self.entries.as_ptr()).cast_mut()) };
        end.store(self.end, Ordering::Release);
    }

    /// Passes the `len` received bytes of buffer `id` to the closure, then returns the buffer to
    /// the kernel.
    pub fn look<T>(&mut self, id: u16, len: usize, look: impl FnOnce(&[u8]) -> T) -> T {
        // SAFETY: the completion transferred ownership of the buffer back, with `len` bytes
        // written.
        let seen = look(unsafe { std::slice::from_raw_parts(self.piece(id).as_ptr(), len.min(PIECE)) });
        self.give(id);
        seen
    }
}
