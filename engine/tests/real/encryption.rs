//! Encryption at rest on real files: no plaintext, no repeated nonce, keys, tampering and tools.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use corering_engine::backup::restore_with_key;
use corering_engine::check::{check_with_key, stat_with_key};
use corering_engine::encryption::rotate_key;
use corering_engine::salvage::{ConversionKeys, convert, salvage_with_key};
use corering_engine::{
    Compression, Durability, EncryptionKey, Engine, Error, Expiry, Keyspace, LoadOrder, Options, RestoreOptions,
    ScanRange, WatchKeys, WatchOptions, WriteOptions,
};
use corering_format::batch::{BATCH_HEADER_LEN, BatchHeader, DecodedHeader, Frames, decode_header, verify_body};
use corering_format::block::{self, BlockRef};
use corering_format::frame;
use corering_format::mirror::{self, COPY_LEN, DecodedCopy};
use corering_format::superblock::{BadSuperblock, Superblock};
use corering_runtime::BLOCK;
use corering_runtime::cipher::{Cipher, Purpose, TRAILER_LEN};

const KS: Keyspace = Keyspace::DEFAULT;
/// Part of every key and every value.
const SECRET: &str = "TopSecret";

fn key(byte: u8) -> EncryptionKey {
    EncryptionKey::new([byte; 32])
}

fn options(encryption_key: Option<EncryptionKey>) -> Options {
    Options {
        new_shards: Some(2),
        segment_bytes: 128 << 10,
        history_bytes: 1 << 20,
        encryption_key,
        ..Options::default()
    }
}

fn open(dir: &Path) -> Engine {
    Engine::open(dir, options(Some(key(1)))).unwrap()
}

fn name(number: u32) -> Vec<u8> {
    format!("{SECRET}:{number:05}").into_bytes()
}

fn put(engine: &Engine, numbers: std::ops::Range<u32>, repeats: usize) {
    for number in numbers {
        let durability = Some(if number.is_multiple_of(50) { Durability::Sync } else { Durability::None });
        let options = WriteOptions { durability, ..WriteOptions::default() };
        engine.client().put(KS, &name(number), &name(number).repeat(repeats), options).wait().unwrap();
    }
}

type Contents = BTreeMap<Vec<u8>, Vec<u8>>;

fn contents(engine: &Engine) -> Contents {
    let client = engine.client();
    let scan = client.scan(&client.view().unwrap(), ScanRange::all(KS)).unwrap();
    let all: Contents = scan.map(Result::unwrap).map(|entry| (entry.key, entry.value.bytes)).collect();
    assert!(all.iter().all(|(key, value)| client.get(KS, key).unwrap().unwrap().bytes == *value));
    all
}

/// Creates a closed database with one table in each shard.
fn create(dir: &Path, key: Option<EncryptionKey>) -> Contents {
    let engine = Engine::open(dir, options(key)).unwrap();
    put(&engine, 0..400, 8);
    let all = contents(&engine);
    engine.compact().unwrap();
    engine.close().unwrap();
    all
}

/// A running engine may remove a file at any time.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let read = |path: PathBuf| match path.is_dir() {
        true => files(&path),
        false => fs::read(&path).ok().map(|bytes| (path, bytes)).into_iter().collect(),
    };
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| !path.ends_with("LOCK")).flat_map(read).collect()
}

pub fn copy_dir(from: &Path, to: &Path) {
    assert!(std::process::Command::new("cp").arg("-r").args([from, to]).status().unwrap().success());
}

/// The kinds of files that show a key or a value.
fn leaks(dir: &Path) -> Vec<String> {
    let leaking = files(dir).into_iter().filter(|(_, bytes)| memchr::memmem::find(bytes, SECRET.as_bytes()).is_some());
    leaking.map(|(path, _)| path.extension().or(path.file_name()).unwrap().to_str().unwrap().to_owned()).collect()
}

