//! Code shared by the benchmarks: the location and contents of their databases.

#![deny(unsafe_code)]

pub mod data;
pub mod temp_dir;

/// Whether each benchmark runs only once as a smoke test, as under `cargo test --benches` and
/// `-- --test`. Databases are small then.
pub fn is_smoke_test() -> bool {
    let given = |name: &str| std::env::args().any(|argument| argument == name);
    !given("--bench") || given("--test")
}
