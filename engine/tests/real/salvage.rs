//! Salvage of a database with one flipped byte or one lost file. It recovers everything outside the
//! corruption, and never a value that was not written.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use corering_engine::salvage::{Loss, salvage};
use corering_engine::{
    Collection, CommitTs, Durability, Engine, Error, Expiry, Keyspace, Kind, Options, PagesOf, ScanRange, Tx, View,
    WatchKeys, WatchOptions, WriteOptions,
};
use corering_proof::files;

const KS: Keyspace = Keyspace(3);
const KEYS: u32 = 600;
/// Maximum number of keys that share a block with a corrupt byte.
const LOST_MAX: usize = 40;

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// Whether the key ever had this value.
fn was_written(key: &[u8], value: &[u8]) -> bool {
    let number = u32::from_be_bytes(key.try_into().unwrap());
    (0..4).any(|round| value == content(number, round))
}

fn content(key: u32, round: u8) -> Vec<u8> {
    vec![round; 200 + key as usize % 100]
}

fn options() -> Options {
    Options { shards: Some(2), segment_bytes: 256 << 10, memtable_bytes: 128 << 10, ..Options::default() }
}

fn write(engine: &Engine, rows: &mut Rows, key: u32, round: u8) {
    let (name, value) = (key.to_be_bytes().to_vec(), content(key, round));
    let options = WriteOptions { durability: Some(Durability::None), ..WriteOptions::default() };
    if key % 11 == u32::from(round) {
        engine.client().delete(KS, &name, options).wait().unwrap();
        rows.remove(&name);
    } else {
        engine.client().put(KS, &name, &value, options).wait().unwrap();
        rows.insert(name, value);
    }
}

/// Creates tables of several ages followed by a log, as a kill leaves them.
fn create_database(dir: &Path) -> Rows {
    let mut rows = Rows::new();
    let engine = Engine::open(dir.join("live"), options()).unwrap();
    for round in 0..3 {
        (0..KEYS).filter(|key| key % (u32::from(round) + 1) == 0).for_each(|key| write(&engine, &mut rows, key, round));
        engine.checkpoint().unwrap();
    }
    (0..KEYS).step_by(4).for_each(|key| write(&engine, &mut rows, key, 3));
    engine.client().sync().wait().unwrap();
    files::copy_as_killed(&dir.join("live"), &dir.join("whole"));
    engine.close().unwrap();
    rows
}

/// Salvages the database in `dir/damaged`. Returns the number of reported losses and the recovered
/// rows.
fn run_salvage(dir: &Path) -> (usize, Rows) {
    let new = dir.join("new");
    let _ = fs::remove_dir_all(&new);
    let report = salvage(&dir.join("damaged"), &new, &mut |_| {}).unwrap();
    let engine = Engine::open(&new, Options { create_if_missing: false, shards: None, ..options() }).unwrap();
    let snapshot = engine.client().view().unwrap();
    let scan = engine.client().scan(&snapshot, ScanRange::all(KS)).unwrap();
    let rows: Rows = scan.map(|entry| entry.unwrap()).map(|entry| (entry.key, entry.value.bytes)).collect();
    drop(snapshot);
    engine.close().unwrap();
    assert_eq!(report.keys as usize, rows.len());
    (report.losses.len(), rows)
}

fn copy_to_damage(dir: &Path) -> PathBuf {
    let damaged = dir.join("damaged");
    let _ = fs::remove_dir_all(&damaged);
    files::copy(&dir.join("whole"), &damaged);
    damaged
}

