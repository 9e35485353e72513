//! Runs bindings/c/tests/cursors.c: seeks, steps back, counts and estimates.

use std::process::Command;

use corering_engine::{Engine, Error, Keyspace, Kind, Options, WriteOptions};

use crate::support::{compile, expect_success, test_dir};

/// Programs cannot create collections or values in pieces, so the test writes them first.
#[test]
fn iterators_seek_and_step_back_and_ranges_are_counted() {
    let dir = test_dir("cursors-c");
    let engine = Engine::open(dir.path().join("cursors"), Options { shards: Some(2), ..Options::default() }).unwrap();
    let (client, keyspace) = (engine.client(), Keyspace(1));
    for key in [b"a", b"c", b"e", b"g"] {
        let made = client.run(key, WriteOptions::default(), move |tx| {
            tx.edit::<_, Error>(keyspace, key, Kind::FIRST_COLLECTION, 1, |edit| edit.insert_at(0, 0, b"x")).map(drop)
        });
        made.wait().unwrap();
    }
    client.run(b"d", WriteOptions::default(), move |tx| tx.patch(keyspace, b"d", &[(1 << 20, b"x")])).wait().unwrap();
    engine.close().unwrap();
    let program = compile("c/tests/cursors.c", &[], dir.path());
    expect_success("cursors.c", &Command::new(program).arg(dir.path()).output().expect("the program can be started"));
}
