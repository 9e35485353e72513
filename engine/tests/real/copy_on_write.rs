//! Copy-on-write file systems, when full and after a shutdown: every write returns a result, and no
//! signal kills the process. Needs root, loop devices and each file system's tools; otherwise it
//! reports a skip.

use std::path::{Path, PathBuf};
use std::process::Command;

use corering_engine::{Durability, Engine, Error, Keyspace, Options, WriteOptions};
use corering_proof::disk::report_skipped;

struct Mounted {
    mount_point: PathBuf,
    _home: tempfile::TempDir,
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = run("umount", &["-l", &self.mount_point.to_string_lossy()]);
    }
}

fn run(program: &str, args: &[&str]) -> Result<(), String> {
    let output = Command::new(program).args(args).output().map_err(|e| format!("{program}: {e}"))?;
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
}

fn mount(kind: &str) -> Result<Mounted, String> {
    let home = tempfile::tempdir().map_err(|e| e.to_string())?;
    let (image, mount_point) = (home.path().join("image"), home.path().join("disk"));
    std::fs::create_dir(&mount_point).map_err(|e| e.to_string())?;
    std::fs::File::create(&image).and_then(|file| file.set_len(512 << 20)).map_err(|e| e.to_string())?;
    run(&format!("mkfs.{kind}"), &["-q", &image.to_string_lossy()])?;
    run("mount", &["-o", "loop", &image.to_string_lossy(), &mount_point.to_string_lossy()])?;
    Ok(Mounted { mount_point, _home: home })
}

fn open(dir: &Path) -> Engine {
    let options = Options { shards: Some(1), segment_bytes: 1 << 20, memtable_bytes: 1 << 20, ..Options::default() };
    Engine::open(dir, options).unwrap()
}

fn put(engine: &Engine, key: u32, durability: Durability) -> Result<(), Error> {
    let options = WriteOptions { durability: Some(durability), ..WriteOptions::default() };
    engine.client().put(Keyspace::DEFAULT, &key.to_le_bytes(), &[7; 3_000], options).wait().map(drop)
}

/// Allocates all remaining space, in files of decreasing size.
fn fill(disk: &Path) {
    for (number, kib) in [65_536, 4_096, 256, 16, 4].into_iter().enumerate() {
        for file in 0.. {
            let path = disk.join(format!("fill-{number}-{file}"));
            if run("fallocate", &["-l", &format!("{kib}KiB"), &path.to_string_lossy()]).is_err() {
                break;
            }
        }
    }
}

#[test]
fn writes_on_a_copy_on_write_file_system_never_kill_the_process() {
    for kind in ["xfs", "btrfs"] {
        let disk = match mount(kind) {
            Ok(disk) => disk,
            Err(reason) => {
                report_skipped(
                    "writes_on_a_copy_on_write_file_system_never_kill_the_process",
                    &format!("{kind}: {reason}"),
                );
                continue;
            }
        };
        let dir = disk.mount_point.join("data");
        let engine = open(&dir);
        (0..50).for_each(|key| put(&engine, key, Durability::None).unwrap());
        engine.close().unwrap();
        // The copy now shares its blocks with the database.
        run("cp", &["-a", &dir.to_string_lossy(), &disk.mount_point.join("copy").to_string_lossy()]).unwrap();
        let engine = open(&dir);
        fill(&disk.mount_point);
        let refused = (50..2_000).find_map(|key| put(&engine, key, Durability::None).err());
        let refused = refused.unwrap_or_else(|| panic!("{kind}: the disk was never full"));
        assert!(refused.is_no_space() || refused.may_have_committed(), "{kind}: {refused}");
        for key in 0_u32..50 {
            assert!(engine.client().get(Keyspace::DEFAULT, &key.to_le_bytes()).unwrap().is_some(), "{kind}: key {key}");
        }
        if kind == "xfs" && run("xfs_io", &["-x", "-c", "shutdown", &disk.mount_point.to_string_lossy()]).is_ok() {
            let stopped = (0..3).map(|key| put(&engine, key, Durability::Sync)).next_back();
            assert!(stopped.unwrap().is_err());
        }
        let _ = engine.close();
    }
}

#[test]
fn unsynced_puts_on_xfs_wait_for_no_write_and_survive_a_kill() {
    const PUTS: u32 = 300;
    let disk = match mount("xfs") {
        Ok(disk) => disk,
        Err(reason) => return report_skipped("unsynced_puts_on_xfs_wait_for_no_write_and_survive_a_kill", &reason),
    };
    let [dir, synced, unsynced] = ["data", "synced", "unsynced"].map(|name| disk.mount_point.join(name));
    let engine = Engine::open(&dir, Options { shards: Some(1), ..Options::default() }).unwrap();
    let put = |key: u32, durability| {
        let options = WriteOptions { durability: Some(durability), ..WriteOptions::default() };
        engine.client().put(Keyspace::DEFAULT, &key.to_le_bytes(), &[7; 100], options).wait().unwrap();
    };
    let flushes = || engine.stats().sum(|shard| shard.counters.flushes);
    (0..PUTS).for_each(|key| put(key, Durability::Sync));
    corering_proof::files::copy_as_killed(&dir, &synced);
    let before = flushes();
    (PUTS..2 * PUTS).for_each(|key| put(key, Durability::None));
    assert!(flushes() - before < u64::from(PUTS / 4), "{} writes of the log", flushes() - before);
    corering_proof::files::copy_as_killed(&dir, &unsynced);
    engine.close().unwrap();
    for (copy, keys) in [(synced, PUTS), (unsynced, 2 * PUTS)] {
        let reopened = open(&copy);
        assert!((0..keys).all(|key| reopened.client().get(Keyspace::DEFAULT, &key.to_le_bytes()).unwrap().is_some()));
        reopened.close().unwrap();
    }
}
