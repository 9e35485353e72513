//! Process lifecycle: startup, shutdown, startup errors, logs, metrics and the command-line tools.

use std::io::{Read, Write};
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use corering_resp::Value;
use serde_json::Value as Json;

use crate::common::{Client, KillOnDrop, Server, corering, until};

fn status(output: &Output) -> i32 {
    output.status.code().unwrap_or(-1)
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn data_survives_a_clean_restart() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("data");
    for durability in ["sync", "interval:50", "none"] {
        let mut server = Server::start_in(&dir, &["--durability", durability, "--shards", "2"]);
        let mut client = server.client();
        client.ok(&format!("SET key:{durability} value"));
        client.ok("SET expiring soon EX 1000");
        assert_eq!(client.integer("INCR starts"), client.text("GET starts").parse::<i64>().unwrap());
        assert!(server.stop().success(), "{}", server.log_text());
    }
    let server = Server::start_in(&dir, &[]);
    let mut client = server.client();
    for durability in ["sync", "interval:50", "none"] {
        assert_eq!(client.text(&format!("GET key:{durability}")), "value");
    }
    assert_eq!(client.text("GET starts"), "3");
    assert!((900..=1000).contains(&client.integer("TTL expiring")));
}

#[test]
fn writes_acknowledged_during_shutdown_are_durable() {
    for signal in ["TERM", "INT"] {
        let mut server = Server::standalone(&["--durability", "sync"]);
        let mut client = server.client();
        let idle = server.client();
        let mut bytes = Vec::new();
        for i in 0..500 {
            bytes.extend(crate::common::client::encode(&["SET", &format!("k{i}"), "v"]));
        }
        client.send_raw(&bytes).unwrap();
        // Wait for the first reply, so that the server is in the middle of the pipeline.
        assert_eq!(client.reply().unwrap(), Value::Simple(b"OK".to_vec()));
        server.signal(signal);
        let mut acked = 1;
        while client.reply().is_ok() {
            acked += 1;
        }
        assert!(server.wait().success());
        let log = server.log_text();
        assert!(log.contains("stopped; everything is on disk"), "{log}");
        drop(idle);
        // Every acknowledged write is present.
        let dir = server.dir().to_path_buf();
        let again = Server::start_in(&dir, &[]);
        let mut client = again.client();
        for i in 0..acked {
            assert_eq!(client.text(&format!("GET k{i}")), "v", "{acked} were acknowledged");
        }
    }
}

/// No client reads before the shutdown. Each requests one more reply than the previous one, so for
/// some of them the last reply waits for socket buffer space.
#[test]
fn shutdown_waits_until_pending_replies_are_read() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("s");
    let mut server = Server::start(&["--unixsocket", path.to_str().unwrap()]);
    let mut watcher = server.client();
    watcher.ok(&format!("SET k {}", "v".repeat(4000)));
    let mut polls = 0;
    let mut commands = || {
        polls += 1;
        let info = watcher.text("INFO stats");
        let line = info.lines().find_map(|line| line.strip_prefix("total_commands_processed:")).unwrap();
        line.parse::<usize>().unwrap()
    };
    // Growing a cluster takes commands too.
    let at_start = commands();
    let reply = "$4000\r\n".len() + 4000 + "\r\n".len();
    let mut clients: Vec<UnixStream> = (30..80)
        .map(|requests| {
            let mut stream = UnixStream::connect(&path).unwrap();
            stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
            for _ in 0..requests {
                stream.write_all(b"GET k\r\n").unwrap();
                // Send one at a time, so that each reply is written separately.
                std::thread::sleep(Duration::from_micros(100));
            }
            stream
        })
        .collect();
    let mut last = commands();
    // Wait until no command other than INFO runs between two polls.
    until("the server reads no more requests", || {
        std::thread::sleep(Duration::from_millis(50));
        let before = std::mem::replace(&mut last, commands());
        last == before + 1
    });
    // Subtract the polls after the first.
    let gets = last - at_start - (polls - 1);
    server.signal("TERM");
    std::thread::sleep(Duration::from_millis(300));
    let read = |stream: &mut UnixStream| {
        let mut bytes = Vec::new();
        // If the server left requests unread, the connection ends with a reset.
        _ = stream.read_to_end(&mut bytes);
        assert_eq!(bytes.len() % reply, 0, "half a reply");
        bytes.len() / reply
    };
    // Requests that were received together with the last one that ran are answered too.
    let replies: usize = clients.iter_mut().map(read).sum();
    assert!(replies >= gets, "{replies} replies to {gets} requests");
    assert!(gets < (30..80).sum(), "no socket was full");
    assert!(server.wait().success());
}

