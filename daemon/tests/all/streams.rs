//! Streams: differential test against redis-server with thousands of generated commands, including
//! invalid ones. Replies and keyspace events must match.

use crate::common::redis::Redis;
use crate::common::{Client, Server, until};
use crate::compat::split;
use crate::newer_commands::{blocked_client, show};

/// Command templates. [`Random::expand`] replaces the placeholders, such as `K`, `ID` and `TRIM`.
const COMMANDS: &[&str] = &[
    "XADD K NEW f v",
    "XADD K NEW f v",
    "XADD K NEW f v g w",
    "XADD K TRIM ID f v",
    "XADD K ID FIELDS",
    "XTRIM K TRIM",
    "XTRIM K TRIM x",
    "XDEL K ID ID",
    "XSETID K ID",
    "XSETID K ID ENTRIESADDED N",
    "XSETID K ID MAXDELETEDID ID",
    "XRANGE K ID ID",
    "XREVRANGE K ID ID COUNT N",
    "XGROUP CREATE K G ID MKSTREAM",
    "XGROUP CREATE K G $ ENTRIESREAD N",
    "XGROUP CREATE K G 0 ENTRIESREAD",
    "XGROUP SETID K G ID",
    "XGROUP SETID K G ID ENTRIESREAD N",
    "XGROUP CREATECONSUMER K G C",
    "XGROUP DELCONSUMER K G C",
    "XREADGROUP GROUP G C COUNT N STREAMS s >",
    "XREADGROUP GROUP G C STREAMS s t > >",
    "XREADGROUP GROUP G C NOACK STREAMS K ID",
    "XREAD COUNT N STREAMS K s ID 0",
    "XREAD GROUP G C STREAMS s 0",
    "XACK K G ID ID",
    "XPENDING K G",
    "XPENDING K G ID ID N C more",
    "XCLAIM K G C IDLE ID ID",
    "XCLAIM K G C 0 ID CLAIM",
    "XAUTOCLAIM K G C IDLE ID",
    "XAUTOCLAIM K G C 0 0 COUNT N",
    "XAUTOCLAIM K G C 0 0 COUNT 2 JUSTID",
    "XINFO GROUPS K",
    "XLEN K",
    "XGROUP DESTROY K G",
    "DEL t",
];

struct Random {
    state: u64,
    /// The millisecond part of the last generated entry ID.
    clock: u64,
}

impl Random {
    fn below(&mut self, n: u64) -> u64 {
        self.state = self.state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        (self.state >> 33) % n
    }

    fn one_of(&mut self, words: &[&str]) -> String {
        words[self.below(words.len() as u64) as usize].to_owned()
    }

    fn entry_id(&mut self) -> String {
        let odd =
            ["-", "+", "x", "0", "0-0", "(5", "+5", "007-01", "5-", "$", ">", "1-*", "5-6-7", "18446744073709551616"];
        match self.below(4) {
            0 => self.one_of(&odd),
            1 => self.below(self.clock + 2).to_string(),
            _ => format!("{}-{}", self.below(self.clock + 2), self.below(3)),
        }
    }

