//! Looks at many keys, all of one moment: those that a command names, or all that there are.
//!
//! Guards: whoever runs it decides how much others wait meanwhile; what is answered does not depend on that.

use corering_engine::{Keyspace, ScanRange, ValueRef};
use corering_resp::Reply;

use super::asker::Asker;
use super::cell::Answer;
use super::errors::{CommandError, Outcome};
use super::found::Found;
use super::steps::Step;

/// Entries looked at between two turns of other tasks.
pub const ENTRIES_PER_TURN: usize = 256;

/// A look at one key after the other.
pub trait Visit: Send {
    fn begin(&mut self, keys: usize, reply: &mut Reply<'_>);
    fn visit(&mut self, found: &Found<'_>, reply: &mut Reply<'_>);
    fn end(&mut self, _: &mut Reply<'_>) {}
    /// A key cannot be read.
    fn fail(&mut self, error: CommandError, reply: &mut Reply<'_>) -> Outcome;
}

/// What the engine may know without a look at all keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Known {
    /// How many keys a database has.
    Count(Keyspace),
    /// One of its keys, each as likely as any other.
    Some(Keyspace),
}

/// A look at all keys of a range, and perhaps of more after that.
pub trait Walk: Send {
    /// Where it begins; what it has seen before is forgotten.
    fn begin(&mut self) -> ScanRange;
    /// The next key. False: it is done with this range.
    fn pass(&mut self, key: &[u8], value: ValueRef<'_>) -> bool;
    /// Where it goes on after a range.
    fn next(&mut self) -> Option<ScanRange> {
        None
    }
    /// What answers it as well, if that is known.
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
