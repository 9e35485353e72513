//! Large values in value tables: encryption, backups, resharding, and damage.

use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use corering_engine::backup::{restore, restore_with_key};
use corering_engine::check::check_with_key;
use corering_engine::prelude::*;
use corering_engine::salvage::salvage;
use corering_engine::{BackupOptions, Compression, EncryptionKey, Kind, RestoreOptions};
use corering_format::footer::{FOOTER_LEN, Footer};

const KS: Keyspace = Keyspace::DEFAULT;
const KEYS: u8 = 40;
/// On both sides of the threshold for value tables, and of the one for reading a value in place.
const LENS: [usize; 5] = [15_999, 16_000, 70_000, 100, 300_000];

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

fn value(key: u8, round: u8) -> Vec<u8> {
    format!("<value {key:02} of round {round}>").bytes().cycle().take(LENS[usize::from(key) % LENS.len()]).collect()
}

fn options(shards: u16) -> Options {
    Options { shards: Some(shards), compression: Compression::None, ..Options::default() }
}

/// Writes two generations of tables. The second replaces or deletes some values of the first.
fn fill(engine: &Engine) -> Rows {
    let (client, mut rows) = (engine.client(), Rows::new());
    for round in 0..2 {
        for key in (0..KEYS).filter(|key| round == 0 || key % 3 == 0) {
            client.put(KS, &[key], &value(key, round), WriteOptions::default()).wait().unwrap();
            rows.insert(vec![key], value(key, round));
        }
        client.delete(KS, &[round + 1], WriteOptions::default()).wait().unwrap();
        rows.remove(&vec![round + 1]);
        engine.checkpoint().unwrap();
    }
    rows
}

#[track_caller]
fn assert_has(engine: &Engine, rows: &Rows) {
    let client = engine.client();
    let view = client.view().unwrap();
    let scan = client.skipping_damaged_blocks().scan(&view, ScanRange::all(KS)).unwrap().map(Result::unwrap);
    assert!(scan.map(|entry| (entry.key, entry.value.bytes)).eq(rows.clone()), "a scan");
    for (key, bytes) in rows {
        let found = client.get(KS, key).unwrap().unwrap();
        assert!(found.bytes == *bytes && found.kind == Kind::BYTES, "a get of {key:?}");
        assert!(*client.get_pinned_at(&view, KS, key).unwrap().unwrap() == **bytes, "a pinned get of {key:?}");
    }
}

/// The tables that contain these bytes, and the offset in each.
fn find(dir: &Path, bytes: &[u8]) -> Vec<(PathBuf, u64)> {
    let paths = corering_proof::files::names(dir).into_iter().map(|name| dir.join(name));
    let tables = paths.filter(|path| path.extension().is_some_and(|extension| extension == "table"));
    tables
        .filter_map(|path| Some((path.clone(), memchr::memmem::find(&std::fs::read(path).unwrap(), bytes)? as u64)))
        .collect()
}

#[test]
fn a_compaction_moves_no_large_value_that_is_still_needed() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(dir.path(), options(1)).unwrap();
    let rows = fill(&engine);
    let [small, large] = [0, 6].map(|key| find(dir.path(), &value(key, 1)));
    engine.compact().unwrap();
    assert_has(&engine, &rows);
    let estimate = engine.client().estimate(ScanRange::all(KS)).unwrap();
    let bytes = rows.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum::<u64>();
    assert!(estimate.bytes.abs_diff(bytes) < bytes / 10, "{estimate:?} for {bytes} bytes");
    engine.close().unwrap();
    assert!(find(dir.path(), &value(0, 1)) != small && find(dir.path(), &value(6, 1)) == large);
    assert_eq!(find(dir.path(), &value(6, 0)), [], "an overwritten value");
}

