//! Operating a server: CONFIG, signals, metrics, the slow log and other diagnostics.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use corering_resp::Value;

use crate::common::cluster::Cluster;
use crate::common::redis::Redis;
use crate::common::{Client, Server, until};

fn setting(client: &mut Client, name: &str) -> Option<String> {
    let reply = client.cmd(&format!("CONFIG GET {name}"));
    let value = reply.as_array().unwrap().get(1)?.as_bytes().unwrap().to_vec();
    Some(String::from_utf8(value).unwrap())
}

fn names(client: &mut Client) -> Vec<String> {
    let reply = client.cmd("CONFIG GET *");
    let text = |value: &Value| String::from_utf8_lossy(value.as_bytes().unwrap()).into_owned();
    reply.as_array().unwrap().iter().step_by(2).map(text).collect()
}

/// Test fixtures and operators' scripts often start with such commands.
#[test]
fn config_has_every_redis_setting_and_accepts_its_current_value() {
    let server = Server::start(&["--shards", "1"]);
    let mut client = server.client();
    for set in ["save \"\"", "appendonly yes", "maxmemory 0", "maxmemory-policy noeviction", "databases 16", "port 0"] {
        let (name, value) = set.split_once(' ').unwrap();
        let reply = client.call(&["CONFIG", "SET", name, value.trim_matches('"')]);
        assert!(!reply.is_error() || name == "port", "{set}: {reply:?}");
    }
    for name in names(&mut client) {
        let value = setting(&mut client, &name).unwrap();
        assert_eq!(client.call(&["CONFIG", "SET", &name, &value]), Value::Simple(b"OK".to_vec()), "{name} {value:?}");
    }
    client.ok("CONFIG SET hash-max-ziplist-entries 10 lua-time-limit 100 repl-backlog-size 1mb");
    assert_eq!(setting(&mut client, "hash-max-listpack-entries").as_deref(), Some("10"));
    assert_eq!(setting(&mut client, "repl-backlog-size").as_deref(), Some("1048576"));
    let Some(redis) = Redis::start(&[]) else { return };
    let ours = names(&mut client);
    let missing: Vec<String> =
        names(&mut Client::connect(redis.port)).into_iter().filter(|name| !ours.contains(name)).collect();
    assert_eq!(missing, Vec::<String>::new());
}

#[test]
fn kubernetes_service_variables_do_not_prevent_startup() {
    let check = |variables: &[(&str, &str)], flags: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_corering"));
        let output = command.args(["serve", "--check"]).args(flags).envs(variables.iter().copied()).output().unwrap();
        let text = [output.stdout, output.stderr].concat();
        (output.status.code().unwrap(), String::from_utf8(text).unwrap())
    };
    let right = (0, "the settings are valid\n".to_owned());
    let service = [
        ("CORERING_SERVICE_HOST", "10.0.0.11"),
        ("CORERING_PORT", "tcp://10.0.0.11:6380"),
        ("CORERING_PORT_6380_TCP_ADDR", "10.0.0.11"),
    ];
    assert_eq!(check(&service, &[]), right);
    assert_eq!(check(&[("CORERING_PORT", "odd")], &["--port", "7"]), right);
    let (status, text) = check(&[("CORERING_PORT", "odd")], &[]);
    assert!(status == 1 && text.contains("CORERING_PORT"), "{text}");
    let (status, text) = check(&[("CORERING_TIMOUT", "1")], &[]);
    assert!(status == 0 && text.contains("CORERING_TIMOUT is not a setting; did you mean `timeout`?"), "{text}");
    assert_eq!(check(&[], &["--tls", "yes"]).0, 1);
}

#[test]
fn sighup_changes_nothing() {
    let mut server = Server::start(&["--shards", "1"]);
    server.signal("HUP");
    until("the signal is logged", || server.log_text().contains("SIGHUP"));
    server.client().ok("SET k v");
    assert!(server.is_running() && server.stop().success());
}

