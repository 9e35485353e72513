//! Crash recovery: the time to open a database whose process was killed with a long write-ahead
//! log.
//!
//! The measuring process starts a writer, which kills itself after writing, and then times the
//! open. Systems without a log open at once, because they pay that cost on each write.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use super::{Group, Size};
use crate::child::Reporter;
use crate::data::{Content, Key, VALUE_LEN, Values, key};
use crate::measure::{Measurement, histogram};
use crate::store::{Level, Outcome, StoreOptions, System, Tuning};

/// Tuned, because at default settings a flush would trim the log long before it is this long.
fn opening() -> StoreOptions {
    StoreOptions { level: Level::NoWait, tuning: Tuning::Memtables(8 << 30) }
}

/// Workloads and the length of their values.
pub const LOGS: [(&str, usize); 2] = [("recovery", VALUE_LEN), ("recovery_1000", 1000)];

fn rows(system: System, size: Size, value_len: usize) -> u64 {
    size.recovery_bytes(system.name()) / (size_of::<Key>() + value_len) as u64
}

pub fn measure(system: System, size: Size, dir: &Path, reporter: &mut Reporter) -> Outcome<()> {
    let mut settings = String::new();
    for (workload, value_len) in LOGS {
        reporter.measure(workload, || {
            let _ = std::fs::remove_dir_all(dir);
            write_log_and_crash(system, size, value_len, dir)?;
            let cpu = crate::measure::cpu_time();
            let began = Instant::now();
            let store = system.open(dir, opening())?;
            let took = began.elapsed();
            let cpu = crate::measure::cpu_time() - cpu;
            let mut session = store.session()?;
            let rows = rows(system, size, value_len);
            for row in [0, rows / 2, rows - 1] {
                if session.get(&key(row))?.is_none() {
                    return Err(format!("row {row} is missing after recovery"));
                }
            }
            drop(session);
            settings = store.settings();
            let bytes = size.recovery_bytes(system.name());
            let mut latencies = histogram();
            latencies.saturating_record(took.as_nanos() as u64);
            let cpu_us = Some(cpu.as_secs_f64() * 1e6 / bytes as f64);
            Ok(Some(Measurement {
                per_second: bytes as f64 / took.as_secs_f64(),
                operations: bytes,
                latencies,
                cpu_us,
                figures: Vec::new(),
            }))
        });
    }
    reporter.settings(settings);
    Ok(())
}

/// Runs the writer, which leaves a database as it is after a kill.
fn write_log_and_crash(system: System, size: Size, value_len: usize, dir: &Path) -> Outcome<()> {
    let program = std::env::current_exe().map_err(|error| error.to_string())?;
    let writer = Command::new(&program)
        .args(["write-and-die", system.name(), size.name(), &value_len.to_string()])
        .arg(dir)
        .stdin(Stdio::null())
        .output()
        .map_err(|error| error.to_string())?;
    if std::os::unix::process::ExitStatusExt::signal(&writer.status) != Some(libc::SIGKILL) {
        return Err(format!(
            "the writer exited without being killed: {} {}",
            writer.status,
            String::from_utf8_lossy(&writer.stderr)
        ));
    }
    // Keep the kernel's writeback out of the measurement.
    sync_all();
    Ok(())
}

/// Writes back all dirty pages.
fn sync_all() {
    let _ = Command::new("sync").status();
}

/// The writer process: fills the log, then kills itself.
pub fn write_and_die(system: System, size: Size, value_len: usize, dir: &Path) -> Outcome<()> {
    let store = system.open(dir, opening())?;
    let mut session = store.session()?;
    let mut values = Values::new(Content::Json, value_len);
    let mut keys = Vec::new();
    let all = rows(system, size, value_len);
    for first in (0..all).step_by(1000) {
        keys.clear();
        keys.extend((first..(first + 1000).min(all)).map(key));
        // The last batch is durable, which makes all earlier ones durable. Otherwise redb would
        // lose them in the kill.
        let level = if first + 1000 >= all { Level::Durable } else { Level::NoWait };
        session.batch(&keys, values.take(keys.len()), level)?;
    }
    let me = std::process::id().to_string();
    // SIGKILL, so that no destructor runs.
    Command::new("kill").args(["-KILL", &me]).status().map_err(|error| error.to_string())?;
    std::thread::sleep(std::time::Duration::from_secs(5));
    Err(format!("still alive after a kill, in group {}", Group::Recovery.name()))
}
