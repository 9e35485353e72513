//! Named keyspaces: a catalog that assigns a keyspace number to each name (`format/catalog.rs`).
//!
//! Numbers count down from the top, and skip those in which a program has stored keys by number. The
//! number of a dropped keyspace is assigned again only after all others.

use std::collections::BTreeSet;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{Expiry, Keyspace, Kind};
use corering_base::options::Durability;
use corering_base::pending::Pending;
use corering_format::catalog::{
    ALLOCATION_KEY, Allocation, CATALOG, decode_number, encode_number, name_key, number_key,
};
use corering_format::damage::Damage;

use super::cache_limits::store_limit;
use super::{Client, Keys, ScanRange, WriteOptions, unless_lost};
use crate::shard::Tx;

/// The maximum length of a keyspace's name, in bytes.
pub const KEYSPACE_NAME_MAX: usize = 255;
/// The maximum number of named keyspaces.
pub const NAMED_KEYSPACES_MAX: usize =
    (Keyspace::FIRST_INTERNAL.0 - Keyspace::FIRST_NAMED.0) as usize - Keyspace::OF_DAEMON.len();

/// A number must not be used before its name is durable.
pub(super) fn durable() -> WriteOptions {
    WriteOptions { durability: Some(Durability::Sync), ..WriteOptions::default() }
}

fn check_name(name: &[u8]) -> Result<()> {
    match name.len() {
        1..=KEYSPACE_NAME_MAX => Ok(()),
        len => Err(Error::invalid(format!("a keyspace's name has 1 to {KEYSPACE_NAME_MAX} bytes, not {len}"))),
    }
}

pub(super) fn damaged(damage: Damage) -> Error {
    damage.in_file(std::path::Path::new("the catalog of keyspaces"), 0)
}

fn number_of(tx: &Tx<'_>, name: &[u8]) -> Result<Option<Keyspace>> {
    tx.get(CATALOG, &name_key(name))?.map(|value| decode_number(value.bytes).map_err(damaged)).transpose()
}

pub(super) fn put(tx: &mut Tx<'_>, key: &[u8], value: &[u8]) -> Result<()> {
    tx.put(CATALOG, key, value, Kind::BYTES, Expiry::NEVER)
}

/// Stands in for an allocation record that a damaged block has taken: any number may be in use.
const LOST_ALLOCATION: Allocation = Allocation { last: Keyspace::FIRST_INTERNAL, lowest: Keyspace::FIRST_NAMED };

/// Assigns a number to a name. `occupied` has the numbers in which keys are stored.
fn create(tx: &mut Tx<'_>, name: &[u8], occupied: &BTreeSet<Keyspace>) -> Result<Keyspace> {
    let (first, end) = (Keyspace::FIRST_NAMED, Keyspace::FIRST_INTERNAL);
    let Allocation { last, lowest } = match unless_lost(tx.get(CATALOG, ALLOCATION_KEY), tx.skips_damage())? {
        Some(Some(stored)) => Allocation::decode(stored.bytes).map_err(damaged)?,
        Some(None) => Allocation { last: end, lowest: end },
        None => LOST_ALLOCATION,
    };
    for number in (first.0..last.0).rev().chain((last.0..end.0).rev()).map(Keyspace) {
        let is_free = match unless_lost(tx.get(CATALOG, &number_key(number)), tx.skips_damage())? {
            Some(Some(name)) => name.bytes.is_empty(),
            Some(None) => !occupied.contains(&number),
            None => false,
        };
        if is_free && !Keyspace::OF_DAEMON.contains(&number) {
            put(tx, &name_key(name), &encode_number(number))?;
            put(tx, &number_key(number), name)?;
            put(tx, ALLOCATION_KEY, &Allocation { last: number, lowest: lowest.min(number) }.encode())?;
            return Ok(number);
        }
    }
    Err(Error::invalid(format!("all {NAMED_KEYSPACES_MAX} numbers for named keyspaces are in use; drop a keyspace")))
}

pub(super) fn open(tx: &mut Tx<'_>, name: &[u8], must_be_new: bool, occupied: &BTreeSet<Keyspace>) -> Result<Keyspace> {
    match number_of(tx, name)? {
        Some(_) if must_be_new => Err(Error::invalid(format!("the keyspace \"{}\" exists", name.escape_ascii()))),
        Some(found) => Ok(found),
        None => create(tx, name, occupied),
    }
}

pub(super) fn remove(tx: &mut Tx<'_>, name: &[u8]) -> Result<bool> {
    let Some(number) = number_of(tx, name)? else { return Ok(false) };
    tx.delete_range(ScanRange::all(number))?;
    store_limit(tx, number, None, false)?;
    tx.delete(CATALOG, &name_key(name))?;
    put(tx, &number_key(number), &[])?;
    Ok(true)
}

