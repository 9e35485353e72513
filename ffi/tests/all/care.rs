//! The C programs for fork, maintenance, log messages, watch options and tuples.

use std::process::Command;

use crate::support::{address_sanitizer, compile, expect_success, root, test_dir};

#[test]
fn a_read_only_handle_works_in_forked_children() {
    let dir = test_dir("fork-c");
    let output = Command::new(compile("c/tests/fork.c", &[], dir.path())).arg(dir.path()).output();
    expect_success("fork.c", &output.expect("the program can be started"));
}

#[test]
fn maintenance_messages_and_previous_values_work_from_c() {
    let dir = test_dir("care-c");
    let output = address_sanitizer("c/tests/care.c", dir.path()).output();
    expect_success("care.c", &output.expect("the program can be started"));
}

#[test]
fn tuples_match_the_golden_vectors_from_c() {
    let dir = test_dir("tuple-c");
    let output =
        address_sanitizer("c/tests/tuple.c", dir.path()).arg(root().join("engine/tests/tuple_vectors.txt")).output();
    expect_success("tuple.c", &output.expect("the program can be started"));
}
