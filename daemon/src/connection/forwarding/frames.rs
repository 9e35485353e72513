//! The frames of a link. A link carries one *channel* for each client that needs the leader.
//!
//! ```text
//!  | length of the rest: 8 | kind: 1 | channel, or 0: 8 | body ... |
//! ```

use super::batch::{Batch, Effects};
use super::groups::{Inherited, Opening};
use super::state::{Context, LeaderState, SubscriptionChange};
use super::wire::{Wire, wire_struct};
use crate::connection::watches::SavedWatch;

/// Declares the kinds of frame, and the type of each one's body.
macro_rules! frames {
    ($($(#[$doc:meta])* $name:ident($body:ty) = $number:literal,)*) => {
        #[derive(Clone, Copy)]
        pub enum Kind {
            $($name = $number,)*
        }

        pub enum Frame {
            $($(#[$doc])* $name($body),)*
        }

        /// Decodes what follows a frame's length. Returns the channel and the frame.
        pub fn decode(mut bytes: &[u8]) -> Option<(u64, Frame)> {
            let (kind, channel) = (*bytes.split_off_first()?, u64::take(&mut bytes)?);
            let frame = match kind {
                $($number => Frame::$name(Wire::take(&mut bytes)?),)*
                _ => return None,
            };
            bytes.is_empty().then_some((channel, frame))
        }
    };
}

frames! {
    /// To the leader: creates the channel and its session.
    Open(Box<Open>) = 1,
    /// To the leader: the client has changed this at its node.
    Context(Context) = 2,
    /// To the leader. A channel has at most one unanswered batch.
    Batch(Batch) = 3,
    /// To the leader: the node has passed on this many bytes of output.
    Credit(u64) = 4,
    /// To the leader: the source of a script that a later `EVALSHA` names.
    Script(Vec<u8>) = 5,
    /// To the leader: the node is alive. True once its subscribers have channels on this link.
    Heartbeat(bool) = 6,
    /// In either direction: the client's connection ends. True if unsent output is discarded.
    Close(bool) = 7,
    /// To the node: the leader serves, and has closed the previous link of the node's thread.
    Ready(()) = 8,
    /// To the node.
    Output(Output) = 9,
    /// To the node: the link ends, and every `PUBLISH` that ran was answered.
    Goodbye(()) = 10,
    /// To the node: the channel waits until the login was checked by this version of the catalog.
    Outdated(u64) = 11,
    /// To the leader: the login is valid in this version of the catalog.
    Admitted(u64) = 12,
    /// To the node: the next command of the batch belongs to another group. It and the later ones
    /// have not run, in any attempt.
    Misrouted(()) = 13,
    /// To the node, before `Ready`: the end of the slots of the link's data group.
    SlotsEnd(u16) = 14,
    /// To a data group's leader: the client has changed this at another group.
    Inherited(Box<Inherited>) = 15,
    /// To the node, before the first output of a channel. This and the next three need a grown cluster.
    Opening(Opening) = 40,
    /// To the leader: continues a watch of another group, unless the session has it.
    Watch(Box<SavedWatch>) = 41,
    /// To the leader: ends a watch without a reply.
    Unwatch(u64) = 42,
    /// To the leader, which returns it after the session's pending messages.
    Echo(()) = 43,
    /// To the leader: whether `CLIENT CACHING` applies to the next command.
    Caching(bool) = 44,
    /// From a data group through the node to the root group, which knows the target of `REDIRECT`:
    /// invalidated keys, or none for all.
    Invalidate(Vec<Vec<u8>>) = 45,
    /// To the node: a client, perhaps of another node, redirects its invalidations to this one.
    RedirectTarget(()) = 46,
    /// To the node: replies that the next output lacks.
    Gaps(Vec<Gap>) = 47,
    /// To the leader: the client has given up, so its commands are not tried again.
    Abandoned(()) = 48,
}

pub fn encode(kind: Kind, channel: u64, body: &impl Wire, out: &mut Vec<u8>) {
    let start = out.len();
    0_u64.put(out);
    out.push(kind as u8);
    channel.put(out);
    body.put(out);
    let len = (out.len() - start - 8) as u64;
    out[start..start + 8].copy_from_slice(&len.to_le_bytes());
}

pub struct Open {
    /// The client's id, which is unique in the cluster.
    pub client: u64,
    pub addr: String,
    pub laddr: String,
    pub context: Context,
    pub state: LeaderState,
    pub subscriptions: Vec<SubscriptionChange>,
}

wire_struct!(Open { client, addr, laddr, context, state, subscriptions });

/// A command of a transaction that the client's node must run.
pub struct Gap {
    /// Where in the output's bytes its reply belongs.
    pub offset: u64,
    /// Its position in the transaction.
    pub position: u32,
}

wire_struct!(Gap { offset, position });

/// Replies and messages for the client, and the state of its session after them.
#[derive(Default)]
pub struct Output {
    /// The number of further commands that are now answered.
    pub answered: u16,
    /// The bytes may end within a reply.
    pub is_partial: bool,
    /// Set if the next command is blocked. It had no effect before this time.
    pub blocked_at_ms: Option<u64>,
    pub context: Option<Box<Context>>,
    pub state: Option<Box<LeaderState>>,
    pub subscriptions: Vec<SubscriptionChange>,
    /// The reply to an internal batch.
    pub internal_reply: Vec<u8>,
    pub bytes: Vec<u8>,
    pub effects: Effects,
}

wire_struct!(Output {
    answered,
    is_partial,
    blocked_at_ms,
    context,
    state,
    subscriptions,
    internal_reply,
    bytes,
    effects
});

#[cfg(test)]
mod tests {
    use corering_engine::receipts::BatchId;
    use corering_resp::OwnedRequest;

    use super::*;

    #[test]
    fn a_batch_has_golden_bytes_and_no_prefix_of_it_decodes() {
        let id = BatchId { lane: 1, number: 2 };
        let mut batch = Batch { id, writes_end: 1, is_retry: true, since_ms: 3, waited_ms: 4, ..Batch::default() };
        batch.commands.push(OwnedRequest::from_args(&[b"DEL".to_vec(), b"k".to_vec()]).request());
        let mut bytes = Vec::new();
        encode(Kind::Batch, 5, &batch, &mut bytes);
        let golden =
            b"\x48\0\0\0\0\0\0\0\x03\x05\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\x01\0\
            \0\x03\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\0\x01\0\0\0\x02\0\0\0\x03\0\0\0DEL\x01\0\0\0k";
        assert_eq!(bytes, golden);
        let Some((5, Frame::Batch(decoded))) = decode(&bytes[8..]) else { panic!("not a batch") };
        assert_eq!(decoded.to_bytes(), batch.to_bytes());
        assert!((8..bytes.len()).all(|end| decode(&bytes[8..end]).is_none()));
    }
}
