//! Commands on the whole keyspace: KEYS, SCAN, DBSIZE, FLUSHDB and FLUSHALL.

use std::ops::Bound;
use std::sync::Arc;

use corering_acl::glob;
use corering_engine::{Keyspace, ScanRange, ValueRef};
use corering_exec::asker::Asker;
use corering_exec::cell::Answer;
use corering_exec::cursors::Place;
use corering_exec::errors::{CommandError, Outcome};
use corering_exec::hub::Hub;
use corering_exec::key_counts::KeyCount;
use corering_exec::walk::{Known, Walk};
use corering_exec::work::{Wanted, Work};
use corering_resp::{Form, Reply, Request};

use crate::args::{ScanOptions, cursor};

/// Returns the range of keys that start with `prefix`, resuming at `position`.
fn range(keyspace: Keyspace, prefix: &[u8], place: Place) -> ScanRange {
    let mut range = ScanRange::prefix(keyspace, prefix);
    match place {
        Place::Start => {}
        Place::After(key) if key.as_slice() >= prefix => range.lower = Bound::Excluded(key),
        Place::From(key) if key.as_slice() >= prefix => range.lower = Bound::Included(key),
        Place::After(_) | Place::From(_) => {}
    }
    range
}

/// Collects the encoded keys that match a pattern. They are buffered because the reply starts with
/// their count.
struct Matching {
    range: ScanRange,
    pattern: Vec<u8>,
    form: Form,
    max: u64,
    bytes: Vec<u8>,
    count: usize,
}

impl Matching {
    fn is_too_long(&self) -> bool {
        self.bytes.len() as u64 > self.max
    }
}

impl Walk for Matching {
    fn begin(&mut self) -> ScanRange {
        (self.bytes, self.count) = (Vec::new(), 0);
        self.range.clone()
    }

    fn pass(&mut self, key: &[u8], _: ValueRef<'_>) -> bool {
        if glob::matches(&self.pattern, key) {
            Reply::new(&mut self.bytes, self.form).bulk(key);
            self.count += 1;
        }
        !self.is_too_long()
    }

    fn answer(&mut self) -> Answer {
        if self.is_too_long() {
            return Answer::Failed(CommandError::text(format!(
                "ERR the reply would be longer than {} bytes (client-output-buffer-limit); use SCAN",
                self.max
            )));
        }
        let mut reply = Vec::new();
        Reply::new(&mut reply, self.form).array(self.count);
        reply.append(&mut self.bytes);
        Answer::Raw(reply)
    }
}

pub fn keys<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let pattern = request.arg(1);
    Work::walk(Matching {
        range: range(asker.keyspace(), &glob::literal_prefix(pattern), Place::Start),
        pattern: pattern.to_vec(),
        form: asker.form(),
        max: asker.reply_bytes_max(),
        bytes: Vec::new(),
        count: 0,
    })
}

/// One call of SCAN.
struct Next {
    range: ScanRange,
    options: ScanOptions,
    hub: Arc<Hub>,
    form: Form,
    looked_at: usize,
    /// The cursor for the next call.
    next: u64,
    found: Vec<u8>,
    count: usize,
}

impl Walk for Next {
    fn begin(&mut self) -> ScanRange {
        (self.looked_at, self.next, self.found, self.count) = (0, 0, Vec::new(), 0);
        self.range.clone()
    }

    fn pass(&mut self, key: &[u8], value: ValueRef<'_>) -> bool {
        self.looked_at += 1;
        if self.looked_at == self.options.count {
            self.next = self.hub.cursors.after(key, || fastrand::u64(..));
        }
        if self.options.wants(key, value) {
            Reply::new(&mut self.found, self.form).bulk(key);
            self.count += 1;
        }
        self.looked_at < self.options.count
    }

    fn answer(&mut self) -> Answer {
        let mut bytes = Vec::new();
        let mut reply = Reply::new(&mut bytes, self.form);
        reply.array(2);
        reply.bulk(itoa::Buffer::new().format(self.next).as_bytes());
        reply.array(self.count);
        bytes.append(&mut self.found);
        Answer::Raw(bytes)
    }
}

pub fn scan<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let cursor = cursor(request.arg(1)).ok_or(CommandError::INVALID_CURSOR)?;
    let options = ScanOptions::parse(request.skip(2), None)?;
    let prefix = options.pattern.as_deref().map(glob::literal_prefix).unwrap_or_default();
    Work::walk(Next {
        range: range(asker.keyspace(), &prefix, asker.cursors().place(cursor)),
        options,
        hub: Arc::clone(asker.hub()),
        form: asker.form(),
        looked_at: 0,
        next: 0,
        found: Vec::new(),
        count: 0,
    })
}

/// Counts the keys of one database.
pub struct Counting {
    keyspace: Keyspace,
    now_ms: u64,
    pub count: KeyCount,
}

impl Counting {
    pub fn new(keyspace: Keyspace, now_ms: u64) -> Counting {
        Counting { keyspace, now_ms, count: KeyCount::default() }
    }
}

impl Walk for Counting {
    fn begin(&mut self) -> ScanRange {
        self.count = KeyCount::default();
        ScanRange::all(self.keyspace)
    }

    fn pass(&mut self, _: &[u8], value: ValueRef<'_>) -> bool {
        self.count.keys += 1;
        if let Some(ms) = value.expiry.unix_ms() {
            self.count.expiring += 1;
            self.count.ttl_ms = self.count.ttl_ms.saturating_add(ms.saturating_sub(self.now_ms));
        }
        true
    }

    fn asks(&self) -> Option<Known> {
        Some(Known::Count(self.keyspace))
    }

    fn answer(&mut self) -> Answer {
        Answer::Integer(self.count.keys as i64)
    }
}

pub fn dbsize<'a>(asker: &Asker, _: Request<'a>) -> Wanted<'a> {
    Work::walk(Counting::new(asker.keyspace(), asker.wall_ms()))
}

/// ASYNC and SYNC are equivalent here: the keys are gone when the reply is sent, and no client is
/// blocked by their removal.
fn check_mode(request: Request<'_>) -> Outcome {
    let known = |word: &[u8]| word.eq_ignore_ascii_case(b"async") || word.eq_ignore_ascii_case(b"sync");
    match request.len() {
        1 => Ok(()),
        2 if known(request.arg(1)) => Ok(()),
        _ => Err(CommandError::SYNTAX),
    }
}

pub fn flushdb<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    check_mode(request)?;
    Work::flush(Some(asker.keyspace()))
}

pub fn flushall<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    check_mode(request)?;
    Work::flush(None)
}