/// The exit code matters: systemd restarts a server that exited for another reason.
#[test]
fn a_database_without_its_manifest_is_damaged() {
    let mut server = Server::standalone(&["--shards", "1"]);
    assert!(server.stop().success());
    std::fs::remove_file(server.dir().join("shard-0000/manifest")).unwrap();
    let (status, log) = Server::try_start_in(server.dir(), &[]).err().expect("no start");
    assert_eq!(status.code(), Some(2), "{log}");
    assert!(log.contains("manifest"), "{log}");
}

pub fn metrics_port(server: &Server) -> u16 {
    let log = server.log_text();
    let (_, address) = log.rsplit_once("http://127.0.0.1:").unwrap();
    address.split('/').next().unwrap().parse().unwrap()
}

pub fn scrape(port: u16) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.1\r\n\r\n").unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    text
}

#[test]
fn partial_metrics_requests_do_not_block_a_scrape() {
    let server = Server::start(&["--shards", "1", "--metrics", "127.0.0.1:0"]);
    let port = metrics_port(&server);
    let half = || {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
        stream.write_all(b"GET /metr").unwrap();
        stream
    };
    // Open more connections than are served at once, so that the oldest are dropped.
    let mut halves: Vec<TcpStream> = (0..100).map(|_| half()).collect();
    let started = Instant::now();
    assert!(scrape(port).contains("corering_connected_clients"));
    // Served sequentially, they would take a minute and a half.
    assert!(started.elapsed() < Duration::from_secs(30), "{:?}", started.elapsed());
    for stream in &mut halves {
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        // The connection was closed or reset.
        assert!(matches!(stream.read(&mut [0; 10]), Ok(0) | Err(_)));
    }
}

#[test]
fn command_latencies_and_refused_clients_are_reported() {
    let server = Server::standalone(&[
        "--shards",
        "1",
        "--metrics",
        "127.0.0.1:0",
        "--requirepass",
        "word",
        "--maxclients",
        "2",
        "--slowlog-log-slower-than",
        "0",
        "--slowlog-max-len",
        "3",
    ]);
    let mut client = server.client();
    for _ in 0..3 {
        assert!(client.cmd("AUTH wrong").is_error());
    }
    client.ok("AUTH word");
    client.ok("SET k v");
    client.cmd("MULTI");
    client.cmd("GET k");
    client.cmd("EXEC");
    client.cmd("EVAL return(redis.call('get','k')) 0");
    assert!(client.cmd("LPUSH k v").is_error() && client.cmd("GET").is_error());
    let stats = client.text("INFO commandstats");
    let line = |name: &str| {
        let head = format!("cmdstat_{name}:");
        stats.lines().find(|line| line.starts_with(&head)).unwrap_or_else(|| panic!("{name}: {stats}")).to_owned()
    };
    assert!(
        line("get").starts_with("cmdstat_get:calls=2,") && line("get").ends_with("rejected_calls=1,failed_calls=0")
    );
    assert!(line("auth").contains("calls=4,") && line("auth").ends_with("failed_calls=3"), "{stats}");
    assert!(line("set").contains("calls=1,") && line("exec").contains("calls=1,"), "{stats}");
    assert!(client.text("INFO latencystats").contains("latency_percentiles_usec_get:p50="));
    assert!(client.text("INFO errorstats").contains("errorstat_WRONGPASS:count=3"));
    assert!(client.text("INFO persistence").contains("aof_last_write_status:ok"));

    // The slow log redacts passwords.
    client.ok("AUTH word");
    client.ok("SET long value");
    let slow = client.cmd("SLOWLOG GET");
    let [last, auth, _] = slow.as_array().unwrap() else { panic!("{slow:?}") };
    let args = |entry: &Value| {
        let args = entry.as_array().unwrap()[3].as_array().unwrap();
        args.iter().map(|arg| String::from_utf8_lossy(arg.as_bytes().unwrap()).into_owned()).collect::<Vec<_>>()
    };
    assert_eq!(
        (args(last), args(auth)),
        (vec!["SET".into(), "long".into(), "value".into()], vec!["AUTH".into(), "(redacted)".into()])
    );
    client.ok("SLOWLOG RESET");
    assert_eq!(client.integer("SLOWLOG LEN"), 1, "the reset itself");

    // Summing a million numbers exceeds the threshold on any machine.
    client.ok("CONFIG SET latency-monitor-threshold 1");
    client.call(&["EVAL", "local n = 0 for i = 1, 1000000 do n = n + i end return n", "0"]);
    let latest = client.cmd("LATENCY LATEST");
    let [event] = latest.as_array().unwrap() else { panic!("{latest:?}") };
    assert_eq!(event.as_array().unwrap()[0].as_bytes(), Some(&b"command"[..]));
    assert!(!client.cmd("LATENCY HISTORY command").as_array().unwrap().is_empty());
    assert_eq!((client.integer("LATENCY RESET other"), client.integer("LATENCY RESET")), (0, 1));
    let histogram = client.cmd("LATENCY HISTOGRAM set");
    assert_eq!(histogram.as_array().unwrap()[0].as_bytes(), Some(&b"set"[..]), "{histogram:?}");

    let mut second = server.client();
    assert!(second.cmd("PING").is_error(), "it has no password");
    let mut third = server.client();
    assert!(matches!(third.reply(), Ok(Value::Error(text)) if text.starts_with(b"ERR max number")));
    client.ok("CONFIG RESETSTAT");
    assert!(!client.text("INFO commandstats").contains("cmdstat_set:"));
    let metrics = scrape(metrics_port(&server));
    for line in [
        "corering_command_calls_total{command=\"set\"} 2",
        "corering_errors_total{code=\"WRONGPASS\"} 3",
        "corering_ended_connections_total{reason=\"maxclients\"} 1",
        "corering_refuses_writes 0",
        "process_start_time_seconds ",
        "process_open_fds ",
        "corering_disk_free_bytes ",
    ] {
        assert!(metrics.lines().any(|found| found.starts_with(line)), "{line}: {metrics}");
    }
    // Logged once, not three times.
    assert_eq!(server.log_text().matches("a client gave a wrong password").count(), 1, "{}", server.log_text());
}