#[test]
fn one_flipped_byte_loses_only_nearby_keys() {
    let dir = tempfile::tempdir().unwrap();
    let rows = create_database(dir.path());
    let intact = copy_to_damage(dir.path());
    assert_eq!(run_salvage(dir.path()), (0, rows.clone()), "an undamaged database");
    let names: Vec<PathBuf> = files::names(&intact);
    let mut lossy = 0;
    for (nth, name) in names.iter().enumerate().filter(|(_, name)| !name.ends_with("LOCK")) {
        let damaged = copy_to_damage(dir.path()).join(name);
        let mut bytes = fs::read(&damaged).unwrap();
        // Pick a written byte, at a position that varies by file.
        let used: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
        let Some(at) = used.get(used.len() * (1 + nth % 5) / 6) else { continue };
        bytes[*at] ^= 0x10;
        fs::write(&damaged, bytes).unwrap();
        let (losses, found) = run_salvage(dir.path());
        let context = format!("{} byte {at}", name.display());
        let stale: Vec<_> = found.iter().filter(|(key, value)| rows.get(*key) != Some(value)).collect();
        let lost = stale.len() + rows.keys().filter(|key| !found.contains_key(*key)).count();
        let is_log = name.extension().is_some_and(|extension| extension == "seg");
        // The last write of a log can hold everything since the last flush. When corrupt, it looks
        // like a write torn by a crash.
        let max = if is_log { KEYS as usize / 4 } else { LOST_MAX };
        assert!(
            lost <= max && (lost == 0 || losses > 0 || is_log),
            "{context}: {lost} keys lost, {losses} losses reported"
        );
        // The keys of lost log records are unknown, so they keep their earlier values.
        assert!(stale.is_empty() || is_log, "{context}: {} keys have stale values", stale.len());
        assert!(stale.iter().all(|(key, value)| was_written(key, value)), "{context}: a value that was never written");
        lossy += usize::from(losses > 0);
    }
    assert!(lossy > 0, "nothing was damaged");
}

#[test]
fn an_interrupted_salvage_leaves_no_database_and_can_be_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let keys = create_database(dir.path()).len() as u64;
    let (from, to) = (dir.path().join("whole"), dir.path().join("new"));
    let mut interrupted = Vec::new();
    let mut copy_target = |_: &Path| {
        interrupted.push(dir.path().join(format!("interrupted-{}", interrupted.len())));
        files::copy(&to, interrupted.last().unwrap());
    };
    assert_eq!(salvage(&from, &to, &mut copy_target).unwrap().keys, keys);
    assert!(salvage(&from, &to, &mut |_| {}).is_err_and(|error| error.to_string().contains("is not empty")));
    assert!(interrupted.len() > 2);
    for target in interrupted {
        let refusals = [
            Engine::open(&target, options()).err(),
            Engine::open(&target, Options { read_only: true, ..options() }).err(),
            corering_engine::check::check(&target, &mut |_| {}).err(),
            salvage(&target, &dir.path().join("other"), &mut |_| {}).err(),
        ];
        for refusal in refusals {
            assert!(refusal.is_some_and(|error| error.to_string().contains("a salvage into this directory")));
        }
        assert_eq!(salvage(&from, &target, &mut |_| {}).unwrap().keys, keys);
        Engine::open(&target, options()).unwrap().close().unwrap();
    }
}

#[test]
fn no_other_tool_takes_the_target_of_a_running_salvage() {
    let dir = tempfile::tempdir().unwrap();
    let keys = create_database(dir.path()).len() as u64;
    let [from, copy, backup, to] = ["whole", "copy", "backup", "new"].map(|name| dir.path().join(name));
    files::copy(&from, &copy);
    let engine = Engine::open(&copy, options()).unwrap();
    engine.backup(&backup).unwrap();
    engine.close().unwrap();
    let mut tries = 0;
    let mut interfere = |_: &Path| {
        tries += 1;
        assert!(matches!(salvage(&copy, &to, &mut |_| {}), Err(corering_engine::Error::Locked { .. })));
        assert!(matches!(corering_engine::destroy::destroy(&to), Err(corering_engine::Error::Locked { .. })));
        let restored = corering_engine::backup::restore(&backup, None, &to, &Default::default());
        assert!(restored.is_err_and(|error| error.to_string().contains("a salvage into this directory")));
    };
    assert_eq!(salvage(&from, &to, &mut interfere).unwrap().keys, keys);
    assert!(tries > 2);
    Engine::open(&to, options()).unwrap().close().unwrap();
}

