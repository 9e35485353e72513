//! Offline integrity check of a closed database. An intact database is reported clean, a flipped
//! bit is reported with its file and offset, and the disk is not modified.

use std::path::Path;
use std::sync::Arc;

use corering_engine::check::{CheckReport, check, check_on, stat, stat_on};
use corering_engine::runtime::Host;
use corering_engine::{Durability, Engine, Error, Keyspace, Options, WriteOptions};
use corering_simulator::{CrashKind, Disk, Sim, SimConfig};

const COPY_LEN: u64 = 1 << 20;
const BLOCK: u64 = 4096;

fn options() -> Options {
    Options { shards: Some(2), segment_bytes: 64 << 10, memtable_bytes: 64 << 10, ..Options::default() }
}

async fn put(engine: &Engine, numbers: std::ops::Range<u32>) {
    let options = WriteOptions { durability: Some(Durability::Sync), ..WriteOptions::default() };
    for number in numbers {
        let value = vec![number as u8; 300];
        engine.client().put(Keyspace::DEFAULT, &number.to_le_bytes(), &value, options).await.unwrap();
    }
}

fn sim_with(disk: Disk) -> Sim {
    Sim::with(5, SimConfig::of_seed(5), disk)
}

fn disk_of(sim: &Sim) -> Disk {
    sim.disk(|disk| disk.clone())
}

/// A cleanly closed database: tables and an empty log.
fn closed_disk() -> Disk {
    let sim = sim_with(Disk::new());
    let host = sim.host();
    sim.block_on(async move {
        let engine = Engine::open_on(host, options()).await.unwrap();
        put(&engine, 0..60).await;
        engine.close_async().await.unwrap();
    })
    .unwrap();
    let disk = disk_of(&sim);
    sim.power_off();
    disk
}

/// A killed database: tables, and a log that needs replay.
fn killed_disk() -> Disk {
    let sim = sim_with(closed_disk());
    let host = sim.host();
    sim.block_on(async move {
        let engine = Engine::open_on(host, options()).await.unwrap();
        put(&engine, 60..90).await;
        // The last handle must not be dropped while its shards run.
        std::mem::forget(engine);
    })
    .unwrap();
    sim.crash(CrashKind::Process);
    let disk = disk_of(&sim);
    sim.power_off();
    disk
}

/// Runs the check and asserts that it left the disk unchanged.
fn run_check(disk: Disk) -> CheckReport {
    let before = disk.fingerprint();
    let sim = sim_with(disk);
    let host = sim.host();
    let mut bytes = 0;
    let report = sim.block_on(check_on(host, &mut |progress| bytes = progress.bytes_read)).unwrap().unwrap();
    assert!(bytes >= report.bytes_read());
    assert_eq!(disk_of(&sim).fingerprint(), before, "the check modified the disk");
    sim.power_off();
    report
}

fn check_with_flipped_bit(disk: &Disk, path: &str, byte: u64) -> CheckReport {
    let mut disk = disk.clone();
    disk.flip_bit(path, byte, 3).unwrap();
    run_check(disk)
}

/// Asserts that exactly one corruption is reported: in `path`, in the block that starts at
/// `offset`.
fn assert_reports(report: &CheckReport, path: &str, offset: u64) {
    let is_expected = |d: &&corering_engine::check::Damage| d.path.ends_with(path) && d.offset == offset;
    assert!(report.damages.iter().any(|d| is_expected(&d)), "{path} at {offset}: {report}");
    assert_eq!(report.damages.len(), 1, "one flipped bit must give one finding: {report}");
    assert_eq!(report.shards.len(), 2, "the check must continue after corruption: {report}");
}

fn files(disk: &Disk, suffix: &str) -> Vec<(String, u64)> {
    disk.files().into_iter().filter(|(path, _)| path.ends_with(suffix)).collect()
}

#[test]
fn an_intact_database_is_clean_whether_closed_or_killed() {
    let clean = run_check(closed_disk());
    assert!(clean.is_clean() && clean.notes.is_empty(), "{clean}");
    assert_eq!(clean.shards.iter().map(|s| s.entries).sum::<u64>(), 60, "{clean}");
    assert!(clean.to_string().ends_with("no damage found"));
    let killed = run_check(killed_disk());
    assert!(killed.is_clean(), "{killed}");
    let logged: u64 = killed.shards.iter().map(|s| s.log_records + s.unlogged_records).sum();
    assert_eq!(logged, 30, "{killed}");
}

