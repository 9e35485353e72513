//! An unbounded channel for the few commands that the thread opening or closing an engine sends to
//! a shard thread. One task receives them.

use std::collections::VecDeque;

use super::event::Event;
use super::sync::Mutex;

pub struct Mailbox<T> {
    messages: Mutex<VecDeque<T>>,
    arrived: Event,
}

impl<T> Default for Mailbox<T> {
    fn default() -> Mailbox<T> {
        Mailbox { messages: Mutex::new(VecDeque::new()), arrived: Event::default() }
    }
}

impl<T> Mailbox<T> {
    pub fn send(&self, message: T) {
        self.messages.lock().push_back(message);
        self.arrived.set();
    }

    pub async fn receive(&self) -> T {
        loop {
            if let Some(message) = self.messages.lock().pop_front() {
                return message;
            }
            self.arrived.wait().await;
        }
    }
}
