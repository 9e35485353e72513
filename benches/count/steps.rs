//! The steps whose instructions are counted. Each is a separate function, on which valgrind toggles
//! collection.
//!
//! The engine runs in the simulator: no io_uring (which valgrind does not support), no threads, and
//! the same bytes in every run. Each step is repeated many times on data prepared outside it.
//! Unrelated work, such as a flush or index growth, would distort a count, so the setup keeps it
//! out of the steps.

use std::hint::black_box;
use std::ops::Bound;
use std::sync::Arc;

use corering_benches::data::{KS, VALUE, key, with_durability};
use corering_engine::format::block::Op;
use corering_engine::format::frame::{self, frame_len};
use corering_engine::format::record::{self, OpRef, RecordRef};
use corering_engine::lock::table::{Decision, LockSpec, LockTable};
use corering_engine::ring::{Ring, VNODES};
use corering_engine::runtime::Host;
use corering_engine::{
    Acquire, Client, CommitTs, Compression, Durability, Engine, Epoch, Expiry, FencingToken, Kind, LockHandle, Lsn,
    Mode, NewSession, Options, Pending, Scan, ScanRange, SessionId, SessionKey, Wait, WriteBatch, WriteOptions,
};
use corering_resp::{Decoded, Decoder, Limits};
use corering_simulator::{Disk, Latency, SchedulePolicy, Sim, SimConfig, StepTiming};

/// The number of keys: just past a growth of the index and the insertions that it is spread over,
/// so that no growth falls into a step.
const KEYS: u64 = 26_000;
/// Repetitions of a step. Their records fit in one batch of the log.
const TIMES: usize = 200;
const MANY: usize = 16;
const ROWS: u64 = 2000;
const LIMITS: Limits =
    Limits { authenticated: true, bulk_len: 1 << 20, stored_bulk_len: 1 << 20, stored_request_len: 1 << 20 };

/// Each step's name, and the number of operations in one run of it.
pub const STEPS: &[(&str, u64)] = &[
    ("ring_lookup", TIMES as u64),
    ("record_encode", TIMES as u64),
    ("record_decode", TIMES as u64),
    ("frame_encode", TIMES as u64),
    ("frame_decode", TIMES as u64),
    ("resp_parse", TIMES as u64),
    ("get_hot", TIMES as u64),
    ("get_absent", TIMES as u64),
    ("multi_get", (TIMES * MANY) as u64),
    ("put_none", TIMES as u64),
    ("put_new_key_none", TIMES as u64),
    ("put_sync_until_flush", TIMES as u64),
    ("put_sync_flush_and_answer", TIMES as u64),
    ("batch_of_100_none", 300),
    ("lock_in_table", TIMES as u64),
    ("lock_and_unlock", TIMES as u64),
    ("scan_memory", ROWS),
    ("scan_of_ten", TIMES as u64),
    ("checkpoint", KEYS),
    ("get_table", TIMES as u64),
    ("scan_table", ROWS),
    ("merge", 2 * KEYS),
    ("checkpoint_lz4", KEYS),
    ("get_table_lz4", TIMES as u64),
    ("collection_put", TIMES as u64),
    ("long_value_patch", TIMES as u64),
    ("get_json_lz4_first", TIMES as u64),
    ("get_json_lz4_again", TIMES as u64),
];

/// Runs all steps in this order.
pub fn run() {
    codec_steps();
    let keys: Vec<[u8; 16]> = (0..TIMES as u64).map(|i| key(i * 97 % KEYS)).collect();
    with_engine(Compression::None, |sim, engine| uncompressed_steps(sim, engine, &keys));
    with_engine(Compression::Lz4, |sim, engine| compressed_steps(sim, engine, &keys));
    with_engine(Compression::Lz4, |sim, engine| json_steps(sim, engine, &keys));
}

