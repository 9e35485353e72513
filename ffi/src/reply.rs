//! The results of message queue, saga and cache operations, and their C form.
//!
//! Guards: every pointer of a reply stays valid until the reply is freed.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::any::Any;

pub(crate) use corering_connect::service::Reply;

use crate::cache_types::{corering_cache_stats, corering_lookup::*};
use crate::engine::services::Deferrable;
use crate::engine::services::refill::Lookup;
use crate::failure::Failure;
use crate::guard::guarded;
use crate::mq_types::{corering_mq_message, corering_mq_sent, corering_mq_stats};
use crate::object::{self, HandleKind, Object};
use crate::op::corering_bytes;
use crate::raw::c_struct;
use crate::registry;
use crate::saga_types::{corering_saga_run, corering_saga_stats};
use crate::status::corering_status::{self, *};
use crate::value::corering_value;

/// The result of a message queue, saga or cache operation. Each kind of operation names the fields
/// that it sets; the others are zero. Its pointers are valid until it is freed.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy, Default)]
pub struct corering_reply {
    /// What a transaction or batch would report for the operation.
    pub number: u64,
    pub token: u64,
    pub idle_ms: u64,
    pub data: corering_bytes,
    /// The length of `sent`, `messages`, `runs` or `names`.
    pub count: usize,
    pub sent: *const corering_mq_sent,
    pub messages: *const corering_mq_message,
    pub runs: *const corering_saga_run,
    pub names: *const corering_bytes,
    pub mq_stats: *const corering_mq_stats,
    pub saga_stats: *const corering_saga_stats,
    pub cache_stats: *const corering_cache_stats,
    /// Zero.
    pub reserved: [u64; 4],
    /// Internal to the library; do not change it.
    pub owner: u64,
}

c_struct!(plain corering_reply);

/// Owns the memory that a reply points to.
#[derive(Default)]
pub(crate) struct Arena(Vec<Box<dyn Any>>);

impl Arena {
    fn keep<T: 'static>(&mut self, items: Vec<T>) -> *const T {
        // The items stay where they are when their vector moves.
        let first = items.as_ptr();
        self.0.push(Box::new(items));
        first
    }

    pub(crate) fn bytes(&mut self, bytes: Vec<u8>) -> corering_bytes {
        let len = bytes.len();
        corering_bytes { data: if len == 0 { c"".as_ptr().cast() } else { self.keep(bytes).cast() }, len }
    }

    pub(crate) fn optional(&mut self, bytes: Option<Vec<u8>>) -> corering_bytes {
        bytes.map(|bytes| self.bytes(bytes)).unwrap_or_default()
    }

    pub(crate) fn array<T, C: 'static>(&mut self, items: Vec<T>, to_c: fn(&mut Arena, T) -> C) -> (*const C, usize) {
        let (len, items) = (items.len(), items.into_iter().map(|item| to_c(self, item)).collect());
        (if len == 0 { std::ptr::null() } else { self.keep(items) }, len)
    }

    fn publish(self) -> Result<u64, Failure> {
        if self.0.is_empty() { Ok(0) } else { registry::insert(Object::Backing(Box::new(self))) }
    }
}

pub(crate) fn status(reply: &Reply) -> corering_status {
    if matches!(reply, Reply::NotFound) { CORERING_NOT_FOUND } else { CORERING_OK }
}

fn into_c(reply: Reply, arena: &mut Arena) -> corering_reply {
    let mut out = corering_reply { number: reply.to_number() as u64, ..corering_reply::default() };
    match reply {
        Reply::NotFound | Reply::Number(_) => {}
        Reply::Names(all) => (out.names, out.count) = arena.array(all, Arena::bytes),
        Reply::Sent(all) => (out.sent, out.count) = arena.array(all, |_, sent| sent.into()),
        Reply::Messages(all) => (out.messages, out.count) = arena.array(all, corering_mq_message::received),
        Reply::DeadLetters(all) => (out.messages, out.count) = arena.array(all, corering_mq_message::dead),
        Reply::Undecided(all) => (out.messages, out.count) = arena.array(all, corering_mq_message::undecided),
        Reply::QueueStats(stats) => out.mq_stats = arena.keep(vec![(*stats).into()]),
        Reply::Started(started) => out.data = arena.bytes(started.id),
        Reply::Tasks(all) => (out.runs, out.count) = arena.array(all, corering_saga_run::claimed),
        Reply::Runs(all) => (out.runs, out.count) = arena.array(all, corering_saga_run::new),
        Reply::SagaStats(stats) => out.saga_stats = arena.keep(vec![stats.into()]),
        Reply::CacheStats(stats) => out.cache_stats = arena.keep(vec![(*stats).into()]),
        Reply::Access { count, idle_ms } => (out.number, out.idle_ms) = (count.into(), idle_ms),
        Reply::Lookup(lookup) => {
            let (state, token, value) = match lookup {
                Lookup::Hit(value) => (CORERING_LOOKUP_HIT, 0, Some(value)),
                Lookup::Load { token, stale } => (CORERING_LOOKUP_LOAD, token, stale),
                Lookup::Stale(value) => (CORERING_LOOKUP_STALE, 0, Some(value)),
                Lookup::Busy => (CORERING_LOOKUP_BUSY, 0, None),
            };
            (out.number, out.token, out.data) = (state as u64, token, arena.optional(value));
        }
    }
    out
}

pub(crate) fn publish(reply: Reply) -> Result<corering_reply, Failure> {
    let mut arena = Arena::default();
    let reply = into_c(reply, &mut arena);
    Ok(corering_reply { owner: arena.publish()?, ..reply })
}

/// Returns a value whose bytes are a `corering_reply`, and which owns that reply's memory.
pub(crate) fn publish_as_value(reply: Reply) -> Result<corering_value, Failure> {
    let mut arena = Arena::default();
    let reply = into_c(reply, &mut arena);
    let data = arena.keep(vec![reply]).cast();
    Ok(corering_value { data, len: size_of::<corering_reply>(), owner: arena.publish()?, ..corering_value::NONE })
}

/// Frees a reply, and zeroes it. The reply in a completion is freed with its value instead.
///
/// Owns: the reply and all that it points to become invalid.
/// Writes: zeroes to `reply`.
/// Threads: any.
/// Status: OK, also for null and for a reply of zeroes; CLOSED if a copy of it was already freed;
///   INVALID_HANDLE if it is not one of the library's; FORKED.
/// Safety: `reply` is null or points to a `corering_reply`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_reply_free(reply: *mut corering_reply) -> corering_status {
    guarded!(|c| {
        if !reply.is_null() {
            let owner = c.read_struct("the reply", reply.cast_const())?.owner;
            c.out(reply);
            object::retire_number(owner, HandleKind::Value)?;
        }
        Ok(CORERING_OK)
    })
}
