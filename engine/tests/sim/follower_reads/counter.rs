//! A counter that is stored several times over, so that a reader notices a partial commit: in keys
//! on all shards, as the length of a collection, and as the one key that range deletes have left.

use corering_engine::{
    Client, Collection, CommitTs, Error, Expiry, Keys, Keyspace, Kind, PagesOf, Pending, ScanRange, Snapshot, View,
    WriteOptions,
};

pub const KS: Keyspace = Keyspace::DEFAULT;
const COPIES: [&[u8]; 6] = [b"a", b"b", b"c", b"d", b"e", b"f"];
const LIST: &[u8] = b"list";
const LATEST: &[u8] = b"latest:";

fn number(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(*bytes.first_chunk().unwrap())
}

/// Returns the new value and its version.
pub fn increment(client: &Client) -> Pending<(u64, CommitTs)> {
    let add = |tx: &mut corering_engine::Tx<'_>| {
        let value = read_key(tx, COPIES[0])? + 1;
        let bytes = [&value.to_le_bytes()[..], &[7; 90]].concat();
        tx.delete_range(ScanRange::prefix(KS, LATEST))?;
        let latest = [LATEST, &value.to_be_bytes()].concat();
        for key in COPIES.into_iter().chain([&latest[..]]) {
            tx.put(KS, key, &bytes, Kind::BYTES, Expiry::NEVER)?;
        }
        tx.edit::<_, Error>(KS, LIST, Kind::FIRST_COLLECTION, 1, |edit| edit.insert_at(0, value - 1, &bytes))?;
        Ok(value)
    };
    client.run_over_commit(Keys::All, Vec::new(), WriteOptions::default(), add, |value, version| (value, version))
}

fn read_key(view: &impl View, key: &[u8]) -> Result<u64, Error> {
    let Some(value) = view.value(KS, key)? else { return Ok(0) };
    if key != LIST {
        return Ok(number(value.bytes));
    }
    let pages = PagesOf::new(view, KS, key, value.bytes);
    let tree = Collection::open(value.bytes, &pages)?.tree(0)?;
    // The first and the last page must exist.
    tree.at(0).and(tree.at(tree.len() - 1))?;
    Ok(tree.len())
}

fn read_all(read: impl Fn(&[u8]) -> Result<u64, Error>) -> Result<u64, Error> {
    let values: Vec<u64> = COPIES.into_iter().chain([LIST]).map(read).collect::<Result<_, _>>()?;
    assert!(values.iter().all(|value| *value == values[0]), "a read sees a partial commit: {values:?}");
    Ok(values[0])
}

/// Reads key by key. Nothing else runs in between, in a simulation.
pub fn read_keys(client: &Client) -> Result<u64, Error> {
    read_all(|key| client.look(key, |view| read_key(view, key))?)
}

pub fn read_atomically(client: &Client) -> Pending<u64> {
    client.run_over(Keys::All, Vec::new(), WriteOptions::default(), |tx| read_all(|key| read_key(tx, key)))
}

pub async fn read_snapshot(client: &Client, snapshot: &Snapshot) -> Result<u64, Error> {
    let scan = client.scan_async(snapshot, ScanRange::prefix(KS, LATEST)).await?;
    let latest: Vec<u64> = scan.map(|entry| Ok(number(&entry?.value.bytes))).collect::<Result<_, Error>>()?;
    let value = read_all(|key| client.look_at(snapshot, key, |view| read_key(view, key))?)?;
    assert_eq!(latest, Vec::from_iter((value > 0).then_some(value)), "a read sees a partial commit");
    Ok(value)
}
