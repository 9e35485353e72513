//! Scripted dialogues between several clients and a server, compared with Redis.
//!
//! Each line starts with a client's name:
//! - `a COMMAND`: the client sends the command, and then every client's pending messages are read;
//! - `a > COMMAND`: the client sends the command, and nothing is read from it until `a <`.
//!
//! `$a` is the client's CLIENT ID. `pause 100` sleeps for 100 ms.
//!
//! Where Redis versions differ, the daemon behaves as 7.4. A line that starts with `~since 7.2` is
//! sent to both servers, but compared only with Redis 7.2 or later. On a line of its own, the
//! marker ends the dialogue for an older Redis.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::redis::Redis;
use super::{Client, Server};

struct Clients {
    port: u16,
    protocol: u8,
    all: BTreeMap<String, (Client, i64)>,
    unread: BTreeSet<String>,
    /// Clients between MULTI and EXEC. Only the replies to their own commands can be read.
    queueing: BTreeSet<String>,
    marks: u32,
}

impl Clients {
    fn get(&mut self, name: &str) -> &mut (Client, i64) {
        let (port, protocol) = (self.port, self.protocol);
        self.all.entry(name.to_owned()).or_insert_with(|| {
            let mut client = Client::connect(port);
            client.cmd(&format!("HELLO {protocol}"));
            let id = client.integer("CLIENT ID");
            (client, id)
        })
    }

    /// Reads all of a client's pending messages, using a PING as the end marker.
    fn drain(&mut self, name: &str) -> Vec<String> {
        self.marks += 1;
        let mark = format!("mark {}", self.marks);
        let mut all = Vec::new();
        let client = &mut self.get(name).0;
        if client.send(&["PING", &mark]).is_err() {
            return vec![format!("{name}: gone")];
        }
        loop {
            match client.raw_reply() {
                Ok(reply) if reply.windows(mark.len()).any(|part| part == mark.as_bytes()) => return all,
                Ok(reply) => all.push(format!("{name}: {}", reply.escape_ascii())),
                Err(_) => {
                    self.unread.insert(name.to_owned());
                    all.push(format!("{name}: gone"));
                    return all;
                }
            }
        }
    }

    fn run_line(&mut self, line: &str) -> Vec<String> {
        if let Some(ms) = line.strip_prefix("pause ") {
            std::thread::sleep(Duration::from_millis(ms.parse().unwrap()));
            return self.drain_all(None);
        }
        let (name, rest) = line.split_once(' ').unwrap();
        let mut words: Vec<String> = Vec::new();
        for word in rest.split(' ') {
            // The Lua scripts in dialogues contain no spaces.
            let word = match word.strip_prefix('$').filter(|name| name.len() == 1) {
                Some(other) => self.get(other).1.to_string(),
                None => word.replace("_EMPTY_", ""),
            };
            words.push(word);
        }
        match words[0].as_str() {
            "<" => {
                self.unread.remove(name);
                self.queueing.remove(name);
                let reply =
                    self.get(name).0.raw_reply().map_or("gone".to_owned(), |reply| reply.escape_ascii().to_string());
                let mut all = vec![format!("{name}: {reply}")];
                all.extend(self.drain_all(Some(name)));
                all
            }
            ">" => {
                self.unread.insert(name.to_owned());
                self.get(name).0.send(&words[1..]).unwrap();
                // Let the command reach the server before the next line does.
                std::thread::sleep(Duration::from_millis(50));
                self.drain_all(None)
            }
            "EXEC" | "DISCARD" | "RESET" => {
                self.queueing.remove(name);
                let _ = self.get(name).0.send(&words);
                self.drain_all(Some(name))
            }
            word if word == "MULTI" || self.queueing.contains(name) => {
                self.queueing.insert(name.to_owned());
                let reply = self.get(name).0.call_raw(&words);
                let mut all = vec![format!("{name}: {}", reply.escape_ascii())];
                all.extend(self.drain_all(None));
                all
            }
            word if word.ends_with("SUBSCRIBE") || word == "QUIT" => {
                let _ = self.get(name).0.send(&words);
                self.drain_all(Some(name))
            }
            _ => {
                let client = &mut self.get(name).0;
                client.send(&words).unwrap();
                let mut all = Vec::new();
                // Any other messages arrive as pushes.
                while all.last().is_none_or(|reply: &Vec<u8>| reply.starts_with(b">")) {
                    all.push(client.raw_reply().unwrap());
                }
                let all = all.into_iter().map(|reply| format!("{name}: {}", reply.escape_ascii()));
                all.chain(self.drain_all(Some(name))).collect()
            }
        }
    }

    fn without_node(&self, reply: String) -> String {
        self.all.values().fold(reply, |reply, (_, id)| reply.replace(&id.to_string(), &(id % IDS_STEP).to_string()))
    }

    fn drain_all(&mut self, first: Option<&str>) -> Vec<String> {
        let names: Vec<String> = self
            .all
            .keys()
            .filter(|name| !self.unread.contains(*name) && !self.queueing.contains(*name))
            .cloned()
            .collect();
        let (own, others): (Vec<_>, Vec<_>) = names.into_iter().partition(|name| Some(name.as_str()) == first);
        let mut all: Vec<String> = own.iter().chain(&others).flat_map(|name| self.drain(name)).collect();
        all.sort_by_key(|line| line.split(':').next().map(str::to_owned));
        all
    }
}

/// The client IDs of a cluster node start at a multiple of this.
const IDS_STEP: i64 = 1_000_000;

/// Opens connections until both servers assign the same ID to their next client.
fn align_client_ids(ours: u16, theirs: u16) {
    loop {
        let id = |port| Client::connect(port).integer("CLIENT ID") % IDS_STEP;
        let (our_id, their_id) = (id(ours), id(theirs));
        match our_id.cmp(&their_id) {
            std::cmp::Ordering::Less => (our_id..their_id).for_each(|_| _ = id(ours)),
            std::cmp::Ordering::Greater => (their_id..our_id).for_each(|_| _ = id(theirs)),
            std::cmp::Ordering::Equal => return,
        }
    }
}

#[track_caller]
pub fn compare(redis: &Redis, server: &Server, protocols: &[u8], lines: &str) {
    for &protocol in protocols {
        align_client_ids(server.port, redis.port);
        let clients = |port| Clients {
            port,
            protocol,
            all: BTreeMap::new(),
            unread: BTreeSet::new(),
            queueing: BTreeSet::new(),
            marks: 0,
        };
        let (mut ours, mut theirs) = (clients(server.port), clients(redis.port));
        let mut differences = Vec::new();
        for line in lines.lines().map(str::trim).filter(|line| !line.is_empty()) {
            let (line, is_compared) = redis.strip_since(line, line);
            if line.is_empty() {
                if is_compared {
                    continue;
                }
                break;
            }
            let (ours, theirs) = (
                ours.run_line(line).into_iter().map(|reply| ours.without_node(reply)).collect::<Vec<_>>(),
                theirs.run_line(line),
            );
            if is_compared && ours != theirs {
                differences.push(format!("{line}\n  ours:    {ours:?}\n  Redis's: {theirs:?}"));
            }
        }
        assert!(differences.is_empty(), "RESP{protocol}:\n{}", differences.join("\n"));
    }
}