#[test]
fn encrypted_values_survive_collection_backups_and_resharding() {
    let dir = tempfile::tempdir().unwrap();
    let [db, backup, restored] = ["db", "backup", "restored"].map(|name| dir.path().join(name));
    let key = EncryptionKey::new([7; 32]);
    let open =
        |path, shards| Engine::open(path, Options { encryption_key: Some(key.clone()), ..options(shards) }).unwrap();
    let engine = open(&db, 2);
    let rows = fill(&engine);
    engine.backup(&backup).unwrap();
    engine.compact().unwrap();
    assert_has(&engine, &rows);
    engine.close().unwrap();
    assert_eq!(find(dir.path(), b"of round"), []);
    restore_with_key(&backup, None, &restored, &RestoreOptions::default(), Some(&key)).unwrap();
    for shards in [2, 3, 1, 2] {
        let engine = open(&restored, shards);
        assert_has(&engine, &rows);
        if shards == 3 {
            engine.compact().unwrap();
        }
        engine.close().unwrap();
        let report = check_with_key(&restored, Some(&key), &mut |_| ()).unwrap();
        assert!(report.is_clean(), "{report}");
    }
}

#[test]
fn a_damaged_value_costs_only_its_own_key() {
    const LOST: u8 = 7;
    let dir = tempfile::tempdir().unwrap();
    let [db, backup, restored, salvaged] = ["db", "backup", "restored", "salvaged"].map(|name| dir.path().join(name));
    let engine = Engine::open(&db, options(1)).unwrap();
    let mut rows = fill(&engine);
    engine.close().unwrap();
    let (table, at) = find(&db, &rows.remove(&vec![LOST]).unwrap()).remove(0);
    std::fs::File::options().write(true).open(&table).unwrap().write_all_at(b"!", at + 5_000).unwrap();
    let report = check_with_key(&db, None, &mut |_| ()).unwrap();
    assert!(report.damages.iter().map(|damage| &damage.path).eq([&table]), "{report}");

    let losses = salvage(&db, &salvaged, &mut |_| ()).unwrap().losses;
    assert!(
        losses.iter().filter_map(|loss| loss.keys.clone()).eq([((KS, vec![LOST]), (KS, vec![LOST]))]),
        "{losses:?}"
    );
    assert_has(&Engine::open(&salvaged, options(1)).unwrap(), &rows);

    let is_lost = |engine: &Engine| matches!(engine.client().get(KS, &[LOST]), Err(Error::Corrupt { .. }));
    let engine = Engine::open(&db, options(1)).unwrap();
    engine.compact().unwrap();
    assert_has(&engine, &rows);
    assert!(is_lost(&engine) && engine.backup(&backup).is_err());
    let mut skipping = BackupOptions::default();
    skipping.skip_damaged_blocks = true;
    engine.backup_with(&backup, skipping).wait().unwrap();
    assert_eq!(restore(&backup, None, &restored, &RestoreOptions::default()).unwrap().lost_ranges, 1);
    let resharded = Engine::open(&restored, options(3)).unwrap();
    assert_has(&resharded, &rows);
    assert!(is_lost(&resharded));

    assert!(engine.client().delete(KS, &[LOST], WriteOptions::default()).wait().unwrap());
    engine.compact().unwrap();
    engine.close().unwrap();
    assert!(check_with_key(&db, None, &mut |_| ()).unwrap().is_clean());
}