fn with_engine(compression: Compression, steps: impl FnOnce(&Sim, &Engine)) {
    let config = SimConfig {
        processors: 1,
        latency: Latency {
            transfer_ns: (1000, 1000),
            sync_ns: (1000, 1000),
            name_ns: (1000, 1000),
            tail_one_in: u64::MAX,
        },
        policy: SchedulePolicy::Oldest,
        pace: StepTiming::Steady,
        durable_way: None,
        region_points: false,
        ..SimConfig::of_seed(1)
    };
    let sim = Sim::with(1, config, Disk::new());
    let host: Arc<dyn Host> = sim.host();
    let options = Options { shards: Some(1), memtable_bytes: 1 << 30, compression, ..Options::default() };
    let engine = wait(&sim, Engine::open_on(host, options)).expect("a new database");
    steps(&sim, &engine);
    wait(&sim, engine.close_async()).expect("a close");
    sim.power_off();
}

fn uncompressed_steps(sim: &Sim, engine: &Engine, keys: &[[u8; 16]]) {
    let client = engine.client();
    wait(sim, from_memory(&client, keys));
    counted_checkpoint(sim, engine);
    wait(sim, from_tables(&client, keys));
    wait(sim, load(&client));
    wait(sim, engine.checkpoint_async()).expect("a checkpoint");
    counted_merge(sim, engine);
}

fn compressed_steps(sim: &Sim, engine: &Engine, keys: &[[u8; 16]]) {
    let client = engine.client();
    wait(sim, load(&client));
    counted_checkpoint_lz4(sim, engine);
    get_found(&client, keys);
    counted_get_table_lz4(&client, keys);
    wait(sim, async {
        for i in 0..KEYS {
            put_entry(&client, key(i)).await.expect("a change");
        }
        drain_writes(&client).await;
        counted_collection_put(&client, keys);
        client.put(KS, b"long", &vec![1; 1 << 20], with_durability(Durability::None)).await.expect("a put");
        patch(&client, 0).await.expect("a change");
        drain_writes(&client).await;
        counted_long_value_patch(&client);
    });
}

/// Gets from a compressed table whose values differ, as real ones do.
fn json_steps(sim: &Sim, engine: &Engine, keys: &[[u8; 16]]) {
    let client = engine.client();
    for i in 0..KEYS {
        let bits = i.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let (id, customer, cents) = (bits >> 32, bits % 999_983, bits % 99_991);
        let value = format!(
            r#"{{"id":{id},"customer":"c{customer}","status":"paid","cents":{cents},"note":"leave at the door"}}"#
        );
        wait(sim, client.put(KS, &key(i), value.as_bytes(), with_durability(Durability::None))).expect("a put");
    }
    wait(sim, engine.checkpoint_async()).expect("a checkpoint");
    counted_get_json_lz4_first(&client, keys);
    get_found(&client, &(0..KEYS).map(key).collect::<Vec<_>>());
    wait(sim, drain_writes(&client));
    counted_get_json_lz4_again(&client, keys);
}

fn wait<T>(sim: &Sim, future: impl Future<Output = T>) -> T {
    sim.block_on(future).expect("the simulation runs to its end")
}

fn codec_steps() {
    let ring = Ring::new(2, VNODES);
    counted_ring_lookup(&ring);
    let key = key(1);
    let op =
        OpRef { keyspace: KS, key: &key, change: Op::Put { kind: Kind::BYTES, expiry: Expiry::NEVER, value: &VALUE } };
    let mut encoded = vec![0; record::encoded_len(record::SINGLE_SHARD, std::iter::once(op))];
    counted_record_encode(&mut encoded, op);
    counted_record_decode(&encoded);
    let mut framed = vec![0x5a; frame_len(encoded.len())];
    counted_frame_encode(&mut framed, encoded.len());
    counted_frame_decode(&framed);
    let request = [b"*3\r\n$3\r\nSET\r\n$16\r\n".as_slice(), &key, b"\r\n$100\r\n", &VALUE, b"\r\n"].concat();
    counted_resp_parse(&mut Decoder::new(), &request.repeat(TIMES));
}

