//! The replies of each command, and its waits.

use super::{at, await_blocked, check, field, receive, show, start};
use crate::common::{Client, Server};

#[test]
fn a_message_is_retried_dead_lettered_and_sent_again() {
    let (_server, client) = &mut start();
    check(
        client,
        "MQ.INFO q => nil
        MQ.RECEIVE q BLOCK 1 => []
        MQ.CONFIG q ATTEMPTS 2 BACKOFF 1 => OK
        MQ.SEND q first ORDER k DEDUP a => 1
        MQ.SEND q again dedup a => 1
        MQ.SEND q second ORDER k => 2
        MQ.SEND q later DELAY 3600000 => 3
        MQ.INFO q => [depth 3 ready 1 in-flight 0 delayed 1 blocked 1 prepared 0 dead 0 * max-attempts 2 *]",
    );
    let first = receive(client, "q");
    check(
        client,
        &format!(
            "MQ.RECEIVE q => []
        MQ.EXTEND q {first} 60000 => OK
        MQ.ACK other {first} => STALE *
        MQ.REJECT q {first} => 1
        MQ.ACK q {first} => STALE * was rejected"
        ),
    );
    let second = receive(client, "q");
    check(
        client,
        &format!(
            "MQ.EXTEND q {first} => STALE * last delivery
        MQ.REJECT q {second} REASON broken => 0
        MQ.DEAD q => [[id 1 body first ordering-key k attempts 2 sent-unix-ms * reason broken]]
        MQ.DEAD q AFTER 1 => []
        MQ.REDRIVE q IDS 1 1 2 => 1
        MQ.RECEIVE q COUNT 9 VISIBILITY 1 => [[2-* second 2 1 * k]]
        MQ.RECEIVE q VISIBILITY 1 BLOCK 0 => [[2-* second 2 2 * k]]
        MQ.RECEIVE q BLOCK 0 => [[4-* first 4 1 * k]]
        MQ.DEAD q => [[id 2 * reason the visibility timeout ended]]
        MQ.DISCARD q COUNT 5 => 1
        FLUSHALL => OK
        MQ.PURGE q => 2
        MQ.MSEND q a b => [5 6]
        MQ.LIST => [q]
        MQ.DELETE q => 1
        MQ.LIST => []
        MQ.RECEIVE q => []"
        ),
    );
}

#[test]
fn a_prepared_message_gets_one_decision() {
    check(
        &mut start().1,
        "MQ.PREPARE q t1 one CHECKAFTER 1 => 1
        MQ.PREPARE q t1 other => 0
        MQ.PREPARE q t2 two CHECKAFTER 3600000 => 1
        MQ.RECEIVE q => []
        MQ.CHECK q COUNT 5 VISIBILITY 1 BLOCK 0 => [[t1 one 1 *]]
        MQ.CHECK q BLOCK 0 => [[t1 one 2 *]]
        MQ.COMMIT q t1 => 1
        MQ.COMMIT q t1 => 1
        MQ.ROLLBACK q t1 => WRONGSTATE * was committed
        MQ.ROLLBACK q t2 => 1
        MQ.COMMIT q t2 => WRONGSTATE * was rolled back
        MQ.COMMIT q t3 => NOTFOUND *
        MQ.ROLLBACK q t3 => 0
        MQ.PREPARE q t3 late => WRONGSTATE *
        MQ.INFO q => [depth 1 ready 1 * prepared 0 *]",
    );
}

#[test]
fn bad_input_is_refused_with_its_cause_and_creates_nothing() {
    check(
        &mut start().1,
        "MQ.SEND q x DELAY -1 => ERR DELAY must be a non-negative *
        MQ.SEND q x DELAY 9223372036854775807 => ERR * at most 100 years
        MQ.SEND q x DELAY => ERR * DELAY needs a value
        MQ.SEND q x ORDER a ORDER b => ERR * given twice
        MQ.SEND q x y => ERR * the options are DELAY, DEDUP, ORDER
        MQ.SEND a}b x => ERR *hash tag*
        MQ.RECEIVE q COUNT 1001 => ERR * 1 to 1000, not 1001
        MQ.RECEIVE q VISIBILITY 0 => ERR * at least 1 ms
        MQ.CONFIG q => ERR wrong number *
        MQ.ACK q 7 => ERR * a receipt has the form *
        SAGA.START s x STEP a STEP a => ERR * two steps are named *
        SAGA.START s x STEP a TCC => ERR * before its steps
        SAGA.START s x STEP a ATTEMPTS 0 => ERR * at least 1
        SAGA.COMPLETE s 1 1 => NOTFOUND *
        MQ.LIST => []
        SAGA.LIST => []",
    );
}

/// Claims a task, compares it with `expected`, and reports with a command and its last arguments.
#[track_caller]
fn work(client: &mut Client, expected: &str, command: &str, rest: &str) {
    let task = at(&client.cmd("SAGA.CLAIM s BLOCK 0"), 0).clone();
    assert_eq!(["step", "phase", "attempt", "results"].map(|name| field(&task, name)).join(" "), expected);
    let claim = format!("s {} {}", field(&task, "id"), field(&task, "token"));
    check(client, &format!("SAGA.EXTEND {claim} => OK\n{command} {claim} {rest} => OK\n{command} {claim} => STALE *"));
}