fn table(dir: &Path, shard: u16) -> (PathBuf, Vec<u8>) {
    files(&dir.join(format!("shard-{shard:04}/tables"))).pop_last().unwrap()
}

fn is_clean(dir: &Path) -> bool {
    check_with_key(dir, Some(&key(1)), &mut |_| ()).unwrap().is_clean()
}

/// Uses everything that writes files, and returns the kinds of files that ever showed plaintext.
fn leaks_of_all_features(key: Option<EncryptionKey>, compression: Compression) -> Vec<String> {
    let home = tempfile::tempdir().unwrap();
    let [db, backup, log, restored, salvaged] =
        ["db", "backup", "log", "restored", "salvaged"].map(|dir| home.path().join(dir));
    let options = Options { compression, memtable_bytes: 64 << 10, ..options(key.clone()) };
    let engine = Engine::open(&db, Options { keep_log: Some(log.clone()), ..options.clone() }).unwrap();
    put(&engine, 0..300, 5);
    let mut found = leaks(home.path());
    engine.backup(&backup).unwrap();
    put(&engine, 300..301, 40_000);
    let mut load = engine.client().load(LoadOrder::Unsorted).unwrap();
    (1000..3000).rev().for_each(|n| load.put(KS, &name(n), &name(n).repeat(7), Expiry::NEVER).unwrap());
    found.extend(leaks(home.path()));
    load.commit().wait().unwrap();
    let expected = contents(&engine);
    assert_eq!(expected.len(), 2301);
    engine.close().unwrap();
    restore_with_key(&backup, Some(&log), &restored, &RestoreOptions::default(), key.as_ref()).unwrap();
    assert_eq!(salvage_with_key(&db, &salvaged, key.as_ref(), &mut |_| ()).unwrap().losses, []);
    for (dir, shards, read_only) in [(&db, Some(3), false), (&restored, None, false), (&salvaged, None, true)] {
        assert!(contents(&Engine::open(dir, Options { shards, read_only, ..options.clone() }).unwrap()) == expected);
    }
    for dir in [&db, &backup, &restored] {
        let report = check_with_key(dir, key.as_ref(), &mut |_| ()).unwrap();
        assert!(report.is_clean(), "{report}");
    }
    found.extend(leaks(home.path()));
    found
}

#[test]
fn no_file_shows_a_key_or_a_value() {
    for compression in [Compression::None, Compression::Lz4, Compression::Zstd] {
        assert_eq!(leaks_of_all_features(Some(key(1)), compression), [""; 0]);
    }
    let plain = leaks_of_all_features(None, Compression::None);
    for kind in ["image", "kept", "manifest", "seg", "table"] {
        assert!(plain.iter().any(|found| found == kind), "the search misses plaintext in {kind}");
    }
}

/// The expected bytes come from another implementation, Python's `cryptography`.
#[test]
fn golden_bytes_of_an_envelope() {
    let cipher = Cipher::with_random(&key(1), || 0x0807_0605_0403_0201);
    let mut encryptor = cipher.encryptor();
    encryptor.encrypt(Purpose::Block, b"", b"first");
    let envelope = encryptor.encrypt(Purpose::Block, b"context", b"hello");
    let hex: String = envelope.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, "8d0c7404ef0102030405060708010203040100000018b3d746f3e9194374938498defc07c1");
    assert_eq!(cipher.decrypt(Purpose::Block, b"context", &envelope).unwrap(), b"hello");
    assert_eq!(cipher.decrypt(Purpose::Index, b"context", &envelope), None);
    assert_eq!(cipher.decrypt(Purpose::Block, b"other", &envelope), None);
}

