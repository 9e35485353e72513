//! Malicious and buggy clients: the server's memory stays bounded, and other clients are
//! unaffected.
//!
//! The tests measure the server's memory and check with an ordinary client that it still responds.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use corering_resp::Value;

use crate::common::client::encode;
use crate::common::{Client, Server, until};

const MIB: u64 = 1 << 20;

fn assert_responsive(server: &mut Server, what: &str) {
    assert!(server.is_running(), "{what}: the server exited:\n{}", server.log_text());
    let mut client = server.client();
    assert_eq!(client.cmd("PING"), Value::Simple(b"PONG".to_vec()), "{what}");
    client.ok("SET alive yes");
    assert_eq!(client.text("GET alive"), "yes", "{what}");
}

/// Sends `piece` repeatedly, up to `total` bytes or until the server closes or stops reading.
/// Returns what the server sent.
fn flood(server: &Server, piece: &[u8], total: usize) -> Vec<u8> {
    let mut client = server.client();
    client.stream().set_write_timeout(Some(Duration::from_millis(500))).unwrap();
    let mut sent = 0;
    while sent < total {
        match client.send_raw(piece) {
            Ok(()) => sent += piece.len(),
            Err(_) => break,
        }
    }
    client.shutdown_write();
    client.stream().set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    client.read_to_end().unwrap_or_default()
}

#[test]
fn malformed_input_gets_an_error_and_leaks_no_memory() {
    let mut server = Server::start(&["--durability", "none"]);
    assert_responsive(&mut server, "before");
    let before = server.rss();
    let endless_line = vec![b'x'; 64 << 10];
    let deep = b"*1\r\n".repeat(16 << 10);
    let wide = b"*1048576\r\n".repeat(4);
    let huge = b"*2\r\n$3\r\nGET\r\n$536870913\r\n".to_vec();
    let cases: [(&str, &[u8], usize, &str); 6] = [
        ("a line without end", &endless_line, 64 << 20, "too big inline request"),
        ("an array a million deep", &deep, 4 << 20, "expected '$', got '*'"),
        ("an array of too many arrays", &wide, 1 << 20, "expected '$', got '*'"),
        ("a string over the limit", &huge, huge.len(), "invalid bulk length"),
        ("a length below zero", b"*1\r\n$-5\r\n", 10, "invalid bulk length"),
        ("binary", &[0xff, 0x00, 0x01, b'\r', b'\n'], 5, "unknown command"),
    ];
    for (what, piece, total, expected) in cases {
        for _ in 0..5 {
            let output = String::from_utf8_lossy(&flood(&server, piece, total)).into_owned();
            // If the server closes with unread input, the reset may discard the error reply.
            assert!(output.is_empty() || output.contains(expected), "{what}: {output}");
        }
        assert_responsive(&mut server, what);
    }
    let grown = server.rss().saturating_sub(before);
    assert!(grown < 32 * MIB, "it grew by {} KiB", grown / 1024);
}