#[test]
fn the_shutdown_command_stops_the_server() {
    for line in ["SHUTDOWN", "SHUTDOWN NOSAVE", "shutdown save"] {
        let mut server = Server::start(&[]);
        let mut client = server.client();
        client.ok("SET k v");
        client.send(&line.split(' ').collect::<Vec<_>>()).unwrap();
        assert!(client.read_to_end().unwrap().is_empty());
        assert!(server.wait().success());
        let dir = server.dir().to_path_buf();
        let again = Server::start_in(&dir, &[]);
        assert_eq!(again.client().text("GET k"), "v");
    }
}

#[test]
fn a_second_server_reports_that_the_directory_or_port_is_in_use() {
    let mut first = Server::standalone(&[]);
    let dir = first.dir().to_path_buf();
    let second = Server::try_start_in(&dir, &[]).err();
    let Some((status, log)) = second else { panic!("two servers in one directory") };
    assert_eq!(status.code(), Some(5), "{log}");
    assert!(log.contains(&format!("is open in process {}", first.pid())), "{log}");
    assert!(first.is_running());

    let other = tempfile::tempdir().unwrap();
    let output =
        corering(&["serve", "--dir", &other.path().join("d").display().to_string(), "--port", &first.port.to_string()]);
    assert_eq!(status_and_text(&output).0, 5);
    assert!(stderr(&output).contains("in use"), "{}", stderr(&output));
}

fn status_and_text(output: &Output) -> (i32, String) {
    (status(output), stderr(output))
}

/// The kernel releases a killed server's sockets shortly after the process has exited.
#[test]
fn a_server_restarted_after_a_crash_gets_its_port() {
    let mut first = Server::start(&["--shards", "2"]);
    let (dir, port) = (first.dir().to_path_buf(), first.port);
    let send_without_reading = || {
        let mut clients: Vec<Client> = (0..50).map(|_| Client::connect(port)).collect();
        clients.iter_mut().for_each(|client| client.send(&["SET", "key", "value"]).unwrap());
        clients
    };
    let mut clients = send_without_reading();
    first.kill();
    for _ in 0..8 {
        let next = Command::new(env!("CARGO_BIN_EXE_corering"))
            .args(["serve", "--port", &port.to_string(), "--dir", dir.to_str().unwrap()])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let mut next = KillOnDrop(next);
        until("the next server replies", || {
            assert_eq!(next.0.try_wait().unwrap(), None, "the server could not bind the port");
            Client::try_connect(port).is_ok_and(|mut client| client.try_call(&["PING"]).is_ok())
        });
        clients = send_without_reading();
        next.0.kill().unwrap();
        next.0.wait().unwrap();
    }
    drop(clients);
}