#[test]
fn a_backup_that_has_lost_all_large_values_keeps_the_manifest_version_of_references() {
    let dir = tempfile::tempdir().unwrap();
    let [db, backup, restored] = ["db", "backup", "restored"].map(|name| dir.path().join(name));
    let engine = Engine::open(&db, options(1)).unwrap();
    engine.client().put(KS, b"large", &value(2, 0), WriteOptions::default()).wait().unwrap();
    engine.close().unwrap();
    let (table, at) = find(&db, &value(2, 0)).remove(0);
    std::fs::File::options().write(true).open(&table).unwrap().write_all_at(b"!", at).unwrap();
    let mut skipping = BackupOptions::default();
    skipping.skip_damaged_blocks = true;
    Engine::open(&db, options(1)).unwrap().backup_with(&backup, skipping).wait().unwrap();
    restore(&backup, None, &restored, &RestoreOptions::default()).unwrap();
    let has_values = |(path, _): (PathBuf, u64)| {
        let bytes = std::fs::read(path).unwrap();
        let footer = Footer::decode(&bytes[bytes.len() - FOOTER_LEN..], bytes.len() as u64);
        footer.is_ok_and(|footer| footer.meta.has_values())
    };
    assert!(find(&restored, b"").into_iter().any(has_values));
    let engine = Engine::open(&restored, options(1)).unwrap();
    assert!(matches!(engine.client().get(KS, b"large"), Err(Error::Corrupt { .. })));
    assert_eq!(engine.client().get(KS, b"").unwrap(), None);
    engine.client().delete(KS, b"large", WriteOptions::default()).wait().unwrap();
    engine.compact().unwrap();
    engine.close().unwrap();
    assert!(check_with_key(&restored, None, &mut |_| ()).unwrap().is_clean());
}

#[test]
fn a_damaged_index_is_rebuilt_during_or_after_the_open() {
    let key = EncryptionKey::new([7; 32]);
    let storage = [(Compression::None, None), (Compression::Lz4, None), (Compression::Lz4, Some(key))];
    for ((compression, key), bytes_at_open) in storage.into_iter().flat_map(|it| [(it.clone(), 0), (it, 1 << 20)]) {
        let dir = tempfile::tempdir().unwrap();
        let mut options = Options { compression, encryption_key: key.clone(), ..options(1) };
        options.limits.index_bytes_at_open = bytes_at_open;
        let engine = Engine::open(dir.path(), options.clone()).unwrap();
        let rows = fill(&engine);
        engine.close().unwrap();
        let tables = find(dir.path(), b"");
        for (path, _) in &tables {
            // The index and the filter of a small table share the block before its footer.
            let at = std::fs::metadata(path).unwrap().len() - FOOTER_LEN as u64 - 4096;
            std::fs::File::options().write(true).open(path).unwrap().write_all_at(&[0xff; 16], at + 20).unwrap();
        }
        assert!(!check_with_key(dir.path(), key.as_ref(), &mut |_| ()).unwrap().is_clean());
        let engine = Engine::open(dir.path(), options).unwrap();
        assert_has(&engine, &rows);
        // After an open that has found the damage, the tables are replaced without a request.
        if bytes_at_open == 0 {
            assert!(engine.client().table_damage().is_some());
            engine.compact().unwrap();
            assert_has(&engine, &rows);
        }
        engine.close().unwrap();
        let report = check_with_key(dir.path(), key.as_ref(), &mut |_| ()).unwrap();
        assert!(report.is_clean(), "{report}");
    }
}

#[test]
fn a_close_reports_a_table_whose_index_cannot_be_rebuilt() {
    let (dir, mut lazy) = (tempfile::tempdir().unwrap(), options(1));
    lazy.limits.index_bytes_at_open = 0;
    let engine = Engine::open(dir.path(), lazy.clone()).unwrap();
    fill(&engine);
    engine.close().unwrap();
    let (path, in_block) = find(dir.path(), &value(7, 0)).remove(0);
    let file = std::fs::File::options().write(true).open(&path).unwrap();
    for at in [in_block, file.metadata().unwrap().len() - FOOTER_LEN as u64 - 4096 + 20] {
        file.write_all_at(&[0xff; 16], at).unwrap();
    }
    let engine = Engine::open(dir.path(), lazy).unwrap();
    assert!(engine.client().get(KS, &[7]).is_err());
    assert!(engine.close().unwrap_err().to_string().contains("corering salvage"));
    assert!(Engine::open(dir.path(), options(1)).is_err());
}