async fn from_memory(client: &Client, keys: &[[u8; 16]]) {
    load(client).await;
    let absent: Vec<[u8; 16]> = (0..TIMES as u64).map(|i| key(2 * KEYS + i)).collect();
    let many: Vec<[u8; 16]> = (0..(TIMES * MANY) as u64).map(|i| key(i * 31 % KEYS)).collect();
    let many: Vec<&[u8]> = many.iter().map(|key| key.as_slice()).collect();
    counted_get_hot(client, keys);
    counted_get_absent(client, &absent);
    counted_multi_get(client, &many);
    drain_writes(client).await;
    counted_put_none(client, keys);
    drain_writes(client).await;
    counted_put_new_key_none(client, &absent);
    drain_writes(client).await;
    let pending = counted_put_sync_until_flush(client, keys);
    counted_put_sync_flush_and_answer(pending);
    drain_writes(client).await;
    counted_batch_of_100_none(client, batches());
    drain_writes(client).await;
    let session = NewSession { ttl: std::time::Duration::from_secs(3600), label: Vec::new() };
    let session = client.create_session(session).await.expect("a session");
    counted_lock_in_table(&mut LockTable::new(7), keys);
    // The first acquire below `sync` writes a reservation to the superblock, which makes the
    // simulator scan its shared memory.
    lock_and_unlock(client, session);
    drain_writes(client).await;
    counted_lock_and_unlock(client, session);
    drain_writes(client).await;
    // The first scan makes the shard's memtable keep key order. Only the second is counted.
    let first = client.snapshot_async().await.expect("a snapshot");
    rows(&mut client.scan_async(&first, ScanRange::all(KS)).await.expect("a scan"));
    drop(first);
    let snapshot = client.snapshot_async().await.expect("a snapshot");
    counted_scan_memory(&mut client.scan_async(&snapshot, ScanRange::all(KS)).await.expect("a scan"));
    drop(snapshot);
    counted_scan_of_ten(client, keys);
}

async fn from_tables(client: &Client, keys: &[[u8; 16]]) {
    // Warm up: a block's checksum is verified only on first use.
    let snapshot = client.snapshot_async().await.expect("a snapshot");
    rows(&mut client.scan_async(&snapshot, ScanRange::all(KS)).await.expect("a scan"));
    get_found(client, keys);
    counted_get_table(client, keys);
    let snapshot = client.snapshot_async().await.expect("a snapshot");
    counted_scan_table(&mut client.scan_async(&snapshot, ScanRange::all(KS)).await.expect("a scan"));
}

async fn load(client: &Client) {
    for i in 0..KEYS {
        client.put(KS, &key(i), &VALUE, with_durability(Durability::None)).await.expect("a put");
    }
    drain_writes(client).await;
}

/// Drains pending writes, so that the log's next batch starts empty.
async fn drain_writes(client: &Client) {
    client.sync().await.expect("a sync");
}

/// Batches of new keys. There is one shard, so any keys can share a batch.
fn batches() -> Vec<WriteBatch> {
    let make = |batch: u64| {
        let mut made = WriteBatch::new();
        (0..100).for_each(|i| {
            made.put(KS, &key(4 * KEYS + batch * 100 + i), &VALUE);
        });
        made
    };
    (0..3).map(make).collect()
}

#[inline(never)]
fn counted_ring_lookup(ring: &Ring) {
    for i in 0..TIMES as u64 {
        black_box(ring.owner_of_key(black_box(&key(i))));
    }
}

#[inline(never)]
fn counted_record_encode(out: &mut [u8], op: OpRef<'_>) {
    for _ in 0..TIMES {
        let op = black_box(op);
        assert_eq!(record::encoded_len(record::SINGLE_SHARD, std::iter::once(op)), out.len());
        record::encode(black_box(&mut *out), CommitTs(7), record::SINGLE_SHARD, std::iter::once(op));
    }
}

#[inline(never)]
fn counted_record_decode(bytes: &[u8]) {
    for _ in 0..TIMES {
        let record = RecordRef::decode(black_box(bytes)).expect("encoded before");
        record.for_each(|op| _ = black_box(op)).expect("encoded before");
    }
}

#[inline(never)]
fn counted_frame_encode(out: &mut [u8], payload_len: usize) {
    for _ in 0..TIMES {
        frame::finish(black_box(&mut *out), payload_len, Lsn(4160), Epoch(7));
    }
}

