//! Message queue operations. `service.rs` runs them.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::mem::take;
use std::time::Duration;

use corering_connect::service::{QueueOp, ServiceOp};

use crate::batch::corering_batch;
use crate::db::{Db, corering_db};
use crate::engine::Durability;
use crate::engine::services::queue::{DeadLetters, NewMessage, QueueConfig, Receipt, Retry};
use crate::failure::Failure;
use crate::guard::guarded;
use crate::mq_types::{corering_mq_changes::*, corering_mq_kind::*, corering_mq_retry::*, *};
use crate::options;
use crate::queue::corering_queue;
use crate::raw::Caller;
use crate::reply::corering_reply;
use crate::service::{self, Operation, Request, check_unused, take_time, take_wait, variant};
use crate::status::corering_status;
use crate::transaction::corering_tx;

fn new_message(c: &Caller, mut raw: corering_mq_new_message) -> Result<NewMessage, Failure> {
    options::check_zero("the message's reserved field", raw.reserved[0] | raw.reserved[1])?;
    Ok(NewMessage {
        body: raw.body.take(c, "body")?.to_vec(),
        delay: take_time("delay_ms", &mut raw.delay_ms)?.unwrap_or_default(),
        dedup_id: raw.dedup_id.take_optional(c, "dedup_id")?.map(Vec::from),
        ordering_key: raw.ordering_key.take_optional(c, "ordering_key")?.map(Vec::from),
    })
}

fn receipt(corering_mq_receipt { id, token }: corering_mq_receipt) -> Receipt {
    Receipt { id, token }
}

impl corering_mq_op {
    fn take_level(&mut self) -> Result<Option<Durability>, Failure> {
        options::durability(take(&mut self.durability), take(&mut self.interval_ms))
    }

    fn take_visibility(&mut self) -> Result<Option<Duration>, Failure> {
        take_time("visibility_ms", &mut self.visibility_ms)
    }

    fn take_messages(&mut self, c: &Caller) -> Result<Vec<NewMessage>, Failure> {
        let messages = c.array("messages", take(&mut self.messages), take(&mut self.count))?;
        messages.iter().map(|raw| new_message(c, *raw)).collect()
    }

    fn take_selection(&mut self, c: &Caller) -> Result<DeadLetters, Failure> {
        let (ids, count) = (take(&mut self.ids), take(&mut self.count));
        Ok(if ids.is_null() {
            DeadLetters::Oldest(count)
        } else {
            DeadLetters::Ids(c.array("ids", ids, count)?.to_vec())
        })
    }

    fn take_retry(&mut self) -> Result<Retry, Failure> {
        let retry = variant!(
            "corering_mq_retry",
            take(&mut self.retry),
            [CORERING_MQ_RETRY_BACKOFF, CORERING_MQ_RETRY_AFTER, CORERING_MQ_RETRY_NEVER]
        )?;
        Ok(match retry {
            CORERING_MQ_RETRY_BACKOFF => Retry::Backoff,
            CORERING_MQ_RETRY_AFTER => Retry::After(take_time("delay_ms", &mut self.delay_ms)?.unwrap_or_default()),
            CORERING_MQ_RETRY_NEVER => Retry::Never,
        })
    }

    fn take_config(&mut self) -> Result<QueueConfig, Failure> {
        let (changes, settings) = (take(&mut self.changes), &mut self.settings);
        options::check_flags("changes", changes, 2 * CORERING_MQ_SET_DEDUP_WINDOW as u32 - 1)?;
        let has = |flag: corering_mq_changes| changes & flag as u32 != 0;
        let time = |flag, ms: &mut u64| has(flag).then(|| Duration::from_millis(take(ms)));
        let config = QueueConfig {
            visibility: time(CORERING_MQ_SET_VISIBILITY, &mut settings.visibility_ms),
            max_attempts: has(CORERING_MQ_SET_MAX_ATTEMPTS).then(|| take(&mut settings.max_attempts)),
            backoff: time(CORERING_MQ_SET_BACKOFF, &mut settings.backoff_ms),
            backoff_max: time(CORERING_MQ_SET_BACKOFF_MAX, &mut settings.backoff_max_ms),
            dedup_window: time(CORERING_MQ_SET_DEDUP_WINDOW, &mut settings.dedup_window_ms),
        };
        if *settings != corering_mq_settings::default() {
            return Err(Failure::argument("a field of settings is set without its flag in changes"));
        }
        Ok(config)
    }
}