#[test]
fn data_is_salvaged_without_a_superblock_or_manifest() {
    let dir = tempfile::tempdir().unwrap();
    let rows = create_database(dir.path());
    for name in ["superblock", "shard-0000/manifest", "shard-0001/manifest"] {
        fs::remove_file(copy_to_damage(dir.path()).join(name)).unwrap();
        let (losses, found) = run_salvage(dir.path());
        assert!(losses > 0 && found == rows, "without {name}: {} of {} keys", found.len(), rows.len());
    }
}

#[test]
fn a_lost_log_segment_is_reported_or_harmless() {
    let dir = tempfile::tempdir().unwrap();
    let (rows, mut lossy) = (create_database(dir.path()), 0);
    for segment in fs::read_dir(dir.path().join("whole/shard-0000/wal")).unwrap().map(Result::unwrap) {
        for len in [None, Some(0), Some(segment.metadata().unwrap().len() as usize)] {
            let shard = copy_to_damage(dir.path()).join("shard-0000");
            let path = shard.join("wal").join(segment.file_name());
            len.map_or_else(|| fs::remove_file(&path), |len| fs::write(&path, vec![0; len])).unwrap();
            // These have copies of the latest writes.
            fs::write(shard.join("stage"), []).unwrap();
            fs::write(shard.with_file_name("journal"), []).unwrap();
            let report = salvage(&dir.path().join("damaged"), &dir.path().join("listed"), &mut |_| {}).unwrap();
            fs::remove_dir_all(dir.path().join("listed")).unwrap();
            let is_whole = run_salvage(dir.path()).1 == rows;
            let is_listed = report.losses.iter().any(|loss| loss.path.starts_with(shard.join("wal")));
            assert!(is_whole || is_listed, "{} as {len:?}: {:?}", path.display(), report.losses);
            lossy += usize::from(!is_whole);
        }
    }
    assert!(lossy >= 3, "no segment was needed");
}

/// A lost write, or a sector that a rescue copy could not read, leaves zeros.
#[test]
fn whatever_zeros_have_replaced_is_reported_or_harmless() {
    const BLOCK: usize = 4096;
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(dir.path().join("live"), Options { memtable_bytes: 1 << 20, ..options() }).unwrap();
    let mut rows = Rows::new();
    (0..20).for_each(|key| write(&engine, &mut rows, key, 0));
    engine.checkpoint().unwrap();
    // Batches of one block and of several. The last are only in the journal.
    for key in 0..KEYS {
        write(&engine, &mut rows, key, 1);
        if key % 100 < 25 {
            engine.client().sync().wait().unwrap();
        }
    }
    for key in 0..4 {
        write(&engine, &mut rows, key, 2);
        engine.client().sync().wait().unwrap();
    }
    files::copy_as_killed(&dir.path().join("live"), &dir.path().join("whole"));
    engine.close().unwrap();
    // As after a power loss.
    for shard in ["shard-0000", "shard-0001"] {
        fs::remove_file(dir.path().join("whole").join(shard).join("stage")).unwrap();
    }
    let damaged = copy_to_damage(dir.path());
    assert_eq!(run_salvage(dir.path()), (0, rows.clone()), "an undamaged database");
    let mut lossy = 0;
    for name in files::names(&damaged).iter().filter(|name| name.starts_with("shard-0000")) {
        let (path, whole) = (damaged.join(name), fs::read(damaged.join(name)).unwrap());
        let used = (0..whole.len() / BLOCK).map(|block| block * BLOCK).filter(|at| whole[*at..][..BLOCK] != [0; BLOCK]);
        for zeroed in used.flat_map(|at| [at..at + BLOCK, at + 512..at + BLOCK, at..whole.len()]) {
            let mut bytes = whole.clone();
            bytes[zeroed.clone()].fill(0);
            fs::write(&path, bytes).unwrap();
            let (losses, found) = run_salvage(dir.path());
            // The end of a log that nothing else vouches for looks like a write torn by a crash.
            let is_torn = || corering_engine::check::check(&damaged, &mut |_| {}).unwrap().damages.is_empty();
            assert!(found == rows || losses > 0 || is_torn(), "{} {zeroed:?}", name.display());
            lossy += usize::from(found != rows && losses > 0);
        }
        fs::write(&path, whole).unwrap();
    }
    assert!(lossy > 20, "only {lossy} losses");
}

