//! Receipts: results that are stored in the commit of their request, so that a request can be sent
//! again after a failover and still takes effect once (docs/internals/forwarding.md).
//!
//! A sender has one batch of requests in flight on each *lane*. Later batches overwrite the lane's
//! receipts, and the last ones expire.
//!
//! ```text
//!  key (0xff12):  | { | tag: 6 hex digits | } | lane: 8 | first position: 2 |
//!  value:         | batch: 8 | run ... |
//!  run:           | first position: 2 | requests: 2 | length: 4 | their common result ... |
//! ```
//!
//! Numbers are little-endian. The tag puts the key on a shard that the commit holds anyway.
//!
//! Leaves to the caller: the requests of a batch take effect in order, and an earlier attempt
//! submits nothing more once [`Client::outcomes`] is called.

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Expiry, FencingToken, Kind, ShardId};
use corering_base::ring::Ring;
use corering_format::block::Op;
use corering_format::record::OpRef;
use corering_txn::lock::Grant;

pub(crate) use corering_format::superblock::RECEIPTS;

use crate::client::Client;
use crate::shard::{Released, UpdateResult};
use crate::wire::Wire;

/// How long a receipt is kept, by the clock that expires keys.
pub const RECEIPT_TTL_MS: u64 = 10 * 60 * 1000;

pub(crate) type Tag = [u8; 8];
type Key = [u8; 18];
const RUN_HEADER_LEN: usize = 8;
const CALL_RESULT_BYTES_MAX: usize = 1 << 20;

/// Identifies a batch of requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct BatchId {
    /// A random number. A lane whose batch was abandoned must not be used again, because that batch
    /// may still run and overwrite receipts.
    pub lane: u64,
    /// Differs from the numbers of the lane's earlier batches.
    pub number: u64,
}

/// Identifies a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequestId {
    /// Its batch.
    pub batch: BatchId,
    /// Its position in the batch, from zero.
    pub position: u16,
}

/// The results of requests of one batch that share a commit; see
/// [`Tx::put_receipt`](crate::Tx::put_receipt).
#[derive(Debug)]
pub struct Receipt {
    first: RequestId,
    value: Vec<u8>,
    /// The offset of the last run in `value`, and its positions.
    last_run: (usize, std::ops::Range<u16>),
}

impl Receipt {
    /// Returns the receipt of one request.
    pub fn new(request: RequestId, result: &[u8]) -> Receipt {
        let mut value = Vec::with_capacity(8 + RUN_HEADER_LEN + result.len());
        value.extend_from_slice(&request.batch.number.to_le_bytes());
        let mut receipt = Receipt { first: request, value, last_run: (0, 0..0) };
        receipt.start_run(request.position, result);
        receipt
    }

    /// Adds the result of a later request of the same batch.
    pub fn add(&mut self, position: u16, result: &[u8]) {
        let (at, positions) = &mut self.last_run;
        if position != positions.end || self.value[*at + RUN_HEADER_LEN..] != *result {
            return self.start_run(position, result);
        }
        positions.end += 1;
        self.value[*at + 2..*at + 4].copy_from_slice(&(positions.end - positions.start).to_le_bytes());
    }

    fn start_run(&mut self, position: u16, result: &[u8]) {
        self.last_run = (self.value.len(), position..position + 1);
        for field in [&position.to_le_bytes()[..], &[1, 0], &(result.len() as u32).to_le_bytes(), result] {
            self.value.extend_from_slice(field);
        }
    }

    /// The result of a lock operation: the token (zero: this commit), the hold count, and whether
    /// the lease had expired.
    pub(crate) fn of_lock(request: RequestId, token: Option<FencingToken>, count: u32, expired: bool) -> Receipt {
        let token = token.map_or(0, |token| token.0);
        Receipt::new(request, &[&token.to_le_bytes()[..], &count.to_le_bytes(), &[expired.into()]].concat())
    }

    /// The results of the blind updates of a batch or transaction.
    pub(crate) fn of_updates(request: RequestId, results: &[UpdateResult]) -> Receipt {
        Receipt::of_call(request, &results.to_vec())
    }

    /// Returns the receipt of a remote call. It is empty if the result is too large to keep.
    pub fn of_call<'a>(request: RequestId, result: &impl Wire<'a>) -> Receipt {
        let bytes = result.to_wire();
        Receipt::new(request, if bytes.len() <= CALL_RESULT_BYTES_MAX { &bytes } else { &[] })
    }

    pub(crate) fn key(&self, tag: &Tag) -> Key {
        key_of(tag, self.first)
    }

    pub(crate) fn op<'a>(&'a self, key: &'a Key, now_ms: u64) -> OpRef<'a> {
        let expiry = Expiry::at_ms(now_ms + RECEIPT_TTL_MS);
        OpRef { keyspace: RECEIPTS, key, change: Op::Put { value: &self.value, kind: Kind::BYTES, expiry } }
    }
}

fn key_of(tag: &Tag, request: RequestId) -> Key {
    let mut key = [0; 18];
    key[..8].copy_from_slice(tag);
    key[8..16].copy_from_slice(&request.batch.lane.to_le_bytes());
    key[16..].copy_from_slice(&request.position.to_le_bytes());
    key
}