#[test]
fn a_flipped_bit_in_a_superblock_or_manifest_is_reported_and_the_check_continues() {
    let disk = closed_disk();
    for path in ["superblock", "shard-0000/manifest", "shard-0001/manifest"] {
        for copy in [0, COPY_LEN] {
            for byte in [0, 9, 13, 17, 40] {
                assert_reports(&check_with_flipped_bit(&disk, path, copy + byte), path, copy);
            }
        }
    }
    let mut both = disk;
    both.flip_bit("shard-0001/manifest", 30, 0).unwrap();
    both.flip_bit("shard-0001/manifest", COPY_LEN + 30, 0).unwrap();
    let report = run_check(both);
    assert_eq!(report.damages.len(), 2, "{report}");
    assert!(report.shards[0].entries > 0, "{report}");
}

#[test]
fn a_lost_file_is_harmless_or_both_reported_and_refused() {
    for (disk, keys) in [(closed_disk(), 60), (killed_disk(), 90u32)] {
        for ((path, len), how) in
            disk.files().iter().flat_map(|file| ["removed", "empty", "zeros"].map(|how| (file, how)))
        {
            let mut disk = disk.clone();
            disk.write(path, &vec![0; if how == "zeros" { *len as usize } else { 0 }]).unwrap();
            let (sim, tables) = (sim_with(disk), |disk: &Disk| files(disk, ".table"));
            let host = sim.host();
            if how == "removed" {
                host.fs().remove_file(Path::new(path)).unwrap();
            }
            let (before, report) = (disk_of(&sim), run_check(disk_of(&sim)));
            let count = async move {
                let engine = Engine::open_on(host, options()).await.ok()?;
                let is_there =
                    |number: &u32| engine.client().get(Keyspace::DEFAULT, &number.to_le_bytes()).unwrap().is_some();
                let found = (0..keys).filter(is_there).count();
                engine.close_async().await.unwrap();
                Some(found)
            };
            match sim.block_on(count).unwrap() {
                Some(found) => assert_eq!(found, keys as usize, "{path}: {how}"),
                None => {
                    assert!(!report.is_clean(), "{path}: {how}: {report}");
                    let kept = tables(&disk_of(&sim));
                    assert!(tables(&before).iter().all(|table| kept.contains(table)), "{path}: {how}");
                }
            }
            sim.power_off();
        }
    }
}

#[test]
fn a_flipped_bit_anywhere_in_a_table_is_reported() {
    let disk = closed_disk();
    let tables = files(&disk, ".table");
    assert_eq!(tables.len(), 2);
    for (path, len) in tables {
        for byte in (0..len).step_by(97) {
            let report = check_with_flipped_bit(&disk, &path, byte);
            let [damage] = &report.damages[..] else { panic!("byte {byte} of {path}: {report}") };
            assert!(damage.path.ends_with(&path), "{report}");
            // Each block, the index, the filter and the footer have one checksum each.
            assert!(damage.offset <= len, "{report}");
            assert!(damage.offset.abs_diff(byte) <= 4 * BLOCK, "byte {byte} of {path}: {report}");
        }
    }
}

#[test]
fn a_flipped_bit_in_the_log_below_the_durable_watermark_is_reported() {
    let disk = killed_disk();
    let mut reported = 0;
    for (path, len) in files(&disk, ".seg") {
        let bytes = disk.read(&path).unwrap();
        let blocks = (1..len / BLOCK).filter(|block| bytes[(block * BLOCK) as usize..].starts_with(b"CRba"));
        let blocks: Vec<u64> = blocks.collect();
        // No later batch records the last batch as durable, or the one before it (its sync may not
        // have returned when the last header was built). Batches before the start of replay are not
        // read.
        for block in &blocks {
            for byte in [3, 20, 34, 50, 70] {
                let report = check_with_flipped_bit(&disk, &path, block * BLOCK + byte);
                if report.is_clean() {
                    continue;
                }
                assert_reports(&report, &path, block * BLOCK);
                reported += 1;
            }
        }
    }
    assert!(reported > 40, "{reported}");
}

