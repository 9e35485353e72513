//! Crash recovery: the server is killed with SIGKILL at random moments, repeatedly, and every
//! acknowledged write must be there after the restart.
//!
//! This holds at every durability level: a process crash loses no acknowledged write, and only a
//! machine crash may. `CORERING_TEST_CRASH_ROUNDS` sets the number of crashes (default 6 per
//! level).

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corering_resp::Value;

use crate::common::client::encode;
use crate::common::{Client, KillOnDrop, Server};

const WRITERS: usize = 6;
/// Number of steps that a writer sends before it reads the replies.
const PIPELINE: u64 = 8;
/// A key is deleted this many steps after it was written.
const DELETE_LAG: u64 = 40;

/// A writer's progress: every step up to `acked` was acknowledged, and no step above `sent` was
/// sent.
#[derive(Clone, Copy, Default, Debug)]
struct Progress {
    acked: u64,
    sent: u64,
}

struct Random(u64);

impl Random {
    fn below(&mut self, n: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        (self.0 >> 33) % n
    }
}

/// Returns a value that repeats its writer and step throughout. Lengths vary.
fn value(writer: usize, step: u64) -> String {
    let len = [5, 100, 1000, 20, 5000][(step % 5) as usize];
    format!("{writer}:{step};").repeat(1 + len / 8)
}

/// Encodes the requests of one step. Each gets one reply.
fn step_requests(writer: usize, step: u64) -> Vec<u8> {
    let mut bytes = encode(&["SET", &format!("w{writer}:{step}"), &value(writer, step)]);
    bytes.extend(encode(&["SET", &format!("latest{writer}"), &step.to_string()]));
    bytes.extend(encode(&["INCR", &format!("count{writer}")]));
    // Two keys of one shard, written atomically.
    let (a, b) = (format!("{{pair{writer}}}a"), format!("{{pair{writer}}}b"));
    bytes.extend(encode(&["MSET", &a, &step.to_string(), &b, &step.to_string()]));
    let old = step.saturating_sub(DELETE_LAG);
    bytes.extend(encode(&["DEL", &format!("w{writer}:{old}")]));
    // Keys on any shards: written by one command, and by a transaction.
    let [wide, exec] = [MSET_PREFIX, EXEC_PREFIX]
        .map(|prefix| (0..3).map(move |n| cross_shard_key(prefix, writer, n)).collect::<Vec<_>>());
    let now = step.to_string();
    bytes.extend(encode(&["MSET", &wide[0], &now, &wide[1], &now, &wide[2], &now]));
    bytes.extend(encode(&["MULTI"]));
    exec.iter().for_each(|key| bytes.extend(encode(&["SET", key, &now])));
    bytes.extend(encode(&["EXEC"]));
    bytes
}

const REPLIES_PER_STEP: u64 = 11;

/// Prefixes of the keys that are written atomically across shards, by MSET and by EXEC.
const MSET_PREFIX: &str = "wide";
const EXEC_PREFIX: &str = "exec";

fn cross_shard_key(prefix: &str, writer: usize, n: usize) -> String {
    format!("{prefix}{writer}:{n}")
}

/// Writes until the connection fails.
fn write(port: u16, writer: usize, mut progress: Progress, stop: &AtomicBool) -> Progress {
    let Ok(mut client) = Client::try_connect(port) else { return progress };
    while !stop.load(Ordering::Relaxed) {
        let mut bytes = Vec::new();
        for step in progress.acked + 1..=progress.acked + PIPELINE {
            bytes.extend(step_requests(writer, step));
        }
        progress.sent = progress.acked + PIPELINE;
        if client.send_raw(&bytes).is_err() {
            return progress;
        }
        for _ in 0..PIPELINE {
            for _ in 0..REPLIES_PER_STEP {
                match client.reply() {
                    Ok(Value::Error(text)) => panic!("writer {writer}: {}", text.escape_ascii()),
                    Ok(_) => {}
                    Err(_) => return progress,
                }
            }
            progress.acked += 1;
        }
    }
    progress
}

