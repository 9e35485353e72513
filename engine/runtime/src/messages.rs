//! A bounded queue for the log messages of one database.
//!
//! Guards: logging never waits for a reader. A full queue drops its oldest message, and the next
//! message that is read reports the loss. A forked child never writes to its parent's queue.
//! Does not: decide which messages belong to the database (`log_scope.rs`).

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, PoisonError};
use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_base::fork_safe::Mutex;
use rustix::event::{EventfdFlags, eventfd};

use crate::Clock;
use crate::host::SystemClock;

/// The capacity of a queue.
pub const MESSAGES_MAX: usize = 256;
/// Longer texts are truncated to this many bytes.
pub const MESSAGE_LEN_MAX: usize = 2047;

/// The severity of a message.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum MessageLevel {
    /// Normal operation, such as a recovery or the end of a failure.
    Info,
    /// A failure that the engine retries or works around.
    Warning,
    /// A failure that affects calls or data, such as a full disk or a damaged block.
    Error,
}

/// A log message.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Message {
    pub level: MessageLevel,
    /// One line, with control characters escaped. The wording may change between releases.
    pub text: String,
    /// When it was logged, in milliseconds since 1970.
    pub time_ms: u64,
    /// The number of messages dropped directly before this one, because the queue was full.
    pub dropped: u64,
}

/// A queue of log messages. Clones share the queue.
#[derive(Clone)]
pub struct Messages(Arc<Queue>);

struct Queue {
    state: Mutex<State>,
    arrived: Condvar,
    len: AtomicUsize,
    pid: u32,
}

#[derive(Default)]
struct State {
    messages: VecDeque<Message>,
    dropped: u64,
    is_closed: bool,
    /// Readable while there are messages, and after a close. Created on demand.
    eventfd: Option<OwnedFd>,
}

impl State {
    fn is_ready(&self) -> bool {
        self.is_closed || !self.messages.is_empty()
    }

    fn update_eventfd(&self) {
        let Some(eventfd) = &self.eventfd else { return };
        // Either call fails only if the descriptor is already in the wanted state.
        let _ = match self.is_ready() {
            true => rustix::io::write(eventfd, &1u64.to_ne_bytes()),
            false => rustix::io::read(eventfd, &mut [0; 8]),
        };
    }
}

impl Default for Messages {
    fn default() -> Messages {
        let (state, arrived, len) = Default::default();
        Messages(Arc::new(Queue { state, arrived, len, pid: std::process::id() }))
    }
}

impl Messages {
    /// Returns the number of queued messages. It costs one atomic load.
    pub fn count(&self) -> usize {
        self.0.len.load(Ordering::Acquire)
    }

    /// Takes the oldest message. Waits for one up to `timeout`, or without limit if that is `None`.
    ///
    /// Returns `None` on timeout, and [`Error::Closed`] once the queue is closed and empty.
    pub fn wait(&self, timeout: Option<Duration>) -> Result<Option<Message>> {
        let (state, is_empty) = (self.0.state.lock(), |state: &mut State| !state.is_ready());
        let arrived = &self.0.arrived;
        let mut state = match timeout {
            Some(time) => arrived.wait_timeout_while(state, time, is_empty).unwrap_or_else(PoisonError::into_inner).0,
            None => arrived.wait_while(state, is_empty).unwrap_or_else(PoisonError::into_inner),
        };
        let Some(message) = state.messages.pop_front() else {
            return if state.is_closed { Err(Error::Closed) } else { Ok(None) };
        };
        self.0.len.store(state.messages.len(), Ordering::Release);
        state.update_eventfd();
        Ok(Some(Message { dropped: std::mem::take(&mut state.dropped), ..message }))
    }

    /// Returns a descriptor that is readable while messages are queued, and after a close. The
    /// queue owns it. Only poll it; do not read it.
    pub fn fd(&self) -> Result<RawFd> {
        let mut state = self.0.state.lock();
        if let Some(eventfd) = &state.eventfd {
            return Ok(eventfd.as_raw_fd());
        }
        let new = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)
            .map_err(|errno| Error::io("eventfd", "the message queue", io::Error::from(errno)))?;
        let fd = state.eventfd.insert(new).as_raw_fd();
        state.update_eventfd();
        Ok(fd)
    }

    /// Ends all waits, after the queued messages.
    pub fn close(&self) {
        let mut state = self.0.state.lock();
        state.is_closed = true;
        state.update_eventfd();
        self.0.arrived.notify_all();
    }

    /// Whether the queue was inherited through `fork`.
    pub(crate) fn is_inherited(&self) -> bool {
        self.0.pid != std::process::id()
    }

    /// Queues a warning of a layer above the engine.
    #[doc(hidden)]
    pub fn warn(&self, text: &str) {
        self.push(MessageLevel::Warning, text);
    }

    pub(crate) fn push(&self, level: MessageLevel, text: &str) {
        if self.is_inherited() {
            return;
        }
        let message = Message { level, text: one_line(text), time_ms: SystemClock.wall_ms(), dropped: 0 };
        let mut state = self.0.state.lock();
        if state.messages.len() == MESSAGES_MAX {
            state.messages.pop_front();
            state.dropped += 1;
        }
        state.messages.push_back(message);
        self.0.len.store(state.messages.len(), Ordering::Release);
        state.update_eventfd();
        self.0.arrived.notify_one();
    }
}

/// Escapes control characters, so that a path or key cannot forge a log line, and truncates.
fn one_line(text: &str) -> String {
    let mut line = String::new();
    for c in text.chars() {
        let before = line.len();
        if c.is_control() {
            line.extend(c.escape_default());
        } else {
            line.push(c);
        }
        if line.len() > MESSAGE_LEN_MAX {
            line.truncate(before);
            break;
        }
    }
    line
}