#[test]
fn announced_lengths_reserve_no_memory() {
    let mut server = Server::start(&["--durability", "none"]);
    let before = server.rss();
    let mut peers = Vec::new();
    for _ in 0..500 {
        let mut peer = server.client();
        // Announce a 60 MiB value and a request with a million arguments, but never send them.
        peer.send_raw(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$62914560\r\nabc").unwrap();
        peers.push(peer);
        let mut peer = server.client();
        peer.send_raw(b"*1000000\r\n$3\r\nDEL\r\n").unwrap();
        peers.push(peer);
    }
    assert_responsive(&mut server, "with 1000 half requests");
    let grown = server.rss().saturating_sub(before);
    assert!(grown < 40 * MIB, "1000 connections took {} KiB", grown / 1024);
}

#[test]
fn a_value_over_the_limit_is_not_buffered() {
    let mut server = Server::start(&["--durability", "none", "--client-query-buffer-limit", "64mb"]);
    assert_responsive(&mut server, "before");
    let before = server.rss();
    let mut client = server.client();
    client.send_raw(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$402653184\r\n").unwrap();
    let piece = vec![b'v'; 1 << 20];
    for _ in 0..384 {
        client.send_raw(&piece).unwrap();
    }
    let grown = server.rss().saturating_sub(before);
    client.send_raw(b"\r\n").unwrap();
    let Value::Error(text) = client.reply().unwrap() else { panic!("the oversized value was accepted") };
    assert!(text.starts_with(b"ERR the value has 402653184 bytes"), "{}", text.escape_ascii());
    assert_eq!(client.cmd("PING"), Value::Simple(b"PONG".to_vec()));
    assert!(grown < 16 * MIB, "the server buffered {} KiB of the value", grown / 1024);
}

#[test]
fn unauthenticated_clients_use_little_memory() {
    let mut server = Server::start(&["--durability", "none", "--requirepass", "secret"]);
    let before = server.rss();
    let mut peers = Vec::new();
    for i in 0..1000 {
        let mut peer = server.client();
        // Send the largest allowed partial request of each kind.
        let bytes = match i % 3 {
            0 => [b"*10\r\n".as_slice(), &[b"$16384\r\n".as_slice(), &[b'x'; 16384], b"\r\n"].concat().repeat(9)]
                .concat(),
            1 => vec![b'x'; 16 << 10],
            _ => [b"*1".as_slice(), &[b'1'; 10 << 10]].concat(),
        };
        // The server may reject the request and close while we send.
        let _ = peer.send_raw(&bytes);
        peers.push(peer);
    }
    let mut client = server.client();
    client.ok("AUTH secret");
    client.ok("SET k v");
    let grown = server.rss().saturating_sub(before);
    assert!(grown < 120 * MIB, "1000 unauthenticated clients took {} KiB", grown / 1024);
    assert!(server.is_running());
}

#[test]
fn a_client_that_never_reads_uses_little_memory_and_is_disconnected() {
    let mut server = Server::start(&["--durability", "none", "--client-output-buffer-limit", "normal 64mb 1 2"]);
    let mut client = server.client();
    client.call(&["SET", "big", &"x".repeat(1 << 20)]);
    let before = server.rss();
    let mut peers: Vec<Client> = (0..20).map(|_| server.client()).collect();
    let started = Instant::now();
    for peer in &mut peers {
        peer.stream().set_write_timeout(Some(Duration::from_millis(200))).unwrap();
        // Each client requests 400 MiB of replies and reads none.
        let _ = peer.send_raw(&encode(&["GET", "big"]).repeat(400));
    }
    let mut peak = 0;
    loop {
        assert_responsive(&mut server, "with clients that never read");
        peak = peak.max(server.rss().saturating_sub(before));
        let connected = client.text("CLIENT LIST").lines().count();
        if connected == 1 {
            break;
        }
        assert!(started.elapsed() < Duration::from_secs(20), "{connected} are still there");
        std::thread::sleep(Duration::from_millis(100));
    }
    assert!(started.elapsed() > Duration::from_millis(1500), "they had two seconds");
    assert!(peak < 20 * 4 * MIB, "20 of them took {} KiB", peak / 1024);
    for peer in &mut peers {
        // The data in flight arrives, and then the connection closes.
        let mut received = 0;
        let mut buffer = vec![0; 1 << 20];
        loop {
            match peer.stream().read(&mut buffer) {
                Ok(0) => break,
                Ok(n) => received += n,
                Err(error) if error.kind() == ErrorKind::ConnectionReset => break,
                Err(error) => panic!("{error}"),
            }
        }
        assert!(received < 400 << 20);
    }
}

#[test]
fn a_slow_reader_gets_everything() {
    let server = Server::start(&["--durability", "none", "--client-output-buffer-limit", "normal 64mb 1 3"]);
    let mut client = server.client();
    let value = "y".repeat(300 << 10);
    client.call(&["SET", "k", &value]);
    client.send_raw(&encode(&["GET", "k"]).repeat(100)).unwrap();
    for _ in 0..100 {
        // Read much more slowly than the server writes, and for longer than the timeout for a
        // client that reads nothing.
        std::thread::sleep(Duration::from_millis(50));
        assert_eq!(client.reply().unwrap().as_bytes().unwrap().len(), value.len());
    }
}

#[test]
fn a_reply_over_the_output_buffer_limit_is_refused() {
    let mut server = Server::start(&["--durability", "none", "--client-output-buffer-limit", "normal 1mb 0 0"]);
    let mut client = server.client();
    let mut bytes = Vec::new();
    for i in 0..2000 {
        bytes.extend(encode(&["SET", &format!("{i}:{}", "k".repeat(1000)), "v"]));
    }
    client.send_raw(&bytes).unwrap();
    for _ in 0..2000 {
        client.reply().unwrap();
    }
    let text = client.text("KEYS *");
    assert!(text.starts_with("ERR the reply would be longer than 1048576 bytes"), "{text}");
    assert_eq!(client.cmd("KEYS 1*9:*").as_array().unwrap().len(), 111);
    assert_responsive(&mut server, "after KEYS");
}

#[test]
fn many_clients_can_send_one_byte_at_a_time() {
    let mut server = Server::start(&["--durability", "none"]);
    let mut peers: Vec<Client> = (0..200).map(|_| server.client()).collect();
    let request = encode(&["SET", "key", "value"]);
    for byte in &request {
        for peer in &mut peers {
            peer.send_raw(&[*byte]).unwrap();
        }
    }
    for peer in &mut peers {
        assert_eq!(peer.reply().unwrap(), Value::Simple(b"OK".to_vec()));
    }
    assert_responsive(&mut server, "after single bytes");
}

#[test]
fn partial_requests_and_abrupt_disconnects_leak_no_connection() {
    let mut server = Server::start(&["--durability", "sync"]);
    let requests =
        [encode(&["SET", "k", "v"]), encode(&["INCR", "n"]), encode(&["MGET", "k", "n"]), b"PING\r\n".to_vec()]
            .concat();
    for len in 0..requests.len() {
        let mut stream = TcpStream::connect(("127.0.0.1", server.port)).unwrap();
        stream.write_all(&requests[..len]).unwrap();
        // Closing with unread replies sends the server a reset.
    }
    assert_responsive(&mut server, "after abrupt disconnects");
    await_client_count(&server, 1);
}

#[test]
fn thousands_of_idle_connections_use_little_memory() {
    let mut server = Server::start(&["--durability", "none"]);
    // Each connection uses two descriptors: ours and the server's.
    let limit = rlimit::increase_nofile_limit(20_000).unwrap();
    let count = 5000.min(limit as usize - 200);
    assert_responsive(&mut server, "before");
    let before = server.rss();
    let mut peers = Vec::new();
    for i in 0..count {
        let mut peer = server.client();
        if i % 2 == 0 {
            peer.cmd("PING");
        }
        peers.push(peer);
    }
    assert_responsive(&mut server, "with thousands connected");
    let each = server.rss().saturating_sub(before) / count as u64;
    println!("{count} connections, {each} bytes each");
    assert!(each < 12 << 10, "{each} bytes for each idle connection");
    await_client_count(&server, count + 1);
    drop(peers);
    await_client_count(&server, 1);
}

/// Waits until the server reports `count` clients, including the polling one. The server sees a
/// disconnect only after a delay.
fn await_client_count(server: &Server, count: usize) {
    let mut client = server.client();
    let line = format!("connected_clients:{count}\r\n");
    until(&line, || client.text("INFO clients").contains(&line));
}

#[test]
fn long_scans_do_not_starve_other_clients() {
    let mut server = Server::start(&["--durability", "none", "--shards", "1"]);
    let mut client = server.client();
    for chunk in 0..20 {
        let mut bytes = Vec::new();
        for i in 0..5000 {
            bytes.extend(encode(&["SET", &format!("key:{chunk}:{i}"), "v"]));
        }
        client.send_raw(&bytes).unwrap();
        for _ in 0..5000 {
            client.reply().unwrap();
        }
    }
    // No key matches, so the server never has to wait for this client to read.
    let scans = [encode(&["KEYS", "*7*3*x"]), encode(&["DBSIZE"])].concat().repeat(200);
    let phase = |name: &str| encode(&["SET", "phase", name]);
    client.send_raw(&[phase("scanning"), scans, phase("done")].concat()).unwrap();
    let mut other = server.client();
    until("the scans start", || other.cmd("GET phase") != Value::Null);
    // One turn after each scan would not be enough.
    for turn in 0..200 {
        assert_eq!(other.text("GET phase"), "scanning", "turn {turn}");
    }
    assert_responsive(&mut server, "during the scans");
}