/// Checks the stored data against the writer's progress, then resets it to the last acknowledged
/// step.
fn verify(client: &mut Client, writer: usize, progress: Progress, context: &str) -> Progress {
    let number = |client: &mut Client, key: String| match client.call(&["GET", &key]) {
        Value::Bulk(bytes) => String::from_utf8(bytes).unwrap().parse::<u64>().unwrap(),
        Value::Null => 0,
        other => panic!("{context}: {key} is {other:?}"),
    };
    let Progress { acked, sent } = progress;
    let latest = number(client, format!("latest{writer}"));
    assert!((acked..=sent).contains(&latest), "{context}: writer {writer} has {progress:?}, stored is {latest}");
    let count = number(client, format!("count{writer}"));
    assert!((acked..=sent).contains(&count), "{context}: writer {writer} counted {progress:?}, stored is {count}");
    let (a, b) = (number(client, format!("{{pair{writer}}}a")), number(client, format!("{{pair{writer}}}b")));
    assert_eq!(a, b, "{context}: a batch of writer {writer} is only partly applied");
    assert!((acked..=sent).contains(&a), "{context}: writer {writer} has {progress:?}, the pair is at {a}");
    for prefix in [MSET_PREFIX, EXEC_PREFIX] {
        let values = [0, 1, 2].map(|n| number(client, cross_shard_key(prefix, writer, n)));
        assert!(
            values.iter().all(|n| *n == values[0]),
            "{context}: {prefix} of writer {writer} is only partly applied: {values:?}"
        );
        assert!(
            (acked..=sent).contains(&values[0]),
            "{context}: writer {writer} has {progress:?}, {prefix} is at {values:?}"
        );
    }
    for step in acked.saturating_sub(2 * DELETE_LAG).max(1)..=sent {
        let stored = client.call(&["GET", &format!("w{writer}:{step}")]);
        let expected = Value::Bulk(value(writer, step).into_bytes());
        // The key's write, and the later step's delete of it, are each acknowledged, only sent, or
        // not sent.
        let written = step <= acked;
        let deleted = step + DELETE_LAG <= acked;
        let may_be_deleted = step + DELETE_LAG <= sent;
        match stored {
            Value::Null => {
                assert!(!written || may_be_deleted, "{context}: w{writer}:{step} is lost; known {progress:?}")
            }
            found => {
                assert_eq!(found, expected, "{context}: w{writer}:{step}");
                assert!(!deleted, "{context}: w{writer}:{step} is back after its deletion; known {progress:?}");
            }
        }
    }
    // Undo the steps that were sent but not acknowledged, whatever their outcome. The writer
    // repeats them.
    client.call(&["SET", &format!("latest{writer}"), &acked.to_string()]);
    client.call(&["SET", &format!("count{writer}"), &acked.to_string()]);
    let (a, b) = (format!("{{pair{writer}}}a"), format!("{{pair{writer}}}b"));
    client.call(&["MSET", &a, &acked.to_string(), &b, &acked.to_string()]);
    for prefix in [MSET_PREFIX, EXEC_PREFIX] {
        let (now, keys) = (acked.to_string(), [0, 1, 2].map(|n| cross_shard_key(prefix, writer, n)));
        client.call(&["MSET", &keys[0], &now, &keys[1], &now, &keys[2], &now]);
    }
    for step in acked + 1..=sent {
        client.call(&["DEL", &format!("w{writer}:{step}")]);
        // An in-flight delete may have removed an older key.
        if let Some(old @ 1..) = step.checked_sub(DELETE_LAG) {
            client.call(&["SET", &format!("w{writer}:{old}"), &value(writer, old)]);
        }
    }
    Progress { acked, sent: acked }
}

/// Starts a server and kills it during startup.
fn crash_during_startup(dir: &Path, flags: &[&str], after: Duration) {
    let child = Command::new(env!("CARGO_BIN_EXE_corering"))
        .args(["serve", "--port", "0", "--dir", dir.to_str().unwrap()])
        .args(flags)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut child = KillOnDrop(child);
    std::thread::sleep(after);
    child.0.kill().unwrap();
    child.0.wait().unwrap();
}

