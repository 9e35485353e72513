//! The state of a server that copies the data of Redis or Valkey (`command/transfer/`).

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use parking_lot::Mutex;

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum LinkState {
    #[default]
    Connecting,
    Loading,
    Connected,
    /// Trying again would not help.
    Failed,
}

#[derive(Clone, Default, Debug)]
pub struct LinkStatus {
    pub host: String,
    pub port: u16,
    pub state: LinkState,
    /// The source's replication offset up to which its writes are applied.
    pub offset: u64,
    pub snapshot_bytes: u64,
    /// The number of unsupported keys and commands that were left out.
    pub skipped: u64,
    pub last_error: String,
}

#[derive(Default)]
pub struct Replica {
    /// Only replayed commands may write.
    pub is_active: AtomicBool,
    /// The keys are only a part of a snapshot.
    pub is_incomplete: AtomicBool,
    pub status: Mutex<Option<LinkStatus>>,
    /// The thread that follows the source. Its lock is held while the source changes.
    pub thread: Mutex<Option<JoinHandle<()>>>,
    pub must_stop: AtomicBool,
}

impl Replica {
    #[inline]
    pub fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Acquire)
    }

    pub fn is_incomplete(&self) -> bool {
        self.is_incomplete.load(Ordering::Acquire)
    }

    /// Why replication has stopped, if it has.
    pub fn stop_cause(&self) -> Option<String> {
        self.status.lock().as_ref().filter(|it| it.state == LinkState::Failed).map(|it| it.last_error.clone())
    }

    /// Whether the server follows a source and receives nothing from it.
    pub fn is_link_down(&self) -> bool {
        self.status.lock().as_ref().is_some_and(|it| matches!(it.state, LinkState::Connecting | LinkState::Failed))
    }

    pub fn update(&self, change: impl FnOnce(&mut LinkStatus)) {
        if let Some(status) = &mut *self.status.lock() {
            change(status);
        }
    }

    /// Ends the thread and waits for it. `thread` is the content of [`Replica::thread`].
    pub fn join(&self, thread: &mut Option<JoinHandle<()>>) {
        self.must_stop.store(true, Ordering::Release);
        let _ = thread.take().map(JoinHandle::join);
        self.must_stop.store(false, Ordering::Release);
    }
}
