//! Commands reply the same whether their keys are in memory or must first be read from the disk.

use std::path::Path;

use corering_resp::Value;

use crate::common::{Client, Server};

const FLAGS: [&str; 4] = ["--shards", "2", "--compression", "none"];
const KEYS: usize = 60;

fn fill(client: &mut Client) {
    for key in 0..KEYS {
        let len = [100, 3_000, 20_000, 300_000][key % 4];
        assert_eq!(
            client.call(&["SET", &format!("s{key}"), &format!("{key:04}").repeat(len / 4)]),
            client.cmd("SELECT 0")
        );
        let entries = (0..400).map(|entry| format!(" {entry} {entry:0100}")).collect::<String>();
        for command in ["HSET h", "ZADD z", "RPUSH l"].iter().filter(|_| key < 4) {
            client.integer(&format!("{command}{key}{entries}"));
        }
    }
    client.ok("SET counter 41");
    client.ok("SAVE");
}

/// Drops the tables of a stopped server from the page cache.
fn evict(dir: &Path) {
    for name in corering_proof::files::names(dir).iter().filter(|name| name.extension().is_some_and(|it| it == "table"))
    {
        let file = std::fs::File::open(dir.join(name)).unwrap();
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
    }
}

/// Sends all commands as one pipeline. Each is the first to use its keys.
fn replies(client: &mut Client) -> Vec<Value> {
    let commands = [
        "GET s0",
        "GET s5",
        "GET s10",
        "GET s15",
        "GET absent",
        "STRLEN s18",
        "GETRANGE s23 1000 1010",
        "TTL s26",
        "MGET s29 s30 absent s31 s32",
        "EXISTS s34 s35",
        "TYPE s38",
        "HGET h0 399",
        "HGETALL h1",
        "ZRANGE z0 100 300",
        "LINDEX l0 700",
        "LRANGE l1 0 -1",
        "INCR counter",
        "GET counter",
        "APPEND s42 x",
        "STRLEN s42",
        "DEL s46",
        "GET s46",
        "RENAME s50 renamed",
        "GET renamed",
        "HSET h2 7 x",
        "HGET h2 7",
        "LPOP l2",
        "SET s54 x GET",
        "MULTI",
        "GETDEL s58",
        "ZSCORE z1 absent",
        "EXEC",
        "EVAL return(redis.call('GET',KEYS[1])) 1 s2",
        "KEYS s1?",
        "SCAN 0 COUNT 1000",
    ];
    for command in commands {
        client.send(&Vec::from_iter(command.split(' '))).unwrap();
    }
    commands.iter().map(|_| client.reply().unwrap()).collect()
}

#[test]
fn cold_keys_give_the_replies_of_keys_in_memory() {
    let dirs = [(); 2].map(|()| tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap());
    let [warm, mut cold] = [0, 1].map(|at| Server::start_in(dirs[at].path(), &FLAGS));
    [&warm, &cold].iter().for_each(|server| fill(&mut server.client()));
    assert!(cold.stop().success());
    evict(dirs[1].path());
    let cold = Server::start_in(dirs[1].path(), &FLAGS);
    let (expected, found) = (replies(&mut warm.client()), replies(&mut cold.client()));
    assert!(!expected.iter().any(|reply| matches!(reply, Value::Error(_))));
    assert_eq!(expected.iter().zip(&found).position(|(expected, found)| expected != found), None);
    let counts = |server: &Server| {
        let info = server.client().text("INFO everything");
        let lines = info.lines().filter(|line| line.starts_with("keyspace_") || line.starts_with("cmdstat_get:"));
        Vec::from_iter(lines.map(|line| line.split(',').next().unwrap().to_string()))
    };
    assert_eq!(counts(&cold), counts(&warm), "a suspended command counts once");
}
