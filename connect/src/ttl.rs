//! Expiries that count from a call's arrival at the server (docs/internals/remote-calls.md#ttls).
//!
//! Guards: no relative expiry reaches an engine. The server resolves it, or else the client does.

use std::ops::Range;

use crate::engine::runtime::Clock;
use crate::engine::runtime::host::SystemClock;
use crate::engine::wire::Wire;
use crate::engine::{Expiry, Update};
use crate::op::Action;
use crate::protocol::{Request, TxOp, Write, decode_writes};

/// These expiries, which would be 400 million years away, are times of the client's boot clock.
const RELATIVE: Range<u64> = 0xc0de << 48..0xc0df << 48;
/// Precedes a request that has them, with the time of the call's start. No request has this tag.
pub(crate) const PREFIX: u8 = 0xff;

pub(crate) fn boot_ms() -> u64 {
    SystemClock.boot_ns() / 1_000_000
}

/// The expiry of a remote write whose value is to live for `ttl_ms`, whatever the two machines'
/// clocks show. It has no meaning outside the calls of a [`Connection`](crate::Connection).
pub fn expiry_after(ttl_ms: u64) -> Expiry {
    Expiry((RELATIVE.start + boot_ms()).saturating_add(ttl_ms).min(RELATIVE.end - 1))
}

/// Matches by shared or by mutable reference.
macro_rules! expiry_of {
    (action: $action:expr) => {{
        use Action::*;
        match $action {
            Put { expiry, .. } | PutIf { expiry, .. } | PutSequential { expiry, .. } => Some(expiry),
            Incr { expiry, .. } | Append { expiry, .. } | Expire { expiry } => Some(expiry),
            Get | Delete | DeleteIf { .. } | Sync => None,
        }
    }};
    (write: $write:expr) => {
        match $write {
            Write::Put { expiry, .. } => Some(expiry),
            Write::Update { update, .. } => match update {
                Update::Incr { expiry, .. } | Update::Append { expiry, .. } => Some(expiry),
                Update::PutSequential { expiry, .. } | Update::Expire(expiry) => Some(expiry),
                _ => None,
            },
            Write::Delete { .. } | Write::DeleteRange { .. } | Write::Service { .. } => None,
        }
    };
}

/// The time of a call that starts now, if it has a relative expiry.
pub(crate) fn start_of(request: &Request<'_>) -> Option<u64> {
    let is_relative = |expiry: Option<&Expiry>| expiry.is_some_and(|expiry| RELATIVE.contains(&expiry.0));
    let has_relative = match request {
        Request::Op { options, .. } | Request::Batch { options, .. } if is_relative(Some(&options.expiry)) => true,
        Request::Op { op, .. } => is_relative(expiry_of!(action: &op.action)),
        Request::Tx { op: TxOp::Write { write }, .. } => is_relative(expiry_of!(write: write)),
        Request::Batch { writes, .. } | Request::LoadPut { writes, .. } => {
            decode_writes(writes).map_while(Result::ok).any(|write| is_relative(expiry_of!(write: &write)))
        }
        _ => false,
    };
    has_relative.then(boot_ms)
}

/// Returns the request with absolute expiries, as if its call had started at `unix_ms`. `None` if it
/// is malformed.
pub(crate) fn resolve(request: &[u8], start_ms: u64, unix_ms: u64) -> Option<Vec<u8>> {
    let resolve = |expiry: Option<&mut Expiry>| {
        if let Some(expiry) = expiry.filter(|expiry| RELATIVE.contains(&expiry.0)) {
            *expiry = Expiry::at_ms(unix_ms.saturating_add(expiry.0 - RELATIVE.start).saturating_sub(start_ms));
        }
    };
    let (mut resolved, mut resolved_writes) = (Vec::with_capacity(request.len()), Vec::new());
    let mut request = Request::from_wire(request)?;
    if let Request::Op { options, .. } | Request::Batch { options, .. } = &mut request {
        resolve(Some(&mut options.expiry));
    }
    match &mut request {
        Request::Op { op, .. } => resolve(expiry_of!(action: &mut op.action)),
        Request::Tx { op: TxOp::Write { write }, .. } => resolve(expiry_of!(write: write)),
        Request::Batch { writes, .. } | Request::LoadPut { writes, .. } => {
            resolved_writes.reserve(writes.len());
            for write in decode_writes(writes) {
                let mut write = write.ok()?;
                resolve(expiry_of!(write: &mut write));
                write.encode(&mut resolved_writes);
            }
            *writes = &resolved_writes;
        }
        _ => {}
    }
    request.encode(&mut resolved);
    Some(resolved)
}