#[test]
fn the_additions_of_redis_7_2_are_supported() {
    let server = Server::start(&["--shards", "1", "--durability", "none"]);
    let mut client = server.client();
    client.cmd("ZADD z 1 a 2.5 b");
    assert_eq!(client.cmd("ZRANK z b WITHSCORE"), Value::Array(vec![Value::Integer(1), Value::Bulk(b"2.5".to_vec())]));
    assert_eq!(client.cmd("ZREVRANK z b withscore").as_array().unwrap()[0], Value::Integer(0));
    assert!(client.cmd("ZRANK z c WITHSCORE") == Value::Null && client.cmd("ZRANK nothing c WITHSCORE") == Value::Null);
    assert!(client.cmd("ZRANK z b ODD").is_error() && client.cmd("ZRANK z b WITHSCORE x").is_error());
    let replicas = i64::from(server.is_follower());
    assert_eq!(client.cmd(&format!("WAITAOF 1 {replicas} 0")), Value::Array([1, replicas].map(Value::Integer).into()));
    assert!(client.cmd("WAITAOF 2 0 0").is_error() && client.cmd("WAITAOF 1 0 -1").is_error());
    client.cmd("XADD s 1-1 f v");
    client.cmd("XGROUP CREATE s g 0");
    client.cmd("XREADGROUP GROUP g c STREAMS s >");
    let consumers = client.cmd("XINFO CONSUMERS s g");
    let consumer = consumers.as_array().unwrap()[0].as_array().unwrap().to_vec();
    let inactive = consumer.iter().position(|word| word.as_bytes() == Some(b"inactive")).unwrap();
    assert!((0..60_000).contains(&consumer[inactive + 1].as_integer().unwrap()));
    assert!(
        format!("{:?}", client.cmd("XINFO STREAM s FULL"))
            .contains(&format!("{:?}", Value::Bulk(b"active-time".to_vec())))
    );
    // A blocking pop in a script does not block.
    client.cmd("RPUSH jobs first");
    let mut pop = || client.try_call(&["EVAL", "return redis.call('BLPOP', KEYS[1], 0)", "1", "jobs"]).unwrap();
    assert_eq!(pop(), Value::Array(vec![Value::Bulk(b"jobs".to_vec()), Value::Bulk(b"first".to_vec())]));
    assert_eq!(pop(), Value::Null);
    assert!(client.text("INFO memory").contains("number_of_cached_scripts:1\r\n"));
}