    fn expand(&mut self, word: &str) -> String {
        match word {
            "K" => self.one_of(&["s", "s", "s", "s", "s", "t", "t", "text", "none"]),
            "G" => self.one_of(&["g", "g", "g", "h", "none"]),
            "C" => self.one_of(&["one", "two", "three", "four"]),
            "N" => self.one_of(&["0", "1", "2", "3", "7", "100000", "-1", "-2", "x", "8070450532247928833"]),
            // Avoid idle times that could have passed on only one of the servers.
            "IDLE" => self.one_of(&["0", "0", "-5", "100000", "x"]),
            "NEW" => {
                self.clock += self.below(2);
                format!("{}-*", self.clock)
            }
            "ID" => self.entry_id(),
            "FIELDS" => self.one_of(&["f", "f v f", "f v"]),
            "TRIM" => {
                let id = self.entry_id();
                let known =
                    ["MAXLEN 12", "MAXLEN = 20", "MAXLEN ~ 0 LIMIT 1", "MAXLEN ~ 3 LIMIT -1", "MAXLEN 3 LIMIT 2"];
                let wrong = ["LIMIT 4", "MAXLEN x", "MAXLEN -1", "MINID 0 MINID 0", "MAXLEN", "NOMKSTREAM"];
                [self.one_of(&known), self.one_of(&wrong), format!("MINID {id}")][self.below(3) as usize].clone()
            }
            "CLAIM" => {
                let id = self.entry_id();
                let known = ["FORCE", "JUSTID", "FORCE JUSTID", "RETRYCOUNT 7", "FORCE RETRYCOUNT 0"];
                let wrong = ["IDLE x", "TIME x", "RETRYCOUNT x", "IDLE", "ODD", "LASTID x"];
                [self.one_of(&known), self.one_of(&wrong), format!("LASTID {id}")][self.below(3) as usize].clone()
            }
            word => word.to_owned(),
        }
    }

    fn command(&mut self, templates: &[&str]) -> String {
        let template = self.one_of(templates);
        template.split(' ').map(|word| self.expand(word)).collect::<Vec<_>>().join(" ")
    }
}

/// Returns the events that a subscriber receives before the one for the key `end-of-test`.
fn events(subscriber: &mut Client) -> Vec<String> {
    let mut all = Vec::new();
    loop {
        let event = subscriber.raw_reply().unwrap().escape_ascii().to_string();
        if event.contains("end-of-test") {
            return all;
        }
        all.push(event);
    }
}

#[test]
fn generated_stream_commands_match_redis() {
    let Some(redis) = Redis::start(&[]) else { return };
    let ours = Server::start(&["--shards", "2", "--durability", "none"]);
    // Redis 7.2 and 7.4 changed when consumers are created, how a group's lag is counted, and what
    // `+` means to a reader.
    let is_recent = redis.since("7.4", "generated commands that read streams, claim entries or set ids");
    let is_compared = |template: &&str| {
        is_recent || !["XREAD", "CLAIM", "XINFO", "XSETID"].iter().any(|word| template.contains(word))
    };
    let templates: Vec<&str> = COMMANDS.iter().copied().filter(is_compared).collect();
    for seed in 0..4 {
        let mut clients = [redis.client(), ours.client()];
        let mut subscribers = [redis.client(), ours.client()];
        for (client, subscriber) in clients.iter_mut().zip(&mut subscribers) {
            client.ok("FLUSHALL");
            client.ok("SET text x");
            client.ok("CONFIG SET notify-keyspace-events Etgn");
            subscriber.cmd("PSUBSCRIBE __keyevent@0__:*");
        }
        let mut random = Random { state: seed, clock: 1 };
        for nth in 0..1500 {
            let command = random.command(&templates);
            let words: Vec<&str> = command.split(' ').collect();
            let [expected, got] = clients.each_mut().map(|client| client.call_raw(&words));
            let [expected, got] = [expected, got].map(|reply| reply.escape_ascii().to_string());
            // Idle times differ between the servers, so compare only the number of entries.
            let has_times = command.starts_with("XPENDING") && words.len() > 3 && expected.get(..2) == got.get(..2);
            assert!(expected == got || has_times, "seed {seed}, {nth}: {command}\n{expected}\n{got}");
        }
        clients.iter_mut().for_each(|client| drop(client.cmd("RPUSH end-of-test x")));
        let [mut expected, mut got] = subscribers.each_mut().map(events);
        if ours.is_grown() {
            // The streams are in different groups, whose events have no common order.
            for all in [&mut expected, &mut got] {
                all.sort_by_cached_key(|event| event.rsplit("\\r\\n").nth(1).map(str::to_owned));
            }
        }
        for (nth, (expected, got)) in expected.iter().zip(&got).enumerate() {
            assert_eq!(got, expected, "seed {seed}, event {nth}");
        }
        assert_eq!(expected.len(), got.len());
    }
}

