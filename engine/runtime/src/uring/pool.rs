//! Buffers that the kernel takes for what connections receive, whichever has something first.
//!
//! Guards: a buffer belongs to the kernel from when it is given until a completion names it, and to nobody else meanwhile.

#![allow(unsafe_code)]

use std::io;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU16, Ordering};

use io_uring::types::BufRingEntry;
use io_uring::{IoUring, Probe, opcode};

use crate::AlignedBuf;

/// The kernel's name for them.
pub const GROUP: u16 = 0;
/// Enough for requests that come one at a time. All of them together stay in the processor's cache.
pub const PIECE: usize = 1 << 10;
/// A power of two. When all are filled, the kernel tells, and is asked again.
const PIECES: u16 = 128;

pub struct Pool {
    /// What the kernel may take: a ring, of which the first entry's reserved bytes are the end.
    entries: NonNull<BufRingEntry>,
    end: u16,
    pieces: NonNull<u8>,
    /// Where both lie.
    _memory: [AlignedBuf; 2],
}

impl Pool {
    /// Fails where the kernel cannot go on receiving by itself, which it does from 6.0 on.
    pub fn new(io: &IoUring) -> io::Result<Pool> {
        let mut probe = Probe::new();
        io.submitter().register_probe(&mut probe)?;
        // It came with the same release.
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
        // SAFETY: the memory is aligned to a page, has room for so many entries, and is kept until the ring has gone.
        unsafe { io.submitter().register_buf_ring_with_flags(address, PIECES, GROUP, 0)? };
        (0..PIECES).for_each(|id| pool.give(id));
        Ok(pool)
    }

    fn piece(&self, id: u16) -> NonNull<u8> {
        assert!(id < PIECES, "the kernel names a buffer that it was given");
        // SAFETY: inside the allocation, as was just checked.
        unsafe { self.pieces.add(usize::from(id) * PIECE) }
    }

    fn give(&mut self, id: u16) {
        let address = self.piece(id).as_ptr() as u64;
        // SAFETY: inside the allocation; the kernel reads only entries before the end.
        let entry = unsafe { self.entries.add(usize::from(self.end % PIECES)).as_mut() };
        entry.set_addr(address);
        entry.set_len(PIECE as u32);
        entry.set_bid(id);
        self.end = self.end.wrapping_add(1);
        // SAFETY: the first entry is initialised, and its reserved bytes are aligned and written only here.
        let end = unsafe { AtomicU16::from_ptr(BufRingEntry::tail(self.entries.as_ptr()).cast_mut()) };
        end.store(self.end, Ordering::Release);
    }

    /// Have a look at the buffer into which the kernel has received so many bytes. It may take it again after that.
    pub fn look<T>(&mut self, id: u16, len: usize, look: impl FnOnce(&[u8]) -> T) -> T {
        // SAFETY: the completion that named the buffer gave it back to us, with `len` bytes written.
        let seen = look(unsafe { std::slice::from_raw_parts(self.piece(id).as_ptr(), len.min(PIECE)) });
        self.give(id);
        seen
    }
}
