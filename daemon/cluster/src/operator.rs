//! Operator commands (drain, resume, chaos), sent to the leader's cluster port.
//!
//! These commands can transfer leadership, which closes every connection on the client port before
//! the outcome is known.
//! Guards: a command must carry an invitation. Only administrators get one, and it would also let
//! its holder join.

use std::io;
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::runtime::net::connect;
use serde_json::{Value, json};

use super::groups::commands;
use super::identity::new_key;
use super::invitation::Invitation;
use super::listener::set_timeouts;
use super::node::Node;
pub use super::protocol::Refusal;
use super::tls::{IncomingStream, NodeTls};
use super::{chaos, drain, protocol};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A command waits for a membership change and for every node to respond.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends a command to the node that issued the invitation. Returns a sentence that describes the
/// result.
pub fn send_command(invitation: &str, command: &Value) -> Result<String, Refusal> {
    let Invitation { address, key, ticket } = Invitation::parse(invitation)
        .ok_or_else(|| Refusal::Refused("the server returned no valid invitation".to_owned()))?;
    let open_stream = || {
        let stream = connect(&address, CONNECT_TIMEOUT)?;
        set_timeouts(&stream, (command["do"] != "backup").then_some(REPLY_TIMEOUT))?;
        NodeTls::new(&new_key()?).map_err(io::Error::other)?.connect(stream, &key)
    };
    let connect_failed = |error| Refusal::Wait(format!("cannot reach the leader's cluster port, {address}: {error}"));
    let request = json!({ "want": "order", "ticket": ticket, "order": command });
    let reply = protocol::call(&mut open_stream().map_err(connect_failed)?, &request)?;
    Ok(reply["done"].as_str().unwrap_or_default().to_owned())
}

/// The operator's tool sends nothing after its command, until it closes the connection.
fn is_awaiting_reply(socket: &TcpStream) -> bool {
    let peeked = socket.set_read_timeout(Some(Duration::from_millis(1))).and_then(|()| socket.peek(&mut [0]));
    peeked.is_err_and(|error| matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted))
}

/// Executes the command in `request` and sends the reply.
pub(super) fn handle_command(node: &Arc<Node>, request: &Value, stream: &mut IncomingStream) -> io::Result<()> {
    let socket = stream.get_ref().try_clone()?;
    let mut reply = |result: Result<String, Refusal>| {
        protocol::write_message(
            stream,
            &result.map_or_else(|refusal| refusal.to_json(), |result| json!({ "done": result })),
        )
    };
    if !node.accepts_ticket(request) {
        return reply(Err(Refusal::Refused("an operator command needs an invitation from this cluster".to_owned())));
    }
    let command = &request["order"];
    if let Some(result) = commands::run(node, command) {
        return reply(result);
    }
    let _guard = node.operator_lock.lock();
    match (command["do"].as_str(), command["node"].as_str()) {
        (Some("drain"), Some(name)) => reply(commands::drain(node, name)),
        (Some("resume"), Some(name)) => reply(drain::resume(node, name)),
        // An older release refuses this.
        (Some("ping"), _) => reply(Ok(String::new())),
        (Some("chaos"), _) => {
            let fault = chaos::start_fault(node, command, || is_awaiting_reply(&socket));
            let sent = reply(fault.clone().map(|fault| fault.to_string()));
            fault.iter().for_each(|fault| chaos::inject(node, fault));
            sent
        }
        _ => reply(Err(Refusal::Refused("this node does not support that operator command".to_owned()))),
    }
}