impl Operation for corering_mq_op {
    fn take_request<'c>(&mut self, c: &'c Caller, _: &Db) -> Result<Request<'c>, Failure> {
        let kind = variant!(
            "corering_mq_kind",
            self.kind,
            [
                CORERING_MQ_SEND,
                CORERING_MQ_RECEIVE,
                CORERING_MQ_ACK,
                CORERING_MQ_REJECT,
                CORERING_MQ_EXTEND,
                CORERING_MQ_PREPARE,
                CORERING_MQ_COMMIT,
                CORERING_MQ_ROLLBACK,
                CORERING_MQ_CHECK,
                CORERING_MQ_DEAD_LETTERS,
                CORERING_MQ_REDRIVE,
                CORERING_MQ_DISCARD,
                CORERING_MQ_CONFIGURE,
                CORERING_MQ_STATS,
                CORERING_MQ_PURGE,
                CORERING_MQ_DELETE,
                CORERING_MQ_LIST,
                CORERING_MQ_RELEASE
            ]
        )?;
        let name = self.queue.take(c, "queue")?;
        let op = match kind {
            CORERING_MQ_SEND => QueueOp::Send { messages: self.take_messages(c)? },
            CORERING_MQ_RECEIVE => {
                QueueOp::Receive { count: take(&mut self.count), visibility: self.take_visibility()? }
            }
            CORERING_MQ_ACK => {
                let receipts = c.array("receipts", take(&mut self.receipts), take(&mut self.count))?;
                QueueOp::Ack { receipts: receipts.iter().copied().map(receipt).collect() }
            }
            CORERING_MQ_REJECT => QueueOp::Reject {
                receipt: receipt(take(&mut self.receipt)),
                retry: self.take_retry()?,
                reason: self.reason.take(c, "reason")?,
            },
            CORERING_MQ_RELEASE => QueueOp::Release { receipt: receipt(take(&mut self.receipt)) },
            CORERING_MQ_EXTEND => {
                QueueOp::Extend { receipt: receipt(take(&mut self.receipt)), visibility: self.take_visibility()? }
            }
            CORERING_MQ_PREPARE => {
                let [message] = self.take_messages(c)?.try_into().map_err(|_| Failure::argument("count must be 1"))?;
                QueueOp::Prepare {
                    id: self.transaction_id.take(c, "transaction_id")?,
                    message,
                    check_after: self.take_visibility()?,
                }
            }
            CORERING_MQ_COMMIT => QueueOp::Commit { id: self.transaction_id.take(c, "transaction_id")? },
            CORERING_MQ_ROLLBACK => QueueOp::Rollback { id: self.transaction_id.take(c, "transaction_id")? },
            CORERING_MQ_CHECK => QueueOp::Check { count: take(&mut self.count), visibility: self.take_visibility()? },
            CORERING_MQ_DEAD_LETTERS => {
                QueueOp::DeadLetters { after: take(&mut self.after), count: take(&mut self.count) }
            }
            CORERING_MQ_REDRIVE => QueueOp::Redrive { selection: self.take_selection(c)? },
            CORERING_MQ_DISCARD => QueueOp::Discard { selection: self.take_selection(c)? },
            CORERING_MQ_CONFIGURE => QueueOp::Configure { config: self.take_config()? },
            CORERING_MQ_STATS => QueueOp::Stats,
            CORERING_MQ_PURGE => QueueOp::Purge,
            CORERING_MQ_DELETE => QueueOp::Delete,
            CORERING_MQ_LIST => QueueOp::List { count: take(&mut self.count) },
        };
        let wait = match kind {
            CORERING_MQ_RECEIVE | CORERING_MQ_CHECK => take_wait(&mut self.wait_ms)?,
            _ => Duration::ZERO,
        };
        let level = match kind {
            CORERING_MQ_DEAD_LETTERS
            | CORERING_MQ_STATS
            | CORERING_MQ_PURGE
            | CORERING_MQ_DELETE
            | CORERING_MQ_LIST => None,
            _ => self.take_level()?,
        };
        Ok(Request { op: ServiceOp::Queue { name, op }, wait, level })
    }

    check_unused!(
        durability,
        interval_ms,
        retry,
        queue,
        count,
        messages,
        receipts,
        ids,
        receipt,
        transaction_id,
        reason,
        wait_ms,
        visibility_ms,
        delay_ms,
        after,
        changes,
        settings
    );
}

