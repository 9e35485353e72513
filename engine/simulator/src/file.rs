//! Simulated open files and asynchronous I/O.
//!
//! A blocking call takes effect immediately and keeps its core busy for its duration. An
//! asynchronous transfer takes effect when it completes. Until then a crash may leave any part of
//! it.

use std::any::Any;
use std::future::Future;
use std::io;
use std::ops::{Deref, Range};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use corering_runtime::{Allocation, BLOCK, File, IoDone, IoOp, Mapped, Mapping};
use xxhash_rust::xxh3::xxh3_64;

use super::disk::Ino;
use super::faults::Fault;
use super::points::OpKind;
use super::state::{InFlight, IoSlot, OpInfo, OpenFlags, SharedState, SimEvent, SimState, crashed_error};
use super::transfer::{check_open_flags, eio, enospc};

pub(super) struct SimFile {
    pub shared: Arc<SharedState>,
    pub epoch: u64,
    pub ino: Ino,
    pub path: Arc<Path>,
    pub flags: OpenFlags,
    /// Its reference count shows whether the file is open.
    pub token: Arc<()>,
}

impl SimFile {
    fn perform<T>(&self, op: OpInfo<'_>, apply: impl FnOnce(&mut SimState) -> io::Result<T>) -> io::Result<T> {
        self.shared.perform(self.epoch, &op, |state| {
            let ns = state.latency(op.kind, op.path, op.len);
            state.occupy(ns);
            apply(state)
        })
    }

    fn write(&self, kind: OpKind, offset: u64, buf: &[u8]) -> io::Result<()> {
        check_open_flags(self.flags, kind, &self.path, offset, buf);
        let op = OpInfo { kind, path: &self.path, offset, len: buf.len(), content: xxh3_64(buf) };
        let durable = kind == OpKind::WriteDurable;
        let done = self.perform(op, |state| state.write(self.ino, &self.path, offset, buf, durable))?;
        if done < buf.len() {
            return Err(io::Error::new(io::ErrorKind::WriteZero, format!("wrote {done} of {} bytes", buf.len())));
        }
        Ok(())
    }

    fn assert_writable(&self, what: &str) {
        assert!(self.flags.writable, "{what} of {}, which was opened for reading", self.path.display());
    }
}

/// A copy of the file's contents at the time of mapping.
struct SimMapping {
    bytes: Vec<u8>,
    file: SimFile,
    /// The blocks that were loaded. A read that must not wait misses all others.
    resident: Box<[AtomicBool]>,
}

impl SimMapping {
    fn residency(&self, range: Range<usize>) -> &[AtomicBool] {
        self.resident.get(range.start / BLOCK..range.end.div_ceil(BLOCK)).unwrap_or_default()
    }
}

impl Deref for SimMapping {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Mapped for SimMapping {
    fn load_blocking(&self, range: Range<usize>) -> io::Result<()> {
        self.file.read_blocking(range.start as u64, &mut vec![0; range.len()])?;
        self.residency(range).iter().for_each(|block| block.store(true, Ordering::Relaxed));
        Ok(())
    }

    fn try_read(&self, at: usize, buf: &mut [u8]) -> io::Result<bool> {
        if self.is_resident(at..at + buf.len()) { self.read(at, buf).map(|()| true) } else { Ok(false) }
    }

    fn is_resident(&self, range: Range<usize>) -> bool {
        self.residency(range).iter().all(|block| block.load(Ordering::Relaxed))
    }
}

impl File for SimFile {
    fn path(&self) -> &Path {
        &self.path
    }

    fn size(&self) -> io::Result<u64> {
        let state = self.shared.lock();
        if state.is_dead(self.epoch) {
            return Err(crashed_error());
        }
        Ok(state.disk.inode(self.ino).len())
    }

    fn zeros_end(&self, offset: u64) -> io::Result<u64> {
        let state = self.shared.lock();
        if state.is_dead(self.epoch) {
            return Err(crashed_error());
        }
        Ok(state.disk.inode(self.ino).zeros_end(offset))
    }

    fn read_blocking(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        check_open_flags(self.flags, OpKind::Read, &self.path, offset, buf);
        let op = OpInfo { kind: OpKind::Read, path: &self.path, offset, len: buf.len(), content: 0 };
        self.perform(op, |state| state.read(self.ino, &self.path, offset, buf))
    }