#[test]
fn invalid_settings_are_named_in_the_error() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("c.toml");
    std::fs::write(&file, "prot = 1").unwrap();
    let (code, text) = status_and_text(&corering(&["serve", "--config", file.to_str().unwrap()]));
    assert_eq!(code, 1);
    assert!(text.contains("`prot`") && text.contains("`port`"), "{text}");
    let (code, text) = status_and_text(&corering(&["serve", "--durability", "maybe"]));
    assert_eq!(code, 1);
    assert!(text.contains("--durability"), "{text}");
    let (code, text) = status_and_text(&corering(&["serve", "--colour", "red"]));
    assert_eq!(code, 1);
    assert!(text.contains("--colour"), "{text}");
    assert_eq!(status(&corering(&[])), 1);
    assert_eq!(status(&corering(&["--help"])), 0);
    assert_eq!(status(&corering(&["--version"])), 0);
    assert_eq!(status(&corering(&["serve", "--help"])), 0);
}

#[test]
fn settings_come_from_file_environment_and_flags() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("c.toml");
    std::fs::write(
        &file,
        "timeout = 11\nmaxclients = 12\nredis_version = '7.9.9'\nserver_name = 'ring'\nlog-level = 'warn'\n",
    )
    .unwrap();
    let server = Server::start(&["--config", file.to_str().unwrap(), "--maxclients", "13"]);
    let mut client = server.client();
    let get = |client: &mut crate::common::Client, name: &str| {
        client.cmd(&format!("CONFIG GET {name}")).as_array().unwrap()[1].as_bytes().unwrap().to_vec()
    };
    assert_eq!(get(&mut client, "timeout"), b"11");
    assert_eq!(get(&mut client, "maxclients"), b"13");
    let info = client.text("INFO server");
    assert!(info.contains("redis_version:7.9.9\r\n") && info.contains("corering_name:ring\r\n"), "{info}");
    assert!(info.contains(&format!("tcp_port:{}\r\n", server.port)), "{info}");
    assert_eq!(server.log_text(), "", "nothing was logged at level warn");
}

#[test]
fn the_unix_socket_has_its_mode_and_is_removed_at_shutdown() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("s");
    let mut server = Server::start(&["--unixsocket", path.to_str().unwrap(), "--unixsocketperm", "750"]);
    let mode = std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(&path).unwrap().permissions());
    assert_eq!(mode & 0o777, 0o750);
    // A connection goes to whichever shard accepts it first. Every shard must reply.
    for _ in 0..20 {
        let mut stream = UnixStream::connect(&path).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        stream.write_all(b"CLIENT INFO\r\nQUIT\r\n").unwrap();
        let text = std::io::read_to_string(&mut stream).unwrap();
        assert!(text.contains("flags=U") && text.contains(&format!("{}:0", path.display())), "{text}");
    }
    assert!(server.stop().success());
    assert!(!path.exists(), "the socket file is removed at shutdown");
}

#[test]
fn logs_are_json_lines_without_a_terminal() {
    let home = tempfile::tempdir().unwrap();
    let log = home.path().join("log");
    let dir = home.path().join("data");
    let child = Command::new(env!("CARGO_BIN_EXE_corering"))
        .args([
            "serve",
            "--port",
            "0",
            "--dir",
            dir.to_str().unwrap(),
            "--port-file",
            home.path().join("port").to_str().unwrap(),
        ])
        .stdout(Stdio::null())
        .stderr(std::fs::File::create(&log).unwrap())
        .spawn()
        .unwrap();
    let mut child = KillOnDrop(child);
    until("the file with the port", || home.path().join("port").exists());
    Command::new("kill").arg(child.0.id().to_string()).status().unwrap();
    assert!(child.0.wait().unwrap().success());
    let text = std::fs::read_to_string(&log).unwrap();
    let lines: Vec<Json> =
        text.lines().map(|line| serde_json::from_str(line).unwrap_or_else(|e| panic!("{line}: {e}"))).collect();
    assert!(lines.len() >= 4);
    for line in &lines {
        for field in ["@timestamp", "log.level", "message", "ecs.version", "service.name", "process.pid"] {
            assert!(line.get(field).is_some(), "{field}: {line}");
        }
    }
    let ready = lines.iter().find(|line| line["message"].as_str().unwrap().starts_with("ready on")).unwrap();
    let message = ready["message"].as_str().unwrap();
    let port = std::fs::read_to_string(home.path().join("port")).unwrap();
    for part in [
        format!("127.0.0.1:{}", port.trim()),
        dir.display().to_string(),
        "shards".to_owned(),
        "durability sync".to_owned(),
    ] {
        assert!(message.contains(&part), "{part}: {message}");
    }
}

