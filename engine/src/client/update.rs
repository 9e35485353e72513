//! Blind updates of single keys, and batches that contain blind updates.

use std::collections::{BTreeMap, BTreeSet};

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Keyspace, ShardId};
use corering_base::pending::Pending;
use corering_base::value::Condition;
use corering_txn::lock::{Guard, SessionKey};

use super::{Client, KeyRead, WriteOptions};
use crate::receipts::{Receipt, RequestId};
use crate::shard::{Refused, Tx, UpdateResult};
use crate::write_batch::WriteBatch;

/// The result of [`Client::delete_if`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DeleteIf {
    /// The condition held, and the key no longer exists.
    Done { existed: bool },
    /// The condition did not hold. `current` is the key's version, or `None` if the key does not
    /// exist.
    Refused { current: Option<CommitTs> },
}

/// The result of [`Client::write_batch_with_results`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Committed {
    /// The commit number, or zero if nothing was written.
    pub version: CommitTs,
    /// One result for each blind update, in the order in which they were added.
    pub results: Vec<UpdateResult>,
}

impl Client {
    /// Appends `bytes` to a value and returns its new length. A missing key is created with the
    /// expiry and session of `options`; an existing key keeps its own.
    ///
    /// The first append to a value of 15 KiB or more stores it in pieces, and later ones log only
    /// the pieces that change, unless [`Options::history_bytes`](crate::Options::history_bytes) is
    /// set. Fails with [`Error::InvalidArgument`](crate::Error::InvalidArgument) unless the value
    /// is plain bytes.
    pub fn append(&self, keyspace: Keyspace, key: &[u8], bytes: &[u8], options: WriteOptions) -> Pending<usize> {
        let (owned, bytes) = (key.to_vec(), bytes.to_vec());
        self.run_reading(KeyRead::with_value(keyspace, key), options, move |tx| {
            tx.append(keyspace, &owned, &bytes, options.expiry, options.owner())
        })
    }

    /// Deletes `key` if its current value meets `condition`.
    pub fn delete_if(
        &self,
        keyspace: Keyspace,
        key: &[u8],
        condition: Condition,
        options: WriteOptions,
    ) -> Pending<DeleteIf> {
        let owned = key.to_vec();
        self.run_reading(KeyRead::with_value(keyspace, key), options, move |tx| {
            Ok(match tx.delete_if(keyspace, &owned, &condition)? {
                Ok(existed) => DeleteIf::Done { existed },
                Err(Refused { current }) => DeleteIf::Refused { current },
            })
        })
    }

    /// Sets the expiry of `key` to `options.expiry`, and returns whether the key exists. The key
    /// keeps its value, of any type, and its owner. The default options remove the expiry, and a
    /// time in the past deletes the key. A long value is logged as by [`Client::append`].
    pub fn expire(&self, keyspace: Keyspace, key: &[u8], options: WriteOptions) -> Pending<bool> {
        let owned = key.to_vec();
        self.run_reading(KeyRead::with_value(keyspace, key), options, move |tx| {
            tx.expire(keyspace, &owned, options.expiry)
        })
    }

    /// Like [`Client::write_batch`], and returns the results of the batch's blind updates.
    pub fn write_batch_with_results(&self, batch: WriteBatch, options: WriteOptions) -> Pending<Committed> {
        self.write_batch_full(batch, BTreeMap::new(), Vec::new(), options)
    }

    /// Like [`Client::write_batch_with_sessions`], and returns the results of the batch's blind
    /// updates. Positions in `sessions` count the updates too.
    pub fn write_batch_full(
        &self,
        batch: WriteBatch,
        sessions: BTreeMap<usize, SessionKey>,
        guards: Vec<Guard>,
        options: WriteOptions,
    ) -> Pending<Committed> {
        self.write_batch_for(None, batch, sessions, guards, options)
    }

    /// Like [`Client::write_batch_full`]. The commit includes a receipt for `request`, with the results.
    pub fn write_batch_for(
        &self,
        request: Option<RequestId>,
        batch: WriteBatch,
        sessions: BTreeMap<usize, SessionKey>,
        guards: Vec<Guard>,
        options: WriteOptions,
    ) -> Pending<Committed> {
        let checked = sessions.values().try_for_each(|session| self.check_session_key(*session));
        let shards = match checked.and_then(|()| self.check_batch_with_deferred(&batch)) {
            Err(error) => return Pending::ready(Err(error)),
            Ok(shards) if shards.is_empty() => {
                return Pending::ready(Ok(Committed { version: CommitTs::ZERO, results: Vec::new() }));
            }
            Ok(shards) => shards,
        };
        for (keyspace, key) in batch.deferred().iter().filter_map(|(_, op)| op.key()) {
            self.preload(KeyRead::with_value(keyspace, key));
        }
        let all = move |tx: &mut Tx<'_>| {
            let results =
                tx.write_in_order(&batch, |at| sessions.get(&at).map(|session| session.id).or(options.owner()))?;
            if let Some(request) = request {
                tx.put_receipt(&Receipt::of_updates(request, &results));
            }
            Ok(results)
        };
        self.run_on_shards(shards, guards, options, all, |results, version| Committed { version, results })
    }

    /// Like [`Client::check_batch`], and includes the deferred operations.
    fn check_batch_with_deferred(&self, batch: &WriteBatch) -> Result<Vec<ShardId>> {
        let mut shards = BTreeSet::from_iter(self.check_batch(batch)?);
        for (_, op) in batch.deferred() {
            op.check_sizes()?;
            op.add_shards(&self.shared.ring, &mut shards);
        }
        Ok(shards.into_iter().collect())
    }
}
