//! `count`: instruction counts of each step of a put and a get, measured with valgrind's callgrind,
//! which is deterministic.
//!
//! Guards: the check fails if a step needs over 5 % more instructions than
//! `benches/instructions.toml` records. Those numbers are specific to the compiler named there.
//! With another compiler the counts are printed but the check is skipped, which fails CI.
//!
//! Usage: count [--update]

#![deny(unsafe_code)]

mod callgrind;
mod steps;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use serde::Deserialize;

/// As a fraction of the expected count.
const TOLERANCE: f64 = 0.05;

#[derive(Deserialize)]
struct Expected {
    rustc: String,
    /// Instructions per operation.
    steps: BTreeMap<String, f64>,
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let done = match arguments[..] {
        // Under valgrind.
        ["steps"] => {
            steps::run();
            Ok(true)
        }
        [] => check(),
        ["--update"] => update().map(|()| true),
        _ => Err("usage: count [--update]".to_owned()),
    };
    match done {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("count: {error}");
            ExitCode::FAILURE
        }
    }
}

fn path() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("instructions.toml")
}

fn rustc() -> Result<String, String> {
    let program = std::env::var_os("RUSTC").unwrap_or("rustc".into());
    let output = Command::new(program).arg("--version").output().map_err(|error| format!("rustc: {error}"))?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Measures the instructions per operation of each step.
fn count() -> Result<Vec<(&'static str, f64)>, String> {
    if cfg!(debug_assertions) {
        return Err(
            "counts of a debug build are meaningless; run: cargo run --release -p corering-benches --bin count"
                .to_owned(),
        );
    }
    let counted = callgrind::count(&["steps"], "count::steps", steps::STEPS.iter().map(|(name, _)| *name))?;
    let per_operation = |(name, operations): &(&'static str, u64)| match counted.get(*name) {
        Some(instructions) => Ok((*name, *instructions as f64 / *operations as f64)),
        None => Err(format!("step {name} was not seen by valgrind")),
    };
    steps::STEPS.iter().map(per_operation).collect()
}

fn update() -> Result<(), String> {
    let mut text = format!(
        "# Instructions of one operation, counted by callgrind. Made by: cargo run --release -p corering-benches --bin count -- --update\n\
         # A change that makes a step longer by more than 5 % fails `make test`; if it is worth it, update this and say why.\n\n\
         rustc = \"{}\"\n\n[steps]\n",
        rustc()?
    );
    for (name, instructions) in count()? {
        // Writing to a string does not fail.
        let _ = writeln!(text, "{name} = {instructions:.1}");
    }
    // Keep the `[server]` section, which benches/server/count.py measures.
    let before = std::fs::read_to_string(path()).unwrap_or_default();
    text.push_str(before.find("\n[server]").map_or("", |at| &before[at..]));
    std::fs::write(path(), text).map_err(|error| format!("{}: {error}", path().display()))
}

/// Returns whether every step is within the tolerance.
fn check() -> Result<bool, String> {
    let text = std::fs::read_to_string(path()).map_err(|error| format!("{}: {error}", path().display()))?;
    let expected: Expected = toml::from_str(&text).map_err(|error| format!("{}: {error}", path().display()))?;
    let rustc = rustc()?;
    let same_compiler = rustc == expected.rustc;
    let mut regressed = Vec::new();
    println!("{:<28} {:>12} {:>12} {:>8}", "instructions", "expected", "counted", "change");
    for (name, counted) in count()? {
        let Some(before) = expected.steps.get(name).copied() else {
            return Err(format!("{} has no step {name}: run count --update", path().display()));
        };
        let change = counted / before - 1.0;
        println!("{name:<28} {before:>12.1} {counted:>12.1} {:>7.1}%", change * 100.0);
        if change > TOLERANCE {
            regressed.push(name);
        }
    }
    if !same_compiler {
        println!(
            "SKIPPED count: the expected counts are those of {}, this is {rustc}; run count --update",
            expected.rustc
        );
        return Ok(true);
    }
    if !regressed.is_empty() {
        println!(
            "over 5 % more instructions: {}. If that is intended, run count --update and explain why in the commit",
            regressed.join(", ")
        );
    }
    Ok(regressed.is_empty())
}
