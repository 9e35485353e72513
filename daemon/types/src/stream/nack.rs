//! `XNACK`: a consumer releases pending entries, so that another consumer can claim them
//! immediately.

use corering_exec::cell::Response;
use corering_exec::context::CommandContext;
use corering_exec::errors::CommandError;
use corering_exec::key_view::STREAM;
use corering_exec::work::{Work, WorkResult};
use corering_resp::Request;

use super::delivery_order;
use super::group_reads::check_group;
use super::groups::{PendingEntry, get_pending};
use super::id::StreamId;
use super::streams::{ENTRIES, METADATA};
use crate::args::integer;

/// The change to an entry's delivery count.
#[derive(Clone, Copy)]
enum CountUpdate {
    Decrement,
    Keep,
    Set(u64),
}

struct NackOptions {
    count: CountUpdate,
    /// Entries that are not pending are added to the pending entries list.
    force: bool,
    ids: Vec<StreamId>,
}

impl NackOptions {
    /// `args` start with the mode.
    fn parse(args: Request<'_>) -> Result<NackOptions, CommandError> {
        let mut count = match args.arg(0).to_ascii_lowercase().as_slice() {
            b"silent" => CountUpdate::Decrement,
            b"fail" => CountUpdate::Keep,
            b"fatal" => CountUpdate::Set(PendingEntry::COUNT_MAX),
            _ => return Err(CommandError::fixed("ERR mode must be SILENT, FAIL, or FATAL")),
        };
        let (mut force, mut ids, mut args) = (false, None, args.skip(1));
        while let Some(arg) = args.get(0) {
            let used = match arg.to_ascii_lowercase().as_slice() {
                b"force" => {
                    force = true;
                    1
                }
                b"retrycount" if args.len() > 1 => {
                    let negative = CommandError::fixed("ERR Invalid RETRYCOUNT value, must be >= 0");
                    count = CountUpdate::Set(u64::try_from(integer(args.arg(1))?).map_err(|_| negative)?);
                    2
                }
                b"ids" if args.len() > 1 => {
                    let errors = ["ERR numids must be a positive integer", "ERR number of IDs doesn't match numids"];
                    2 + ids.insert(super::references::counted_ids(args.skip(1), errors)?).len()
                }
                _ => return Err(CommandError::bytes([b"ERR Unrecognized XNACK option '", arg, b"'"].concat())),
            };
            args = args.skip(used);
        }
        let ids = ids.ok_or(CommandError::fixed("ERR syntax error, expected IDS keyword"))?;
        Ok(NackOptions { count, force, ids: StreamId::parse_all(ids)? })
    }
}

pub fn xnack<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::add_elements(request, |cell, request| {
        let group = request.arg(2);
        check_group(cell, request.arg(1), group)?;
        let nack = NackOptions::parse(request.skip(3))?;
        let (released, _) = cell.edit_without_event(STREAM, |stream| {
            let mut released = 0;
            for id in &nack.ids {
                let before = match get_pending(&stream.tree(METADATA), group, *id)? {
                    Some(before) => before.delivery_count,
                    None if nack.force && stream.tree(ENTRIES).contains(&id.to_bytes())? => 0,
                    None => continue,
                };
                let count = match nack.count {
                    CountUpdate::Decrement => before.saturating_sub(1),
                    CountUpdate::Keep => before,
                    CountUpdate::Set(count) => count,
                };
                let since_ms = delivery_order::next_release_rank(stream, group)?;
                PendingEntry { id: *id, since_ms, delivery_count: count, consumer: Vec::new() }.save(stream, group)?;
                released += 1;
            }
            Ok(released)
        })?;
        Ok(Response::Integer(released))
    })
}
