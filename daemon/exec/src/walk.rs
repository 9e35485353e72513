//! Reads of many keys from one snapshot: the keys that a command names, or a scan of all keys.
//!
//! Guards: the caller decides how often to yield. The reply does not depend on that.

use corering_engine::{Keyspace, ScanRange, ValueRef};
use corering_resp::Reply;

use super::asker::Asker;
use super::cell::Answer;
use super::errors::{CommandError, Outcome};
use super::found::Found;
use super::steps::Step;

/// Number of entries to scan between yields.
pub const ENTRIES_PER_TURN: usize = 256;

/// A visitor of the keys that a command names, in order.
pub trait Visit: Send {
    fn begin(&mut self, keys: usize, reply: &mut Reply<'_>);
    fn visit(&mut self, found: &Found<'_>, reply: &mut Reply<'_>);
    fn end(&mut self, _: &mut Reply<'_>) {}
    /// Handles a key that cannot be read.
    fn fail(&mut self, error: CommandError, reply: &mut Reply<'_>) -> Outcome;
}

/// A query that the engine may be able to answer without a scan.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Known {
    /// The number of keys in a database.
    Count(Keyspace),
    /// A uniformly random key of a database.
    Some(Keyspace),
}

/// A scan over one or more key ranges.
pub trait Walk: Send {
    /// Resets the scan's state and returns its first range.
    fn begin(&mut self) -> ScanRange;
    /// Visits the next key. Returns false to end the current range.
    fn pass(&mut self, key: &[u8], value: ValueRef<'_>) -> bool;
    /// The next range, if any.
    fn next(&mut self) -> Option<ScanRange> {
        None
    }
    /// A query whose result can replace the scan.
    fn asks(&self) -> Option<Known> {
        None
    }
    fn answer(&mut self) -> Answer;
}

pub fn visit_in_step<K: AsRef<[u8]>>(mut visit: Box<dyn Visit>, keys: &[K], asker: &Asker) -> Step {
    let (keyspace, form, max): (Keyspace, _, _) = (asker.keyspace(), asker.form(), asker.reply_bytes_max());
    let keys: Vec<Vec<u8>> = keys.iter().map(|key| key.as_ref().to_vec()).collect();
    Box::new(move |tx| {
        let mut bytes = Vec::new();
        let mut reply = Reply::new(&mut bytes, form);
        visit.begin(keys.len(), &mut reply);
        for key in &keys {
            visit.visit(&Found::of(tx, keyspace, key)?, &mut reply);
        }
        visit.end(&mut reply);
        Ok((Answer::reply(bytes, max), Vec::new()))
    })
}

pub fn walk_in_step(mut walk: Box<dyn Walk>) -> Step {
    Box::new(move |tx| {
        if let Some(Known::Count(keyspace)) = walk.asks()
            && let Some(keys) = tx.key_count(keyspace)?
        {
            return Ok((Answer::Integer(keys as i64), Vec::new()));
        }
        let mut range = Some(walk.begin());
        while let Some(next) = range {
            tx.scan_stored(next, |key, value| walk.pass(key, value))?;
            range = walk.next();
        }
        Ok((walk.answer(), Vec::new()))
    })
}
