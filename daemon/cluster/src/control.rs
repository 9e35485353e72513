//! Control events for the main thread: signals, `SHUTDOWN`, leadership changes and engine failures.

use std::sync::mpsc;

use corering_engine::raft::Algorithm;
use corering_engine::{Engine, Error};
use futures_channel::oneshot;

pub enum ControlEvent {
    Stop {
        save: bool,
        reason: &'static str,
    },
    EngineFailed(Error),
    /// Bootstrap a cluster with this server as its first node. The reply is an invitation or an
    /// error message. The string is the local address of the client's connection.
    CreateCluster(oneshot::Sender<Result<String, String>>, String, Algorithm),
    /// The replica became the leader. This engine serves the clients.
    BecameLeader(Engine),
    /// The replica is no longer the leader.
    LostLeadership,
    /// The replica failed and cannot continue.
    NodeFailed(Error),
    /// The replica cannot catch up from another node's log. It must be rebuilt from a snapshot.
    NeedsRebuild,
}

/// The sending end of the control channel. Any thread may use it.
#[derive(Clone)]
pub struct ControlSender(mpsc::Sender<ControlEvent>);

impl ControlSender {
    pub fn new() -> (ControlSender, mpsc::Receiver<ControlEvent>) {
        let (sender, receiver) = mpsc::channel();
        (ControlSender(sender), receiver)
    }

    pub fn send(&self, event: ControlEvent) {
        // The receiver is gone once the main thread is closing the engine. Events no longer matter
        // then.
        let _ = self.0.send(event);
    }
}