    fn write_blocking(&self, offset: u64, buf: &[u8]) -> io::Result<()> {
        self.write(OpKind::Write, offset, buf)
    }

    fn write_durable_blocking(&self, offset: u64, buf: &[u8]) -> io::Result<()> {
        self.write(OpKind::WriteDurable, offset, buf)
    }

    fn sync_data_blocking(&self) -> io::Result<()> {
        self.perform(OpInfo::for_path(OpKind::Sync, &self.path), |state| {
            let up_to_seq = state.disk.seq();
            state.sync(self.ino, &self.path, up_to_seq)
        })
    }

    fn allocate(&self, len: u64) -> io::Result<Allocation> {
        self.assert_writable("allocate");
        let op = OpInfo { offset: len, ..OpInfo::for_path(OpKind::Allocate, &self.path) };
        self.perform(op, |state| {
            let needed = state.disk.inode(self.ino).space_for(0, len);
            if state.inject_fault(OpKind::Allocate, &self.path).is_some() || !state.has_free_space(needed) {
                return Err(enospc());
            }
            let seq = state.disk.next_seq();
            let inode = state.disk.inode_mut(self.ino);
            inode.reserve(len);
            inode.set_len(seq, len.max(inode.len()));
            Ok(Allocation::Reserved)
        })
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.assert_writable("set_len");
        let op = OpInfo { offset: len, ..OpInfo::for_path(OpKind::SetLen, &self.path) };
        self.perform(op, |state| {
            let longer = len > state.disk.inode(self.ino).len();
            if state.inject_fault(OpKind::SetLen, &self.path).is_some() && longer {
                return Err(enospc());
            }
            let seq = state.disk.next_seq();
            state.disk.inode_mut(self.ino).set_len(seq, len);
            Ok(())
        })
    }

    fn map(&self) -> io::Result<Mapping> {
        self.perform(OpInfo::for_path(OpKind::Map, &self.path), |state| {
            match state.inject_fault(OpKind::Map, &self.path) {
                Some(Fault::BitRot) => {
                    let len = state.disk.inode(self.ino).len();
                    state.flip_random_bit(self.ino, 0, len);
                }
                Some(_) => return Err(eio()),
                None => {}
            }
            let bytes = state.disk.inode(self.ino).read_all();
            // A mapping does not keep the file open.
            let file = SimFile { token: Arc::new(()), ..self.share() };
            let resident = (0..bytes.len().div_ceil(BLOCK)).map(|_| AtomicBool::new(false)).collect();
            Ok(Arc::new(SimMapping { bytes, file, resident }) as Mapping)
        })
    }

    fn link_count(&self) -> u64 {
        self.shared.lock().disk.names.link_count(self.ino)
    }

    fn as_any(&self) -> &dyn Any {
        self
    }
}

fn describe_op(op: &IoOp) -> (OpKind, u64, &[u8]) {
    match op {
        IoOp::Read { offset, buf } => (OpKind::Read, *offset, buf),
        IoOp::Write { offset, buf } => (OpKind::Write, *offset, buf),
        IoOp::WriteDurable { offset, buf } => (OpKind::WriteDurable, *offset, buf),
        IoOp::SyncData => (OpKind::Sync, 0, &[]),
    }
}

/// The future of an asynchronous transfer. Dropping it does not cancel the transfer.
pub(super) struct Transfer {
    shared: Arc<SharedState>,
    epoch: u64,
    /// Not yet submitted. A reactor may submit an operation when it is created, or only on its
    /// first poll.
    waiting: Option<(SimFile, IoOp)>,
    id: Option<u64>,
}

impl Transfer {
    pub fn new(shared: &Arc<SharedState>, epoch: u64, file: SimFile, op: IoOp) -> Transfer {
        let (kind, offset, bytes) = describe_op(&op);
        if kind != OpKind::Sync {
            check_open_flags(file.flags, kind, &file.path, offset, bytes);
        }
        let mut transfer = Transfer { shared: Arc::clone(shared), epoch, waiting: Some((file, op)), id: None };
        let immediately = shared.lock().rng_time.coin();
        if immediately {
            transfer.submit();
        }
        transfer
    }

