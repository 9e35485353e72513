//! Describes locks in RESP, for the commands and for `corering locks` on a shared directory.

use corering_engine::{Client, FencingToken, Hold, LockInfo, Mode, SessionId};
use corering_resp::Reply;

/// Converts a token to a RESP integer. The number of commits never exceeds that range.
pub fn token_to_i64(token: FencingToken) -> i64 {
    i64::try_from(token.0).unwrap_or(i64::MAX)
}

/// Writes lock descriptions to a reply, with the labels of their sessions.
pub struct LockWriter {
    pub label: Box<dyn Fn(SessionId) -> Option<Vec<u8>>>,
    /// By the clock of the leases.
    pub now_ms: u64,
}

impl LockWriter {
    pub fn new(client: Client) -> LockWriter {
        LockWriter {
            now_ms: client.clock().monotonic_ms(),
            label: Box::new(move |id| client.session(id).map(|info| info.label)),
        }
    }

    pub fn write_lock(&self, reply: &mut Reply<'_>, info: &LockInfo) {
        reply.map(5);
        reply.bulk(b"name");
        reply.bulk(&info.name);
        reply.bulk(b"holder-count");
        reply.integer(info.holders as i64);
        reply.bulk(b"holders");
        reply.array(info.holds.len());
        for hold in &info.holds {
            self.write_hold(reply, hold);
        }
        reply.bulk(b"waiting-count");
        reply.integer(info.waiters as i64);
        reply.bulk(b"waiting");
        reply.array(info.waiting.len());
        for waiter in &info.waiting {
            reply.map(4);
            self.write_session(reply, waiter.session, waiter.mode);
            reply.bulk(b"waited-ms");
            reply.integer(waiter.waited_ms as i64);
        }
    }

    fn write_session(&self, reply: &mut Reply<'_>, id: SessionId, mode: Mode) {
        reply.bulk(b"session");
        reply.bulk(id.to_string().as_bytes());
        reply.bulk(b"label");
        reply.bulk(&(self.label)(id).unwrap_or_default());
        reply.bulk(b"mode");
        reply.bulk(mode.to_string().as_bytes());
    }

    fn write_hold(&self, reply: &mut Reply<'_>, write_hold: &Hold) {
        reply.map(7);
        self.write_session(reply, write_hold.session, write_hold.mode);
        reply.bulk(b"token");
        reply.integer(token_to_i64(write_hold.token));
        reply.bulk(b"count");
        reply.integer(i64::from(write_hold.count));
        reply.bulk(b"since-unix-ms");
        reply.integer(write_hold.since_unix_ms as i64);
        // Without a lease, the lock is held as long as the session is alive.
        reply.bulk(b"lease-left-ms");
        match write_hold.lease_ms {
            Some(_) => reply.integer(write_hold.until_ms.saturating_sub(self.now_ms) as i64),
            None => reply.null(),
        }
    }
}
