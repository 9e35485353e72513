//! Reads of many keys from one snapshot: the keys that a command names, or a scan of all keys.
//!
//! Guards: the caller decides how often to yield. The reply does not depend on that.

use corering_engine::{Keyspace, ScanRange, Scratch, ValueRef};
use corering_resp::Reply;

use super::cell::Response;
use super::context::CommandContext;
use super::errors::CommandResult;
use super::key_view::KeyView;
use super::operation::{Operation, lift_engine_error};

/// Number of entries to scan between yields.
pub const ENTRIES_PER_YIELD: usize = 256;

/// A visitor of the keys that a command names, in order.
pub trait KeyVisitor: Send {
    fn begin(&mut self, keys: usize, reply: &mut Reply<'_>);
    /// After an error, the caller discards the reply.
    fn visit(&mut self, found: &KeyView<'_>, reply: &mut Reply<'_>) -> CommandResult;
    fn end(&mut self, _: &mut Reply<'_>) {}
}

/// A query that the engine may be able to answer without a scan.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyQuery {
    /// The number of keys in a database.
    Count(Keyspace),
    /// A uniformly random key of a database.
    RandomKey(Keyspace),
}

/// A scan over one or more key ranges.
pub trait KeyScan: Send {
    /// Resets the scan's state and returns its first range.
    fn begin(&mut self) -> ScanRange;
    /// Visits the next key. Returns false to end the current range.
    fn visit(&mut self, key: &[u8], value: ValueRef<'_>) -> bool;
    /// The next range, if any.
    fn next(&mut self) -> Option<ScanRange> {
        None
    }
    /// A query whose result can replace the scan.
    fn shortcut(&self) -> Option<KeyQuery> {
        None
    }
    fn response(&mut self) -> Response;
}

pub fn visitor_op<K: AsRef<[u8]>>(mut visitor: Box<dyn KeyVisitor>, keys: &[K], ctx: &CommandContext) -> Operation {
    let (keyspace, form, limits) = (ctx.keyspace(), ctx.form(), ctx.reply_limits());
    let keys: Vec<Vec<u8>> = keys.iter().map(|key| key.as_ref().to_vec()).collect();
    let lookups = std::sync::Arc::clone(&ctx.lookups);
    Box::new(move |tx| {
        let response = limits.respond(form, |reply| {
            visitor.begin(keys.len(), reply);
            for key in &keys {
                let scratch = Scratch::default();
                let found = KeyView::new_in(tx, keyspace, key, &scratch)?;
                lookups.count_in_operation(found.value.is_some());
                visitor.visit(&found, reply)?;
            }
            visitor.end(reply);
            Ok(())
        });
        match response {
            Response::Failed(error) => lift_engine_error(Err(error)),
            response => Ok((response, Vec::new())),
        }
    })
}

pub fn scan_op(mut scan: Box<dyn KeyScan>) -> Operation {
    Box::new(move |tx| {
        if let Some(KeyQuery::Count(keyspace)) = scan.shortcut()
            && let Some(keys) = tx.key_count(keyspace)?
        {
            return Ok((Response::Integer(keys as i64), Vec::new()));
        }
        let mut range = Some(scan.begin());
        while let Some(next) = range {
            tx.scan_stored(next, |key, value| scan.visit(key, value))?;
            range = scan.next();
        }
        Ok((scan.response(), Vec::new()))
    })
}