#[test]
fn a_key_is_32_bytes_or_64_digits_and_is_never_printed() {
    assert_eq!(EncryptionKey::parse(format!(" {}\n", "aB".repeat(32)).as_bytes()).unwrap(), key(0xab));
    assert_eq!(EncryptionKey::parse(&[b' '; 32]).unwrap(), key(b' '));
    for bad in [String::new(), "a".repeat(63), "a".repeat(66), "g".repeat(64)] {
        assert!(EncryptionKey::parse(bad.as_bytes()).is_err());
    }
    assert_eq!(format!("{:?}", key(1)), format!("{:?}", key(2)));
}

/// The valid batches of a log segment, with their offsets.
fn batches(segment: &[u8]) -> Vec<(usize, BatchHeader)> {
    let batch = |at: usize| match decode_header(&segment[at..]) {
        DecodedHeader::Valid(header) if verify_body(&header, segment.get(at..at + header.len())?) => Some((at, header)),
        _ => None,
    };
    (0..segment.len()).step_by(BLOCK).filter_map(batch).collect()
}

/// The copies have the same data key, database id, epoch, LSNs and table numbers.
#[test]
fn copies_of_a_directory_never_use_the_same_nonce() {
    let home = tempfile::tempdir().unwrap();
    let [first, second] = ["first", "second"].map(|dir| home.path().join(dir));
    open(&first).close().unwrap();
    copy_dir(&first, &second);
    let mut nonces = Vec::new();
    for dir in [first, second] {
        let engine = open(&dir);
        put(&engine, 0..100, 1);
        engine.checkpoint().unwrap();
        engine.close().unwrap();
        let mut add = |envelope: &[u8]| nonces.push(envelope[envelope.len() - TRAILER_LEN..][..16].to_vec());
        for (path, bytes) in files(&dir) {
            match path.extension().and_then(|extension| extension.to_str()) {
                Some("table") => add(&bytes[..BlockRef::peek_number_and_len(&bytes).unwrap().1 as usize]),
                Some("seg") => batches(&bytes)
                    .iter()
                    .flat_map(|(at, header)| Frames::from_verified_batch(header, &bytes[*at..]))
                    .for_each(|(_, envelope)| add(envelope)),
                _ => {}
            }
        }
    }
    nonces.sort();
    assert!(nonces.len() >= 204 && nonces.is_sorted_by(|a, b| a < b), "{} nonces", nonces.len());
}

#[test]
fn a_wrong_or_missing_key_is_reported_as_such_and_changes_nothing() {
    let home = tempfile::tempdir().unwrap();
    let [db, plain, new] = ["db", "plain", "new"].map(|dir| home.path().join(dir));
    open(&db).backup(db.with_extension("backup")).unwrap();
    Engine::open(&plain, options(None)).unwrap().backup(plain.with_extension("backup")).unwrap();
    let before = files(home.path());
    for (dir, given, text) in
        [(&db, None, "no key"), (&db, Some(key(2)), "another key"), (&plain, Some(key(1)), "not encrypted")]
    {
        let (given, backup) = (given.as_ref(), dir.with_extension("backup"));
        for error in [
            Engine::open(dir, options(given.cloned())).err(),
            Engine::open(dir, Options { read_only: true, ..options(given.cloned()) }).err(),
            check_with_key(dir, given, &mut |_| ()).err(),
            check_with_key(&backup, given, &mut |_| ()).err(),
            stat_with_key(dir, given).err(),
            salvage_with_key(dir, &new, given, &mut |_| ()).err(),
            restore_with_key(&backup, None, &new, &RestoreOptions::default(), given).err(),
            convert(dir, &new, ConversionKeys { from: given, to: None }, &mut |_| ()).err(),
        ] {
            assert!(error.as_ref().is_some_and(|e| e.is_wrong_key() && e.to_string().contains(text)), "{error:?}");
        }
    }
    assert!(files(home.path()) == before);
    // Releases without encryption decode the superblock in this way.
    let DecodedCopy::Valid { payload, .. } = mirror::decode(&before[&db.join("superblock")]) else { panic!() };
    assert_eq!(Superblock::decode(&payload), Err(BadSuperblock::Version(256)));
}