#[test]
fn systemd_is_notified_of_ready_watchdog_and_stopping() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    // The service manager names the watched process in WATCHDOG_PID. The shell becomes that process
    // by `exec`.
    let child = Command::new("sh")
        .args(["-c", "WATCHDOG_PID=$$ exec \"$0\" serve --port 0 --dir \"$1\"", env!("CARGO_BIN_EXE_corering")])
        .arg(home.path().join("data"))
        .env("NOTIFY_SOCKET", &path)
        .env("WATCHDOG_USEC", "400000")
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut child = KillOnDrop(child);
    let await_notification = |wanted: &str| {
        let mut buffer = [0; 4096];
        loop {
            let n = socket.recv(&mut buffer).unwrap_or_else(|error| panic!("{wanted} was not sent: {error}"));
            let message = String::from_utf8_lossy(&buffer[..n]).into_owned();
            if message.lines().any(|line| line == wanted) {
                return;
            }
        }
    };
    await_notification("READY=1");
    await_notification("WATCHDOG=1");
    Command::new("kill").arg(child.0.id().to_string()).status().unwrap();
    await_notification("STOPPING=1");
    assert!(child.0.wait().unwrap().success());
}

#[test]
fn a_second_signal_exits_immediately() {
    let mut server = Server::start(&["--shutdown-timeout", "30"]);
    // A client that reads no replies delays the graceful shutdown.
    let mut client = server.client();
    client.call(&["SET", "big", &"x".repeat(8 << 20)]);
    client.send_raw(&b"GET big\r\n".repeat(20)).unwrap();
    assert_eq!(client.stream().peek(&mut [0]).unwrap(), 1, "the replies have begun");
    server.signal("TERM");
    std::thread::sleep(Duration::from_millis(500));
    assert!(server.is_running(), "it waits for the client");
    server.signal("INT");
    assert_eq!(server.wait().code(), Some(130));
}

#[test]
fn check_and_stat_report_on_a_closed_database() {
    let mut server = Server::standalone(&["--shards", "2"]);
    let mut client = server.client();
    for i in 0..300 {
        client.ok(&format!("SET key:{i} {}", "v".repeat(200)));
    }
    let dir = server.dir().display().to_string();
    assert_eq!(status(&corering(&["check", &dir])), 5, "it is open");
    assert_eq!(status(&corering(&["stat", &dir])), 5);
    assert!(server.stop().success());

    let output = corering(&["check", &dir]);
    assert_eq!(status(&output), 0, "{output:?}");
    assert!(String::from_utf8_lossy(&output.stdout).contains("no damage found"));
    let json: Json = serde_json::from_slice(&corering(&["check", "--json", &dir]).stdout).unwrap();
    assert_eq!(json["clean"], true);
    let stat: Json = serde_json::from_slice(&corering(&["stat", "--json", &dir]).stdout).unwrap();
    assert_eq!(stat["shards"].as_array().unwrap().len(), 2);
    assert!(String::from_utf8_lossy(&corering(&["stat", &dir]).stdout).contains("2 shards"));
    assert_eq!(status(&corering(&["check", "/no/such/dir"])), status(&corering(&["stat", "/no/such/dir"])));
    let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
    assert_eq!(corering_into(full.into(), &["stat", &dir]), 4);
    assert_eq!(corering_into(closed_pipe(), &["stat", &dir]), 0);

    let table = find_file(Path::new(&dir), "tables");
    let mut bytes = std::fs::read(&table).unwrap();
    bytes[100] ^= 4;
    std::fs::write(&table, bytes).unwrap();
    let output = corering(&["check", &dir]);
    assert_eq!(status(&output), 2);
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(text.contains("DAMAGE") && text.contains(table.file_name().unwrap().to_str().unwrap()), "{text}");
    let json: Json = serde_json::from_slice(&corering(&["check", "--json", &dir]).stdout).unwrap();
    assert_eq!(json["clean"], false);
    assert_eq!(json["damages"][0]["file"], table.display().to_string());
    assert_eq!(corering_into(closed_pipe(), &["check", &dir]), 2);
}

