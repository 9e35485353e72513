//! The reply to a PUBLISH in a data group's script or transaction. Only the root group's leader knows
//! the subscribers.
//!
//! Guards: without that leader the count is zero, and a request waits for it only once.

use corering_exec::services::{Audience, KeyspaceServices};

use crate::command::table::CommandEntry;
use crate::connection::Session;

/// Returns `None` unless the command publishes a message.
pub fn audience_of(entry: &CommandEntry) -> Option<Audience> {
    match entry.command.name {
        "publish" => Some(Audience::All),
        "spublish" => Some(Audience::Shard),
        _ => None,
    }
}

/// Counts receivers for one request.
#[derive(Default)]
pub struct Receivers {
    /// The last question and its answer.
    last: Option<(String, Option<usize>)>,
}

impl Receivers {
    pub async fn count(&mut self, session: &Session, audience: Audience, channel: &[u8]) -> usize {
        // Each byte is one character.
        let question =
            String::from_iter([u8::from(audience == Audience::Shard)].iter().chain(channel).map(|it| char::from(*it)));
        if self.last.as_ref().is_none_or(|(last, count)| count.is_some() && *last != question)
            && let Some(cluster) = session.cluster()
        {
            let answer = cluster.groups().describe_root(question.clone(), &*session.thread().executor).await;
            self.last = Some((question, answer.and_then(|count| count.parse().ok())));
        }
        self.last.as_ref().and_then(|(_, count)| *count).unwrap_or(0)
    }
}

/// At the root group's leader.
pub fn answer(services: &KeyspaceServices, question: &str) -> String {
    let mut bytes = question.chars().map(|it| it as u8);
    let audience = if bytes.next() == Some(1) { Audience::Shard } else { Audience::All };
    services.receivers(audience, &Vec::from_iter(bytes)).to_string()
}
