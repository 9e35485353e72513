//! Messages and sagas on real servers that are killed again and again. `CORERING_TEST_MESSAGES`
//! sets the number of messages; there is one run for every ten.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicUsize};
use std::time::{Duration, Instant};

use corering_resp::Value;

use super::{at, field, show};
use crate::common::client::encode;
use crate::common::cluster::Cluster;
use crate::common::{Client, Server, SetOnDrop};

const BATCH: usize = 50;
const STEPS: [&str; 2] = ["reserve", "charge"];

#[derive(Default)]
struct Test {
    port: AtomicU16,
    is_over: AtomicBool,
    /// Messages whose send was acknowledged.
    sent: AtomicUsize,
    /// Messages that consumers have processed, including repeats.
    received: AtomicUsize,
}

struct Connection<'a>(&'a Test, Option<Client>);

impl Connection<'_> {
    /// Repeats a pipeline until it has all replies. Returns none once the test is over.
    fn run(&mut self, commands: &[String]) -> Vec<Value> {
        let bytes: Vec<u8> = commands.iter().flat_map(|line| encode(&line.split(' ').collect::<Vec<_>>())).collect();
        let began = Instant::now();
        while !self.0.is_over.load(SeqCst) {
            let client = self.1.take().map_or_else(|| Client::try_connect(self.0.port.load(SeqCst)), Ok);
            let replies = client.and_then(|mut client| {
                client.send_raw(&bytes)?;
                Ok((commands.iter().map(|_| client.reply()).collect::<Result<Vec<_>, _>>()?, client))
            });
            match replies {
                Ok((replies, client))
                    if replies.iter().all(|reply| !reply.is_error() || show(reply).starts_with("STALE")) =>
                {
                    self.1 = Some(client);
                    return replies;
                }
                failed => assert!(
                    began.elapsed().as_secs() < 60,
                    "{:?}",
                    failed.map(|(replies, _)| show(&Value::Array(replies)))
                ),
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        Vec::new()
    }

    fn one(&mut self, command: &str) -> Option<Value> {
        self.run(&[command.to_owned()]).pop()
    }

    fn produce(&mut self, messages: usize) {
        self.one("MQ.CONFIG q ATTEMPTS 0 VISIBILITY 1000 DEDUPWINDOW 86400000");
        let steps = STEPS.map(|step| format!("STEP {step} STEPTIMEOUT 1000")).join(" ");
        for first in (0..messages).step_by(BATCH) {
            let sends = (first..first + BATCH).map(|n| format!("MQ.SEND q {n} DEDUP {n}"));
            let starts = (first / 10..(first + BATCH) / 10)
                .map(|n| format!("SAGA.START s x ID {n} BACKOFF 0 PARKAFTER 999 {steps}"));
            self.run(&sends.chain(starts).collect::<Vec<_>>());
            self.0.sent.fetch_add(BATCH, SeqCst);
        }
    }

    fn consume(&mut self) {
        while let Some(Value::Array(messages)) = self.one("MQ.RECEIVE q COUNT 20 BLOCK 100") {
            let effects = messages.iter().flat_map(|message| {
                [format!("INCR effect:{}", show(at(message, 1))), format!("MQ.ACK q {}", show(at(message, 0)))]
            });
            self.run(&["MULTI".to_owned()].into_iter().chain(effects).chain(["EXEC".to_owned()]).collect::<Vec<_>>());
            self.0.received.fetch_add(messages.len(), SeqCst);
        }
    }

    /// The participant's work and the report are separate commits. Every third run fails.
    fn work(&mut self) {
        while let Some(Value::Array(tasks)) = self.one("SAGA.CLAIM s COUNT 5 BLOCK 100") {
            let commands = tasks.iter().flat_map(|task| {
                let [id, token, step, phase, barrier] =
                    ["id", "token", "step", "phase", "barrier-id"].map(|name| field(task, name));
                let report = match (id.parse::<u64>().unwrap() % 3, step.as_str(), phase.as_str()) {
                    (0, "charge", "action") => format!("SAGA.FAIL s {id} {token} PERMANENT"),
                    _ => format!("SAGA.COMPLETE s {id} {token}"),
                };
                [
                    "MULTI".into(),
                    format!("SAGA.BARRIER {barrier} {phase}"),
                    format!("APPEND {step}:{id} {phase},"),
                    "EXEC".into(),
                    report,
                ]
            });
            self.run(&commands.collect::<Vec<_>>());
        }
    }

    fn verify(&mut self, messages: usize) {
        for first in (0..messages).step_by(BATCH) {
            let counts = self.run(&(first..first + BATCH).map(|n| format!("GET effect:{n}")).collect::<Vec<_>>());
            assert_eq!(counts.iter().map(show).collect::<Vec<_>>(), ["1"; BATCH], "the effects from {first} on");
        }
        for id in 0..messages / 10 {
            let replies =
                self.run(&[format!("SAGA.STATUS s {id}"), format!("GET reserve:{id}"), format!("GET charge:{id}")]);
            for log in &replies[1..] {
                let outcome = format!("{} {}", field(&replies[0], "state"), show(log));
                let allowed = ["completed action,", "compensated action,compensate,", "compensated nil"];
                assert!(allowed[usize::from(id % 3 == 0)..].contains(&outcome.as_str()), "run {id}: {outcome}");
            }
        }
    }
}

/// `kill` ends the server, and returns the port of the next one.
fn run(port: u16, mut kill: impl FnMut() -> u16) {
    let messages = std::env::var("CORERING_TEST_MESSAGES").map_or(3000, |count| count.parse::<usize>().unwrap());
    let (test, kills) = (Test { port: port.into(), ..Test::default() }, 3 + messages / 50_000);
    std::thread::scope(|scope| {
        let (_over, connect) = (SetOnDrop(&test.is_over), || Connection(&test, None));
        scope.spawn(move || connect().produce(messages));
        // A long run has more clients, so that their commits share syncs.
        let mut workers: Vec<_> = (0..kills).map(|_| scope.spawn(move || connect().consume())).collect();
        workers.extend((0..4 + messages / 10_000).map(|_| scope.spawn(move || connect().work())));
        let wait_until = |is_reached: &mut dyn FnMut() -> bool| {
            let began = Instant::now();
            while !is_reached() {
                assert!(began.elapsed().as_secs() < 600 && !workers.iter().any(|worker| worker.is_finished()));
                std::thread::sleep(Duration::from_millis(5));
            }
        };
        for nth in 1..=kills {
            wait_until(&mut || test.received.load(SeqCst) >= nth * messages / (kills + 1));
            test.port.store(kill(), SeqCst);
        }
        let mut auditor = connect();
        wait_until(&mut || test.sent.load(SeqCst) >= messages);
        for (command, unfinished) in [("MQ.INFO q", "depth"), ("SAGA.INFO s", "active")] {
            wait_until(&mut || field(&auditor.one(command).unwrap(), unfinished) == "0");
            println!("after {kills} kills: {}", show(&auditor.one(command).unwrap()));
        }
        auditor.verify(messages);
    });
}

#[test]
fn kills_of_a_server_lose_and_repeat_no_effect() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::start_in(dir.path(), &[]);
    run(server.port, || {
        server.kill();
        server = Server::start_in(dir.path(), &[]);
        server.port
    });
}

#[test]
fn failovers_lose_and_repeat_no_effect() {
    let mut cluster = Cluster::new(&[]);
    run(cluster.port(cluster.leader()), || {
        let leader = cluster.leader();
        cluster.nodes[leader].take().unwrap().kill();
        cluster.start(leader, &[]);
        cluster.port(cluster.leader())
    });
}
