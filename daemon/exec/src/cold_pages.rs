//! Predicts which pages an update of a collection reads, so that they can be loaded before its shard
//! is locked.
//!
//! Guards: nothing. The update waits for any other page that it needs.

use corering_engine::{ColdRange, Collection, OnMiss};

use super::context::CommandContext;
use super::key_view::{HASH, KeyView, LIST, SET, SORTED_SET, STREAM};
use super::work::{Work, WorkKind};

/// The most arguments that are looked up as fields or members.
const MEMBERS_MAX: usize = 32;

/// The ranges of files for which an update of one collection would probably wait first.
pub fn cold_pages(ctx: &CommandContext, work: &Work<'_>) -> Vec<ColdRange> {
    let (key, reads) = (work.keys.first(), ctx.client.reads(OnMiss::Fail));
    let found = reads.look(key, |view| KeyView::new(view, ctx.keyspace, key).ok()?.collection_type());
    let Ok(Some(value_type)) = found else { return Vec::new() };
    // The update reports any other error.
    let miss = |read: &dyn Fn(&Collection<'_>) -> corering_engine::Result<()>| {
        ColdRange::missed_by(reads.look(key, |view| {
            KeyView::new(view, ctx.keyspace, key)?.with_stored(value_type, |collection| Ok(read(collection)?))
        }))
    };
    let members: Vec<&[u8]> = match (&work.kind, value_type) {
        (WorkKind::UpdateEntries(request, _), HASH) => request.iter().skip(2).step_by(2).take(MEMBERS_MAX).collect(),
        (WorkKind::UpdateEntries(request, _) | WorkKind::UpdateWithArgs(request, _), HASH | SET | SORTED_SET) => {
            request.iter().skip(2).take(MEMBERS_MAX).collect()
        }
        _ => Vec::new(),
    };
    let trees_with_ends: &[usize] = match value_type {
        LIST => &[0],
        SORTED_SET => &[1],
        STREAM => &[0, 1],
        _ => &[],
    };
    let of_member = |member: &[u8]| miss(&|collection| collection.tree(0)?.get(member).map(drop));
    let of_ends = |number: &usize| {
        miss(&|collection| {
            let tree = collection.tree(*number)?;
            tree.at(0).and(tree.at(tree.len().saturating_sub(1))).map(drop)
        })
    };
    members.into_iter().filter_map(of_member).chain(trees_with_ends.iter().filter_map(of_ends)).collect()
}