#[test]
fn salvage_keeps_expiries_and_commit_numbers_keep_increasing() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(dir.path().join("damaged"), options()).unwrap();
    let expiry = Expiry(u64::MAX / 2);
    let options = WriteOptions { expiry, ..WriteOptions::default() };
    let last = engine.client().put(KS, b"key", b"value", options).wait().unwrap();
    engine.close().unwrap();
    salvage(&dir.path().join("damaged"), &dir.path().join("new"), &mut |_| {}).unwrap();
    let engine = Engine::open(dir.path().join("new"), Options { shards: None, ..Options::default() }).unwrap();
    let found = engine.client().get(KS, b"key").unwrap().unwrap();
    assert_eq!((found.bytes, found.expiry, found.version), (b"value".to_vec(), expiry, last));
    let next = engine.client().put(KS, b"key", b"next", WriteOptions::default()).wait().unwrap();
    assert!(next > last);
    let resumed = WatchOptions { from: Some(CommitTs(last.0 - 1)), ..WatchOptions::default() };
    let watch = engine.client().watch(KS, WatchKeys::Prefix(Vec::new()), resumed);
    let first = watch.and_then(|watch| futures_lite::future::block_on(watch.next()));
    assert!(matches!(first, Err(Error::Compacted { .. })), "{first:?}");
    engine.close().unwrap();
}

#[test]
fn a_collection_with_a_lost_edit_reverts_to_the_state_before_it() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(dir.path().join("live"), Options { shards: Some(1), ..Options::default() }).unwrap();
    let element = |n: u64| format!("{:-<100}", format!("element {n} ")).into_bytes();
    for n in 0..60 {
        let push = move |tx: &mut Tx<'_>| {
            tx.edit::<_, Error>(KS, b"list", Kind::FIRST_COLLECTION, 1, |list| list.insert_at(0, n, &element(n)))
        };
        engine.client().run(b"list", WriteOptions::default(), push).wait().unwrap();
        // Too long for the journal, so the log writes everything so far in a separate batch.
        engine.client().put(KS, b"other", &vec![1; 200 << 10], WriteOptions::default()).wait().unwrap();
    }
    let damaged = dir.path().join("damaged");
    files::copy_as_killed(&dir.path().join("live"), &damaged);
    engine.close().unwrap();
    for name in files::names(&damaged) {
        let mut bytes = fs::read(damaged.join(&name)).unwrap();
        let offsets: Vec<usize> = memchr::memmem::find_iter(&bytes, &element(40)).collect();
        offsets.iter().for_each(|at| bytes[*at] ^= 1);
        fs::write(damaged.join(&name), bytes).unwrap();
    }
    let report = salvage(&damaged, &dir.path().join("new"), &mut |_| {}).unwrap();
    let is_expected = |loss: &Loss| loss.what.starts_with("20 last changes of its collection are lost");
    assert!(report.losses.iter().any(is_expected), "{:?}", report.losses);
    let engine = Engine::open(dir.path().join("new"), Options { shards: None, ..Options::default() }).unwrap();
    let read = engine.client().look(b"list", |look| {
        let value = look.value(KS, b"list").unwrap().unwrap();
        let pages = PagesOf::new(look, KS, b"list", value.bytes);
        let list = Collection::open(value.bytes, &pages).unwrap().tree(0).unwrap();
        (0..list.len()).map(|n| list.at(n).unwrap().unwrap().1.to_vec()).collect::<Vec<_>>()
    });
    assert_eq!(read.unwrap(), (0..40).map(element).collect::<Vec<_>>());
    engine.close().unwrap();
}

