//! Queues, sagas and refill leases, as Redis clients see them.

mod atomicity;
mod commands;
mod kills;
mod operations;

use corering_resp::Value;

use crate::common::{Client, Server, until};

fn start() -> (Server, Client) {
    let server = Server::start(&["--shards", "2"]);
    let client = server.client();
    (server, client)
}

/// Formats a reply in one line.
fn show(value: &Value) -> String {
    match (value, value.as_array()) {
        (_, Some(items)) => format!("[{}]", items.iter().map(show).collect::<Vec<_>>().join(" ")),
        (Value::Integer(number), _) => number.to_string(),
        (Value::Error(text), _) => String::from_utf8_lossy(text).into_owned(),
        _ => value.as_bytes().map_or("nil".to_owned(), |bytes| String::from_utf8_lossy(bytes).into_owned()),
    }
}

/// Runs lines of the form `COMMAND => reply`. A `*` in the reply matches any text.
#[track_caller]
fn check(client: &mut Client, lines: &str) {
    for line in lines.lines() {
        let (command, expected) = line.trim().split_once(" => ").unwrap();
        let (reply, pattern) = (show(&client.cmd(command)), expected.replace('[', "\\["));
        assert!(corering_acl::glob::matches(pattern.as_bytes(), reply.as_bytes()), "{command}: {reply}");
    }
}

fn at(value: &Value, index: usize) -> &Value {
    &value.as_array().unwrap_or_else(|| panic!("{}", show(value)))[index]
}

/// Returns a field of a RESP2 map.
fn field(map: &Value, name: &str) -> String {
    show(&map.as_array().unwrap().chunks(2).find(|pair| show(&pair[0]) == name).unwrap()[1])
}

/// Receives one message, and returns its receipt.
fn receive(client: &mut Client, arguments: &str) -> String {
    show(at(at(&client.cmd(&format!("MQ.RECEIVE {arguments} BLOCK 0")), 0), 0))
}

fn await_blocked(client: &mut Client, count: usize) {
    until("the clients wait", || client.text("INFO clients").contains(&format!("blocked_clients:{count}\r")));
}
