//! Pipelines that exceed the socket buffers.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use corering_resp::Value;

use crate::common::{Server, until};

const REQUESTS: usize = 20_000;

const END_REQUEST: &str = "*2\r\n$4\r\nECHO\r\n$3\r\nend\r\n";
const END_REPLY: &str = "$3\r\nend\r\n";

fn connect(path: &Path) -> UnixStream {
    let stream = UnixStream::connect(path).unwrap();
    for timeout in [UnixStream::set_read_timeout, UnixStream::set_write_timeout] {
        timeout(&stream, Some(Duration::from_secs(20))).unwrap();
    }
    stream
}

/// redis-py, hiredis and other clients do this.
#[test]
fn a_client_may_write_all_its_requests_before_it_reads() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s");
    let server = Server::start(&["--durability", "none", "--unixsocket", path.to_str().unwrap()]);
    let (key, value) = ("k".repeat(60), "v".repeat(1000));
    server.client().ok(&format!("SET {key} {value}"));
    let mut stream = connect(&path);
    let request = format!("*2\r\n$3\r\nGET\r\n$60\r\n{key}\r\n");
    stream.write_all((request.repeat(REQUESTS) + END_REQUEST).as_bytes()).unwrap();
    let expected = format!("$1000\r\n{value}\r\n").repeat(REQUESTS) + END_REPLY;
    let mut replies = vec![0; expected.len()];
    stream.read_exact(&mut replies).unwrap();
    assert!(replies == expected.as_bytes(), "replies are missing or out of order");
}

#[test]
fn pending_pubsub_messages_do_not_block_a_client_that_writes() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s");
    let server = Server::start(&["--durability", "none", "--unixsocket", path.to_str().unwrap()]);
    let (mut stream, mut other) = (connect(&path), server.client());
    stream.write_all(b"HELLO 3\r\nSUBSCRIBE news\r\n").unwrap();
    let message = "m".repeat(1 << 20);
    until("it listens", || other.integer("PUBLISH news first") == 1);
    for _ in 0..4 {
        assert_eq!(other.call(&["PUBLISH", "news", &message]), Value::Integer(1));
    }
    let request = format!("*2\r\n$4\r\nECHO\r\n$60\r\n{}\r\n", "e".repeat(60));
    stream.write_all((request.repeat(REQUESTS) + END_REQUEST).as_bytes()).unwrap();
    let mut replies = Vec::new();
    let mut buffer = vec![0; 1 << 16];
    while !replies.ends_with(END_REPLY.as_bytes()) {
        let count = stream.read(&mut buffer).unwrap();
        assert!(count > 0, "the connection ended");
        replies.extend_from_slice(&buffer[..count]);
    }
    assert!(replies.len() > 4 * message.len() + REQUESTS * 60);
}

#[test]
fn pipelined_writes_share_commits_again_after_the_log_had_no_space() {
    const WRITERS: usize = 20;
    const ROUNDS: usize = 20;
    const DEPTH: usize = 16;
    let server = Server::start(&["--shards", "2"]);
    // A pipeline waits at each change of group.
    let tag = if server.is_grown() { "{large}" } else { "" };
    std::thread::scope(|scope| {
        for writer in 0..WRITERS {
            let mut client = server.client();
            scope.spawn(move || {
                for round in 0..ROUNDS {
                    if writer == 0 && round < 4 {
                        // Each needs a larger segment than the log has.
                        assert!(!client.call(&["SET", "large", &"v".repeat(1 << (20 + round))]).is_error());
                    }
                    let pipeline =
                        String::from_iter((0..DEPTH).map(|nth| format!("SET {tag}{writer}-{round}-{nth} v\r\n")));
                    client.send_raw(pipeline.as_bytes()).unwrap();
                    (0..DEPTH).for_each(|_| assert!(!client.reply().unwrap().is_error()));
                }
            });
        }
    });
    let info = server.client().text("INFO persistence");
    let records = info.lines().find_map(|line| line.strip_prefix("rdb_changes_since_last_save:")).unwrap();
    assert!(records.parse::<usize>().unwrap() < WRITERS * ROUNDS * DEPTH / 2, "{records} log records");
}
