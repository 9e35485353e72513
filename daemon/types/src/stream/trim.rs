//! Stream trimming: parses the options of XADD and XTRIM, and removes old entries.

use corering_engine::{Edit, Error, Scratch};
use corering_exec::cell::KeyCell;
use corering_exec::config::Settings;
use corering_exec::errors::CommandError;
use corering_exec::key_view::STREAM;
use corering_resp::Request;

use super::id::{NewId, StreamId};
use super::idempotency::Message;
use super::nodes::{self, NodeLimits};
use super::references::{GroupRefs, RefPolicy};
use super::streams::{ENTRIES, METADATA};
use crate::args::integer;

/// The trim strategy: MAXLEN or MINID.
#[derive(Clone, Copy, Debug)]
enum TrimStrategy {
    MaxLen(u64),
    MinId(StreamId),
}

#[derive(Clone, Copy, Debug)]
pub struct Trim {
    strategy: TrimStrategy,
    policy: RefPolicy,
    /// With `~`, only whole nodes are removed.
    nodes: Option<NodeLimits>,
    /// Maximum number of entries to remove.
    limit: u64,
}

/// The options before the fields of XADD, or after the key of XTRIM.
#[derive(Clone, Copy, Debug, Default)]
pub struct AddTrimOptions {
    pub trim: Option<Trim>,
    pub no_mkstream: bool,
    pub message: Option<Message>,
    /// The ID of the new entry, and its position among the arguments.
    pub id: Option<(NewId, usize)>,
}

impl AddTrimOptions {
    pub fn parse(request: Request<'_>, is_add: bool, settings: &Settings) -> Result<AddTrimOptions, CommandError> {
        let (mut options, mut strategy, mut is_approximate, mut limit) = (AddTrimOptions::default(), None, false, None);
        let (mut policy, mut producer, mut at) = (None, None, 2);
        while let Some(arg) = request.get(at) {
            let has_more = at + 1 < request.len();
            match arg.to_ascii_lowercase().as_slice() {
                b"*" if is_add => {
                    options.id = Some((NewId::Auto, at));
                    break;
                }
                by @ (b"maxlen" | b"minid") if has_more => {
                    if strategy.is_some() {
                        return Err(CommandError::fixed(
                            "ERR syntax error, MAXLEN and MINID options at the same time are not compatible",
                        ));
                    }
                    let has_operator = at + 2 < request.len() && matches!(request.arg(at + 1), b"~" | b"=");
                    is_approximate = has_operator && request.arg(at + 1) == b"~";
                    at += 1 + usize::from(has_operator);
                    let threshold = request.arg(at);
                    strategy = Some(if by == b"maxlen" {
                        let len = u64::try_from(integer(threshold)?);
                        TrimStrategy::MaxLen(
                            len.map_err(|_| CommandError::fixed("ERR The MAXLEN argument must be >= 0."))?,
                        )
                    } else {
                        TrimStrategy::MinId(StreamId::parse(threshold, 0)?)
                    });
                }
                b"limit" if has_more => {
                    at += 1;
                    let given = u64::try_from(integer(request.arg(at))?);
                    limit = Some(given.map_err(|_| CommandError::fixed("ERR The LIMIT argument must be >= 0."))?);
                }
                b"nomkstream" if is_add => options.no_mkstream = true,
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
                _ if policy.is_none() && RefPolicy::parse(arg).is_some() => policy = RefPolicy::parse(arg),
                _ if is_add => {
                    options.id = Some((NewId::parse(arg)?, at));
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
        if strategy.is_none() && limit.is_some_and(|limit| limit > 0) {
            return Err(CommandError::fixed(
                "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy",
            ));
        }
        if strategy.is_none() && !is_add {
            return Err(CommandError::fixed("ERR syntax error, XTRIM must be called with a trimming strategy"));
        }
        if limit.is_some() && !is_approximate {
            return Err(CommandError::fixed("ERR syntax error, LIMIT cannot be used without the special ~ option"));
        }
        let nodes = is_approximate.then(|| NodeLimits::from_settings(settings));
        let limit = limit.or(nodes.map(NodeLimits::default_trim_limit)).filter(|limit| *limit > 0).unwrap_or(u64::MAX);
        options.trim = strategy.map(|strategy| Trim { strategy, policy: policy.unwrap_or_default(), nodes, limit });
        options.message = producer.zip(options.id).map(|((producer, id), (_, at))| match id {
            Some(id) => Message::by_id(producer, id),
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
    pub fn run(self, cell: &mut KeyCell<'_, '_>) -> Result<i64, CommandError> {
        let (removed, _) = cell.edit_without_event(STREAM, |stream| Ok(self.remove(stream)?))?;
        if removed > 0 {
            cell.notify_collection(STREAM, "xtrim");
        }
        Ok(removed as i64)
    }

    pub fn remove(self, stream: &mut Edit<'_>) -> Result<u64, Error> {
        let entries = stream.tree(ENTRIES);
        let excess = match self.strategy {
            TrimStrategy::MaxLen(len) => entries.len().saturating_sub(len),
            TrimStrategy::MinId(id) => entries.rank(&id.to_bytes())?.0,
        };
        match (excess.min(self.limit), self.policy, self.nodes) {
            (0, ..) => Ok(0),
            (max_count, RefPolicy::KeepRef, Some(limits)) => nodes::trim(stream, max_count, limits),
            (max_count, RefPolicy::KeepRef, None) => stream.remove_range(ENTRIES, 0..max_count).map(|()| max_count),
            (max_count, RefPolicy::DelRef | RefPolicy::Acked, _) => self.remove_one_by_one(stream, max_count),
        }
    }

    /// Removes up to `max_count` entries, checking the consumer groups for each.
    fn remove_one_by_one(self, stream: &mut Edit<'_>, max_count: u64) -> Result<u64, Error> {
        let (references, mut retained, mut removed) = (GroupRefs::load(&stream.tree(METADATA))?, 0, 0);
        while removed < max_count {
            let Some(id) =
                stream.tree(ENTRIES).at_in(retained, &Scratch::default())?.map(|(id, _)| StreamId::from_bytes(id))
            else {
                break;
            };
            let is_undelivered = self.policy == RefPolicy::Acked && id > references.delivered;
            if is_undelivered || matches!(self.strategy, TrimStrategy::MinId(end) if id >= end) {
                break;
            }
            if self.policy == RefPolicy::DelRef {
                references.remove(stream, id)?;
            } else if references.is_referenced(&stream.tree(METADATA), id)? {
                retained += 1;
                continue;
            }
            stream.remove_at(ENTRIES, retained)?;
            removed += 1;
        }
        Ok(removed)
    }
}
