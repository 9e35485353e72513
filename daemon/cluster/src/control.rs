//! Control events for the main thread: signals, `SHUTDOWN`, leadership changes and engine failures.

use std::sync::mpsc;

use corering_engine::{Engine, Error};
use futures_channel::oneshot;

pub enum Event {
    Stop {
        save: bool,
        why: &'static str,
    },
    EngineFailed(Error),
    /// Bootstrap a cluster with this server as its first node. The reply is an invitation or an
    /// error message. The string is the local address of the client's connection.
    Found(oneshot::Sender<Result<String, String>>, String),
    /// The replica became the leader. This engine serves the clients.
    Leads(Engine),
    /// The replica is no longer the leader.
    LeadsNoMore,
    /// The replica failed and cannot continue.
    NodeFailed(Error),
    /// The replica cannot catch up from another node's log. It must be rebuilt from a snapshot.
    LeftBehind,
}

/// The sending end of the control channel. Any thread may use it.
#[derive(Clone)]
pub struct Control(mpsc::Sender<Event>);

impl Control {
    pub fn new() -> (Control, mpsc::Receiver<Event>) {
        let (sender, receiver) = mpsc::channel();
        (Control(sender), receiver)
    }

    pub fn send(&self, event: Event) {
        // The receiver is gone once the main thread is closing the engine. Events no longer matter
        // then.
        let _ = self.0.send(event);
    }
}
