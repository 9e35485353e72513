//! A program opens a database, forks and is killed. Its surviving child must not keep the database
//! locked. The program is this test binary, selected by an environment variable.

#![allow(unsafe_code)]

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use corering_engine::{Engine, Error, Keyspace, Options, WriteOptions};

const DIR: &str = "CORERING_TEST_FORKS_IN";

fn options() -> Options {
    Options { shards: Some(1), ..Options::default() }
}

/// The helper process. Does nothing in a normal run.
#[test]
fn the_program_that_forks() {
    let Ok(dir) = std::env::var(DIR) else { return };
    let engine = Engine::open(&dir, options()).unwrap();
    engine.client().put(Keyspace::DEFAULT, b"key", b"value", WriteOptions::default()).wait().unwrap();
    // SAFETY: the child calls only `alarm`, `pause` and `_exit`, which are safe after a fork.
    let child = unsafe { libc::fork() };
    if child == 0 {
        // SAFETY: as above. The alarm ends the child if nothing kills it first.
        unsafe {
            libc::alarm(60);
            libc::pause();
            libc::_exit(0);
        }
    }
    println!("\nchild {child}");
    let _ = std::io::stdin().lines().next();
}

#[test]
fn the_directory_lock_ends_with_its_process_despite_a_forked_child() {
    let dir = tempfile::tempdir().unwrap();
    let mut program = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "forked::the_program_that_forks", "--nocapture"])
        .env(DIR, dir.path())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let output = BufReader::new(program.stdout.take().unwrap()).lines();
    let child = output.map_while(Result::ok).find_map(|line| line.strip_prefix("child ").map(str::to_owned));
    let child: i32 = child.expect("the program prints its child's pid").parse().unwrap();
    match Engine::open(dir.path(), options()) {
        Err(Error::Locked { holder_pid, .. }) => assert_eq!(holder_pid, Some(program.id())),
        other => panic!("opened twice: {:?}", other.map(drop)),
    }

    program.kill().unwrap();
    program.wait().unwrap();
    let opened = Engine::open(dir.path(), options());
    // SAFETY: the pid is that of the child forked for this test, which is still alive.
    let was_alive = unsafe { libc::kill(child, libc::SIGKILL) } == 0;
    assert!(was_alive, "the child had already exited");
    let engine = opened.unwrap();
    assert!(engine.client().get(Keyspace::DEFAULT, b"key").unwrap().is_some());
    match Engine::open(dir.path(), options()) {
        Err(error) => assert!(error.to_string().contains("in this process"), "{error}"),
        Ok(_) => panic!("opened twice"),
    }
    engine.close().unwrap();
}
