//! Operator commands (drain, resume, chaos), sent to the leader's cluster port.
//!
//! These commands can transfer leadership, which closes every connection on the client port before
//! the outcome is known.
//! Guards: a command must carry an invitation. Only administrators get one, and it would also let
//! its holder join.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::runtime::net::connect;
use serde_json::{Value, json};

use super::door::set_patience;
use super::identity::new_key;
use super::invitation::Invitation;
use super::node::Node;
use super::secure::{Incoming, Secure};
pub use super::words::Refusal;
use super::{chaos, drain, words};

const CONNECT: Duration = Duration::from_secs(2);
/// A command waits for a membership change and for every node to respond.
const PATIENCE: Duration = Duration::from_secs(60);

/// Sends a command to the node that issued the invitation. Returns a sentence that describes the
/// result.
pub fn give(invitation: &str, order: &Value) -> Result<String, Refusal> {
    let Invitation { address, key, ticket } =
        Invitation::parse(invitation).ok_or_else(|| Refusal::Refused("the server returned no valid invitation".to_owned()))?;
    let reach = || {
        let stream = connect(&address, CONNECT)?;
        set_patience(&stream, Some(PATIENCE))?;
        Secure::new(&new_key()?).map_err(io::Error::other)?.connect(stream, &key)
    };
    let unreached = |error| Refusal::Wait(format!("cannot reach the leader's cluster port, {address}: {error}"));
    let wish = json!({ "want": "order", "ticket": ticket, "order": order });
    let answer = words::ask(&mut reach().map_err(unreached)?, &wish)?;
    Ok(answer["done"].as_str().unwrap_or_default().to_owned())
}

/// Executes the command in `request` and sends the reply.
pub(super) fn obey(node: &Arc<Node>, wish: &Value, stream: &mut Incoming) -> io::Result<()> {
    let mut answer = |done: Result<String, Refusal>| {
        words::say(stream, &done.map_or_else(|refusal| refusal.to_json(), |done| json!({ "done": done })))
    };
    if !node.accepts_ticket(wish) {
        return answer(Err(Refusal::Refused("an operator command needs an invitation from this cluster".to_owned())));
    }
    let order = &wish["order"];
    let _alone = node.orders.lock();
    match (order["do"].as_str(), order["node"].as_str()) {
        (Some("drain"), Some(name)) => answer(drain::drain(node, name)),
        (Some("resume"), Some(name)) => answer(drain::resume(node, name)),
        (Some("chaos"), _) => {
            let fault = chaos::order(node, order);
            let answered = answer(fault.clone().map(|fault| fault.to_string()));
            fault.iter().for_each(|fault| chaos::suffer(node, fault));
            answered
        }
        _ => answer(Err(Refusal::Refused("this node does not support that operator command".to_owned()))),
    }
}
