//! Stream trimming: parses the options of XADD and XTRIM, and removes old entries.

use corering_engine::{Edit, Error};
use corering_exec::cell::Cell;
use corering_exec::config::Settings;
use corering_exec::errors::CommandError;
use corering_exec::found::STREAM;
use corering_resp::Request;

use super::id::{NewId, StreamId};
use super::idempotency::Message;
use super::nodes::{self, NodeLimits};
use super::references::{Policy, References};
use super::streams::{ENTRIES, FACTS};
use crate::args::integer;

/// The trim strategy: MAXLEN or MINID.
#[derive(Clone, Copy, Debug)]
enum What {
    ToLen(u64),
    Before(StreamId),
}

#[derive(Clone, Copy, Debug)]
pub struct Trim {
    what: What,
    policy: Policy,
    /// With `~`, only whole nodes are removed.
    nodes: Option<NodeLimits>,
    /// Maximum number of entries to remove.
    limit: u64,
}

/// The options before the fields of XADD, or after the key of XTRIM.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    pub trim: Option<Trim>,
    pub only_present: bool,
    pub message: Option<Message>,
    /// The ID of the new entry, and its position among the arguments.
    pub id: Option<(NewId, usize)>,
}

impl Options {
    pub fn parse(request: Request<'_>, is_add: bool, settings: &Settings) -> Result<Options, CommandError> {
        let (mut options, mut what, mut is_about, mut limit) = (Options::default(), None, false, None);
        let (mut policy, mut producer, mut at) = (None, None, 2);
        while let Some(word) = request.get(at) {
            let has_more = at + 1 < request.len();
            match word.to_ascii_lowercase().as_slice() {
                b"*" if is_add => {
                    options.id = Some((NewId::Next, at));
                    break;
                }
                by @ (b"maxlen" | b"minid") if has_more => {
                    if what.is_some() {
                        return Err(CommandError::fixed(
                            "ERR syntax error, MAXLEN and MINID options at the same time are not compatible",
                        ));
                    }
                    let is_marked = at + 2 < request.len() && matches!(request.arg(at + 1), b"~" | b"=");
                    is_about = is_marked && request.arg(at + 1) == b"~";
                    at += 1 + usize::from(is_marked);
                    let threshold = request.arg(at);
                    what = Some(if by == b"maxlen" {
                        let len = u64::try_from(integer(threshold)?);
                        What::ToLen(len.map_err(|_| CommandError::fixed("ERR The MAXLEN argument must be >= 0."))?)
                    } else {
                        What::Before(StreamId::parse(threshold, 0)?)
                    });
                }
                b"limit" if has_more => {
                    at += 1;
                    let given = u64::try_from(integer(request.arg(at))?);
                    limit = Some(given.map_err(|_| CommandError::fixed("ERR The LIMIT argument must be >= 0."))?);
                }
                b"nomkstream" if is_add => options.only_present = true,
                option @ (b"idmp" | b"idmpauto")
                    if is_add && at + 1 + usize::from(option == b"idmp") < request.len() =>
                {
                    if producer.is_some() {
                        return Err(CommandError::fixed("ERR syntax error, IDMP/IDMPAUTO specified multiple times"));
                    }
                    let (name, id) = (request.arg(at + 1), (option == b"idmp").then(|| request.arg(at + 2)));
                    check_producer(name, id)?;
                    producer = Some((name, id));
                    at += 1 + usize::from(id.is_some());
                }
                _ if policy.is_none() && Policy::parse(word).is_some() => policy = Policy::parse(word),
                _ if is_add => {
                    options.id = Some((NewId::parse(word)?, at));
                    if producer.is_some() {
                        return Err(CommandError::fixed(
                            "ERR syntax error, IDMP/IDMPAUTO can be used only with auto-generated IDs",
                        ));
                    }
                    break;
                }
                _ => return Err(CommandError::SYNTAX),
            }
            at += 1;
        }
        if what.is_none() && limit.is_some_and(|limit| limit > 0) {
            return Err(CommandError::fixed(
                "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy",
            ));
        }
        if what.is_none() && !is_add {
            return Err(CommandError::fixed("ERR syntax error, XTRIM must be called with a trimming strategy"));
        }
        if limit.is_some() && !is_about {
            return Err(CommandError::fixed("ERR syntax error, LIMIT cannot be used without the special ~ option"));
        }
        let nodes = is_about.then(|| NodeLimits::of(settings));
        let limit = limit.or(nodes.map(NodeLimits::default_trim_limit)).filter(|limit| *limit > 0).unwrap_or(u64::MAX);
        options.trim = what.map(|what| Trim { what, policy: policy.unwrap_or_default(), nodes, limit });
        options.message = producer.zip(options.id).map(|((producer, id), (_, at))| match id {
            Some(id) => Message::named(producer, id),
            None => Message::by_content(producer, request.skip(at + 1)),
        });
        Ok(options)
    }
}

/// Checks the arguments of IDMP, which has an `id`, or of IDMPAUTO.
fn check_producer(producer: &[u8], id: Option<&[u8]>) -> Result<(), CommandError> {
    Err(CommandError::fixed(match (producer, id) {
        ([], None) => "ERR syntax error, IDMPAUTO requires a non-empty producer ID",
        ([], Some(_)) => "ERR syntax error, IDMP requires a non-empty producer ID",
        (_, Some([])) => "ERR syntax error, IDMP requires a non-empty idempotent ID",
        _ => return Ok(()),
    }))
}

impl Trim {
    /// Returns the number of entries removed.
    pub fn run(self, cell: &mut Cell<'_, '_>) -> Result<i64, CommandError> {
        let (removed, _) = cell.edit_quietly(STREAM, |stream| Ok(self.remove(stream)?))?;
        if removed > 0 {
            cell.tell_of(STREAM, "xtrim");
        }
        Ok(removed as i64)
    }

    fn remove(self, stream: &mut Edit<'_>) -> Result<u64, Error> {
        let entries = stream.tree(ENTRIES);
        let excess = match self.what {
            What::ToLen(len) => entries.len().saturating_sub(len),
            What::Before(id) => entries.rank(&id.to_bytes())?.0,
        };
        match (excess.min(self.limit), self.policy, self.nodes) {
            (0, ..) => Ok(0),
            (most, Policy::KeepRef, Some(limits)) => nodes::trim(stream, most, limits),
            (most, Policy::KeepRef, None) => stream.remove_range(ENTRIES, 0..most).map(|()| most),
            (most, Policy::DelRef | Policy::Acked, _) => self.remove_one_by_one(stream, most),
        }
    }

    /// Removes up to `max_count` entries, checking the consumer groups for each.
    fn remove_one_by_one(self, stream: &mut Edit<'_>, most: u64) -> Result<u64, Error> {
        let (references, mut kept, mut removed) = (References::of(&stream.tree(FACTS))?, 0, 0);
        while removed < most {
            let Some(id) = stream.tree(ENTRIES).at(kept)?.map(|(id, _)| StreamId::from_bytes(id)) else { break };
            let is_undelivered = self.policy == Policy::Acked && id > references.delivered;
            if is_undelivered || matches!(self.what, What::Before(end) if id >= end) {
                break;
            }
            if self.policy == Policy::DelRef {
                references.remove(stream, id)?;
            } else if references.need(&stream.tree(FACTS), id)? {
                kept += 1;
                continue;
            }
            stream.remove_at(ENTRIES, kept)?;
            removed += 1;
        }
        Ok(removed)
    }
}