impl Client {
    /// Returns the keyspace with this name, and creates it if there is none. The number is the same
    /// after a restart, in backups and on replicas, until the keyspace is dropped.
    pub fn keyspace(&self, name: impl AsRef<[u8]>) -> Pending<Keyspace> {
        self.open_keyspace(name.as_ref(), false)
    }

    /// Like [`Client::keyspace`], but fails if the name exists.
    pub fn create_keyspace(&self, name: impl AsRef<[u8]>) -> Pending<Keyspace> {
        self.open_keyspace(name.as_ref(), true)
    }

    fn open_keyspace(&self, name: &[u8], must_be_new: bool) -> Pending<Keyspace> {
        let occupied = match self.find_keyspace(name) {
            Ok(Some(found)) if !must_be_new => return Pending::ready(Ok(found)),
            found => found.and_then(|_| self.shared.check_writable()).and_then(|()| self.occupied_keyspaces()),
        };
        let (name, occupied) = match occupied {
            Ok(occupied) => (name.to_vec(), occupied),
            Err(error) => return Pending::ready(Err(error)),
        };
        self.run_over(Keys::All, Vec::new(), durable(), move |tx| open(tx, &name, must_be_new, &occupied))
    }

    /// The numbers in which keys are stored. They are collected once per open, because that visits
    /// every key of the memtables.
    #[doc(hidden)]
    pub fn occupied_keyspaces(&self) -> Result<Arc<BTreeSet<Keyspace>>> {
        if let Some(known) = self.shared.occupied_keyspaces.get() {
            return Ok(Arc::clone(known));
        }
        let found = self.stored_keyspaces(Keyspace::FIRST_NAMED)?;
        Ok(Arc::clone(self.shared.occupied_keyspaces.get_or_init(|| Arc::new(found))))
    }

    /// The keyspaces from `first` on that have any entry, even of a deleted key. Visits every key of the memtables.
    #[doc(hidden)]
    pub fn stored_keyspaces(&self, first: Keyspace) -> Result<BTreeSet<Keyspace>> {
        let mut found = BTreeSet::new();
        for shard in &self.shared.shards {
            let (state, _) = shard.view.at(corering_base::ids::CommitTs::MAX);
            state.collect_keyspaces(first..Keyspace::FIRST_INTERNAL, &mut found)?;
        }
        Ok(found)
    }

    /// Returns the keyspace with this name, if there is one.
    pub fn find_keyspace(&self, name: impl AsRef<[u8]>) -> Result<Option<Keyspace>> {
        check_name(name.as_ref())?;
        self.get(CATALOG, &name_key(name.as_ref()))?
            .map(|value| decode_number(&value.bytes).map_err(damaged))
            .transpose()
    }

    /// Lists the named keyspaces, ordered by name.
    pub fn keyspaces(&self) -> Result<Vec<(Vec<u8>, Keyspace)>> {
        let view = self.view()?;
        let get = |key: &[u8]| unless_lost(self.get_at(&view, CATALOG, key), self.skips_damage);
        let Allocation { lowest, .. } = match get(ALLOCATION_KEY)? {
            Some(Some(stored)) => Allocation::decode(&stored.bytes).map_err(damaged)?,
            Some(None) => return Ok(Vec::new()),
            None => LOST_ALLOCATION,
        };
        let mut all = Vec::new();
        for number in (lowest.0..Keyspace::FIRST_INTERNAL.0).map(Keyspace) {
            let name = get(&number_key(number))?.flatten().map(|name| name.bytes);
            all.extend(name.filter(|name| !name.is_empty()).map(|name| (name, number)));
        }
        all.sort_unstable();
        Ok(all)
    }

    /// Deletes a named keyspace with all its keys, in constant time. Returns whether it existed.
    ///
    /// Puts to its number fail from then on. Snapshots from before still see its keys.
    pub fn drop_keyspace(&self, name: impl AsRef<[u8]>) -> Pending<bool> {
        let name = name.as_ref().to_vec();
        if let Err(error) = check_name(&name).and_then(|()| self.shared.check_writable()) {
            return Pending::ready(Err(error));
        }
        self.run_over(Keys::All, Vec::new(), durable(), move |tx| remove(tx, &name))
    }

    /// Fails if `keyspace` is the number of a dropped keyspace. Reads do not check this: they find
    /// no keys there.
    #[inline]
    pub fn check_keyspace(&self, keyspace: Keyspace) -> Result<()> {
        if keyspace < Keyspace::FIRST_NAMED { Ok(()) } else { self.shared.dropped_keyspaces.check(keyspace) }
    }
}
