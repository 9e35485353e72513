//! A shard's inbox: the bounded queue of requests from other threads, and the event that wakes the
//! pump.
//!
//! Guards: a thread's requests are executed in submission order. An accepted request is executed
//! exactly once, or refused exactly once after the shard has closed. The pump never sleeps while a
//! request is waiting.
//! Does not: run the shard. The thread that locks the core does, and drains the inbox first.

use std::sync::atomic::Ordering;

use super::event::Event;
use super::queue::Queue;
use super::sync::AtomicBool;

pub struct Inbox<R> {
    /// Requests with their arrival times.
    queue: Queue<(R, u64)>,
    closed: AtomicBool,
    /// Set when requests are waiting, or when the shard has capacity for them again.
    pub pump: Event,
}

impl<R> Inbox<R> {
    pub fn new(len: usize) -> Inbox<R> {
        Inbox { queue: Queue::new(len), closed: AtomicBool::new(false), pump: Event::default() }
    }

    /// Submits a request. If the queue is empty, `run` first tries to execute it at once. Requests
    /// found in the queue of a closed shard go to `refuse`. A full inbox returns the request.
    pub fn submit(
        &self,
        request: R,
        run: impl FnOnce(R) -> Result<(), R>,
        now_ns: impl FnOnce() -> u64,
        refuse: impl Fn(R),
    ) -> Result<(), R> {
        let request = match self.queue.is_empty() {
            true => match run(request) {
                Ok(()) => return Ok(()),
                Err(request) => request,
            },
            false => request,
        };
        self.queue.push((request, now_ns())).map_err(|(request, _)| request)?;
        self.pump.set();
        if self.is_closed() {
            // The pump may have exited, and then no other thread would reply.
            self.refuse_all(refuse);
        }
        Ok(())
    }

    /// Pops the oldest request with its arrival time. The caller must hold the core's lock.
    pub fn pop(&self) -> Option<(R, u64)> {
        self.queue.pop()
    }

    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub fn capacity(&self) -> usize {
        self.queue.capacity()
    }

    /// Closes the inbox. All queued and further requests are refused.
    pub fn close(&self, refuse: impl Fn(R)) {
        self.closed.store(true, Ordering::SeqCst);
        self.refuse_all(refuse);
    }

    fn refuse_all(&self, refuse: impl Fn(R)) {
        while let Some((request, _)) = self.queue.pop() {
            refuse(request);
        }
    }

    pub fn is_closed(&self) -> bool {
        self.closed.load(Ordering::SeqCst)
    }
}
