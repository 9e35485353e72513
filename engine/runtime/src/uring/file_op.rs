//! A file read, write or sync, from submission to its last completion.
//!
//! Guards: short transfers are continued. A durable write is covered by a sync that started after
//! its last byte was written. A failed sync is reported and never retried.

use std::io;
use std::os::fd::RawFd;
use std::sync::Arc;

use super::call::{Call, Calls, Part};
use super::disk::RingSync;
use crate::host::{HostFile, PIECE_MAX, read_met_end, wrote_nothing};
use crate::threads::make;
use crate::{File, IoBuf, IoDone, IoOp};

/// The maximum number of retries after a transient error.
const TRIES_MAX: u32 = 64;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Read,
    Write,
    WriteDurable(RingSync),
    Sync,
}

/// The results of the requests in one submission.
#[derive(Clone, Copy, Default)]
struct Answers {
    transfer: Option<i32>,
    sync: Option<i32>,
}

pub struct FileOp {
    kind: Kind,
    fd: RawFd,
    direct: bool,
    offset: u64,
    buf: Option<IoBuf>,
    done: usize,
    tries: u32,
    answers: Answers,
    result: Option<io::Result<usize>>,
    /// Keeps `fd` open.
    _file: Arc<dyn File>,
}

impl FileOp {
    /// Fails with a completion that returns the buffer if the file is not a host file.
    pub fn new(file: &Arc<dyn File>, op: IoOp, ring_sync: RingSync) -> Result<FileOp, IoDone> {
        let (kind, offset, buf) = match op {
            IoOp::Read { offset, buf } => (Kind::Read, offset, Some(buf)),
            IoOp::Write { offset, buf } => (Kind::Write, offset, Some(buf)),
            IoOp::WriteDurable { offset, buf } => (Kind::WriteDurable(ring_sync), offset, Some(buf)),
            IoOp::SyncData => (Kind::Sync, 0, None),
        };
        let Some(own) = file.as_any().downcast_ref::<HostFile>() else {
            let what = format!("{} was not opened on this machine", file.path().display());
            return Err(IoDone { result: Err(io::Error::new(io::ErrorKind::InvalidInput, what)), buf });
        };
        Ok(FileOp {
            kind,
            fd: own.fd(),
            direct: own.is_direct(),
            offset,
            buf,
            done: 0,
            tries: 0,
            answers: Answers::default(),
            result: None,
            _file: Arc::clone(file),
        })
    }

    fn len(&self) -> usize {
        self.buf.as_ref().map_or(0, |buf| buf.len())
    }

    /// Bytes that the next submission transfers, at most.
    fn piece(&self) -> usize {
        (self.len() - self.done).min(PIECE_MAX)
    }

    /// Returns the next requests. They point into `self.buf`, which must stay untouched until all
    /// of them complete.
    pub fn calls(&mut self) -> Calls {
        self.answers = Answers::default();
        let (fd, len) = (self.fd, self.piece() as u32);
        let at = self.offset + self.done as u64;
        let Some(buf) = self.buf.as_mut() else { return (Call::Sync { fd }, None) };
        let is_last = self.done + len as usize == buf.len();
        let memory = buf[self.done..].as_mut_ptr();
        let write = |is_durable| Call::Write { fd, memory, len, at, is_durable };
        match self.kind {
            Kind::Read => (Call::Read { fd, memory, len, at }, None),
            Kind::Write | Kind::Sync => (write(false), None),
            Kind::WriteDurable(RingSync::WriteThrough) => (write(true), None),
            Kind::WriteDurable(RingSync::LinkedSync) => (write(false), is_last.then_some(Call::Sync { fd })),
        }
    }

    pub fn completed(&mut self, part: Part, answer: i32) {
        match part {
            Part::Transfer => self.answers.transfer = Some(answer),
            Part::Sync => self.answers.sync = Some(answer),
        }
    }

    /// Called when all requests of a submission have completed. Returns whether there are more to
    /// submit.
    pub fn wants_more(&mut self) -> bool {
        self.result = self.judge();
        self.result.is_none()
    }

    /// The kernel cancels a request if it cannot start a worker thread, for example under a task
    /// limit (`pids.max`). The request never started, so this thread executes it and blocks.
    /// Nothing else cancels file I/O.
    fn make_up_for_cancelled(&mut self) {
        const CANCELLED: Option<i32> = Some(-libc::ECANCELED);
        let mut answers = self.answers;
        let is_cancelled = answers.transfer == CANCELLED;
        if !is_cancelled && answers.sync != CANCELLED {
            return;
        }
        let (transfer, sync) = self.calls();
        if is_cancelled {
            answers.transfer = Some(make(transfer));
        }
        let is_whole = answers.transfer.and_then(|moved| usize::try_from(moved).ok()) == Some(self.piece());
        if let Some(sync) = sync.filter(|_| is_whole) {
            answers.sync = Some(make(sync));
        }
        self.answers = answers;
    }

    fn judge(&mut self) -> Option<io::Result<usize>> {
        self.make_up_for_cancelled();
        let answer = self.answers.transfer.unwrap_or(0);
        if self.kind == Kind::Sync {
            return Some(if answer < 0 { Err(io::Error::from_raw_os_error(-answer)) } else { Ok(0) });
        }
        let Ok(moved) = usize::try_from(answer) else { return self.judge_refusal(-answer) };
        let piece = self.piece();
        self.done += moved;
        if self.kind == Kind::Read {
            let over = self.done == self.len() || read_met_end(self.direct, moved);
            return over.then_some(Ok(self.done));
        }
        if moved == 0 && piece > 0 {
            return Some(Err(wrote_nothing()));
        }
        if self.done < self.len() {
            return None;
        }
        match self.answers.sync {
            Some(error) if error < 0 => Some(Err(io::Error::from_raw_os_error(-error))),
            _ => Some(Ok(self.done)),
        }
    }

    /// Handles a failure of the transfer itself. A linked sync did not run.
    fn judge_refusal(&mut self, code: i32) -> Option<io::Result<usize>> {
        match code {
            libc::EINTR | libc::EAGAIN if self.tries < TRIES_MAX => {
                self.tries += 1;
                None
            }
            libc::EOPNOTSUPP if self.kind == Kind::WriteDurable(RingSync::WriteThrough) => {
                self.kind = Kind::WriteDurable(RingSync::LinkedSync);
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
