//! A batch: consecutive commands of one connection, kept until the leader has answered all of them.

use corering_engine::receipts::BatchId;
use corering_resp::{OwnedRequest, Request};

use super::wire::{Wire, put_bytes, take_bytes, wire_struct};

/// A batch takes no further command once it has this many, or this many bytes.
const COMMANDS_MAX: u16 = 1024;
const BYTES_MAX: usize = 256 << 10;
/// A connection keeps the buffers of a batch up to this size for its next one.
const KEPT_BYTES_MAX: usize = 4 << 10;

/// Requests that share one buffer.
#[derive(Default, Debug)]
pub struct Requests {
    args: OwnedRequest,
    /// For each request, the position after its last argument.
    ends: Vec<usize>,
}

impl Requests {
    /// Returns no requests, in this one's buffers if they are small.
    fn recycle(mut self) -> Requests {
        if self.args.size() > KEPT_BYTES_MAX {
            return Requests::default();
        }
        self.args.clear();
        self.ends.clear();
        self
    }

    pub fn push(&mut self, request: Request<'_>) {
        self.ends.push(self.args.append(request).end);
    }

    pub fn get(&self, at: usize) -> Request<'_> {
        self.args.slice(at.checked_sub(1).map_or(0, |before| self.ends[before])..self.ends[at])
    }

    pub fn try_get(&self, at: usize) -> Option<Request<'_>> {
        (at < self.ends.len()).then(|| self.get(at))
    }

    pub fn iter(&self) -> impl Iterator<Item = Request<'_>> {
        (0..self.ends.len()).map(|at| self.get(at))
    }
}

impl Wire for Requests {
    fn put(&self, out: &mut Vec<u8>) {
        out.reserve(self.args.size());
        (self.ends.len() as u32).put(out);
        for request in self.iter() {
            (request.len() as u32).put(out);
            request.iter().for_each(|arg| put_bytes(arg, out));
        }
    }

    fn take(input: &mut &[u8]) -> Option<Requests> {
        let count = u32::take(input)?;
        let expected = (count as usize).min(input.len() / 8);
        let args = OwnedRequest::with_capacity(3 * expected, input.len());
        let mut requests = Requests { args, ends: Vec::with_capacity(expected) };
        for _ in 0..count {
            for _ in 0..u32::take(input).filter(|args| *args > 0)? {
                requests.args.push(take_bytes(input)?);
            }
            requests.ends.push(requests.args.request().len());
        }
        Some(requests)
    }
}

/// What a command that runs alone tells its client's node, besides its reply.
#[derive(Default)]
pub struct Effects {
    /// The connection's earlier writes are now committed.
    pub has_synced: bool,
    /// The command that continues this one at another leader, once it has blocked.
    pub continuation: Option<Box<Requests>>,
}

wire_struct!(Effects { has_synced, continuation });

#[derive(Default, Debug)]
pub struct Batch {
    pub id: BatchId,
    /// The position after the last command that may write. Commands before it leave receipts.
    pub writes_end: u16,
    /// The client wants no replies.
    pub is_muted: bool,
    /// Its only command may change the connection's state.
    pub is_alone: bool,
    /// The node itself asks, and the client does not get the reply.
    pub is_internal: bool,
    /// The number of commands whose replies the node has.
    pub answered: u16,
    /// An earlier attempt may have run commands.
    pub is_retry: bool,
    /// An earlier attempt may have published the messages of unanswered commands.
    pub may_have_published: bool,
    /// A failover may have lost writes of the connection that were acknowledged below `sync`.
    pub may_have_lost_writes: bool,
    /// No unanswered command took effect before this time, by the cluster's clock.
    pub since_ms: u64,
    /// The time since the first attempt. It counts towards the timeout of a blocking command.
    pub waited_ms: u64,
    /// If the command is EXEC, its transaction.
    pub queued: Option<Requests>,
    pub commands: Requests,
}

wire_struct!(Batch {
    id,
    writes_end,
    is_muted,
    is_alone,
    is_internal,
    answered,
    is_retry,
    may_have_published,
    may_have_lost_writes,
    since_ms,
    waited_ms,
    queued,
    commands
});

impl Batch {
    pub fn clear(&mut self) {
        *self = Batch { commands: std::mem::take(&mut self.commands).recycle(), ..Batch::default() };
    }

    pub fn len(&self) -> u16 {
        self.commands.ends.len() as u16
    }

    pub fn is_empty(&self) -> bool {
        self.commands.ends.is_empty()
    }

    pub fn is_full(&self) -> bool {
        self.is_alone || self.len() >= COMMANDS_MAX || self.commands.args.size() >= BYTES_MAX
    }

    pub fn is_answered(&self) -> bool {
        self.answered >= self.len()
    }

    /// The commands, including those of the transaction.
    pub fn all_requests(&self) -> impl Iterator<Item = Request<'_>> {
        self.queued.iter().flat_map(Requests::iter).chain(self.commands.iter())
    }
}