fn run(flags: &[&str], seed: u64) {
    let rounds = std::env::var("CORERING_TEST_CRASH_ROUNDS").ok().and_then(|n| n.parse().ok()).unwrap_or(6);
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("data");
    let mut random = Random(seed);
    let mut progress = [Progress::default(); WRITERS];
    let (mut total, mut round) = (0, 0);
    // On a slow machine the server may be killed before it acknowledges anything.
    while round < rounds || total == 0 && round < 50 {
        let context = format!("{flags:?}, seed {seed}, round {round}");
        let mut server = Server::start_in(&dir, flags);
        let mut client = server.client();
        for (writer, progress) in progress.iter_mut().enumerate() {
            *progress = verify(&mut client, writer, *progress, &context);
        }
        let stop = AtomicBool::new(false);
        let port = server.port;
        let uptime = Duration::from_millis(20 + random.below(300));
        std::thread::scope(|scope| {
            let writers: Vec<_> = progress
                .iter()
                .enumerate()
                .map(|(writer, progress)| {
                    let (progress, stop) = (*progress, &stop);
                    scope.spawn(move || write(port, writer, progress, stop))
                })
                .collect();
            std::thread::sleep(uptime);
            server.kill();
            stop.store(true, Ordering::Relaxed);
            for (progress, writer) in progress.iter_mut().zip(writers) {
                *progress = writer.join().unwrap();
            }
        });
        total = progress.iter().map(|progress| progress.acked).sum();
        if random.below(3) == 0 {
            crash_during_startup(&dir, flags, Duration::from_millis(random.below(60)));
        }
        round += 1;
    }
    let server = Server::start_in(&dir, flags);
    let mut client = server.client();
    for (writer, progress) in progress.into_iter().enumerate() {
        verify(&mut client, writer, progress, &format!("{flags:?}, seed {seed}, at the end"));
    }
    println!(
        "{flags:?}: {total} steps of {REPLIES_PER_STEP} writes were acknowledged across {round} crashes; none is lost"
    );
    assert!(total > 0, "nothing was written");
}

#[test]
fn no_acknowledged_write_is_lost_at_sync() {
    run(&["--durability", "sync", "--shards", "2"], 1);
}

#[test]
fn no_acknowledged_write_is_lost_at_interval() {
    run(&["--durability", "interval:50", "--shards", "2"], 2);
}

#[test]
fn no_acknowledged_write_is_lost_at_none() {
    run(&["--durability", "none", "--shards", "2"], 3);
}

#[test]
fn no_acknowledged_write_is_lost_during_memtable_flushes() {
    // Small memtables and segments, so that each round uses many of both.
    run(&["--durability", "none", "--shards", "2", "--memtable-bytes", "256kb", "--segment-bytes", "256kb"], 4);
}

#[test]
fn the_checker_detects_a_lost_write_a_partial_batch_and_a_resurrected_key() {
    let server = Server::start(&["--durability", "none"]);
    let mut client = server.client();
    let steps = 3 * DELETE_LAG;
    for step in 1..=steps {
        client.send_raw(&step_requests(0, step)).unwrap();
        for _ in 0..REPLIES_PER_STEP {
            client.reply().unwrap();
        }
    }
    let progress = Progress { acked: steps, sent: steps };
    let latest = steps.to_string();
    let before_latest = (steps - 1).to_string();
    let lost = format!("w0:{}", steps - 3);
    let back = format!("w0:{}", steps - DELETE_LAG - 3);
    let (wide, exec) = (cross_shard_key(MSET_PREFIX, 0, 1), cross_shard_key(EXEC_PREFIX, 0, 2));
    let corruptions: [(&[&str], &[&str]); 6] = [
        (&["SET", &wide, &before_latest], &["SET", &wide, &latest]),
        (&["SET", &exec, &before_latest], &["SET", &exec, &latest]),
        (&["DEL", &lost], &["SET", &lost, &value(0, steps - 3)]),
        (&["SET", "{pair0}a", &before_latest], &["SET", "{pair0}a", &latest]),
        (&["SET", &back, &value(0, steps - DELETE_LAG - 3)], &["DEL", &back]),
        (&["SET", "latest0", &before_latest], &["SET", "latest0", &latest]),
    ];
    verify(&mut client, 0, progress, "intact");
    for (corrupt, repair) in corruptions {
        client.call(corrupt);
        let port = server.port;
        let seen = std::thread::spawn(move || verify(&mut Client::connect(port), 0, progress, "corrupted")).join();
        assert!(seen.is_err(), "{corrupt:?} was not detected");
        client.call(repair);
    }
    verify(&mut client, 0, progress, "repaired");
}
