//! What the main thread is told: signals, SHUTDOWN, an engine that cannot go on.

use std::sync::mpsc;

use corering_engine::{Engine, Error};
use futures_channel::oneshot;

pub enum Event {
    Stop {
        save: bool,
        why: &'static str,
    },
    EngineFailed(Error),
    /// Become the first node of a cluster. The answer is an invitation for others, or why not.
    /// The text is the local address of the client's connection.
    Found(oneshot::Sender<Result<String, String>>, String),
    /// Of a node: its copy leads, and this is to serve clients.
    Leads(Engine),
    /// The copy leads no more.
    LeadsNoMore,
    /// The copy cannot go on.
    NodeFailed(Error),
    /// The copy lacks what no other node can send any more: it has to be filled anew.
    LeftBehind,
}

/// The sending end, for everyone.
#[derive(Clone)]
pub struct Control(mpsc::Sender<Event>);

impl Control {
    pub fn new() -> (Control, mpsc::Receiver<Event>) {
        let (sender, receiver) = mpsc::channel();
        (Control(sender), receiver)
    }

    pub fn send(&self, event: Event) {
        // Nobody listens once the main thread is closing the engine; then there is nothing left to tell it.
        let _ = self.0.send(event);
    }
}
