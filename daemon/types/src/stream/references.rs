//! Deleting entries that consumer groups may reference: `XDELEX`, `XACKDEL`, and the corresponding
//! trim options.

use corering_engine::{Edit, Error, Tree};
use corering_exec::asker::Asker;
use corering_exec::cell::Answer;
use corering_exec::errors::CommandError;
use corering_exec::found::STREAM;
use corering_exec::work::{Wanted, Work};
use corering_resp::{KeptRequest, Reply, Request};

use super::groups::{groups, open, progress, remove_open};
use super::id::StreamId;
use super::streams::{FACTS, delete_entry};
use crate::args::integer;

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Policy {
    /// A deleted entry stays pending.
    #[default]
    KeepRef,
    /// A deleted entry is no longer pending in any group.
    DelRef,
    /// Only an entry that all groups have read and acknowledged is deleted.
    Acked,
}

impl Policy {
    pub fn parse(word: &[u8]) -> Option<Policy> {
        let all = [("keepref", Policy::KeepRef), ("delref", Policy::DelRef), ("acked", Policy::Acked)];
        all.into_iter().find(|(name, _)| word.eq_ignore_ascii_case(name.as_bytes())).map(|(_, policy)| policy)
    }
}

/// The consumer groups of a stream, which may reference its entries.
pub struct References {
    names: Vec<Vec<u8>>,
    /// All entries up to this ID have been delivered to every group.
    pub delivered: StreamId,
}

impl References {
    pub fn of(facts: &Tree<'_>) -> Result<References, Error> {
        let groups = groups(facts)?;
        let delivered = groups.iter().map(|(_, progress)| progress.last).min().unwrap_or(StreamId::MAX);
        Ok(References { names: groups.into_iter().map(|(name, _)| name).collect(), delivered })
    }

    /// Returns whether any group has yet to read or acknowledge the entry.
    pub fn need(&self, facts: &Tree<'_>, id: StreamId) -> Result<bool, Error> {
        let pending = |any, group: &Vec<u8>| Ok(any || open(facts, group, id)?.is_some());
        self.names.iter().try_fold(id > self.delivered, pending)
    }

    /// Removes the entry from the pending entries lists of all groups.
    pub fn remove(&self, stream: &mut Edit<'_>, id: StreamId) -> Result<(), Error> {
        self.names.iter().try_for_each(|group| remove_open(stream, group, id).map(drop))
    }
}

/// Parses `numids id...`. `errors` are the replies for a count that is not positive and for one
/// that is too large.
pub fn counted_ids<'a>(words: Request<'a>, errors: [&'static str; 2]) -> Result<Vec<&'a [u8]>, CommandError> {
    let count = integer(words.arg(0)).ok().and_then(|count| usize::try_from(count).ok()).filter(|count| *count > 0);
    match count {
        None => Err(CommandError::fixed(errors[0])),
        Some(count) if count >= words.len() => Err(CommandError::fixed(errors[1])),
        Some(count) => Ok(words.skip(1).iter().take(count).collect()),
    }
}

/// `[KEEPREF | DELREF | ACKED] IDS <numids> <id> ...`, in either order.
fn parse(mut words: Request<'_>) -> Result<(Policy, Vec<&[u8]>), CommandError> {
    const ERRORS: [&str; 2] = [
        "ERR Number of IDs must be a positive integer",
        "ERR The `numids` parameter must match the number of arguments",
    ];
    let (mut policy, mut ids) = (None, None);
    while let Some(word) = words.get(0) {
        let used = if word.eq_ignore_ascii_case(b"ids") && words.len() > 1 {
            2 + ids.insert(counted_ids(words.skip(1), ERRORS)?).len()
        } else {
            policy = Some(Policy::parse(word).filter(|_| policy.is_none()).ok_or(CommandError::SYNTAX)?);
            1
        };
        words = words.skip(used);
    }
    Ok((policy.unwrap_or_default(), ids.ok_or(CommandError::fixed("ERR IDS option is required"))?))
}

// Result codes, one per ID.
const NOT_FOUND: i64 = -1;
const DELETED: i64 = 1;
const STILL_NEEDED: i64 = 2;

/// Handles XDELEX and XACKDEL. With a group, each entry is acknowledged first, and is skipped
/// unless it was pending.
fn delete<'a>(asker: &Asker, request: Request<'a>, has_group: bool) -> Wanted<'a> {
    let (kept, form) = (KeptRequest::new(request), asker.form());
    Work::update_collection(request.arg(1), move |cell| {
        let request = kept.request();
        let (group, exists) = (has_group.then(|| request.arg(2)), cell.get()?.is_some());
        let is_found = cell.found()?.with(STREAM, |stream| match group {
            Some(group) => Ok(progress(&stream.tree(FACTS)?, group)?.is_some()),
            None => Ok(exists),
        })?;
        let (policy, ids) = parse(request.skip(2 + usize::from(has_group)))?;
        let (mut results, mut has_deleted) = (vec![NOT_FOUND; ids.len()], false);
        if is_found {
            let ids = StreamId::parse_all(ids)?;
            cell.edit_quietly(STREAM, |stream| {
                let references = References::of(&stream.tree(FACTS))?;
                for (id, result) in ids.into_iter().zip(&mut results) {
                    if let Some(group) = group
                        && !remove_open(stream, group, id)?
                    {
                        continue;
                    }
                    match policy {
                        Policy::Acked if references.need(&stream.tree(FACTS), id)? => {
                            *result = STILL_NEEDED;
                            continue;
                        }
                        Policy::DelRef => references.remove(stream, id)?,
                        Policy::KeepRef | Policy::Acked => {}
                    }
                    let existed = delete_entry(stream, id)?;
                    has_deleted |= existed;
                    *result = if existed || has_group { DELETED } else { NOT_FOUND };
                }
                Ok(())
            })?;
        }
        if has_deleted {
            cell.tell_of(STREAM, "xdel");
        }
        let mut bytes = Vec::new();
        let mut reply = Reply::new(&mut bytes, form);
        reply.array(results.len());
        results.into_iter().for_each(|result| reply.integer(result));
        Ok(Answer::Raw(bytes))
    })
}

pub fn xdelex<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    delete(asker, request, false)
}

pub fn xackdel<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    delete(asker, request, true)
}