#[test]
fn rotation_writes_only_the_keyring_and_the_next_backup_follows() {
    let home = tempfile::tempdir().unwrap();
    let [db, backup] = ["db", "backup"].map(|dir| home.path().join(dir));
    let expected = create(&db, Some(key(2)));
    let engine = Engine::open(&db, options(Some(key(2)))).unwrap();
    engine.backup(&backup).unwrap();
    assert!(matches!(rotate_key(&db, &key(2), &key(1)), Err(Error::Locked { .. })));
    drop(engine);
    let before = files(&db);
    assert!(rotate_key(&db, &key(3), &key(1)).unwrap_err().is_wrong_key());
    rotate_key(&db, &key(2), &key(1)).unwrap();
    let changed = files(&db).into_iter().filter(|(path, bytes)| before[path] != *bytes);
    assert_eq!(Vec::from_iter(changed.map(|(path, _)| path)), [db.join("keyring")]);
    assert!(stat_with_key(&db, Some(&key(2))).unwrap_err().is_wrong_key());
    let engine = open(&db);
    assert!(contents(&engine) == expected && engine.backup(&backup).unwrap().bytes_there > 0 && is_clean(&backup));
}

#[test]
fn a_backup_never_replaces_one_with_another_data_key() {
    let home = tempfile::tempdir().unwrap();
    let engines = [("a", None), ("b", Some(key(1))), ("c", Some(key(1)))]
        .map(|(dir, key)| Engine::open(home.path().join(dir), options(key)).unwrap());
    let mut replace = corering_engine::BackupOptions::default();
    replace.replace_other = true;
    for (owner, other) in [(0, 1), (1, 2), (2, 0)] {
        let backup = home.path().join(owner.to_string());
        engines[owner].backup(&backup).unwrap();
        let before = files(&backup);
        assert!(engines[other].backup_with(&backup, replace).wait().unwrap_err().to_string().contains("encryption"));
        assert!(files(&backup) == before);
    }
}

#[test]
fn a_damaged_keyring_is_repaired_or_reported_as_damage() {
    let dir = tempfile::tempdir().unwrap();
    let (dir, keyring) = (dir.path(), dir.path().join("keyring"));
    create(dir, Some(key(1)));
    let mut bytes = fs::read(&keyring).unwrap();
    bytes[60] ^= 1;
    fs::write(&keyring, &bytes).unwrap();
    assert!(!is_clean(dir));
    open(dir).close().unwrap();
    assert!(is_clean(dir));
    let is_refused =
        || matches!(Engine::open(dir, options(Some(key(1)))), Err(Error::Corrupt { path, .. }) if path == keyring);
    bytes[COPY_LEN + 60] ^= 1;
    fs::write(&keyring, &bytes).unwrap();
    assert!(is_refused() && !is_clean(dir));
    fs::remove_file(&keyring).unwrap();
    assert!(is_refused() && !keyring.exists());
}

#[test]
fn an_altered_block_with_a_valid_checksum_is_damage_and_the_rest_survives() {
    // The first change flips ciphertext. The second marks the block as plain.
    let changes: [fn(&mut [u8]); 2] = [|block| block[100] ^= 1, |block| block[32..40].fill(0)];
    for change in changes {
        let dir = tempfile::tempdir().unwrap();
        let expected = create(dir.path(), Some(key(1)));
        let (path, mut bytes) = table(dir.path(), 0);
        let len = BlockRef::peek_number_and_len(&bytes).unwrap().1 as usize;
        change(&mut bytes[..len]);
        block::seal(&mut bytes[..len]);
        fs::write(&path, bytes).unwrap();
        assert!(!is_clean(dir.path()));
        let engine = open(dir.path());
        let is_lost = |n: &u32| matches!(engine.client().get(KS, &name(*n)), Err(Error::Corrupt { .. }));
        let lost: Vec<u32> = (0..400).filter(is_lost).collect();
        assert!((1..100).contains(&lost.len()), "{lost:?}");
        put(&engine, 380..400, 8);
        engine.compact().unwrap();
        assert!(lost.iter().all(is_lost) && leaks(dir.path()).is_empty());
        // Dropping the gap table needs its encrypted record of the lost keys.
        lost.iter().for_each(|n| put(&engine, *n..n + 1, 8));
        engine.compact().unwrap();
        assert!(contents(&engine) == expected);
    }
}

