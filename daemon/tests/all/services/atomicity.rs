//! Queue and saga commands in `EXEC`, scripts and interactive transactions.

use super::{check, receive, show, start};
use crate::common::{Client, until};

/// The ways to run commands atomically. Each returns the last reply.
const WAYS: [fn(&mut Client, &[&str]) -> String; 3] = [exec, exec_with_script, script];

fn exec(client: &mut Client, commands: &[&str]) -> String {
    client.ok("MULTI");
    commands.iter().for_each(|command| assert_eq!(client.text(command), "QUEUED"));
    show(&client.cmd("EXEC"))
}

fn exec_with_script(client: &mut Client, commands: &[&str]) -> String {
    exec(client, &[commands, &["EVAL return(1) 0"]].concat())
}

fn script(client: &mut Client, commands: &[&str]) -> String {
    let calls: Vec<_> =
        commands.iter().map(|command| format!("redis.call('{}')", command.replace(' ', "','"))).collect();
    show(&client.call(&["EVAL", &format!("return {{{}}}", calls.join(",")), "0"]))
}

#[test]
fn an_acknowledgement_and_its_effects_commit_together_or_not_at_all() {
    let (_server, client) = &mut start();
    client.ok("SET text abc");
    for (done, run) in (1..).zip(WAYS) {
        client.integer("MQ.SEND in job");
        let ack = &format!("MQ.ACK in {}", receive(client, "in"));
        for (last, error) in [("INCR text", "ERR value"), ("MQ.SEND out x y", "ERR syntax"), (ack, "STALE")] {
            let reply = run(client, &["INCR count", "MQ.SEND out x", ack, last]);
            assert!(reply.starts_with(error), "{reply}");
        }
        assert!(run(client, &["INCR count", "INCR text", ack]).starts_with("ERR value"));
        assert!(run(client, &["INCR count", "MQ.SEND out x", ack]).starts_with(&format!("[{done} {done} OK")));
        assert!(run(client, &["INCR count", ack]).starts_with("STALE"));
        check(client, &format!("GET count => {done}\nMQ.INFO out => [depth {done} *]\nMQ.INFO in => [depth 0 *]"));
        assert!(run(client, &["MQ.RECEIVE in BLOCK 0"]).starts_with("[[]"));
    }
}

#[test]
fn a_failed_script_counts_the_attempt_of_what_it_received_and_writes_nothing_else() {
    let (_server, client) = &mut start();
    let in_exec = |client: &mut Client, source: &str| {
        client.ok("MULTI");
        client.call(&["EVAL", source, "0"]);
        show(&client.cmd("EXEC"))
    };
    let alone = |client: &mut Client, source: &str| show(&client.call(&["EVAL", source, "0"]));
    for (way, (run, protocol)) in
        [(alone as fn(&mut Client, &str) -> String, 2), (alone, 3), (in_exec, 2)].into_iter().enumerate()
    {
        check(client, &format!("MQ.CONFIG q{way} ATTEMPTS 1 VISIBILITY 50 => *\nMQ.MSEND q{way} oops 5 => *"));
        let consume = format!(
            "redis.setresp({protocol}) redis.call('INCR', 'runs{way}') local m = redis.call('MQ.RECEIVE', 'q{way}')[1] \
             redis.call('INCRBY', 'paid{way}', m[2]) return redis.call('MQ.ACK', 'q{way}', m[1])"
        );
        assert!(run(client, &consume).starts_with("ERR value"));
        assert!(run(client, &consume).contains("OK"));
        check(client, &format!("MGET runs{way} paid{way} => [1 5]"));
        until("a receive makes it a dead letter", || {
            check(client, &format!("MQ.RECEIVE q{way} => []"));
            show(&client.cmd(&format!("MQ.INFO q{way}"))).contains(" dead 1")
        });

        check(client, &format!("SAGA.START s{way} input ID run STEP one => *"));
        let claim = format!("redis.setresp({protocol}) redis.call('SAGA.CLAIM', 's{way}') error('failed')");
        assert!(run(client, &claim).contains("failed"));
        check(client, &format!("SAGA.CLAIM s{way} => []"));
    }
    // The second message of an ordering key is available only within the script, so the first counts.
    check(client, "MQ.SEND ordered a ORDER k => *\nMQ.SEND ordered b ORDER k => *");
    let source = "redis.call('MQ.ACK', 'ordered', redis.call('MQ.RECEIVE', 'ordered')[1][1]) \
                  redis.call('MQ.RECEIVE', 'ordered') error('failed')";
    assert!(alone(client, source).contains("failed"));
    check(client, "MQ.RECEIVE ordered => []");
    // The script's own message was never sent.
    let source = "redis.call('MQ.SEND', 'own', 'x') redis.call('MQ.RECEIVE', 'own') error('failed')";
    assert!(alone(client, source).contains("failed"));
    check(client, "MQ.RECEIVE own => []");
}

