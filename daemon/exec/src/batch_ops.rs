//! The operations of one batch, in order.
//!
//! Updates of collections are kept as their requests, in one buffer. They need no allocation of
//! their own, and a run of them on one collection can prefetch its entries together.

use std::ops::Range;

use corering_engine::{Keyspace, Tx};
use corering_resp::{OwnedRequest, Request};

use super::blocked_clients::BlockedClients;
use super::cell::Response;
use super::operation::{OpOutput, Operation};
use super::work::{CollectionUpdate, run_update};

/// Number of requests that prefetch together.
pub const PREFETCHED_MAX: usize = 16;
/// Fewer requests than this gain nothing.
const PREFETCHED_MIN: usize = 3;

/// One operation. `R` is its request, or the place of that in the buffer.
pub enum BatchOp<R> {
    Closure(Operation),
    Update { request: R, update: CollectionUpdate, keyspace: Keyspace, notifies: bool, may_unblock: bool },
}

#[derive(Default)]
pub(crate) struct BatchOps {
    ops: Vec<BatchOp<Range<usize>>>,
    requests: OwnedRequest,
}

impl BatchOps {
    pub fn len(&self) -> usize {
        self.ops.len()
    }

    #[inline]
    pub fn push(&mut self, op: BatchOp<Request<'_>>) {
        self.ops.push(match op {
            BatchOp::Closure(op) => BatchOp::Closure(op),
            BatchOp::Update { request, update, keyspace, notifies, may_unblock } => {
                BatchOp::Update { request: self.requests.append(request), update, keyspace, notifies, may_unblock }
            }
        });
    }

    /// Runs all operations, and passes each result to `done` before the next starts. A failed
    /// operation has changed nothing and does not affect the others.
    pub fn run(&mut self, tx: &mut Tx<'_>, blocked: &BlockedClients, mut done: impl FnMut(&mut Tx<'_>, OpOutput)) {
        let mut prefetched_end = 0;
        for at in 0..self.ops.len() {
            if at >= prefetched_end {
                prefetched_end = at + self.prefetch(tx, at);
            }
            let output = match self.ops[at] {
                BatchOp::Closure(ref mut op) => {
                    op(tx).unwrap_or_else(|error| (Response::Failed(error.into()), Vec::new()))
                }
                BatchOp::Update { ref request, update, keyspace, notifies, may_unblock } => {
                    let (request, blocked) = (self.requests.slice(request.clone()), may_unblock.then_some(blocked));
                    run_update(tx, (keyspace, request.arg(1)), notifies, blocked, |cell| (update.run)(cell, request))
                }
            };
            done(tx, output);
        }
    }

    /// Prefetches for the operations from `at` on that have the same command and key. Returns their
    /// number.
    fn prefetch(&self, tx: &mut Tx<'_>, at: usize) -> usize {
        let BatchOp::Update { request, update, keyspace, .. } = &self.ops[at] else { return 0 };
        let Some(prefetch) = update.prefetch else { return 0 };
        let (first, mut count) = (self.requests.slice(request.clone()), 0);
        tx.prefetch_entries(*keyspace, first.arg(1), |prefetcher| {
            let mut group = [first; PREFETCHED_MAX];
            for (op, slot) in self.ops[at..].iter().zip(&mut group) {
                let BatchOp::Update { request, update: next, .. } = op else { break };
                *slot = self.requests.slice(request.clone());
                if !std::ptr::fn_addr_eq(next.run, update.run) || slot.arg(1) != first.arg(1) {
                    break;
                }
                count += 1;
            }
            if count >= PREFETCHED_MIN {
                prefetch(prefetcher, &group[..count]);
            }
        });
        count
    }
}
