//! Chooses the directory for the benchmarks' databases.
//!
//! Guards: they are never in memory by accident. On many machines the temporary directory is a
//! tmpfs, where a durable write is free; the build directory is on a disk.

use std::path::PathBuf;

/// The environment variable that overrides the build directory.
pub const DIR_VARIABLE: &str = "CORERING_BENCH_DIR";

/// Creates a directory that is removed on drop.
pub fn new_dir(what: &str) -> tempfile::TempDir {
    let parent = std::env::var_os(DIR_VARIABLE).map_or_else(build_dir, PathBuf::from);
    std::fs::create_dir_all(&parent).unwrap_or_else(|e| panic!("cannot create {}: {e}", parent.display()));
    tempfile::Builder::new()
        .prefix(&format!("corering-bench-{what}-"))
        .tempdir_in(&parent)
        .unwrap_or_else(|e| panic!("cannot create a directory in {}: {e}", parent.display()))
}

/// A directory under `target/`, whatever that is called.
fn build_dir() -> PathBuf {
    let program = std::env::current_exe().expect("a running program has a path");
    // Cargo keeps this file in `target/PROFILE`.
    let profile = program.ancestors().find(|dir| dir.join(".cargo-lock").exists());
    profile.unwrap_or(&program).with_file_name("bench-data")
}
