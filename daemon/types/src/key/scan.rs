//! Commands on the whole keyspace: KEYS, SCAN, DBSIZE, FLUSHDB and FLUSHALL.

use std::ops::Bound;
use std::sync::Arc;

use corering_acl::glob;
use corering_engine::{Keyspace, ScanRange, ValueRef};
use corering_exec::cell::Response;
use corering_exec::context::CommandContext;
use corering_exec::cursors::ScanPosition;
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::key_counts::KeyCount;
use corering_exec::reply_limits::ReplyLimits;
use corering_exec::scan::{KeyQuery, KeyScan};
use corering_exec::services::KeyspaceServices;
use corering_exec::work::{Work, WorkResult};
use corering_resp::{Reply, ReplyFormat, Request};

use crate::args::{ScanOptions, parse_cursor};

/// Returns the range of keys that start with `prefix`, resuming at `position`.
fn scan_range(keyspace: Keyspace, prefix: &[u8], position: ScanPosition) -> ScanRange {
    let mut range = ScanRange::prefix(keyspace, prefix);
    match position {
        ScanPosition::Start => {}
        ScanPosition::After(key) if key.as_slice() >= prefix => range.lower = Bound::Excluded(key),
        ScanPosition::From(key) if key.as_slice() >= prefix => range.lower = Bound::Included(key),
        ScanPosition::After(_) | ScanPosition::From(_) => {}
    }
    range
}

/// Collects the encoded keys that match a pattern. They are buffered because the reply starts with
/// their count.
struct KeysScan {
    range: ScanRange,
    pattern: Vec<u8>,
    form: ReplyFormat,
    limits: ReplyLimits,
    bytes: Vec<u8>,
    count: usize,
}

impl KeysScan {
    fn check_len(&self) -> CommandResult {
        self.limits.check(self.bytes.len(), "use SCAN")
    }
}

impl KeyScan for KeysScan {
    fn begin(&mut self) -> ScanRange {
        (self.bytes, self.count) = (Vec::new(), 0);
        self.range.clone()
    }

    fn visit(&mut self, key: &[u8], _: ValueRef<'_>) -> bool {
        if glob::matches(&self.pattern, key) {
            Reply::new(&mut self.bytes, self.form).bulk(key);
            self.count += 1;
        }
        self.check_len().is_ok()
    }

    fn response(&mut self) -> Response {
        if let Err(error) = self.check_len() {
            return Response::Failed(error);
        }
        let mut reply = Vec::new();
        Reply::new(&mut reply, self.form).array(self.count);
        reply.append(&mut self.bytes);
        Response::Raw(reply)
    }
}

pub fn keys<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let pattern = request.arg(1);
    Work::scan(KeysScan {
        range: scan_range(ctx.keyspace(), &glob::literal_prefix(pattern), ScanPosition::Start),
        pattern: pattern.to_vec(),
        form: ctx.form(),
        limits: ctx.reply_limits(),
        bytes: Vec::new(),
        count: 0,
    })
}

/// One call of SCAN.
struct CursorScan {
    range: ScanRange,
    options: ScanOptions,
    services: Arc<KeyspaceServices>,
    form: ReplyFormat,
    examined: usize,
    /// The cursor for the next call.
    next_cursor: u64,
    found: Vec<u8>,
    count: usize,
}

impl KeyScan for CursorScan {
    fn begin(&mut self) -> ScanRange {
        (self.examined, self.next_cursor, self.found, self.count) = (0, 0, Vec::new(), 0);
        self.range.clone()
    }

    fn visit(&mut self, key: &[u8], value: ValueRef<'_>) -> bool {
        self.examined += 1;
        if self.examined == self.options.count {
            self.next_cursor = self.services.cursors.after(key, || fastrand::u64(..));
        }
        if self.options.matches(key, value) {
            Reply::new(&mut self.found, self.form).bulk(key);
            self.count += 1;
        }
        self.examined < self.options.count
    }

    fn response(&mut self) -> Response {
        let mut bytes = Vec::new();
        let mut reply = Reply::new(&mut bytes, self.form);
        reply.array(2);
        reply.bulk(itoa::Buffer::new().format(self.next_cursor).as_bytes());
        reply.array(self.count);
        bytes.append(&mut self.found);
        Response::Raw(bytes)
    }
}

pub fn scan<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let cursor = parse_cursor(request.arg(1)).ok_or(CommandError::INVALID_CURSOR)?;
    let options = ScanOptions::parse(request.skip(2), None)?;
    let prefix = options.pattern.as_deref().map(glob::literal_prefix).unwrap_or_default();
    Work::scan(CursorScan {
        range: scan_range(ctx.keyspace(), &prefix, ctx.cursors().position(cursor)),
        options,
        services: Arc::clone(ctx.services()),
        form: ctx.form(),
        examined: 0,
        next_cursor: 0,
        found: Vec::new(),
        count: 0,
    })
}

/// Counts the keys of one database.
pub struct CountScan {
    keyspace: Keyspace,
    now_ms: u64,
    pub count: KeyCount,
}

impl CountScan {
    pub fn new(keyspace: Keyspace, now_ms: u64) -> CountScan {
        CountScan { keyspace, now_ms, count: KeyCount::default() }
    }
}

impl KeyScan for CountScan {
    fn begin(&mut self) -> ScanRange {
        self.count = KeyCount::default();
        ScanRange::all(self.keyspace)
    }

    fn visit(&mut self, _: &[u8], value: ValueRef<'_>) -> bool {
        self.count.keys += 1;
        if let Some(ms) = value.expiry.unix_ms() {
            self.count.expiring += 1;
            self.count.ttl_ms = self.count.ttl_ms.saturating_add(ms.saturating_sub(self.now_ms));
        }
        true
    }

    fn shortcut(&self) -> Option<KeyQuery> {
        Some(KeyQuery::Count(self.keyspace))
    }

    fn response(&mut self) -> Response {
        Response::Integer(self.count.keys as i64)
    }
}

pub fn dbsize<'a>(ctx: &CommandContext, _: Request<'a>) -> WorkResult<'a> {
    Work::scan(CountScan::new(ctx.keyspace(), ctx.wall_ms()))
}

/// ASYNC and SYNC are equivalent here: the keys are gone when the reply is sent, and no client is
/// blocked by their removal.
fn check_mode(request: Request<'_>) -> CommandResult {
    let is_mode = |arg: &[u8]| arg.eq_ignore_ascii_case(b"async") || arg.eq_ignore_ascii_case(b"sync");
    match request.len() {
        1 => Ok(()),
        2 if is_mode(request.arg(1)) => Ok(()),
        _ => Err(CommandError::SYNTAX),
    }
}

pub fn flushdb<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    check_mode(request)?;
    Work::flush(Some(ctx.keyspace()))
}

pub fn flushall<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    check_mode(request)?;
    Work::flush(None)
}