#[test]
fn stat_live_reports_until_its_output_is_closed() {
    let server = Server::start(&[]);
    server.client().ok("SET key value");
    let port = server.port.to_string();
    let live = |samples| ["stat", "--live", "--port", &port, "--interval", "0.01", "--looks", samples];
    let output = corering(&live("2"));
    assert_eq!(status(&output), 0, "{output:?}");
    assert_eq!(String::from_utf8_lossy(&output.stdout).matches("commands/s").count(), 2);
    let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
    assert_eq!(corering_into(full.into(), &live("1")), 4);
    assert_eq!(corering_into(closed_pipe(), &live("1000000")), 0);
}

/// Returns a pipe whose reader is closed, as after `| head -1`.
fn closed_pipe() -> Stdio {
    std::io::pipe().unwrap().1.into()
}

/// Runs the program with this stdout and returns its exit code.
fn corering_into(stdout: Stdio, args: &[&str]) -> i32 {
    let program = Command::new(env!("CARGO_BIN_EXE_corering")).args(args).stdout(stdout).status();
    program.unwrap().code().expect("no signal killed the process")
}

/// Finds a file below `dir` whose parent directory is named `parent`.
fn find_file(dir: &Path, parent: &str) -> std::path::PathBuf {
    let mut dirs = vec![dir.to_path_buf()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(&dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                dirs.push(path);
            } else if dir.file_name().is_some_and(|name| name == parent) {
                return path;
            }
        }
    }
    panic!("no file in {parent}");
}

#[test]
fn bench_reports_its_operations_and_latencies() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("bench").display().to_string();
    let all = ["put", "get", "incr", "batch", "scan"];
    let common = ["--keys", "500", "--ops", "1000", "--batch-size", "10", "--json"];
    let output = corering(
        &[
            &["bench"][..],
            &all,
            &["--dir", &dir, "--durability", "none", "--pipeline", "8", "--distribution", "zipf"],
            &common,
        ]
        .concat(),
    );
    assert_eq!(status(&output), 0, "{output:?}");
    let json: Json = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(json["mode"], "in-process");
    let server = Server::start(&["--durability", "none"]);
    let address = format!("127.0.0.1:{}", server.port);
    let output = corering(
        &[&["bench"][..], &all, &["--socket", &address, "--threads", "3", "--pipeline", "4"], &common].concat(),
    );
    assert_eq!(status(&output), 0, "{output:?}");
    let over_socket: Json = serde_json::from_slice(&output.stdout).unwrap();
    for json in [json, over_socket] {
        let results = json["results"].as_array().unwrap();
        assert_eq!(results.iter().map(|row| row["workload"].as_str().unwrap()).collect::<Vec<_>>(), all);
        for row in results {
            assert_eq!(row["operations"], 1000, "{row}");
            let latency = &row["latency_ns"];
            assert!(
                latency["p50"].as_u64().unwrap() > 0 && latency["p50"].as_u64() <= latency["max"].as_u64(),
                "{row}"
            );
        }
    }
    // The 500 preloaded keys, plus the counters.
    let mut client = server.client();
    let counters = client.cmd("KEYS n:*").as_array().unwrap().len() as i64;
    assert_eq!(client.integer("DBSIZE"), 500 + counters);
    let text = corering(&["bench", "put", "--socket", &address, "--ops", "10"]);
    assert!(String::from_utf8_lossy(&text.stdout).contains("p99.9"));
    assert_eq!(status(&corering(&["bench", "--socket", "127.0.0.1:1", "--ops", "1"])), 1);
}