#[test]
fn a_barrier_skips_the_rest_of_its_exec() {
    let (_server, client) = &mut start();
    for (way, run) in WAYS[..2].iter().enumerate() {
        for (id, phase, passes) in [
            ("a", "TRY", true),
            ("a", "TRY", false),
            ("a", "CANCEL", true),
            ("b", "COMPENSATE", false),
            ("b", "ACTION", false),
        ] {
            let reply = run(client, &[&format!("SAGA.BARRIER {id}{way} {phase}"), "SET work done", "PUBLISH c m"]);
            assert!(reply.starts_with(if passes { "[1 OK 0" } else { "[0 nil nil" }), "{reply}");
            assert_eq!(client.integer("DEL work"), i64::from(passes));
        }
        assert!(run(client, &["SAGA.BARRIER c CONFIRM", "SET work done"]).starts_with("WRONGSTATE"));
        assert!(run(client, &["SAGA.BARRIER c TYPO", "SET work done"]).starts_with("ERR"));
        assert_eq!(client.integer("DEL work"), 0);
    }
}

#[test]
fn barriers_can_be_listed_and_forgotten() {
    let (_server, client) = &mut start();
    ["d", "b", "a", "c"].iter().for_each(|id| assert_eq!(client.integer(&format!("SAGA.BARRIER {id} ACTION")), 1));
    check(
        client,
        "SAGA.BARRIERS => [a b c d]
        SAGA.BARRIERS AFTER a COUNT 2 => [b c]
        SAGA.BARRIERS COUNT 0 => ERR *
        SAGA.FORGET b => 1
        SAGA.FORGET b => 0
        SAGA.BARRIERS => [a c d]
        SAGA.BARRIER a ACTION => 0
        SAGA.BARRIER b ACTION => 1",
    );
}

#[test]
fn an_interactive_transaction_runs_its_calls_at_the_commit() {
    let (_server, client) = &mut start();
    client.integer("MQ.SEND in job");
    let receipt = receive(client, "in");
    for (passes, commit) in [(1, "1*"), (0, "STALE *")] {
        let id = client.text("TX.BEGIN");
        check(
            client,
            &format!(
                "TX.CALL {id} SAGA.BARRIER b ACTION => {passes}
            TX.SET {id} passed {passes} => OK
            TX.CALL {id} MQ.SEND out x => OK
            TX.CALL {id} MQ.ACK in {receipt} => OK
            TX.SAVEPOINT {id} => 1
            TX.CALL {id} MQ.SEND out undone => OK
            TX.ROLLBACKTO {id} 1 => OK
            TX.CALL {id} MQ.RECEIVE in => ERR TX.CALL takes *
            TX.CALL {id} SET a b => ERR TX.CALL takes *
            TX.COMMIT {id} => {commit}
            GET passed => 1
            MQ.INFO out => [depth 1 *]"
            ),
        );
    }
}

#[test]
fn concurrent_scripts_on_one_queue_lose_no_message() {
    const MOVE: &str = "redis.call('mq.send', 'in', 'x') \
        for n = 1, 20000 do end \
        local message = redis.call('mq.receive', 'in')[1] \
        redis.call('mq.ack', 'in', message[1]) \
        return redis.call('sadd', 'seen', message[3])";
    let (server, client) = &mut start();
    std::thread::scope(|scope| {
        for mut client in [(); 4].map(|()| server.client()) {
            scope.spawn(move || {
                for _ in 0..100 {
                    assert_eq!(show(&client.call(&["EVAL", MOVE, "0"])), "1");
                    client.integer("MQ.SEND in x");
                    receive(&mut client, "in VISIBILITY 600000");
                }
            });
        }
    });
    check(client, "MQ.INFO in => [depth 400 ready 0 in-flight 400 * sent 800 delivered 800 acknowledged 400 *]");
}