    fn submit(&mut self) {
        let Some((file, op)) = self.waiting.take() else { return };
        let mut state = self.shared.lock();
        if state.is_dead(self.epoch) {
            return;
        }
        let (kind, offset, bytes) = describe_op(&op);
        let ns = state.latency(kind, &file.path, bytes.len());
        let id = state.new_id();
        let at = state.now + ns;
        state.trace.mix(&[0x10, kind as u64, offset, bytes.len() as u64, at], || {
            format!("     submit {id} {kind:?} {} {offset}+{}", file.path.display(), bytes.len())
        });
        let up_to_seq = state.disk.seq();
        let flight = InFlight { ino: file.ino, path: Arc::clone(&file.path), op, up_to_seq };
        state.in_flight.insert(id, flight);
        state.slots.insert(id, IoSlot::default());
        state.schedule(at, SimEvent::Io(id));
        self.id = Some(id);
    }
}

impl Future for Transfer {
    type Output = IoDone;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<IoDone> {
        self.submit();
        let Some(id) = self.id else { return Poll::Pending };
        let mut state = self.shared.lock();
        let Some(slot) = state.slots.get_mut(&id) else { return Poll::Pending };
        match slot.done.take() {
            Some(done) => {
                state.slots.remove(&id);
                Poll::Ready(done)
            }
            None => {
                let replaced = slot.waker.replace(cx.waker().clone());
                drop(state);
                // Not under the lock: a waker may own futures, whose destructors take it.
                drop(replaced);
                Poll::Pending
            }
        }
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            let slot = self.shared.lock().slots.remove(&id);
            drop(slot);
        }
    }
}

/// Completes a transfer that is due: applies it and wakes its task.
pub(super) fn complete(shared: &SharedState, id: u64) {
    let (epoch, path, kind, offset, len, content) = {
        let state = shared.lock();
        let Some(flight) = state.in_flight.get(&id) else { return };
        let (kind, offset, bytes) = describe_op(&flight.op);
        let content = if kind == OpKind::Read { 0 } else { xxh3_64(bytes) };
        (state.epoch, Arc::clone(&flight.path), kind, offset, bytes.len(), content)
    };
    let op = OpInfo { kind, path: &path, offset, len, content };
    let waker = shared.perform(epoch, &op, |state| {
        let Some(flight) = state.in_flight.remove(&id) else { return Ok(None) };
        let done = apply_io(state, flight);
        let Some(slot) = state.slots.get_mut(&id) else { return Ok(None) };
        slot.done = Some(done);
        Ok(slot.waker.take())
    });
    if let Ok(Some(waker)) = waker {
        waker.wake();
    }
}

fn apply_io(state: &mut SimState, flight: InFlight) -> IoDone {
    let InFlight { ino, path, op, up_to_seq } = flight;
    match op {
        IoOp::Read { offset, mut buf } => {
            let result = state.read(ino, &path, offset, &mut buf);
            IoDone { result, buf: Some(buf) }
        }
        IoOp::Write { offset, buf } => {
            let result = state.write(ino, &path, offset, &buf, false);
            IoDone { result, buf: Some(buf) }
        }
        IoOp::WriteDurable { offset, buf } => {
            let result = state.write(ino, &path, offset, &buf, true);
            IoDone { result, buf: Some(buf) }
        }
        IoOp::SyncData => IoDone { result: state.sync(ino, &path, up_to_seq).map(|()| 0), buf: None },
    }
}

impl SimFile {
    /// Returns another handle to the same open file, for a transfer to hold.
    pub fn share(&self) -> SimFile {
        SimFile {
            shared: Arc::clone(&self.shared),
            epoch: self.epoch,
            ino: self.ino,
            path: Arc::clone(&self.path),
            flags: self.flags,
            token: Arc::clone(&self.token),
        }
    }

    pub fn open(
        shared: &Arc<SharedState>,
        epoch: u64,
        state: &mut SimState,
        ino: Ino,
        path: PathBuf,
        flags: OpenFlags,
    ) -> SimFile {
        let token = Arc::new(());
        state.handles.push((ino, Arc::downgrade(&token)));
        SimFile { shared: Arc::clone(shared), epoch, ino, path: path.into(), flags, token }
    }
}
