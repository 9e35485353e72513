//! Deleting entries that consumer groups may reference: `XDELEX`, `XACKDEL`, and the corresponding
//! trim options.

use corering_engine::{Edit, Error, Tree};
use corering_exec::cell::Response;
use corering_exec::context::CommandContext;
use corering_exec::errors::CommandError;
use corering_exec::key_view::STREAM;
use corering_exec::work::{Work, WorkResult};
use corering_resp::{OwnedRequest, Reply, Request};

use super::groups::{get_pending, groups, progress, remove_pending};
use super::id::StreamId;
use super::streams::{METADATA, delete_entry};
use crate::args::integer;

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum RefPolicy {
    /// A deleted entry stays pending.
    #[default]
    KeepRef,
    /// A deleted entry is no longer pending in any group.
    DelRef,
    /// Only an entry that all groups have read and acknowledged is deleted.
    Acked,
}

impl RefPolicy {
    pub fn parse(arg: &[u8]) -> Option<RefPolicy> {
        let all = [("keepref", RefPolicy::KeepRef), ("delref", RefPolicy::DelRef), ("acked", RefPolicy::Acked)];
        all.into_iter().find(|(name, _)| arg.eq_ignore_ascii_case(name.as_bytes())).map(|(_, policy)| policy)
    }
}

/// The consumer groups of a stream, which may reference its entries.
pub struct GroupRefs {
    names: Vec<Vec<u8>>,
    /// All entries up to this ID have been delivered to every group.
    pub delivered: StreamId,
}

impl GroupRefs {
    pub fn load(metadata: &Tree<'_>) -> Result<GroupRefs, Error> {
        let groups = groups(metadata)?;
        let delivered = groups.iter().map(|(_, progress)| progress.last_delivered).min().unwrap_or(StreamId::MAX);
        Ok(GroupRefs { names: groups.into_iter().map(|(name, _)| name).collect(), delivered })
    }

    /// Returns whether any group has yet to read or acknowledge the entry.
    pub fn is_referenced(&self, metadata: &Tree<'_>, id: StreamId) -> Result<bool, Error> {
        let pending = |any, group: &Vec<u8>| Ok(any || get_pending(metadata, group, id)?.is_some());
        self.names.iter().try_fold(id > self.delivered, pending)
    }

    /// Removes the entry from the pending entries lists of all groups.
    pub fn remove(&self, stream: &mut Edit<'_>, id: StreamId) -> Result<(), Error> {
        self.names.iter().try_for_each(|group| remove_pending(stream, group, id).map(drop))
    }
}

/// Parses `numids id...`. `errors` are the replies for a count that is not positive and for one
/// that is too large.
pub fn counted_ids<'a>(args: Request<'a>, errors: [&'static str; 2]) -> Result<Vec<&'a [u8]>, CommandError> {
    let count = integer(args.arg(0)).ok().and_then(|count| usize::try_from(count).ok()).filter(|count| *count > 0);
    match count {
        None => Err(CommandError::fixed(errors[0])),
        Some(count) if count >= args.len() => Err(CommandError::fixed(errors[1])),
        Some(count) => Ok(args.skip(1).iter().take(count).collect()),
    }
}

/// `[KEEPREF | DELREF | ACKED] IDS <numids> <id> ...`, in either order.
fn parse(mut args: Request<'_>) -> Result<(RefPolicy, Vec<&[u8]>), CommandError> {
    const ERRORS: [&str; 2] = [
        "ERR Number of IDs must be a positive integer",
        "ERR The `numids` parameter must match the number of arguments",
    ];
    let (mut policy, mut ids) = (None, None);
    while let Some(arg) = args.get(0) {
        let used = if arg.eq_ignore_ascii_case(b"ids") && args.len() > 1 {
            2 + ids.insert(counted_ids(args.skip(1), ERRORS)?).len()
        } else {
            policy = Some(RefPolicy::parse(arg).filter(|_| policy.is_none()).ok_or(CommandError::SYNTAX)?);
            1
        };
        args = args.skip(used);
    }
    Ok((policy.unwrap_or_default(), ids.ok_or(CommandError::fixed("ERR IDS option is required"))?))
}

// Result codes, one per ID.
const NOT_FOUND: i64 = -1;
const DELETED: i64 = 1;
const STILL_NEEDED: i64 = 2;

/// Handles XDELEX and XACKDEL. With a group, each entry is acknowledged first, and is skipped
/// unless it was pending.
fn delete<'a>(ctx: &CommandContext, request: Request<'a>, has_group: bool) -> WorkResult<'a> {
    let (owned_request, form) = (OwnedRequest::new(request), ctx.form());
    Work::update_collection(request.arg(1), move |cell| {
        let request = owned_request.request();
        let (group, exists) = (has_group.then(|| request.arg(2)), cell.get()?.is_some());
        let is_found = cell.found()?.with_collection(STREAM, |stream| match group {
            Some(group) => Ok(progress(&stream.tree(METADATA)?, group)?.is_some()),
            None => Ok(exists),
        })?;
        let (policy, ids) = parse(request.skip(2 + usize::from(has_group)))?;
        let (mut results, mut has_deleted) = (vec![NOT_FOUND; ids.len()], false);
        if is_found {
            let ids = StreamId::parse_all(ids)?;
            cell.edit_without_event(STREAM, |stream| {
                let references = GroupRefs::load(&stream.tree(METADATA))?;
                for (id, result) in ids.into_iter().zip(&mut results) {
                    if let Some(group) = group
                        && !remove_pending(stream, group, id)?
                    {
                        continue;
                    }
                    match policy {
                        RefPolicy::Acked if references.is_referenced(&stream.tree(METADATA), id)? => {
                            *result = STILL_NEEDED;
                            continue;
                        }
                        RefPolicy::DelRef => references.remove(stream, id)?,
                        RefPolicy::KeepRef | RefPolicy::Acked => {}
                    }
                    let existed = delete_entry(stream, id)?;
                    has_deleted |= existed;
                    *result = if existed || has_group { DELETED } else { NOT_FOUND };
                }
                Ok(())
            })?;
        }
        if has_deleted {
            cell.notify_collection(STREAM, "xdel");
        }
        let mut bytes = Vec::new();
        let mut reply = Reply::new(&mut bytes, form);
        reply.array(results.len());
        results.into_iter().for_each(|result| reply.integer(result));
        Ok(Response::Raw(bytes))
    })
}

pub fn xdelex<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    delete(ctx, request, false)
}

pub fn xackdel<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    delete(ctx, request, true)
}
