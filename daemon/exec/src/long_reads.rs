//! Finds the reads of a cluster whose reply is too long for a receipt (docs/internals/forwarding.md).
//!
//! Guards: such a read is streamed as on a single server, also before a write of its pipeline.

use corering_engine::OnMiss;
use corering_resp::Reply;

use super::context::CommandContext;
use super::errors::CommandResult;
use super::key_view::KeyView;
use super::receipts::REPLY_LEN_MAX;
use super::work::{Work, WorkKind};

/// Whether the work is a read that can write a reply of any length.
pub fn can_stream(work: &Work<'_>) -> bool {
    match work.kind {
        WorkKind::Range(..) => work.guards.is_empty(),
        WorkKind::Visit(_) => work.guards.is_empty() && work.keys.only().is_none(),
        _ => false,
    }
}

/// Whether the reply to such a read would be too long now. An error is left to the read itself.
pub fn exceeds_receipt(ctx: &CommandContext, work: &mut Work<'_>) -> bool {
    let mut discarded = Vec::new();
    let reply = &mut Reply::bounded(&mut discarded, ctx.form(), REPLY_LEN_MAX as u64);
    for key in work.keys.all().iter() {
        let read = ctx.client.reads(OnMiss::Wait).look(key, |view| -> CommandResult {
            let found = KeyView::new(view, ctx.keyspace, key)?;
            match &mut work.kind {
                WorkKind::Range(request, entries) => found.with_collection(entries.value_type, |collection| {
                    entries.shape.write(collection, &(entries.find)(collection, *request)?, reply)
                }),
                WorkKind::Visit(visitor) => visitor.visit(&found, reply),
                _ => Ok(()),
            }
        });
        if reply.is_full() || !matches!(read, Ok(Ok(()))) {
            break;
        }
    }
    reply.is_full()
}
