//! `XNACK`: a consumer releases pending entries, so that another consumer can claim them
//! immediately.

use corering_exec::asker::Asker;
use corering_exec::cell::Answer;
use corering_exec::errors::CommandError;
use corering_exec::found::STREAM;
use corering_exec::work::{Wanted, Work};
use corering_resp::Request;

use super::delivery_order;
use super::group_reads::check_group;
use super::groups::{Open, open};
use super::id::StreamId;
use super::streams::{ENTRIES, FACTS};
use crate::args::integer;

/// The change to an entry's delivery count.
#[derive(Clone, Copy)]
enum Count {
    Decrement,
    Keep,
    Set(u64),
}

struct Nack {
    count: Count,
    /// Entries that are not pending are added to the pending entries list.
    force: bool,
    ids: Vec<StreamId>,
}

impl Nack {
    /// `args` start with the mode.
    fn parse(words: Request<'_>) -> Result<Nack, CommandError> {
        let mut count = match words.arg(0).to_ascii_lowercase().as_slice() {
            b"silent" => Count::Decrement,
            b"fail" => Count::Keep,
            b"fatal" => Count::Set(Open::COUNT_MAX),
            _ => return Err(CommandError::fixed("ERR mode must be SILENT, FAIL, or FATAL")),
        };
        let (mut force, mut ids, mut words) = (false, None, words.skip(1));
        while let Some(word) = words.get(0) {
            let used = match word.to_ascii_lowercase().as_slice() {
                b"force" => {
                    force = true;
                    1
                }
                b"retrycount" if words.len() > 1 => {
                    let negative = CommandError::fixed("ERR Invalid RETRYCOUNT value, must be >= 0");
                    count = Count::Set(u64::try_from(integer(words.arg(1))?).map_err(|_| negative)?);
                    2
                }
                b"ids" if words.len() > 1 => {
                    let errors = ["ERR numids must be a positive integer", "ERR number of IDs doesn't match numids"];
                    2 + ids.insert(super::references::counted_ids(words.skip(1), errors)?).len()
                }
                _ => return Err(CommandError::bytes([b"ERR Unrecognized XNACK option '", word, b"'"].concat())),
            };
            words = words.skip(used);
        }
        let ids = ids.ok_or(CommandError::fixed("ERR syntax error, expected IDS keyword"))?;
        Ok(Nack { count, force, ids: StreamId::parse_all(ids)? })
    }
}

pub fn xnack<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::add_elements(request, |cell, request| {
        let group = request.arg(2);
        check_group(cell, request.arg(1), group)?;
        let nack = Nack::parse(request.skip(3))?;
        let (released, _) = cell.edit_quietly(STREAM, |stream| {
            let mut released = 0;
            for id in &nack.ids {
                let before = match open(&stream.tree(FACTS), group, *id)? {
                    Some(before) => before.count,
                    None if nack.force && stream.tree(ENTRIES).get(&id.to_bytes())?.is_some() => 0,
                    None => continue,
                };
                let count = match nack.count {
                    Count::Decrement => before.saturating_sub(1),
                    Count::Keep => before,
                    Count::Set(count) => count,
                };
                let since_ms = delivery_order::next_release(stream, group)?;
                Open { id: *id, since_ms, count, consumer: Vec::new() }.save(stream, group)?;
                released += 1;
            }
            Ok(released)
        })?;
        Ok(Answer::Integer(released))
    })
}