#[inline(never)]
fn counted_frame_decode(bytes: &[u8]) {
    for _ in 0..TIMES {
        assert!(frame::decode(black_box(bytes), Lsn(4160), Epoch(7)).is_some());
    }
}

#[inline(never)]
fn counted_resp_parse(decoder: &mut Decoder, bytes: &[u8]) {
    decoder.feed(bytes);
    for _ in 0..TIMES {
        match decoder.next(&LIMITS) {
            Ok(Decoded::Request(request)) => assert_eq!(black_box(request.arg(1)).len(), 16),
            _ => panic!("complete requests were fed"),
        }
    }
}

#[inline(never)]
fn counted_get_hot(client: &Client, keys: &[[u8; 16]]) {
    for key in keys {
        assert!(
            client.get_with(KS, key, |value| value.is_some_and(|stored| stored.bytes.len() == 100)).expect("a get")
        );
    }
}

#[inline(never)]
fn counted_get_absent(client: &Client, keys: &[[u8; 16]]) {
    for key in keys {
        assert!(client.get_with(KS, key, |value| value.is_none()).expect("a get"));
    }
}

#[inline(never)]
fn counted_multi_get(client: &Client, keys: &[&[u8]]) {
    for keys in keys.chunks(MANY) {
        let mut found = 0;
        client.multi_get_with(KS, keys, |value| found += usize::from(value.is_some())).expect("a multi_get");
        assert_eq!(found, keys.len());
    }
}

#[inline(never)]
fn counted_put_none(client: &Client, keys: &[[u8; 16]]) {
    // Keeps the linker from merging this function with the identical next one.
    black_box("put_none");
    put_none(client, keys);
}

#[inline(never)]
fn counted_put_new_key_none(client: &Client, keys: &[[u8; 16]]) {
    put_none(client, keys);
}

fn put_none(client: &Client, keys: &[[u8; 16]]) {
    for key in keys {
        let pending = client.put(KS, key, &VALUE, with_durability(Durability::None));
        assert!(pending.is_ready(), "the write completed inline");
    }
}

#[inline(never)]
fn counted_put_sync_until_flush(client: &Client, keys: &[[u8; 16]]) -> Vec<Pending<CommitTs>> {
    keys.iter().map(|key| client.put(KS, key, &VALUE, with_durability(Durability::Sync))).collect()
}

/// Includes the simulated disk's instructions, which are as constant as the engine's.
#[inline(never)]
fn counted_put_sync_flush_and_answer(pending: Vec<Pending<CommitTs>>) {
    for put in pending {
        put.wait().expect("a put");
    }
}

#[inline(never)]
fn counted_batch_of_100_none(client: &Client, batches: Vec<WriteBatch>) {
    for batch in batches {
        let options = WriteOptions { durability: Some(Durability::None), ..WriteOptions::default() };
        assert!(client.write_batch(batch, options).is_ready(), "the write completed inline");
    }
}

/// Acquires and releases a lock in a shard's lock table alone, as the shard does.
#[inline(never)]
fn counted_lock_in_table(table: &mut LockTable<u64>, names: &[[u8; 16]]) {
    let request = LockSpec { session: SessionId(7), mode: Mode::Exclusive, lease_ms: None };
    for (token, name) in (1..).zip(names) {
        let id = table.find_or_add(black_box(name));
        match table.decide(id, &request, 0, 0) {
            Ok(Decision::Grant(hold)) => table.insert_hold(id, hold, FencingToken(token), 0),
            other => panic!("{other:?}"),
        }
        let id = table.find(black_box(name)).expect("it is held");
        table.decide_release(id, request.session, None, 0).expect("it is held");
        table.remove(id, request.session);
        table.remove_if_idle(id);
    }
}

#[inline(never)]
fn counted_lock_and_unlock(client: &Client, session: SessionKey) {
    (0..TIMES).for_each(|_| lock_and_unlock(client, session));
}

fn lock_and_unlock(client: &Client, session: SessionKey) {
    let durability = Some(Durability::None);
    let acquire = Acquire { session, mode: Mode::Exclusive, wait: Wait::No, lease: None, durability };
    let grant = client.acquire(b"a lock", acquire);
    assert!(grant.is_ready(), "the lock is free");
    let released = client.release(LockHandle { name: b"a lock", session, token: None }, durability);
    assert!(released.is_ready(), "it was held");
}