/// Runs a message queue operation. `reply` may be null.
///
/// Owns: the caller keeps `op`, and releases `reply` with `corering_reply_free`.
/// Writes: `reply`, zeroes on failure.
/// Threads: any; blocks for up to `wait_ms`, and until a write is as durable as requested. Closing
///   the database ends the wait with CLOSED.
/// Status: OK; those that `corering_mq_kind` names; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED;
///   FORKED; READ_ONLY; VALUE_TOO_LARGE; BATCH_TOO_LARGE; TOO_MANY_HANDLES; BUSY; NO_SPACE;
///   POISONED; CORRUPT; IO.
/// Safety: `op` begins with its size, and its pointers have the stated lengths; `reply` is null or
///   writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_mq_call(
    db: *mut corering_db,
    op: *const corering_mq_op,
    reply: *mut corering_reply,
) -> corering_status {
    guarded!(|c| service::call(c, db, op, reply))
}

/// Adds a message queue write to a transaction, like a blind update. It runs at the commit and
/// causes no conflict. If it fails there, the commit returns its status and writes nothing.
///
/// Owns: the caller keeps `op`; its bytes are copied.
/// Writes: to `index`, if not null, the position of the reply's `number` in the commit's results.
/// Threads: one at a time per transaction; does not wait.
/// Status: those of `corering_tx_append`; INVALID_ARGUMENT if `op` is no write or has a durability.
/// Safety: `op` as for `corering_mq_call`; `index` is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_mq_in_tx(
    tx: *mut corering_tx,
    op: *const corering_mq_op,
    index: *mut usize,
) -> corering_status {
    guarded!(|c| service::add_to_tx(c, tx, op, index))
}

/// Like `corering_mq_in_tx`, for a batch.
///
/// Owns: the caller keeps `op`; its bytes are copied.
/// Writes: to `index`, if not null, the position of the reply's `number` in the commit's results.
/// Threads: one at a time per batch; does not wait.
/// Status: those of `corering_batch_append`; INVALID_ARGUMENT if `op` is no write or has a durability.
/// Safety: `op` as for `corering_mq_call`; `index` is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_mq_in_batch(
    batch: *mut corering_batch,
    op: *const corering_mq_op,
    index: *mut usize,
) -> corering_status {
    guarded!(|c| service::add_to_batch(c, batch, op, index))
}

/// Like `corering_mq_call`, through a completion queue; see CORERING_OP_SERVICE.
/// `corering_queue_cancel` ends its wait.
///
/// Owns: the caller keeps `op`; its bytes are copied.
/// Writes: nothing.
/// Threads: any; does not wait for a write or for another client.
/// Status: OK; BUSY if the completion queue is full; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED;
///   KEY_TOO_LARGE; VALUE_TOO_LARGE. The completion has the operation's own status.
/// Safety: `op` as for `corering_mq_call`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_mq_submit(
    queue: *mut corering_queue,
    op: *const corering_mq_op,
    user_data: u64,
) -> corering_status {
    guarded!(|c| service::submit(c, queue, op, user_data))
}
