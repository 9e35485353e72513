//! Benchmarks the Python binding, `lmdb` and `rocksdict`, in the environment that scripts/bench.sh
//! creates.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::child::Reporter;
use crate::data::{Content, POOL_VALUES, VALUE_LEN, Values};
use crate::measure::{Measurement, histogram};
use crate::store::Outcome;
use crate::work::{Group, Size, WORKLOADS};

/// The environment variable that holds the path of the interpreter.
const VARIABLE: &str = "CORERING_BENCH_PYTHON";

pub fn measure(system: &str, group: Group, size: Size, dir: &Path, reporter: &mut Reporter) -> Outcome<()> {
    let python = interpreter()?;
    let mut settings = None;
    for workload in WORKLOADS.iter().filter(|workload| workload.group == group) {
        // The limit of a durable put is the disk.
        if system == "call" && workload.name == "python_put_durable" {
            continue;
        }
        let what = workload.name.trim_start_matches("python_");
        reporter.measure(workload.name, || {
            let _ = std::fs::remove_dir_all(dir);
            std::fs::create_dir_all(dir).map_err(|error| error.to_string())?;
            let output = run_script(&python, system, what, size, dir)?;
            settings = output["settings"].as_str().map(str::to_owned);
            parse_measurement(&output).map(Some)
        });
    }
    if let Some(settings) = settings {
        reporter.settings(settings);
    }
    Ok(())
}

fn interpreter() -> Outcome<PathBuf> {
    let given = std::env::var_os(VARIABLE).map(PathBuf::from);
    given
        .filter(|path| path.exists())
        .ok_or_else(|| format!("no Python environment ({VARIABLE}); scripts/bench.sh creates one"))
}

fn run_script(python: &Path, system: &str, what: &str, size: Size, dir: &Path) -> Outcome<Value> {
    let times = size.times();
    let (values, dir) = (dir.join("values"), dir.join("database"));
    std::fs::write(&values, Values::new(Content::Json, VALUE_LEN).take(POOL_VALUES))
        .map_err(|error| error.to_string())?;
    let done = Command::new(python)
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("python/bench.py"))
        .args([system, what])
        .args([dir, values])
        .arg(size.keys(Group::Python).to_string())
        .args([times.warm.as_secs_f64().to_string(), times.count.as_secs_f64().to_string()])
        .stdin(Stdio::null())
        .output()
        .map_err(|error| error.to_string())?;
    let text = String::from_utf8_lossy(&done.stdout);
    let line = text.lines().last().unwrap_or_default();
    serde_json::from_str(line).map_err(|_| {
        let stderr = String::from_utf8_lossy(&done.stderr);
        format!("{}: {}", done.status, stderr.lines().last().unwrap_or("no error output"))
    })
}

fn parse_measurement(output: &Value) -> Outcome<Measurement> {
    let number = |name: &str| output[name].as_f64().ok_or_else(|| format!("the output of bench.py has no {name}"));
    let mut latencies = histogram();
    for pair in output["latencies_ns"].as_array().ok_or("the output of bench.py has no latencies")? {
        let (ns, count) = (pair[0].as_u64().unwrap_or(0), pair[1].as_u64().unwrap_or(0));
        latencies.saturating_record_n(ns, count);
    }
    Ok(Measurement {
        per_second: number("per_second")?,
        operations: number("operations")? as u64,
        latencies,
        cpu_us: Some(number("cpu_us")?),
        figures: Vec::new(),
    })
}
