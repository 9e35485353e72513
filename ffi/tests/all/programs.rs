//! The programs of bindings/c and bindings/cpp, compiled and run against this build: every
//! function, every misuse (plain, under AddressSanitizer and valgrind), the examples. `matrix.rs`
//! runs the matrix of all functions.

use std::path::Path;
use std::process::Command;

use crate::support::{address_sanitizer, compile, expect_success, root, test_dir, valgrind};

fn run(program: &Path, dir: &Path) {
    let output = Command::new(program).arg(dir).current_dir(dir).output().expect("the program can be started");
    expect_success(&program.display().to_string(), &output);
}

#[test]
fn every_function_works_from_c() {
    let dir = test_dir("basic-c");
    run(&compile("c/tests/basic.c", &[], dir.path()), dir.path());
}

#[test]
fn range_deletes_and_keyspaces_work_from_c() {
    let dir = test_dir("ranges-c");
    run(&compile("c/tests/ranges.c", &[], dir.path()), dir.path());
}

#[test]
fn blind_updates_work_from_c() {
    let dir = test_dir("updates-c");
    run(&compile("c/tests/updates.c", &[], dir.path()), dir.path());
}

#[test]
fn queues_sagas_and_caches_work_from_c() {
    let dir = test_dir("services-c");
    run(&compile("c/tests/services.c", &[], dir.path()), dir.path());
}

#[test]
fn queues_sagas_and_caches_work_from_cpp() {
    let dir = test_dir("services-cpp");
    run(&compile("cpp/tests/services.cpp", &[], dir.path()), dir.path());
}

#[test]
fn options_take_effect_or_are_refused() {
    let dir = test_dir("options-c");
    run(&compile("c/tests/options.c", &[], dir.path()), dir.path());
}

#[test]
fn bulk_loads_work_from_c() {
    let dir = test_dir("load-c");
    run(&compile("c/tests/load.c", &[], dir.path()), dir.path());
}

/// Programs cannot create collections, so the test writes them through the engine first.
#[test]
fn collections_are_distinguished_from_strings() {
    use corering_engine::{Engine, Error, Keyspace, Kind, Options, WriteOptions};

    let dir = test_dir("types-cpp");
    let engine = Engine::open(dir.path().join("types"), Options { shards: Some(2), ..Options::default() }).unwrap();
    let (client, keyspace) = (engine.client(), Keyspace::DEFAULT);
    for (nth, key) in ["hash", "list", "set", "zset", "stream", "other"].into_iter().enumerate() {
        let kind = Kind(Kind::FIRST_COLLECTION.0 + nth as u8);
        let made = client.run(key.as_bytes(), WriteOptions::default(), move |tx| {
            tx.edit::<_, Error>(keyspace, key.as_bytes(), kind, 1, |edit| edit.insert_at(0, 0, b"entry")).map(drop)
        });
        made.wait().unwrap();
    }
    let long =
        client.run(b"pieces", WriteOptions::default(), move |tx| tx.patch(keyspace, b"pieces", &[(1 << 20, b"x")]));
    long.wait().unwrap();
    engine.close().unwrap();
    run(&compile("cpp/tests/types.cpp", &[], dir.path()), dir.path());
}

#[test]
fn every_function_works_from_cpp() {
    let dir = test_dir("basic-cpp");
    run(&compile("cpp/tests/basic.cpp", &[], dir.path()), dir.path());
}

#[test]
fn cursors_range_deletes_updates_and_loads_work_from_cpp() {
    let dir = test_dir("embedded-cpp");
    run(&compile("cpp/tests/embedded.cpp", &[], dir.path()), dir.path());
}

#[test]
fn cpp_tuples_match_the_golden_vectors() {
    let dir = test_dir("tuples-cpp");
    let program = compile("cpp/tests/tuples.cpp", &["-fno-exceptions"], dir.path());
    let output = Command::new(program).arg(root().join("engine/tests/tuple_vectors.txt")).output();
    expect_success("tuples.cpp", &output.expect("the program can be started"));
}

#[test]
fn accidents_in_cpp_are_harmless_refused_or_do_not_compile() {
    let dir = test_dir("accidents-cpp");
    run(&compile("cpp/tests/accidents.cpp", &[], dir.path()), dir.path());
}

/// The non-throwing API is available with exceptions disabled.
#[test]
fn cpp_without_exceptions_compiles() {
    let dir = test_dir("noexcept-cpp");
    let source = dir.path().join("quiet.cpp");
    let text = r#"#include <corering.hpp>
int main() {
    auto db = corering::db::try_open("quiet");
    if (!db) return 1;
    if (!db->try_put("k", "v")) return 2;
    auto found = db->try_get("k");
    if (!found || !*found) return 3;
    return (*found)->view() == "v" && db->try_close() ? 0 : 4;
}
"#;
    std::fs::write(&source, text).expect("the source can be written");
    let output = dir.path().join("quiet-program");
    run(&crate::support::Program { source: &source, flags: &["-fno-exceptions"], output }.compile(), dir.path());
}

#[test]
fn every_misuse_gets_a_status() {
    let dir = test_dir("misuse");
    run(&compile("c/tests/misuse.c", &[], dir.path()), dir.path());
}

/// Checks the program's own memory and what it passes. The library's code is not instrumented, but
/// its allocations are.
#[test]
fn every_misuse_gets_a_status_under_address_sanitizer() {
    let dir = test_dir("misuse-asan");
    let output = address_sanitizer("c/tests/misuse.c", dir.path()).output().expect("the program can be started");
    expect_success("misuse under AddressSanitizer", &output);
}

/// Also checks the library's code, which AddressSanitizer does not instrument.
#[test]
fn every_misuse_gets_a_status_under_valgrind() {
    let dir = test_dir("misuse-valgrind");
    let program = compile("c/tests/misuse.c", &[], dir.path());
    let output = valgrind(&program, dir.path()).output().expect("valgrind is installed");
    expect_success("misuse under valgrind", &output);
}

#[test]
fn the_examples_work() {
    for source in [
        "c/examples/hello.c",
        "c/examples/poll.c",
        "c/examples/wait.c",
        "cpp/examples/hello.cpp",
        "cpp/examples/locks.cpp",
        "cpp/examples/recipes.cpp",
    ] {
        let dir = test_dir("examples");
        run(&compile(source, &[], dir.path()), dir.path());
    }
}