#[test]
fn expired_keys_are_counted_after_the_first_info() {
    let server = Server::start(&["--shards", "2"]);
    let mut client = server.client();
    // Unlike INFO, this waits until a follower has reached its leader.
    client.cmd("GET left");
    assert!(client.text("INFO").contains("expired_keys:0\r\n"));
    ["left", "set-again"].iter().for_each(|key| client.ok(&format!("SET {key} 1 PX 20")));
    ["stays", "deleted"].iter().for_each(|key| client.ok(&format!("SET {key} 1 EX 1000")));
    std::thread::sleep(Duration::from_millis(40));
    client.ok("SET set-again 2");
    assert_eq!(client.integer("DEL deleted"), 1);
    for _ in 0..2 {
        let stats = client.text("INFO stats");
        assert!(stats.contains("expired_keys:2\r\n"), "{stats}");
    }
}

/// sd_notify(3): a name that starts with `@` is in the abstract namespace. sd_watchdog_enabled(3):
/// without WATCHDOG_PID, the watchdog applies to any process that reads the variable.
#[test]
fn the_notify_socket_may_be_in_the_abstract_namespace() {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixDatagram};

    let home = tempfile::tempdir().unwrap();
    let name = format!("corering-test-{}", std::process::id());
    let socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let child = Command::new(env!("CARGO_BIN_EXE_corering"))
        .args(["serve", "--port", "0", "--shards", "1", "--dir"])
        .arg(home.path().join("data"))
        .env("NOTIFY_SOCKET", format!("@{name}"))
        .env("WATCHDOG_USEC", "400000")
        .env_remove("WATCHDOG_PID")
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let _child = crate::common::KillOnDrop(child);
    for wanted in ["READY=1", "WATCHDOG=1"] {
        let mut message = String::new();
        while !message.lines().any(|line| line == wanted) {
            let mut buffer = [0; 4096];
            let count = socket.recv(&mut buffer).unwrap_or_else(|error| panic!("{wanted} was not sent: {error}"));
            message = String::from_utf8_lossy(&buffer[..count]).into_owned();
        }
    }
}

#[test]
fn every_node_of_a_cluster_has_metrics_and_the_leader_reports_a_lost_node() {
    let mut cluster = Cluster::new(&["--metrics", "127.0.0.1:0"]);
    let ports: Vec<u16> = cluster.nodes.iter().flatten().map(metrics_port).collect();
    let has_metric = |at: usize, line: &str| scrape(ports[at]).contains(&format!("\ncorering_{line}"));
    until("all nodes report one leader", || {
        (0..3).all(|at| has_metric(at, "cluster_has_leader 1") && has_metric(at, "disk_free_bytes "))
            && (0..3).filter(|at| has_metric(*at, "cluster_leads 1")).count() == 1
            && has_metric(cluster.leader(), "cluster_spare_voters 1")
    });
    assert!((0..3).all(|at| has_metric(at, "connected_clients ")));
    let page = include_str!("../../../docs/cluster.md");
    for name in page.split(|c: char| c != '_' && !c.is_alphanumeric()).filter_map(|word| word.strip_prefix("corering_"))
    {
        until(name, || has_metric(cluster.leader(), name));
    }
    let lost = cluster.leader();
    cluster.stop(lost);
    let silent = format!("cluster_node_heard{{node=\"{lost}\"}} 0");
    until("the lost node is reported", || {
        (0..3).any(|at| at != lost && has_metric(at, &silent) && has_metric(at, "cluster_spare_voters 0"))
    });
}

#[test]
fn with_save_to_only_a_backup_is_the_last_save() {
    let home = tempfile::tempdir().unwrap();
    let server = Server::standalone(&["--save-to", home.path().to_str().unwrap(), "--metrics", "localhost:0"]);
    let mut client = server.client();
    let started = client.integer("LASTSAVE");
    until("a second has passed", || std::time::UNIX_EPOCH.elapsed().unwrap().as_secs().cast_signed() > started);
    client.text("BGREWRITEAOF");
    until("the compaction has ended", || client.text("INFO persistence").contains("aof_rewrite_in_progress:0"));
    assert_eq!(client.integer("LASTSAVE"), started);
    client.ok("SAVE");
    assert!(client.integer("LASTSAVE") > started);
}

