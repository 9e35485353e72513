//! The fixture for bit rot: a small closed database with every kind of data, and the expected
//! result of reading it.

use std::collections::BTreeMap;
use std::time::Duration;

use corering_engine::{
    Acquire, Client, CommitTs, Durability, Engine, Error, Expiry, Fate, FencingToken, Keyspace, Mode, NewSession,
    Options, ScanRange, SessionId, SessionInfo, TransactionId, TransactionOptions, Wait, WriteOptions,
};
use corering_simulator::{Disk, Rng, Sim, SimConfig};

use crate::support::{Storage, text};

const KS: Keyspace = Keyspace::DEFAULT;
const KEYS: u64 = 14;
const LOCK: &[u8] = b"lock";
const EPHEMERAL: &[u8] = b"ephemeral";
const EXPIRING: &[u8] = b"expiring";
const HOUR: Duration = Duration::from_secs(3_600);

/// A closed database and its expected contents.
pub struct ClosedDb {
    pub disk: Disk,
    pub expected: Contents,
    transaction: TransactionId,
    storage: Storage,
}

/// Everything that can be read from the database.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Contents {
    values: BTreeMap<Vec<u8>, (Vec<u8>, Expiry)>,
    sessions: Vec<(SessionId, Vec<u8>)>,
    /// The lock's holders, with their modes and tokens.
    holds: Vec<(SessionId, Mode, FencingToken)>,
    /// The session that owns the ephemeral key.
    owner: Option<SessionId>,
    fate: Option<CommitTs>,
}

pub fn options(storage: Storage) -> Options {
    Options {
        shards: Some(2),
        segment_bytes: 64 << 10,
        memtable_bytes: 64 << 10,
        encryption_key: storage.key(),
        ..Options::default()
    }
}

fn name(key: u64) -> Vec<u8> {
    format!("key:{key:04}").into_bytes()
}

/// A value that is long enough to be found unambiguously in any log.
fn commit_value(key: &[u8]) -> Vec<u8> {
    [b"a part of a commit over two shards, of ".as_slice(), key].concat()
}

/// Two keys on different shards.
fn keys_on_two_shards(client: &Client) -> [Vec<u8>; 2] {
    let other = |n: &u64| client.shard_of(&name(*n)) != client.shard_of(&name(KEYS));
    [KEYS, (KEYS + 1..).find(other).expect("the ring has two shards")].map(name)
}

/// Builds two shards with several sorted runs, tombstones, values of all sizes and a trimmed log.
/// Then adds everything that is not a plain value, and a cross-shard commit.
pub fn build_closed_db(storage: Storage) -> Result<ClosedDb, String> {
    let sim = Sim::with(3, SimConfig::of_seed(3), Disk::new());
    let host = sim.host();
    let filled = sim.block_on(async move {
        let engine = Engine::open_on(host, options(storage)).await?;
        let client = engine.client();
        populate(&engine, &client).await?;
        let filled = add_all_kinds(&client).await?;
        engine.close_async().await?;
        Ok::<_, Error>(filled)
    });
    let (transaction, parts) = filled.map_err(text)?.map_err(text)?;
    let disk = sim.disk(|disk| disk.clone());
    sim.power_off();
    if !parts.iter().all(|value| is_logged(&disk, value) == (storage == Storage::Plain)) {
        return Err(
            "a part of the cross-shard commit is missing from a plain log, or visible in an encrypted one".to_owned()
        );
    }
    let reopened = Sim::with(3, SimConfig::of_seed(3), disk.clone());
    let expected =
        reopened.block_on(read_contents(reopened.clone(), transaction, storage)).map_err(text)?.map_err(text)?;
    reopened.power_off();
    let is_complete = expected.sessions.len() == 1
        && expected.holds.len() == 1
        && expected.owner.is_some()
        && expected.fate.is_some();
    let has = |key: &[u8]| expected.values.contains_key(key);
    if !is_complete || ![EPHEMERAL, EXPIRING].into_iter().all(has) || expected.values.len() < KEYS as usize {
        return Err(format!("the fixture is incomplete: {expected:?}"));
    }
    Ok(ClosedDb { disk, expected, transaction, storage })
}

