//! Pipelines and scripts on large collections give Redis's results, also after crashes and failovers.

use crate::common::client::encode;
use crate::common::cluster::Cluster;
use crate::common::redis::Redis;
use crate::common::{Client, Server, until};

/// Runs its arguments as commands, and returns their replies.
const SCRIPT: &str = "local replies = {}
    for nth, line in ipairs(ARGV) do
        local words = {}
        for word in line:gmatch('%S+') do words[#words + 1] = word end
        replies[nth] = redis.call(unpack(words))
    end
    return replies";

/// `#` stands for a random number.
const CHANGES: &[&str] = &[
    "HSET h field-# a-value-of-some-length-# field-# #",
    "ZADD z # a-member-of-some-length-# # another-member-#",
    "ZADD z #.5 member-# -# member-#",
    "SADD s a-member-of-some-length-# #",
    "LPUSH l an-element-of-some-length-#",
    "RPUSH l an-element-of-some-length-# #",
    "HDEL h field-#",
    "ZPOPMIN z",
    "ZPOPMAX z",
    "RPOP l",
];

fn change(clients: &mut [Client; 2], seed: u64) {
    let mut rng = fastrand::Rng::with_seed(seed);
    for round in seed..seed + 4 {
        let templates = CHANGES.iter().flat_map(|template| [template; 60]);
        let fill_in = |template: &&str| {
            String::from_iter(template.split_inclusive('#').map(|part| part.replace('#', &rng.u32(1..900).to_string())))
        };
        let lines: Vec<String> = templates.map(fill_in).collect();
        let requests = match round % 2 {
            0 => vec![encode(&Vec::from_iter(["EVAL", SCRIPT, "0"].into_iter().chain(lines.iter().map(|it| &**it))))],
            _ => lines.iter().map(|line| encode(&Vec::from_iter(line.split(' ')))).collect(),
        };
        let [theirs, ours] = clients.each_mut().map(|client| {
            client.send_raw(&requests.concat()).unwrap();
            Vec::from_iter(requests.iter().map(|_| client.reply().unwrap()))
        });
        assert!(ours == theirs && !ours[0].is_error(), "round {round}: {:?}", ours[0]);
    }
}

fn compare([theirs, ours]: &mut [Client; 2]) {
    let fields = String::from_iter((0..900).map(|n| format!(" field-{n}")));
    for line in
        ["ZRANGE z 0 -1 WITHSCORES", "ZCARD z", "LRANGE l 0 -1", "SCARD s", "HLEN h", &format!("HMGET h{fields}")]
    {
        assert!(ours.cmd(line) == theirs.cmd(line), "{line:.30}");
    }
}

#[test]
fn they_survive_kills() {
    let (Some(redis), home) = (Redis::start(&[]), tempfile::tempdir().unwrap()) else { return };
    for seed in 0..3 {
        let mut server = Server::start_in(&home.path().join("data"), &["--shards", "2"]);
        let mut clients = [redis.client(), server.client()];
        compare(&mut clients);
        change(&mut clients, seed);
        compare(&mut clients);
        server.kill();
    }
}

#[test]
fn each_leader_has_them() {
    let Some(redis) = Redis::start(&[]) else { return };
    let connect = |cluster: &Cluster, node| {
        until("the node serves", || {
            let reply = Client::try_connect(cluster.port(node)).and_then(|mut client| client.try_call(&["DEL", "x"]));
            reply.is_ok_and(|reply| !reply.is_error())
        });
        [redis.client(), Client::connect(cluster.port(node))]
    };
    let mut cluster = Cluster::bootstrap_after(&["--memtable-bytes", "1mb"], |alone| change(&mut connect(alone, 0), 0));
    let mut stopped = None;
    for seed in 1..5 {
        let leader = cluster.leader();
        let mut clients = connect(&cluster, leader);
        compare(&mut clients);
        change(&mut clients, seed);
        if let Some(node) = stopped.replace(leader) {
            cluster.start(node, &[]);
            until("the node has caught up", || cluster.lag(node) == Some(0));
        }
        for line in ["COPY z copy", "RENAME copy z"].iter().filter(|_| seed == 2) {
            assert_eq!(clients[0].cmd(line), clients[1].cmd(line));
        }
        change(&mut clients, 10 + seed);
        cluster.nodes[leader].take().unwrap().kill();
    }
    compare(&mut connect(&cluster, cluster.leader()));
}
