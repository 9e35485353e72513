//! Loads the keys of a call that could not wait for the disk without blocking its thread or its shard.
//!
//! Guards: the call has not started, so it keeps its place among the calls of its connection.

use super::session::Session;
use crate::engine::wire::Wire;
use crate::engine::{ColdRange, KeyRead};
use crate::protocol::{Request, Source, TxOp, Write, decode_writes};

/// The most keys that are loaded for one call, and the most bytes of their large values.
const KEYS_MAX: usize = 128;
const VALUE_BYTES_MAX: usize = 32 << 20;

fn keys_read<'a>(request: &'a Request<'_>) -> Vec<KeyRead<'a>> {
    match request {
        Request::Op { op, .. } => Vec::from_iter(op.key_read()),
        Request::KindOf { keyspace, key, .. } => vec![KeyRead::without_value(*keyspace, key)],
        Request::Get { source: Source::Transaction { .. }, keyspace, key }
        | Request::Tx { op: TxOp::GetForUpdate { keyspace, key } | TxOp::MayPut { keyspace, key, .. }, .. }
        | Request::Tx { op: TxOp::Write { write: Write::Update { keyspace, key, .. } }, .. } => {
            vec![KeyRead::with_value(*keyspace, key)]
        }
        Request::MultiGet { source: Source::Transaction { .. }, keyspace, keys } => {
            keys.iter().take(KEYS_MAX).map(|key| KeyRead::with_value(*keyspace, key)).collect()
        }
        Request::Batch { writes, .. } => {
            let updated = |write| match write {
                Write::Update { keyspace, key, .. } => Some(KeyRead::with_value(keyspace, key)),
                _ => None,
            };
            decode_writes(writes).map_while(Result::ok).filter_map(updated).take(KEYS_MAX).collect()
        }
        _ => Vec::new(),
    }
}

impl Session {
    /// The call reports any error.
    pub async fn load_keys_of(&self, request: &[u8]) {
        let Some(request) = Request::from_wire(request) else { return };
        let reads = keys_read(&request);
        let cold_ranges = |read: &KeyRead<'_>| {
            self.client.cold_ranges(read.keyspace, &[read.key], read.value_len_max.min(VALUE_BYTES_MAX / reads.len()))
        };
        let loaded = ColdRange::load_missing(&*self.executor, || reads.iter().flat_map(cold_ranges).collect()).await;
        self.probing.record(loaded.unwrap_or(true));
    }
}