#[inline(never)]
fn counted_scan_memory(scan: &mut Scan) {
    black_box("scan_memory");
    rows(scan);
}

/// Includes taking the snapshot and starting the scan.
#[inline(never)]
fn counted_scan_of_ten(client: &Client, keys: &[[u8; 16]]) {
    for key in keys {
        let snapshot = client.snapshot().expect("a snapshot");
        let range = ScanRange { lower: Bound::Included(key.to_vec()), ..ScanRange::all(KS) };
        let mut scan = client.scan(&snapshot, range).expect("a scan");
        for _ in 0..10 {
            let Some((key, value)) = scan.next_ref().expect("a row") else { break };
            black_box((key.len(), value.bytes.len()));
        }
    }
}

/// A flush: sorts a memtable, writes it as a table and reads that back.
#[inline(never)]
fn counted_checkpoint(sim: &Sim, engine: &Engine) {
    wait(sim, engine.checkpoint_async()).expect("a checkpoint");
}

/// A compaction: merges two sorted runs into one with half as many entries.
#[inline(never)]
fn counted_merge(sim: &Sim, engine: &Engine) {
    wait(sim, engine.compact_async()).expect("a compaction");
}

#[inline(never)]
fn counted_scan_table(scan: &mut Scan) {
    rows(scan);
}

fn rows(scan: &mut Scan) {
    for _ in 0..ROWS {
        let (key, value) = scan.next_ref().expect("a row").expect("there are more");
        black_box((key.len(), value.bytes.len()));
    }
}

#[inline(never)]
fn counted_get_table(client: &Client, keys: &[[u8; 16]]) {
    get_found(client, keys);
}

fn get_found(client: &Client, keys: &[[u8; 16]]) {
    for key in keys {
        assert!(client.get_with(KS, key, |value| value.is_some()).expect("a get"));
    }
}

#[inline(never)]
fn counted_checkpoint_lz4(sim: &Sim, engine: &Engine) {
    wait(sim, engine.checkpoint_async()).expect("a compressing checkpoint");
}

/// Reads from blocks that are already decompressed.
#[inline(never)]
fn counted_get_table_lz4(client: &Client, keys: &[[u8; 16]]) {
    black_box("get_table_lz4");
    get_found(client, keys);
}

/// Most of these gets are the first of their block, which they verify and decompress.
#[inline(never)]
fn counted_get_json_lz4_first(client: &Client, keys: &[[u8; 16]]) {
    black_box("get_json_lz4_first");
    get_found(client, keys);
}

/// Every key of the table was read before.
#[inline(never)]
fn counted_get_json_lz4_again(client: &Client, keys: &[[u8; 16]]) {
    black_box("get_json_lz4_again");
    get_found(client, keys);
}

/// Overwrites one entry of a large collection per atomic operation.
#[inline(never)]
fn counted_collection_put(client: &Client, fields: &[[u8; 16]]) {
    fields.iter().for_each(|field| assert!(put_entry(client, *field).is_ready(), "the write completed inline"));
}

fn put_entry(client: &Client, field: [u8; 16]) -> Pending<()> {
    client.run(b"hash", with_durability(Durability::None), move |tx| {
        let mut value = VALUE;
        value[..8].copy_from_slice(&tx.last_commit().0.to_le_bytes());
        tx.edit(KS, b"hash", Kind::FIRST_COLLECTION, 1, |edit| edit.put_if(0, &field, &value, |_| true)).map(drop)
    })
}

/// Patches one byte of a 1 MiB value.
#[inline(never)]
fn counted_long_value_patch(client: &Client) {
    (0..TIMES).for_each(|i| assert!(patch(client, i * 5000).is_ready(), "the write completed inline"));
}

fn patch(client: &Client, offset: usize) -> Pending<usize> {
    client.run(b"long", with_durability(Durability::None), move |tx| tx.patch(KS, b"long", &[(offset, b"x")]))
}