#[test]
fn approximate_trimming_keeps_as_many_entries_as_redis() {
    let Some(redis) = Redis::start(&[]) else { return };
    let ours = Server::start(&["--durability", "none"]);
    let mut clients = [redis.client(), ours.client()];
    for (seed, (entries, bytes)) in [(100, 4096), (100, 4096), (7, 4096), (0, 600), (30, 0)].into_iter().enumerate() {
        let mut random = Random { state: seed as u64, clock: 1 };
        let settings = format!("CONFIG SET stream-node-max-entries {entries} stream-node-max-bytes {bytes}");
        let mut commands = vec!["FLUSHALL".to_owned(), settings];
        for _ in 0..700 {
            random.clock += [0, 1, 200, 70_000][random.below(4) as usize];
            let len = [1, 1, 20, 63, 64, 100, 130, 900][random.below(if seed == 0 { 3 } else { 8 }) as usize];
            let fields =
                random.one_of(&["a V", "a V", "b 1", "a 70000 b V", "c -5000000000"]).replace('V', &"v".repeat(len));
            let trim = random.one_of(&["", "", "", "MAXLEN ~ 120", "MAXLEN ~ 40 LIMIT 50"]);
            commands.extend([format!("XADD s {trim} {}-* {fields}", random.clock), "XLEN s".to_owned()]);
        }
        commands.extend([format!("XTRIM s MINID ~ {}", random.clock - 200_000), "XTRIM s MAXLEN ~ 0".to_owned()]);
        for (nth, command) in commands.iter().enumerate() {
            let [expected, got] = clients.each_mut().map(|client| client.call(&split(command)));
            assert_eq!(got, expected, "seed {seed}, {nth}: {command}");
        }
    }
}

/// Runs a command and returns the integer after `name` in its reply.
fn field(client: &mut Client, command: &str, name: &str) -> i64 {
    let reply = show(&client.cmd(command));
    let number = reply.split_once(&format!(" {name} :")).unwrap_or_else(|| panic!("no {name} in {reply}")).1;
    number.split([' ', ']']).next().unwrap().parse().unwrap()
}

#[test]
fn a_consumer_that_polls_is_inactive_but_not_idle() {
    let server = Server::start(&["--durability", "none"]);
    let mut client = server.client();
    let (poll, info) = ("XREADGROUP GROUP g w STREAMS s >", "XINFO CONSUMERS s g");
    client.ok("XGROUP CREATE s g 0 MKSTREAM");
    client.cmd(poll);
    assert_eq!(field(&mut client, info, "inactive"), -1);
    client.text("XADD s 1 f v");
    client.cmd(poll);
    client.integer("XACK s g 1");
    let full = "XINFO STREAM s FULL";
    let received_ms = field(&mut client, full, "active-time");
    assert_eq!(field(&mut client, full, "seen-time"), received_ms);
    for _ in 0..2 {
        let seen_ms = field(&mut client, full, "seen-time");
        until("it is idle", || field(&mut client, info, "idle") >= 100);
        assert_eq!(show(&client.cmd(poll)), "nil");
        assert!(field(&mut client, full, "seen-time") >= seen_ms + 100);
        assert_eq!(field(&mut client, full, "active-time"), received_ms);
    }
    assert!(field(&mut client, info, "inactive") >= 200);
}

#[test]
fn the_lag_of_a_group_returns_to_zero_after_a_trim_has_passed_it() {
    let server = Server::start(&["--durability", "none"]);
    let mut client = server.client();
    (1..=350).for_each(|id| drop(client.text(&format!("XADD s {id} f v"))));
    client.ok("XGROUP CREATE s g 0");
    client.cmd("XREADGROUP GROUP g w COUNT 10 STREAMS s >");
    client.text("XADD s MAXLEN ~ 100 400 f v");
    assert_eq!(field(&mut client, "XINFO GROUPS s", "lag"), 151);
    client.cmd("XREADGROUP GROUP g w STREAMS s >");
    assert_eq!(["entries-read", "lag"].map(|name| field(&mut client, "XINFO GROUPS s", name)), [351, 0]);
}

