//! Runs the calls and polls of queues, sagas and caches.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

use corering_base::error::Result;
use corering_base::ids::Keyspace;
use corering_base::options::Durability;
use corering_base::pending::{Helper, Pending, pending};

use super::waiters::{Cancel, PollWaiter};
use super::{Client, WriteOptions};
use crate::shard::call::{Call, Poll, Readiness};
use crate::shard::service_state::ServiceState;

/// The result of [`Client::poll`]. Await it, or block with [`Waiting::wait`]. Dropping it cancels
/// the wait.
#[must_use = "dropping this cancels the wait"]
pub struct Waiting<T> {
    result: Pending<T>,
    cancel: CancelOnDrop,
}

#[derive(Default)]
struct CancelOnDrop(Cancel);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

impl<T> From<Pending<T>> for Waiting<T> {
    fn from(result: Pending<T>) -> Waiting<T> {
        Waiting { result, cancel: CancelOnDrop::default() }
    }
}

impl<T> Waiting<T> {
    /// Blocks until the result is ready. Must not be called on a shard thread.
    pub fn wait(self) -> Result<T> {
        self.result.wait()
    }

    /// Separates the result from the means to end the wait early. Dropping them cancels nothing.
    pub fn into_parts(mut self) -> (Pending<T>, Cancel) {
        (self.result, std::mem::take(&mut self.cancel.0))
    }
}

impl<T> Future for Waiting<T> {
    type Output = Result<T>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> std::task::Poll<Result<T>> {
        Pin::new(&mut self.result).poll(cx)
    }
}

impl Client {
    /// Runs a call as one atomic operation, at the database's durability level.
    pub fn call<T: Send + 'static>(&self, call: Call<T>) -> Pending<T> {
        self.call_at(call, None)
    }

    /// Like [`Client::call`], at the given durability level.
    pub fn call_at<T: Send + 'static>(&self, call: Call<T>, durability: Option<Durability>) -> Pending<T> {
        let owned = call.clone();
        self.run(call.key().1, WriteOptions { durability, ..WriteOptions::default() }, move |tx| owned.run(tx))
    }

    /// Runs a poll, and waits up to `timeout` for it to find something. After the timeout, the
    /// result is what a last attempt finds, such as an empty list. Waiters are served in order.
    pub fn poll<T: Send + 'static>(&self, poll: Poll<T>, timeout: Duration) -> Waiting<T> {
        self.poll_at(poll, timeout, None)
    }

    /// Like [`Client::poll`], at the given durability level.
    pub fn poll_at<T: Send + 'static>(
        &self,
        poll: Poll<T>,
        timeout: Duration,
        durability: Option<Durability>,
    ) -> Waiting<T> {
        if timeout.is_zero() {
            return self.call_at(poll.once(), durability).into();
        }
        let Poll { call, topic } = poll;
        let timeout_ns = u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX);
        let deadline_ns = self.shared.clock.monotonic_ns().saturating_add(timeout_ns);
        let (completer, result) = pending(Some(Arc::clone(self.handle_of(&topic.key)) as Arc<dyn Helper>));
        let ticket = self.wait_ticket(topic, self.level_of(durability), deadline_ns);
        let (client, cancel) = (self.clone(), CancelOnDrop(Cancel::new(&ticket)));
        self.call_at(call.clone(), durability).on_ready_among(move |first, wakes| match first {
            Ok((found, Readiness::NotYet { .. })) => {
                client.enqueue_waiter(&ticket, Box::new(PollWaiter { call, found: Ok(found), deadline_ns, completer }));
            }
            first => completer.complete_with(first.map(|(found, _)| found), wakes),
        });
        Waiting { result, cancel }
    }

    /// Like [`Tx::revoke_refill`](crate::Tx::revoke_refill), outside an atomic operation.
    pub fn revoke_refill(&self, keyspace: Keyspace, key: &[u8]) {
        self.handle_of(key).view.services.revoke_lease(keyspace, key);
    }

    pub(crate) fn service_states(&self) -> Result<impl Iterator<Item = &ServiceState>> {
        self.check_open()?;
        Ok(self.shared.shards.iter().map(|handle| &handle.view.services))
    }
}
