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
pub const BUFFER_GROUP: u16 = 0;
/// Large enough for unpipelined requests. All buffers together fit into the CPU cache.
pub const RECV_BUFFER_BYTES: usize = 1 << 10;
/// A power of two. When all buffers are full, the kernel ends the receive and it is resubmitted.
const BUFFER_COUNT: u16 = 128;

pub struct BufferRing {
    /// The ring of available buffers. The reserved bytes of the first entry hold the tail.
    entries: NonNull<BufRingEntry>,
    tail: u16,
    buffers: NonNull<u8>,
    /// Owns the memory of `entries` and `buffers`.
    _memory: [AlignedBuf; 2],
}

impl BufferRing {
    /// Fails if the kernel lacks multishot receive, which was added in 6.0.
    pub fn new(io: &IoUring) -> io::Result<BufferRing> {
        let mut probe = Probe::new();
        io.submitter().register_probe(&mut probe)?;
        // `IORING_OP_SEND_ZC` was added in the same release.
        if !probe.is_supported(opcode::SendZc::CODE) {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let mut entries = AlignedBuf::zeroed(usize::from(BUFFER_COUNT) * size_of::<BufRingEntry>());
        let mut buffers = AlignedBuf::zeroed(usize::from(BUFFER_COUNT) * RECV_BUFFER_BYTES);
        let mut pool = BufferRing {
            entries: NonNull::from(&mut entries[..]).cast(),
            tail: 0,
            buffers: NonNull::from(&mut buffers[..]).cast(),
            _memory: [entries, buffers],
        };
        let address = pool.entries.as_ptr() as u64;
        // SAFETY: the memory is page-aligned, holds `BUFFER_COUNT` entries, and is kept until the
        // ring is closed.
        unsafe { io.submitter().register_buf_ring_with_flags(address, BUFFER_COUNT, BUFFER_GROUP, 0)? };
        (0..BUFFER_COUNT).for_each(|id| pool.provide(id));
        Ok(pool)
    }

    fn buffer(&self, id: u16) -> NonNull<u8> {
        assert!(id < BUFFER_COUNT, "the kernel returns only buffers that were provided");
        // SAFETY: inside the allocation, as was just checked.
        unsafe { self.buffers.add(usize::from(id) * RECV_BUFFER_BYTES) }
    }

    fn provide(&mut self, id: u16) {
        let address = self.buffer(id).as_ptr() as u64;
        // SAFETY: inside the allocation. The kernel reads only entries before the tail.
        let entry = unsafe { self.entries.add(usize::from(self.tail % BUFFER_COUNT)).as_mut() };
        entry.set_addr(address);
        entry.set_len(RECV_BUFFER_BYTES as u32);
        entry.set_bid(id);
        self.tail = self.tail.wrapping_add(1);
        // SAFETY: the first entry is initialised, and its reserved bytes are aligned and written
        // only here.
        let tail = unsafe { AtomicU16::from_ptr(BufRingEntry::tail(self.entries.as_ptr()).cast_mut()) };
        tail.store(self.tail, Ordering::Release);
    }

    /// Passes the `len` received bytes of buffer `id` to the closure, then returns the buffer to
    /// the kernel.
    pub fn with_buffer<T>(&mut self, id: u16, len: usize, with_buffer: impl FnOnce(&[u8]) -> T) -> T {
        // SAFETY: the completion transferred ownership of the buffer back, with `len` bytes
        // written.
        let result =
            with_buffer(unsafe { std::slice::from_raw_parts(self.buffer(id).as_ptr(), len.min(RECV_BUFFER_BYTES)) });
        self.provide(id);
        result
    }
}