async fn populate(engine: &Engine, client: &Client) -> Result<(), Error> {
    for round in 0..3u64 {
        for key in (round..KEYS).step_by(1 + round as usize) {
            let options = WriteOptions { durability: Some(Durability::Sync), ..WriteOptions::default() };
            if (key + round) % 7 == 6 {
                client.delete(KS, &name(key), options).await?;
            } else {
                let len = [9, 60, 300, 1_500, 5_000][((key + round) % 5) as usize];
                // The tables of the second round have compressed blocks, those of the first
                // uncompressed ones.
                let (mut rng, kinds) = (Rng::new(key * 3 + round), if round == 1 { 1 } else { 256 });
                let value: Vec<u8> = (0..len).map(|_| (key * 3 + round + rng.below(kinds)) as u8).collect();
                client.put(KS, &name(key), &value, options).await?;
            }
        }
        if round < 2 {
            engine.checkpoint_async().await?;
        }
    }
    Ok(())
}

/// Returns the ID of the committed transaction and the value that it wrote on each shard.
async fn add_all_kinds(client: &Client) -> Result<(TransactionId, [Vec<u8>; 2]), Error> {
    let session = client.create_session(NewSession { ttl: HOUR, label: b"of the rot".to_vec() }).await?;
    let (mode, wait, lease) = (Mode::Exclusive, Wait::No, Some(HOUR));
    client.acquire(LOCK, Acquire { session, mode, wait, lease, durability: None }).await?;
    client.put(KS, EPHEMERAL, b"goes with its session", WriteOptions { session: Some(session), ..sync() }).await?;
    let expiry = Expiry::at_ms(client.clock().wall_ms() + HOUR.as_millis() as u64);
    client.put(KS, EXPIRING, b"is over in an hour", WriteOptions { expiry, ..sync() }).await?;
    let mut tx = client.begin(TransactionOptions { remember: HOUR, ..TransactionOptions::default() })?;
    let keys = keys_on_two_shards(client);
    for key in &keys {
        tx.put(KS, key, &commit_value(key))?;
    }
    let id = tx.id();
    tx.commit().await?;
    Ok((id, keys.map(|key| commit_value(&key))))
}

fn sync() -> WriteOptions {
    WriteOptions { durability: Some(Durability::Sync), ..WriteOptions::default() }
}

/// Whether any log segment contains these bytes.
fn is_logged(disk: &Disk, bytes: &[u8]) -> bool {
    disk.files().into_iter().any(|(path, _)| {
        let content = disk.read(&path).unwrap_or_default();
        path.ends_with(".seg") && content.windows(bytes.len()).any(|window| window == bytes)
    })
}

impl ClosedDb {
    /// Opens the possibly corrupted database on `sim` and reads everything.
    pub async fn read_contents(&self, sim: Sim) -> Result<Contents, Error> {
        read_contents(sim, self.transaction, self.storage).await
    }
}

async fn read_contents(sim: Sim, transaction: TransactionId, storage: Storage) -> Result<Contents, Error> {
    let engine = Engine::open_on(sim.host(), options(storage)).await?;
    let contents = read_all(&engine.client(), transaction).await;
    let closed = engine.close_async().await;
    contents.and_then(|contents| closed.map(|()| contents))
}

/// Reads by key and by scans in both directions, which must agree.
async fn read_all(client: &Client, transaction: TransactionId) -> Result<Contents, Error> {
    let mut values = BTreeMap::new();
    let keys = (0..KEYS).map(name).chain(keys_on_two_shards(client)).chain([EPHEMERAL.to_vec(), EXPIRING.to_vec()]);
    for key in keys {
        if let Some(value) = client.get(KS, &key)? {
            values.insert(key, (value.bytes, value.expiry));
        }
    }
    for reverse in [false, true] {
        let snapshot = client.snapshot_async().await?;
        let mut scanned = BTreeMap::new();
        for entry in client.scan_async(&snapshot, ScanRange { reverse, ..ScanRange::all(KS) }).await? {
            let entry = entry?;
            scanned.insert(entry.key, (entry.value.bytes, entry.value.expiry));
        }
        if scanned != values {
            values = scanned;
            break;
        }
    }
    let sessions = client.sessions().into_iter().map(|SessionInfo { id, label, .. }| (id, label)).collect();
    let info = client.lock_info(LOCK).await?;
    let holds = info.map_or(Vec::new(), |info| info.holds.iter().map(|h| (h.session, h.mode, h.token)).collect());
    let owner = client.ephemeral_owner(KS, EPHEMERAL).await?;
    let fate = match client.fate(transaction).await? {
        Fate::Committed(commit) => Some(commit),
        Fate::NotCommitted => None,
    };
    Ok(Contents { values, sessions, holds, owner, fate })
}