#[test]
fn a_watch_reads_history_and_refuses_an_altered_record() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let from = engine.client().put(KS, b"before", b"", WriteOptions::default()).wait().unwrap();
    put(&engine, 0..20, 1);
    engine.checkpoint().unwrap();
    drop(engine);
    let first_key = || {
        let (engine, options) = (open(dir.path()), WatchOptions { from: Some(from), ..WatchOptions::default() });
        let watch = engine.client().watch(KS, WatchKeys::Prefix(SECRET.into()), options)?;
        watch.wait(Some(Duration::from_secs(60))).map(|event| event.unwrap().changes[0].key.to_vec())
    };
    assert_eq!(first_key().unwrap(), name(0));
    let (path, mut bytes) = files(&dir.path().join("shard-0000/wal")).pop_first().unwrap();
    let (at, header) = batches(&bytes)[0];
    let (lsn, len) =
        Frames::from_verified_batch(&header, &bytes[at..]).map(|(lsn, payload)| (lsn, payload.len())).next().unwrap();
    bytes[at + BATCH_HEADER_LEN + 30] ^= 1;
    frame::finish(&mut bytes[at + BATCH_HEADER_LEN..], len, lsn, header.epoch);
    fs::write(path, bytes).unwrap();
    assert!(first_key().unwrap_err().to_string().contains("authentication failed"));
}

#[test]
fn salvage_decrypts_the_blocks_of_a_table_without_a_footer() {
    let home = tempfile::tempdir().unwrap();
    let [db, new] = ["db", "new"].map(|dir| home.path().join(dir));
    let expected = create(&db, Some(key(1)));
    let (path, bytes) = table(&db, 1);
    fs::write(path, &bytes[..bytes.len() - BLOCK]).unwrap();
    assert_eq!(salvage_with_key(&db, &new, Some(&key(1)), &mut |_| ()).unwrap().losses.len(), 1);
    assert!(contents(&open(&new)) == expected && leaks(&new).is_empty());
}

#[test]
fn a_conversion_keeps_all_data_or_fails() {
    let home = tempfile::tempdir().unwrap();
    let [plain, encrypted, back, failed] = ["plain", "encrypted", "back", "failed"].map(|dir| home.path().join(dir));
    let (expected, key) = (create(&plain, None), key(1));
    let encrypt = |to: &Path| convert(&plain, to, ConversionKeys { from: None, to: Some(&key) }, &mut |_| ());
    encrypt(&encrypted).unwrap();
    assert!(leaks(&encrypted).is_empty() && is_clean(&encrypted) && contents(&open(&encrypted)) == expected);
    assert!(encrypt(&encrypted).unwrap_err().to_string().contains("not empty"));
    convert(&encrypted, &back, ConversionKeys { from: Some(&key), to: None }, &mut |_| ()).unwrap();
    assert!(contents(&Engine::open(&back, options(None)).unwrap()) == expected);
    let (path, mut bytes) = table(&plain, 1);
    bytes[100] ^= 1;
    fs::write(path, bytes).unwrap();
    assert!(matches!(encrypt(&failed), Err(Error::Corrupt { .. })));
    assert!(matches!(Engine::open(&failed, options(Some(key))), Err(Error::Incompatible { .. })));
    corering_engine::destroy::destroy(&encrypted).unwrap();
    assert!(files(&encrypted).is_empty());
}
