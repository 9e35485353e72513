//! CLIENT PAUSE delays the same commands as in Redis, and for as long.

use std::time::{Duration, Instant};

use corering_resp::Value;

use crate::common::dialogue::compare;
use crate::common::redis::Redis;
use crate::common::{Server, until};

#[test]
fn commands_wait_as_in_redis() {
    let Some(redis) = Redis::start(&[]) else { return };
    let server = Server::start(&["--shards", "2"]);
    let writes = "
        a SET k 1
        b MULTI
        b SET k 2
        a CLIENT PAUSE 100000 WRITE
        a GET k
        b > EXEC
        c > SET k 3
        d > PUBLISH x y
        e > EVAL return(1) 0
        f EVAL_RO return(1) 0
        f EVALSHA_RO nosuch 0
        g > PFCOUNT k
        h NOSUCH
        h SET k
        h MULTI
        h GET k
        h EXEC
        a GET k
        a CLIENT UNPAUSE
        b <
        d <
        e <
        g <
        c <
        a CLIENT PAUSE abc
        a CLIENT PAUSE -1
        a CLIENT PAUSE 1 maybe
        a CLIENT PAUSE
        a CLIENT UNPAUSE
        a SET k 4";
    compare(&redis, &server, &[2, 3], writes);
}

#[test]
fn a_pause_of_all_commands_times_out() {
    let server = Server::start(&["--shards", "2"]);
    let (mut a, mut b, mut watcher) = (server.client(), server.client(), server.client());
    watcher.cmd("PING");
    let began = Instant::now();
    // The server counts from the start of the current millisecond.
    a.ok("CLIENT PAUSE 401");
    a.send(&["CLIENT", "PAUSE", "10", "WRITE"]).unwrap();
    b.send(&["GET", "k"]).unwrap();
    b.reply().unwrap();
    assert!(began.elapsed() >= Duration::from_millis(400), "the longer and stricter pause applies");
    a.reply().unwrap();
    // A client that is killed while paused does not run its command later.
    a.ok("CLIENT PAUSE 100000 WRITE");
    let id = b.integer("CLIENT ID");
    b.send(&["SET", "k", "1"]).unwrap();
    until("it waits", || a.text("CLIENT LIST").contains(" flags=b "));
    assert_eq!(a.integer(&format!("CLIENT KILL ID {id}")), 1);
    a.ok("CLIENT UNPAUSE");
    assert_eq!(a.integer("EXISTS k"), 0);
}

#[test]
fn a_no_writes_script_in_exec_runs_during_a_write_pause() {
    let server = Server::start(&["--shards", "2"]);
    let mut client = server.client();
    client.ok("CLIENT PAUSE 100000 WRITE");
    client.ok("MULTI");
    client.call(&["EVAL", "#!lua flags=no-writes\nreturn 12", "0"]);
    assert_eq!(client.cmd("EXEC"), Value::Array(vec![Value::Integer(12)]));
    client.ok("CLIENT UNPAUSE");
}