pub fn is_ready(server: &Server) -> bool {
    let (mut stream, mut response) = (TcpStream::connect(("127.0.0.1", metrics_port(server))).unwrap(), String::new());
    stream.write_all(b"GET /ready HTTP/1.1\r\n\r\n").unwrap();
    std::io::Read::read_to_string(&mut stream, &mut response).is_ok() && response.starts_with("HTTP/1.1 200")
}

#[test]
fn a_server_that_cannot_create_files_is_not_ready_and_reports_refused_writes() {
    let server = Server::standalone(&["--metrics", "127.0.0.1:0"]);
    let refuses = || scrape(metrics_port(&server)).contains("\ncorering_refuses_writes 1");
    until("the server is ready", || is_ready(&server) && !refuses());
    for (before, dir) in [server.dir(), &server.dir().join("shard-0000/tables")].into_iter().enumerate() {
        let elsewhere = dir.with_extension("moved");
        std::fs::rename(dir, &elsewhere).unwrap();
        until("the fault is reported", || !is_ready(&server) && refuses());
        until("it is logged", || server.log_text().matches("data disk is faulty: No such file").count() > before);
        std::fs::rename(&elsewhere, dir).unwrap();
        until("its end is logged", || server.log_text().contains("the data disk works again"));
        until("the server is ready again", || is_ready(&server) && !refuses());
    }
}

#[test]
fn a_node_without_a_quorum_is_not_ready_and_reports_refused_writes() {
    const FLAGS: &[&str] =
        &["--metrics", "127.0.0.1:0", "--segment-bytes", "1mb", "--groups-per-node", "1", "--failover", "3000"];
    let standalone = Server::standalone(FLAGS);
    until("the server is ready", || is_ready(&standalone));
    let mut cluster = crate::common::cluster::Cluster::new(FLAGS);
    crate::cluster_groups::grow(&cluster);
    let node = cluster.nodes[0].take().unwrap();
    let refuses = || scrape(metrics_port(&node)).contains("\ncorering_refuses_writes 1");
    until("the node is ready", || is_ready(&node) && !refuses());
    cluster.nodes.iter_mut().flatten().for_each(Server::kill);
    until("the node reports the lost quorum", || !is_ready(&node) && refuses());
}

#[test]
fn a_runaway_script_is_reported_as_refused_writes() {
    const FLAGS: &[&str] = &["--metrics", "127.0.0.1:0", "--groups-per-node", "1", "--busy-reply-threshold", "100"];
    let check = |servers: &[&Server]| {
        let refuses = || servers.iter().any(|it| scrape(metrics_port(it)).contains("\ncorering_refuses_writes 1"));
        until("writes are accepted", || !refuses());
        let mut runaway = Client::connect(servers[0].port);
        runaway.send_raw(b"EVAL 'while true do end' 1 a\r\n").unwrap();
        until("the script is reported", refuses);
        Client::connect(servers[0].port).ok("SCRIPT KILL");
        until("writes are accepted again", || !refuses());
    };
    check(&[&Server::standalone(FLAGS)]);
    let cluster = Cluster::new(FLAGS);
    let nodes = Vec::from_iter(cluster.nodes.iter().flatten());
    check(&nodes);
    crate::cluster_groups::grow(&cluster);
    check(&nodes);
}

#[test]
fn everysec_shortens_a_longer_interval() {
    let server = Server::start(&[]);
    let mut client = server.client();
    for (before, after) in [("interval:60000", "interval:1000"), ("interval:100", "interval:100")] {
        client.ok(&format!("CONFIG SET durability {before}"));
        client.ok("CONFIG SET appendfsync everysec");
        assert_eq!(client.cmd("CONFIG GET durability").as_array().unwrap()[1].as_bytes(), Some(after.as_bytes()));
    }
}
