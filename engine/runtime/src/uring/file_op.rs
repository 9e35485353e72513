//! A file read, write or sync, from submission to its last completion.
//!
//! Guards: short transfers are continued. A durable write is covered by a sync that started after
//! its last byte was written. A failed sync is reported and never retried.

use std::io;
use std::os::fd::RawFd;
use std::sync::Arc;

use super::disk::RingSync;
use super::request::{LinkedRequests, Request, RequestPart};
use crate::host::{HostFile, TRANSFER_BYTES_MAX, read_hit_eof, zero_write_error};
use crate::threads::execute_request;
use crate::{File, IoBuf, IoDone, IoOp, PendingRead};

/// The maximum number of retries after a transient error.
const TRIES_MAX: u32 = 64;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FileOpKind {
    Read,
    Write,
    WriteDurable(RingSync),
    Sync,
}

/// The results of the requests in one submission.
#[derive(Clone, Copy, Default)]
struct SubmissionResults {
    transfer: Option<i32>,
    sync: Option<i32>,
}

pub struct FileOp {
    kind: FileOpKind,
    fd: RawFd,
    direct: bool,
    offset: u64,
    buf: Option<IoBuf>,
    done: usize,
    tries: u32,
    results: SubmissionResults,
    result: Option<io::Result<usize>>,
    /// Keeps `fd` open.
    file: Arc<dyn File>,
    was_checked: bool,
    /// Set for a read that is slow.
    pending: Option<PendingRead>,
}

impl FileOp {
    /// Fails with a completion that returns the buffer if the file is not a host file.
    pub fn new(file: &Arc<dyn File>, op: IoOp, ring_sync: RingSync) -> Result<FileOp, IoDone> {
        let (kind, offset, buf) = match op {
            IoOp::Read { offset, buf } => (FileOpKind::Read, offset, Some(buf)),
            IoOp::Write { offset, buf } => (FileOpKind::Write, offset, Some(buf)),
            IoOp::WriteDurable { offset, buf } => (FileOpKind::WriteDurable(ring_sync), offset, Some(buf)),
            IoOp::SyncData => (FileOpKind::Sync, 0, None),
        };
        let Some(host_file) = file.as_any().downcast_ref::<HostFile>() else {
            let what = format!("{} was not opened on this machine", file.path().display());
            return Err(IoDone { result: Err(io::Error::new(io::ErrorKind::InvalidInput, what)), buf });
        };
        Ok(FileOp {
            kind,
            fd: host_file.fd(),
            direct: host_file.is_direct(),
            offset,
            buf,
            done: 0,
            tries: 0,
            results: SubmissionResults::default(),
            result: None,
            file: Arc::clone(file),
            was_checked: false,
            pending: None,
        })
    }

    pub fn is_unfinished_read(&self) -> bool {
        self.kind == FileOpKind::Read && self.result.is_none()
    }

    /// From the second call on, the read counts as pending.
    pub fn check_read(&mut self) {
        if std::mem::replace(&mut self.was_checked, true) && self.pending.is_none() {
            self.pending = self.file.as_any().downcast_ref().map(HostFile::begin_read);
        }
    }

    fn len(&self) -> usize {
        self.buf.as_ref().map_or(0, |buf| buf.len())
    }

    /// Bytes that the next submission transfers, at most.
    fn chunk_len(&self) -> usize {
        (self.len() - self.done).min(TRANSFER_BYTES_MAX)
    }

    /// Returns the next requests. They point into `self.buf`, which must stay untouched until all
    /// of them complete.
    pub fn requests(&mut self) -> LinkedRequests {
        self.results = SubmissionResults::default();
        let (fd, len) = (self.fd, self.chunk_len() as u32);
        let at = self.offset + self.done as u64;
        let Some(buf) = self.buf.as_mut() else { return (Request::Sync { fd }, None) };
        let is_last = self.done + len as usize == buf.len();
        let memory = buf[self.done..].as_mut_ptr();
        let write = |is_durable| Request::Write { fd, memory, len, at, is_durable };
        match self.kind {
            FileOpKind::Read => (Request::Read { fd, memory, len, at }, None),
            FileOpKind::Write | FileOpKind::Sync => (write(false), None),
            FileOpKind::WriteDurable(RingSync::WriteThrough) => (write(true), None),
            FileOpKind::WriteDurable(RingSync::LinkedSync) => (write(false), is_last.then_some(Request::Sync { fd })),
        }
    }

    pub fn on_completion(&mut self, part: RequestPart, result: i32) {
        match part {
            RequestPart::Transfer => self.results.transfer = Some(result),
            RequestPart::Sync => self.results.sync = Some(result),
        }
    }

    /// Called when all requests of a submission have completed. Returns whether there are more to
    /// submit.
    pub fn needs_resubmit(&mut self) -> bool {
        self.pending = None;
        self.result = self.evaluate_results();
        self.result.is_none()
    }

    /// The kernel cancels a request if it cannot start a worker thread, for example under a task
    /// limit (`pids.max`). The request never started, so this thread executes it and blocks.
    /// Nothing else cancels file I/O.
    fn run_cancelled_inline(&mut self) {
        const CANCELLED: Option<i32> = Some(-libc::ECANCELED);
        let mut results = self.results;
        let is_cancelled = results.transfer == CANCELLED;
        if !is_cancelled && results.sync != CANCELLED {
            return;
        }
        let (transfer, sync) = self.requests();
        if is_cancelled {
            results.transfer = Some(execute_request(transfer));
        }
        let is_complete =
            results.transfer.and_then(|transferred| usize::try_from(transferred).ok()) == Some(self.chunk_len());
        if let Some(sync) = sync.filter(|_| is_complete) {
            results.sync = Some(execute_request(sync));
        }
        self.results = results;
    }

    fn evaluate_results(&mut self) -> Option<io::Result<usize>> {
        self.run_cancelled_inline();
        let result = self.results.transfer.unwrap_or(0);
        if self.kind == FileOpKind::Sync {
            return Some(if result < 0 { Err(io::Error::from_raw_os_error(-result)) } else { Ok(0) });
        }
        let Ok(transferred) = usize::try_from(result) else { return self.handle_transfer_error(-result) };
        let chunk_len = self.chunk_len();
        self.done += transferred;
        if self.kind == FileOpKind::Read {
            let finished = self.done == self.len() || read_hit_eof(self.direct, transferred);
            return finished.then_some(Ok(self.done));
        }
        if transferred == 0 && chunk_len > 0 {
            return Some(Err(zero_write_error()));
        }
        if self.done < self.len() {
            return None;
        }
        match self.results.sync {
            Some(error) if error < 0 => Some(Err(io::Error::from_raw_os_error(-error))),
            _ => Some(Ok(self.done)),
        }
    }

    /// Handles a failure of the transfer itself. A linked sync did not run.
    fn handle_transfer_error(&mut self, code: i32) -> Option<io::Result<usize>> {
        match code {
            libc::EINTR | libc::EAGAIN if self.tries < TRIES_MAX => {
                self.tries += 1;
                None
            }
            libc::EOPNOTSUPP if self.kind == FileOpKind::WriteDurable(RingSync::WriteThrough) => {
                self.kind = FileOpKind::WriteDurable(RingSync::LinkedSync);
                None
            }
            _ => Some(Err(io::Error::from_raw_os_error(code))),
        }
    }

    pub fn into_done(mut self) -> IoDone {
        let result = self.result.take().unwrap_or_else(|| Err(io::Error::other("the transfer has not completed")));
        IoDone { result, buf: self.buf.take() }
    }
}