#[test]
fn every_keyspace_that_loses_its_name_is_reported() {
    let mut messages = String::new();
    for damaged_shards in [&[][..], &[0], &[1]] {
        let dir = tempfile::tempdir().unwrap();
        let (old, new) = (dir.path().join("old"), dir.path().join("new"));
        let engine = Engine::open(&old, options()).unwrap();
        let client = engine.client();
        let create = |name: String| (name.clone().into_bytes(), client.keyspace(name).wait().unwrap());
        let named: Vec<_> = (0..24).map(|number| create(format!("space {number}"))).collect();
        client.drop_keyspace(create("dropped".into()).0).wait().unwrap();
        // The first table of each shard holds only the catalog.
        engine.checkpoint().unwrap();
        let first_table = |shard: &u16| {
            let tables = corering_base::layout::ShardPaths::of(corering_base::ids::ShardId(*shard)).tables;
            fs::read_dir(old.join(tables)).unwrap().next().unwrap().unwrap().path()
        };
        let tables: Vec<_> = damaged_shards.iter().map(first_table).collect();
        for keyspace in named.iter().map(|(_, keyspace)| *keyspace).chain([Keyspace::FIRST_NAMED]) {
            client.put(keyspace, b"key", b"value", WriteOptions::default()).wait().unwrap();
        }
        engine.close().unwrap();
        for table in &tables {
            let mut bytes = fs::read(table).unwrap();
            bytes[50] ^= 1;
            fs::write(table, bytes).unwrap();
        }

        let losses = salvage(&old, &new, &mut |_| {}).unwrap().losses;
        assert_eq!(losses.is_empty(), tables.is_empty(), "{losses:?}");
        let skipping = Engine::open(&old, Options { skip_damaged_blocks: true, ..options() }).unwrap();
        let listed = skipping.client().keyspaces().unwrap();
        assert!(listed.iter().all(|entry| named.contains(entry)) && (listed.len() < 24) != tables.is_empty());
        let created = skipping.client().keyspace("another").wait().unwrap();
        assert!(named.iter().all(|(_, keyspace)| *keyspace != created));
        skipping.close().unwrap();
        let engine = Engine::open(&new, options()).unwrap();
        let client = engine.client();
        for entry @ (name, keyspace) in &named {
            let reports = |what| losses.iter().any(|loss| loss.what.contains(&format!("{} {what}", keyspace.0)));
            let opens = client.find_keyspace(name).unwrap().is_some();
            assert_eq!(reports("has lost its name"), !opens, "{losses:?}");
            assert_eq!(reports("is no longer listed"), opens && !client.keyspaces().unwrap().contains(entry));
            assert!(client.get(*keyspace, b"key").unwrap().is_some());
        }
        engine.close().unwrap();
        messages.extend(losses.into_iter().map(|loss| loss.what));
    }
    for case in ["lost its name \"space", "if it had one", "no longer listed"] {
        assert!(messages.contains(case), "{case}: {messages}");
    }
}

#[test]
fn a_lost_table_does_not_revive_the_old_value_of_a_long_key() {
    let dir = tempfile::tempdir().unwrap();
    let damaged = dir.path().join("damaged");
    let engine = Engine::open(&damaged, Options { shards: Some(1), ..options() }).unwrap();
    // The first table is much larger, so that no compaction merges the two.
    let mut rows = Rows::new();
    (0..100).for_each(|key| write(&engine, &mut rows, key, 0));
    for value in [b"old", b"new"] {
        engine.client().put(KS, &[b'k'; 300], value, WriteOptions::default()).wait().unwrap();
        engine.checkpoint().unwrap();
    }
    engine.close().unwrap();
    let tables = fs::read_dir(damaged.join(corering_base::layout::ShardPaths::of(corering_engine::ShardId(0)).tables));
    fs::remove_file(tables.unwrap().map(|table| table.unwrap().path()).max().unwrap()).unwrap();
    let (losses, salvaged) = run_salvage(dir.path());
    assert!(losses > 0 && salvaged == rows, "{losses} losses, {} of {} keys", salvaged.len(), rows.len());
}