#[test]
fn a_flipped_bit_in_a_needed_journal_record_is_reported() {
    let disk = killed_disk();
    let bytes = disk.read("journal").unwrap();
    let mut reported = 0;
    for block in (0..bytes.len() as u64 / BLOCK).filter(|at| bytes[(at * BLOCK) as usize..].starts_with(b"CRjourn1")) {
        for byte in [3, 10, 13, 18, 26, 36, 60, 80] {
            let report = check_with_flipped_bit(&disk, "journal", block * BLOCK + byte);
            // No later record depends on the last one, and records that the logs already contain
            // are no longer needed.
            if !report.is_clean() {
                assert_reports(&report, "journal", block * BLOCK);
                reported += 1;
            }
        }
    }
    assert!(reported > 20, "{reported}");
}

#[test]
fn a_flipped_bit_in_a_segment_header_is_reported() {
    for disk in [closed_disk(), killed_disk()] {
        let mut reported = 0;
        for (path, _) in files(&disk, ".seg") {
            if !disk.read(&path).unwrap().starts_with(b"CRsegmnt") {
                continue;
            }
            for byte in [0, 8, 20, 32, 40, 4000] {
                assert_reports(&check_with_flipped_bit(&disk, &path, byte), &path, 0);
                reported += 1;
            }
        }
        assert!(reported >= 12, "{reported}");
    }
}

#[test]
fn unknown_files_are_noted_and_missing_files_are_corruption() {
    let mut disk = closed_disk();
    for path in ["old", "shard-0000/notes", "shard-0001/wal/x", "shard-0001/tables/0000009999.table"] {
        disk.write(path, b"?").unwrap();
    }
    let found = run_check(disk.clone());
    assert!(found.is_clean(), "{found}");
    assert_eq!(found.notes.len(), 4, "{found}");
    let sim = sim_with(disk);
    let fs = sim.host().fs();
    let (table, _) = files(&disk_of(&sim), "1.table").swap_remove(0);
    fs.remove_file(Path::new(&table)).unwrap();
    let found = run_check(disk_of(&sim));
    assert_eq!(found.damages.len(), 1, "{found}");
    assert!(found.damages[0].path.ends_with(&table), "{found}");
}

/// Copies the files of a simulated disk into a real directory.
fn copy_out(disk: &Disk) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    for (path, _) in disk.files() {
        let to = dir.path().join(&path);
        std::fs::create_dir_all(to.parent().unwrap()).unwrap();
        std::fs::write(to, disk.read(&path).unwrap()).unwrap();
    }
    dir
}

#[test]
fn check_and_stat_work_on_a_real_directory() {
    let disk = closed_disk();
    let dir = copy_out(&disk);
    let report = check(dir.path(), &mut |_| ()).unwrap();
    assert!(report.is_clean(), "{report}");
    let stats = stat(dir.path()).unwrap();
    let sim = sim_with(disk);
    let mut simulated = sim.block_on(stat_on(sim.host())).unwrap().unwrap();
    simulated.path.clone_from(&stats.path);
    assert_eq!(stats, simulated);
    assert_eq!(stats.shards.iter().map(|s| s.keys).sum::<u64>(), 60, "{stats}");
    let (path, len) = files(&disk_of(&sim), ".table").swap_remove(0);
    let mut bytes = std::fs::read(dir.path().join(&path)).unwrap();
    bytes[100] ^= 1;
    assert_eq!(bytes.len() as u64, len);
    std::fs::write(dir.path().join(&path), bytes).unwrap();
    let report = check(dir.path(), &mut |_| ()).unwrap();
    assert_eq!(report.damages.len(), 1, "{report}");
}

#[test]
fn an_open_database_and_an_empty_directory_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    assert!(matches!(check(dir.path(), &mut |_| ()), Err(Error::InvalidArgument { .. })));
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "a directory without a database must stay unchanged");
    let sim = sim_with(closed_disk());
    let host: Arc<dyn Host> = sim.host();
    let lock = host.fs().lock(Path::new("LOCK")).unwrap();
    let refused = sim.block_on(check_on(Arc::clone(&host), &mut |_| ())).unwrap();
    assert!(matches!(refused, Err(Error::Locked { .. })), "{refused:?}");
    drop(lock);
    sim.block_on(check_on(host, &mut |_| ())).unwrap().unwrap();
}