/// Sends one HTTP request. Returns the status line and the body.
fn http(port: u16, request: &str) -> (String, String) {
    let mut stream = std::net::TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.lines().next().unwrap().to_owned(), body.to_owned())
}

#[test]
fn the_metrics_endpoint_serves_prometheus() {
    let server = Server::standalone(&["--metrics", "127.0.0.1:0", "--shards", "2"]);
    let log = server.log_text();
    let port = log.split("metrics at http://127.0.0.1:").nth(1).and_then(|rest| rest.split('/').next()).unwrap();
    let port = port.parse().unwrap();
    let mut client = server.client();
    for n in 0..100 {
        client.ok(&format!("SET key:{n} v"));
    }
    client.cmd("NOSUCH");
    let (status, body) = http(port, "GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n");
    assert_eq!(status, "HTTP/1.1 200 OK");
    let value = |name: &str| -> f64 {
        let line =
            body.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_else(|| panic!("no {name}:\n{body}"));
        line.trim().parse().unwrap()
    };
    assert!(value("corering_commands_total ") >= 101.0 && value("corering_error_replies_total ") == 1.0);
    assert_eq!(value("corering_connected_clients "), 1.0);
    assert!(value("corering_writes_total{shard=\"0\"} ") + value("corering_writes_total{shard=\"1\"} ") >= 100.0);
    let all = value("corering_write_stage_seconds_count{stage=\"applied\"} ");
    // One write in 32 is timed.
    assert!(all >= 1.0 && value("corering_write_stage_seconds_bucket{stage=\"applied\",le=\"+Inf\"} ") == all);
    assert!(value("process_resident_memory_bytes ") > 1e6);
    // Every line is a sample or a comment, and no series appears twice.
    let mut seen = std::collections::BTreeSet::new();
    for line in body.lines().filter(|line| !line.starts_with('#')) {
        let (name, value) = line.rsplit_once(' ').unwrap();
        assert!(value.parse::<f64>().is_ok() && seen.insert(name), "{line}");
    }
    assert_eq!(http(port, "GET / HTTP/1.0\r\n\r\n").0, "HTTP/1.1 404 Not Found");
    assert_eq!(http(port, "POST /metrics HTTP/1.0\r\n\r\n").0, "HTTP/1.1 405 Method Not Allowed");
    assert_eq!(http(port, "HEAD /metrics HTTP/1.0\r\n\r\n").1, "");
    // A client that sends nothing does not block others.
    let _silent = std::net::TcpStream::connect(("127.0.0.1", port)).unwrap();
    assert_eq!(http(port, "GET /metrics HTTP/1.0\r\n\r\n").0, "HTTP/1.1 200 OK");
}

/// Keeping key order makes a `SET` of a new key 50% slower.
#[test]
fn a_server_keeps_no_key_order_until_a_client_scans() {
    const SORTS: &str = "memory is kept in key order";
    let dir = tempfile::tempdir().unwrap();
    let start = || Server::start_in(dir.path(), &["--shards", "2", "--log-level", "debug"]);
    let mut server = start();
    let library = "#!lua name=kept\nredis.register_function('one', function() return 1 end)";
    assert!(!server.client().call(&["FUNCTION", "LOAD", library]).is_error());
    server.kill();
    let server = start();
    let mut client = server.client();
    for line in ["FCALL one 0", "SET a 1 EX 100", "MSET b 2 c 3", "HSET h f v", "HGETALL h", "DEL b", "DBSIZE", "INFO"]
    {
        assert!(!client.cmd(line).is_error(), "{line}");
    }
    assert!(!server.log_text().contains(SORTS));
    assert!(!client.cmd("SCAN 0").is_error());
    until("it is in the log", || server.log_text().contains(SORTS));
}
