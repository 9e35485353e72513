//! Estimates of the size of a key range (`engine/lsm/src/estimate.rs`).

use corering_base::error::Result;
use corering_base::ids::{Keyspace, Kind};
use corering_base::value::ValueRef;
use corering_format::page::Stub;
use corering_lsm::collection::{Bytes, Collection, PagesOf, View};
use corering_lsm::estimate::sample_range;

use super::{Client, ScanRange, Snapshot};

/// The members of a large collection that are measured.
const MEMBER_SAMPLES: u64 = 8;

/// The approximate size of a key range; see [`Client::estimate`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Estimate {
    /// The number of keys.
    pub keys: u64,
    /// The sum of the lengths of these keys and their values, uncompressed. That of a large
    /// collection is extrapolated from a few members.
    pub bytes: u64,
}

impl Client {
    /// Estimates the keys and bytes in `range`, without overwritten, deleted and expired values. Its
    /// cost is bounded for any range: usually a few thousand point reads. The first call blocks as
    /// [`Client::scan`] does.
    ///
    /// Results for up to about a thousand keys are exact, unless the range also holds very many
    /// deleted keys. Others are a sample, and within 20 %. The error can be larger if less than 1 %
    /// of the stored versions in the range are live, or if a few values that are not yet in a table
    /// hold most of the bytes.
    pub fn estimate(&self, range: ScanRange) -> Result<Estimate> {
        self.estimate_at(&self.ignoring_intents().view()?, range)
    }

    /// Like [`Client::estimate`], in a snapshot.
    pub fn estimate_at(&self, snapshot: &Snapshot, range: ScanRange) -> Result<Estimate> {
        self.check_open()?;
        self.ensure_sorted()?;
        let keyspace = range.keyspace;
        let shards: Vec<_> =
            self.shared.shards.iter().map(|handle| handle.view.at(snapshot.read_ts(handle.view.id))).collect();
        let measure = |shard: usize, key: &[u8], value: ValueRef<'_>| {
            let owner = self.shard_of(key);
            let is_live = !snapshot.now(owner).is_past(value.expiry, value.version) && owner.index() == shard;
            is_live.then(|| self.entry_bytes(snapshot, keyspace, key, value)).transpose()
        };
        if let Some((keys, bytes)) = sample_range(&shards, &range.clone().into(), &measure)? {
            return Ok(Estimate { keys, bytes });
        }
        let mut scan = self.skipping_damaged_blocks().scan_within(snapshot, ScanRange { reverse: false, ..range })?;
        let mut exact = Estimate::default();
        while let Some((key, stored, len)) = scan.next_measured()? {
            exact.keys += 1;
            exact.bytes += self.entry_bytes(snapshot, keyspace, key, stored)? + (len - stored.bytes.len()) as u64;
        }
        Ok(exact)
    }

    /// The length of a key and its value, which is not assembled.
    fn entry_bytes(&self, snapshot: &Snapshot, keyspace: Keyspace, key: &[u8], stored: ValueRef<'_>) -> Result<u64> {
        let len = match stored.kind {
            Kind::PIECES => {
                self.look_at(snapshot, key, |look| Bytes::of(look, keyspace, key, stored).map(|bytes| bytes.len()))??
            }
            kind if (Kind::FIRST_COLLECTION..Kind::REFERENCE).contains(&kind) => {
                // Damaged pages count as empty, like the keys of a damaged block.
                let members = self.look_at(snapshot, key, |look| bytes_in_pages(look, keyspace, key, stored.bytes));
                stored.bytes.len() + members.ok().and_then(Result::ok).unwrap_or(0)
            }
            _ => stored.bytes.len(),
        };
        Ok((key.len() + len) as u64)
    }
}

/// The approximate length of a collection's members, unless they are part of its `value`.
fn bytes_in_pages(view: &dyn View, keyspace: Keyspace, key: &[u8], value: &[u8]) -> Result<usize> {
    let pages = PagesOf::new(view, keyspace, key, value);
    // A second tree is an index, or has few entries.
    let members = Collection::open(value, &pages)?.tree(0)?;
    if members.is_small() && Stub::decode(value).is_none() {
        return Ok(0);
    }
    let mut bytes = 0;
    for sample in 0..MEMBER_SAMPLES {
        let rank = (2 * sample + 1) * members.len() / (2 * MEMBER_SAMPLES);
        bytes += members.at(rank)?.map_or(0, |(key, value)| key.len() + value.len());
    }
    Ok(bytes * members.len() as usize / MEMBER_SAMPLES as usize)
}
