//! One group's copy of the named keyspaces and the cache limits. A replica that went on without its
//! quorum may have missed changes, and takes them from another group (docs/internals/groups.md).
//!
//! Guards: the names of all copies are states of one history, and only move forward in it. Nothing
//! tells which of two limits is the newer, so the one that evicts less remains, and a recovered group
//! applies none until then.

use std::collections::BTreeMap;

use corering_base::error::Result;
use corering_base::ids::{Expiry, Keyspace, Kind};
use corering_base::pending::Pending;
use corering_format::cache_limits::{CACHE_LIMITS, LIMITS_KEY, SUSPENDED_KEY, encode_limits};
use corering_format::catalog::{ALLOCATION_KEY, Allocation, CATALOG, encode_number, name_key, number_key};

use super::cache_limits::{store_limit, stored_limits};
use super::keyspaces::{damaged, durable, put, remove};
use super::{Client, Keys, ScanRange};
use crate::shard::Tx;
use crate::{CacheLimit, EvictionPolicy};

const NUMBERS: i32 = (Keyspace::FIRST_INTERNAL.0 - Keyspace::FIRST_NAMED.0) as i32;

#[doc(hidden)]
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CatalogCopy {
    last: Keyspace,
    lowest: Keyspace,
    /// The name of a dropped keyspace is empty.
    names: Vec<(Keyspace, Vec<u8>)>,
    limits: Vec<(Keyspace, CacheLimit)>,
    /// The limits may have been lifted since, and are not in force.
    pub is_suspended: bool,
}

crate::wire_structs!(CatalogCopy { last, lowest, names, limits, is_suspended });

impl CatalogCopy {
    fn read(tx: &Tx<'_>) -> Result<CatalogCopy> {
        let end = Keyspace::FIRST_INTERNAL;
        let stored = tx.get(CATALOG, ALLOCATION_KEY)?.map(|it| Allocation::decode(it.bytes).map_err(damaged));
        let Allocation { last, lowest } = stored.transpose()?.unwrap_or(Allocation { last: end, lowest: end });
        let mut names = Vec::new();
        for number in (lowest.0..end.0).map(Keyspace) {
            names.extend(tx.get(CATALOG, &number_key(number))?.map(|name| (number, name.bytes.to_vec())));
        }
        let is_suspended = tx.has(CACHE_LIMITS, SUSPENDED_KEY)?;
        let limits = Vec::from_iter(stored_limits(tx, if is_suspended { SUSPENDED_KEY } else { LIMITS_KEY })?);
        Ok(CatalogCopy { last, lowest, names, limits, is_suspended })
    }

    /// What both should have.
    pub fn merge(self, other: CatalogCopy) -> CatalogCopy {
        let limits =
            self.limits.iter().filter_map(|(keyspace, own)| Some((*keyspace, other.milder_limit(*keyspace, *own)?)));
        let (limits, is_suspended) = (limits.collect(), self.is_suspended && other.is_suspended);
        CatalogCopy { limits, is_suspended, ..if other.is_newer_than(&self) { other } else { self } }
    }

    fn milder_limit(&self, keyspace: Keyspace, other: CacheLimit) -> Option<CacheLimit> {
        let (_, own) = self.limits.iter().find(|(limited, _)| *limited == keyspace)?;
        Some(std::cmp::max_by_key(*own, other, |&CacheLimit { bytes, policy }| {
            (policy == EvictionPolicy::NoEviction, policy.is_volatile(), bytes, policy as u8)
        }))
    }

    /// Numbers count down and wrap around, so this holds for copies that are less than half of them apart.
    fn is_newer_than(&self, other: &CatalogCopy) -> bool {
        let dropped = |copy: &CatalogCopy| copy.names.iter().filter(|(_, name)| name.is_empty()).count();
        match (i32::from(other.last.0) - i32::from(self.last.0)).rem_euclid(NUMBERS) {
            0 => dropped(self) > dropped(other),
            ahead => ahead < NUMBERS / 2,
        }
    }