/// Returns the first tag whose keys are on `shard`.
pub(crate) fn find_tag(ring: &Ring, shard: ShardId) -> Tag {
    let mut tags = (0..1 << 24).filter_map(|number| Tag::try_from(format!("{{{number:06x}}}").as_bytes()).ok());
    tags.find(|tag| ring.owner_of_key(tag) == shard).expect("every shard owns a share of the ring")
}

/// The result of a request, as its receipt has it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoredResult {
    /// What was passed to the [`Receipt`].
    pub bytes: Vec<u8>,
    /// The request's commit.
    pub version: CommitTs,
}

impl StoredResult {
    /// Returns the result of an acquire or a downgrade.
    pub fn to_grant(&self) -> Option<Grant> {
        let token = u64::from_le_bytes(*self.bytes.first_chunk()?);
        let token = FencingToken(if token == 0 { self.version.0 } else { token });
        Some(Grant { token, count: self.to_released()?.count })
    }

    /// Returns the result of a release.
    pub fn to_released(&self) -> Option<Released> {
        let (count, expired) = self.bytes.get(8..)?.split_first_chunk()?;
        Some(Released { count: u32::from_le_bytes(*count), expired: expired == [1] })
    }
}

/// What became of a request in the earlier attempts of its batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// It had no effect, and may run now.
    NotApplied,
    /// It took effect.
    Applied(StoredResult),
    /// It had no effect and must not run, because a later request has taken effect.
    Overtaken,
    /// Its receipt may have expired.
    Unknown,
}

impl Client {
    /// Returns the outcomes of the `len` requests of a batch. None of them took effect before
    /// `since_ms`, by the clock that expires keys.
    pub async fn outcomes(&self, batch: BatchId, len: u16, since_ms: u64) -> Result<Vec<Outcome>> {
        if !planted(Canary::ReadReceiptsTooEarly) {
            self.fence().await?;
        }
        let mut outcomes = vec![Outcome::NotApplied; len.into()];
        for tag in self.receipt_tags() {
            for position in 0..len {
                let Some(value) = self.get(RECEIPTS, &key_of(tag, RequestId { batch, position }))? else { continue };
                read_runs(&value.bytes, batch, value.version, &mut outcomes)
                    .ok_or_else(|| Error::invalid("the receipt of a forwarded request is malformed"))?;
            }
        }
        // The other half of the time is a margin for the sender's clock.
        let may_have_expired = self.clock().wall_ms() > since_ms.saturating_add(RECEIPT_TTL_MS / 2);
        let last_applied = outcomes.iter().rposition(|outcome| *outcome != Outcome::NotApplied);
        for (at, outcome) in outcomes.iter_mut().enumerate().filter(|(_, it)| **it == Outcome::NotApplied) {
            if may_have_expired && !planted(Canary::IgnoreReceiptExpiry) {
                *outcome = Outcome::Unknown;
            } else if Some(at) < last_applied && !planted(Canary::RunOvertakenRequest) {
                *outcome = Outcome::Overtaken;
            }
        }
        Ok(outcomes)
    }
}

/// Decodes the value of a receipt. Returns `None` if it is malformed.
#[doc(hidden)]
pub fn read_runs(value: &[u8], batch: BatchId, version: CommitTs, outcomes: &mut [Outcome]) -> Option<()> {
    let (number, mut runs) = value.split_first_chunk()?;
    if u64::from_le_bytes(*number) != batch.number && !planted(Canary::AcceptEarlierReceipt) {
        return Some(());
    }
    while !runs.is_empty() {
        let (first, rest) = runs.split_first_chunk()?;
        let (count, rest) = rest.split_first_chunk()?;
        let (len, rest) = rest.split_first_chunk()?;
        let (result, rest) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
        let requests =
            outcomes.get_mut(u16::from_le_bytes(*first).into()..)?.get_mut(..u16::from_le_bytes(*count).into())?;
        requests.fill(Outcome::Applied(StoredResult { bytes: result.to_vec(), version }));
        runs = rest;
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_receipt_has_golden_bytes_and_equal_results_share_a_run() {
        let batch = BatchId { lane: 0x0201, number: 7 };
        let mut receipt = Receipt::new(RequestId { batch, position: 1 }, b"ok");
        receipt.add(2, b"ok");
        receipt.add(4, b"ok");
        assert_eq!(&receipt.key(b"{00000a}"), b"{00000a}\x01\x02\0\0\0\0\0\0\x01\0");
        assert_eq!(receipt.value, b"\x07\0\0\0\0\0\0\0\x01\0\x02\0\x02\0\0\0ok\x04\0\x01\0\x02\0\0\0ok");
        let mut outcomes = vec![Outcome::NotApplied; 5];
        read_runs(&receipt.value, batch, CommitTs(9), &mut outcomes).unwrap();
        let applied: Vec<bool> = outcomes.iter().map(|outcome| *outcome != Outcome::NotApplied).collect();
        assert_eq!(applied, [false, true, true, false, true]);
        assert_eq!(read_runs(&receipt.value, batch, CommitTs(9), &mut outcomes[..4]), None);
        assert_eq!(read_runs(&receipt.value[..20], batch, CommitTs(9), &mut outcomes), None);
    }
}