#[test]
fn a_failing_compensation_parks_its_run_until_an_operator_decides() {
    let (server, client) = &mut start();
    check(
        client,
        "SAGA.START s in ID 7 BACKOFF 1 PARKAFTER 2 STEP a STEP b STEP c => 7\nSAGA.START s other ID 7 STEP z => 7",
    );
    let mut waiter = server.client();
    waiter.send(&["SAGA.STATUS", "s", "7", "BLOCK", "0"]).unwrap();
    work(client, "a action 1 []", "SAGA.COMPLETE", "done");
    work(client, "b action 1 [a done]", "SAGA.FAIL", "PERMANENT REASON declined");
    work(client, "b compensate 1 [a done]", "SAGA.FAIL", "");
    work(client, "b compensate 2 [a done]", "SAGA.FAIL", "REASON down");
    assert_eq!(field(&waiter.reply().unwrap(), "state"), "parked");
    check(
        client,
        "SAGA.CLAIM s => []
        SAGA.RUNS s PARKED => [[id 7 state parked step b phase compensate * cause declined last-error down input in *]]
        SAGA.DELETE s => WRONGSTATE *
        SAGA.RESUME s 7 => OK
        SAGA.RESUME s 7 SKIP => WRONGSTATE *",
    );
    work(client, "b compensate 1 [a done]", "SAGA.FAIL", "PERMANENT");
    client.ok("SAGA.RESUME s 7 SKIP");
    work(client, "a compensate 1 [a done]", "SAGA.COMPLETE", "");
    check(
        client,
        "SAGA.STATUS s 7 => [id 7 state compensated *]
        SAGA.INFO s => [active 0 * started 1 completed 0 compensated 1 failed-attempts 4]
        SAGA.DELETE s => 1
        SAGA.STATUS s 7 BLOCK 0 => nil",
    );
}

#[test]
fn a_tcc_run_can_be_aborted_only_before_it_confirms() {
    let (_server, client) = &mut start();
    for (abort, phase) in [("WRONGSTATE *", "confirm"), ("OK", "compensate")] {
        let id =
            client.text(if abort == "OK" { "SAGA.START s x TCC STEP a STEP b" } else { "SAGA.START s x TCC STEP a" });
        work(client, "a action 1 []", "SAGA.COMPLETE", "held");
        check(client, &format!("SAGA.ABORT s {id} => {abort}"));
        work(client, &format!("a {phase} 1 [a held]"), "SAGA.COMPLETE", "");
    }
    check(client, "SAGA.INFO s => [active 0 * completed 1 compensated 1 *]");
}

#[test]
fn every_kind_of_delete_refuses_a_refill_that_began_before() {
    let (server, client) = &mut start();
    let in_transaction = format!("TX.DEL {} k", client.text("TX.BEGIN"));
    let in_script = "EVAL return(redis.call('del','k')) 0";
    for delete in [
        "DEL k",
        "UNLINK k j",
        "GETDEL k",
        "EXPIRE k 0",
        "GETEX k PXAT 1",
        "SUNIONSTORE k {k}none",
        "BITOP NOT k {k}none",
        "SUNIONSTORE k a b c d",
        "BITOP OR k a b c d",
        "ZUNIONSTORE k 4 a b c d",
        "SORT a STORE k",
        "FLUSHDB",
        "SWAPDB 0 1",
        "CACHE.INVALIDATE k",
        in_script,
        &in_transaction,
    ] {
        if delete.starts_with("SWAPDB") && server.is_grown() {
            check(client, "SWAPDB 0 1 => ERR this request is not supported *");
            continue;
        }
        let token = show(at(&client.cmd("CACHE.GET k"), 2));
        check(client, &format!("CACHE.GET k BLOCK 1 => [busy nil nil]\n{delete} => *\nCACHE.FILL k {token} old => 0"));
    }
    let token = show(at(&client.cmd("CACHE.GET k"), 2));
    check(
        client,
        &format!(
            "CACHE.FILL k {token} new PX 900000 => 1
        CACHE.GET k STALE 60000 => [hit new nil]
        CACHE.INVALIDATE k STALE 60000 => 1
        CACHE.GET k STALE 60000 => [load new *]
        CACHE.GET k STALE 60000 => [stale new nil]
        CACHE.ABANDON k {token} => 0
        LPUSH list a => 1
        CACHE.GET list => WRONGTYPE *"
        ),
    );
}

/// `CORERING_TEST_CLIENTS` sets their number, which needs as many file descriptors.
#[test]
fn many_clients_that_miss_one_key_cause_one_load() {
    let count = std::env::var("CORERING_TEST_CLIENTS").map_or(300, |count| count.parse().unwrap());
    let server = Server::start(&["--maxclients", &(count + 10_usize).to_string()]);
    let mut clients: Vec<_> = (0..count).map(|_| server.client()).collect();
    let get = ["CACHE.GET", "k", "BLOCK", "0", "LEASE", "600000"];
    let token = show(at(&clients[0].call(&get), 2));
    clients[1..].iter_mut().for_each(|client| client.send(&get).unwrap());
    await_blocked(&mut clients[0], count - 1);
    check(&mut clients[0], &format!("CACHE.FILL k {token} value => 1"));
    clients[1..].iter_mut().for_each(|client| assert_eq!(show(&client.reply().unwrap()), "[hit value nil]"));
}

#[test]
fn a_waiter_that_disconnects_or_loses_its_permission_receives_nothing() {
    let (server, client) = &mut start();
    client.ok("ACL SETUSER worker on nopass +@queue ~q");
    let [mut gone, mut revoked] = [server.client(), server.client()];
    revoked.ok("AUTH worker x");
    for waiter in [&mut gone, &mut revoked] {
        waiter.send(&["MQ.RECEIVE", "q", "BLOCK", "0"]).unwrap();
    }
    await_blocked(client, 2);
    drop(gone);
    client.ok("ACL SETUSER worker resetkeys");
    assert!(show(&revoked.reply().unwrap()).starts_with("NOPERM"));
    await_blocked(client, 0);
    check(client, "MQ.SEND q job => 1\nMQ.RECEIVE q => [[1-* job 1 1 *]]");
}