    fn replace_names(&self, own: CatalogCopy, tx: &mut Tx<'_>) -> Result<()> {
        let own = BTreeMap::from_iter(own.names);
        let changed = self.names.iter().filter(|(number, name)| own.get(number) != Some(name));
        // A dropped name may be back under another number, so all drops come first.
        for (number, name) in changed.clone() {
            match own.get(number) {
                Some(old) if !old.is_empty() => _ = remove(tx, old)?,
                _ if name.is_empty() => tx.delete_range(ScanRange::all(*number))?,
                _ => {}
            }
        }
        for (number, name) in changed {
            put(tx, &number_key(*number), name)?;
            if !name.is_empty() {
                put(tx, &name_key(name), &encode_number(*number))?;
            }
        }
        put(tx, ALLOCATION_KEY, &Allocation { last: self.last, lowest: self.lowest }.encode())
    }
}

#[doc(hidden)]
impl Client {
    pub fn catalog_copy(&self) -> Pending<CatalogCopy> {
        self.run_over(Keys::All, Vec::new(), durable(), |tx| CatalogCopy::read(tx))
    }

    pub(crate) fn suspend_cache_limits(&self) -> Pending<()> {
        self.run_over(Keys::All, Vec::new(), durable(), |tx| {
            let limits = stored_limits(tx, LIMITS_KEY)?;
            if limits.is_empty() {
                return Ok(());
            }
            tx.put(CACHE_LIMITS, SUSPENDED_KEY, &encode_limits(&limits), Kind::BYTES, Expiry::NEVER)?;
            limits.into_keys().try_for_each(|keyspace| store_limit(tx, keyspace, None, false))
        })
    }

    /// [Merges](CatalogCopy::merge) `copy` into this database's.
    pub fn adopt_catalog(&self, copy: CatalogCopy) -> Pending<()> {
        self.run_over(Keys::All, Vec::new(), durable(), move |tx| {
            let own = CatalogCopy::read(tx)?;
            if !copy.is_suspended {
                for (keyspace, limit) in &own.limits {
                    store_limit(tx, *keyspace, copy.milder_limit(*keyspace, *limit), false)?;
                }
                tx.delete(CACHE_LIMITS, SUSPENDED_KEY)?;
            }
            if copy.is_newer_than(&own) { copy.replace_names(own, tx) } else { Ok(()) }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_two_limits_the_one_that_evicts_less_remains() {
        use EvictionPolicy::*;
        let copy = |limit: Option<(u64, EvictionPolicy)>| {
            let limits = Vec::from_iter(limit.map(|(bytes, policy)| (Keyspace(1), CacheLimit { bytes, policy })));
            CatalogCopy {
                last: Keyspace::FIRST_INTERNAL,
                lowest: Keyspace::FIRST_INTERNAL,
                names: Vec::new(),
                limits,
                is_suspended: false,
            }
        };
        let ever_milder =
            [Some((8, AllKeysLru)), Some((9, AllKeysLru)), Some((2, VolatileTtl)), Some((1, NoEviction)), None];
        for (one, other) in (0..5).flat_map(|one| (0..5).map(move |other| (one, other))) {
            assert_eq!(copy(ever_milder[one]).merge(copy(ever_milder[other])), copy(ever_milder[one.max(other)]));
        }
    }

    #[test]
    fn each_state_of_a_history_is_newer_than_the_earlier_ones() {
        let (first, end) = (Keyspace::FIRST_NAMED.0, Keyspace::FIRST_INTERNAL.0);
        let copy = |&(last, dropped): &(u16, usize)| CatalogCopy {
            last: Keyspace(last),
            lowest: Keyspace(last),
            names: vec![(Keyspace(last), Vec::new()); dropped],
            limits: Vec::new(),
            is_suspended: false,
        };
        let from_empty = [(end, 0), (end - 1, 0), (end - 1, 1), (end - 2, 1), (end - 900, 1)];
        let around = [(first + 1, 8), (first, 8), (first, 9), (end - 1, 8), (end - 2, 7)];
        for history in [from_empty, around] {
            for (one, other) in (0..5).flat_map(|one| (0..5).map(move |other| (one, other))) {
                assert_eq!(copy(&history[one]).is_newer_than(&copy(&history[other])), one > other, "{one}, {other}");
            }
        }
    }
}