#[test]
fn watch_ignores_the_groups_of_a_stream_and_sees_all_other_changes() {
    let (ours, redis) = (Server::start(&["--shards", "2", "--durability", "none"]), Redis::start(&[]));
    let ignored = [
        "XREADGROUP GROUP g w STREAMS s >",
        "XREADGROUP GROUP g new STREAMS s 0",
        "XACK s g 1",
        "XAUTOCLAIM s g other 0 0",
        "XGROUP CREATE s h 0",
        "XGROUP DESTROY s g",
        "XTRIM s MAXLEN ~ 1",
        "LTRIM none 0 -1",
    ];
    let seen = [
        "XADD s MAXLEN 2 3 f v",
        "XDEL s 2",
        "XTRIM s MAXLEN 1",
        "EXPIRE s 500",
        "DEL s",
        "DEL s | XADD s 1 f other | XADD s 2 f v",
        "COPY twin s REPLACE",
        "RENAME twin s",
        "LTRIM l 0 -1",
    ];
    let before = "FLUSHALL | RPUSH l a | XADD s 1 f v | XGROUP CREATE s g 0 | XREADGROUP GROUP g w STREAMS s > | COPY s twin \
                  | XADD s 2 f v | XADD twin 2 f other | XREADGROUP GROUP g w STREAMS twin >";
    for port in redis.iter().map(|redis| redis.port).chain([ours.port]) {
        let (mut watcher, mut other) = (Client::connect(port), Client::connect(port));
        let mut run = |commands: &str| commands.split('|').for_each(|one| assert!(!other.call(&split(one)).is_error()));
        for change in ignored.iter().chain(&seen) {
            for queued in ["XLEN s", "EVAL return(2) 0"] {
                run(before);
                watcher.ok("WATCH s l none");
                run(change);
                watcher.ok("MULTI");
                watcher.cmd(queued);
                let expected = if ignored.contains(change) { "[:2]" } else { "nil" };
                assert_eq!(show(&watcher.cmd("EXEC")), expected, "{change}, {queued}, ours: {}", port == ours.port);
            }
        }
    }
}

/// A group's blocked consumers are served in arrival order, whatever their other options.
#[test]
fn waiting_consumers_are_served_in_order() {
    let server = Server::start(&["--durability", "none"]);
    let mut client = server.client();
    client.ok("XGROUP CREATE s g $ MKSTREAM");
    let options = ["", "CLAIM 900000", "NOACK", "CLAIM 800000"].repeat(3);
    let wait =
        |options| blocked_client(&server, &format!("XREADGROUP GROUP g w COUNT 1 BLOCK 0 {options} STREAMS s >"));
    let mut waiters: Vec<Client> = options.into_iter().map(wait).collect();
    client.call(&["EVAL", "for id = 1, 7 do redis.call('xadd', 's', id, 'f', 'v') end", "0"]);
    (8..=12).for_each(|id| drop(client.text(&format!("XADD s {id} f v"))));
    for (waiter, id) in waiters.iter_mut().zip(1..) {
        let reply = show(&waiter.reply().unwrap());
        assert!(reply.starts_with(&format!("[[s [[{id}-0 ")), "{id}: {reply}");
    }
}

#[test]
fn an_xadd_whose_trim_fails_adds_nothing() {
    let server = Server::standalone(&["--durability", "none"]);
    let (mut client, key, value) = (server.client(), "k".repeat(60_000), "v".repeat(8_000));
    // The key of each deleted page contains the stream's key.
    (0..2_300).for_each(|_| assert!(!client.call(&["XADD", &key, "*", "f", &value]).is_error()));
    assert!(client.call(&["XADD", &key, "MAXLEN", "1", "*", "f", "v"]).is_error());
    assert_eq!(client.call(&["XLEN", &key]).as_integer(), Some(2_300));
}
