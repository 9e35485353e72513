//! Turns one command into commands that each stay within a group.
//!
//! Commands that treat their keys alike are divided. For the others the coordinator copies the values,
//! runs the command on the copies, and writes back those that it has written, with its events.

mod streams;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use corering_engine::slots::{SlotRange, slot_of};
use corering_exec::SCRATCH;
use corering_exec::attempt::{AttemptResult, ScriptAttempt, value_of};
use corering_exec::cell::Response;
use corering_exec::config::{EventClasses, Settings};
use corering_exec::context::CommandContext;
use corering_exec::errors::CommandError;
use corering_exec::events::{Event, RelayedEvent};
use corering_groups::GroupId;
use corering_resp::{OwnedRequest, Request, Value, direct};
use corering_types::args::parse_database;
use corering_types::key::sort::referenced_keys;

use super::participant::{Message, decode_response, run_here, run_with_events};
use super::{Spanning, UNAVAILABLE, command_error};
use crate::command::reach::{CROSS_SLOT, Reach};
use crate::command::spec::{Access, Flags};
use crate::command::table::{self, CommandEntry};

/// An `Err` ends the attempt, unlike an error reply.
type Outcome<T = Response> = Result<T, CommandError>;
/// What DUMP and PEXPIRETIME return for a key that exists.
type Copied = Option<(Vec<u8>, i64)>;

fn command(words: &[&[u8]]) -> OwnedRequest {
    let mut request = OwnedRequest::default();
    words.iter().for_each(|word| request.push(word));
    request
}

fn to_value(response: Response) -> Outcome<Value> {
    match value_of(response) {
        AttemptResult::Done(Value::Error(text)) => Err(CommandError::bytes(text)),
        AttemptResult::Done(value) => Ok(value),
        AttemptResult::Failed(error) => Err(error),
        AttemptResult::Retry(_) => Err(UNAVAILABLE),
    }
}

fn to_copy(payload: Response, expiry: Response) -> Outcome<Copied> {
    // -2: the key has expired since its value was read.
    Ok(to_value(payload)?
        .as_bytes()
        .map(<[u8]>::to_vec)
        .zip(to_value(expiry)?.as_integer().filter(|at_ms| *at_ms != -2)))
}

fn restore(key: &[u8], copy: &Copied) -> OwnedRequest {
    match copy {
        Some((payload, at_ms)) => {
            command(&[b"restore", key, at_ms.max(&0).to_string().as_bytes(), payload, b"replace", b"absttl"])
        }
        None => command(&[b"del", key]),
    }
}

pub fn is_null(response: &Response) -> bool {
    match response {
        Response::Raw(bytes) => matches!(&bytes[..], b"*-1\r\n" | b"$-1\r\n" | b"_\r\n"),
        other => matches!(other, Response::Null),
    }
}

impl Spanning {
    /// Runs any command on keys as the attempt's next.
    pub async fn run(&mut self, ctx: &CommandContext, attempt: &mut ScriptAttempt, request: Request<'_>) -> Outcome {
        let entry = table::find_for_request(request).ok_or(CROSS_SLOT)?;
        self.writes |= entry.command.flags.has(Flags::WRITE);
        let Reach::Keys(span) = Reach::of(entry, request) else { return Ok(Response::Failed(CROSS_SLOT)) };
        let slots = self.slots_of(span.first)?;
        // A participant would not check the reads of the keys that SORT's patterns name.
        let has_patterns = entry.command.name.starts_with("sort") && !referenced_keys(request, &[b""]).is_empty();
        if span.is_within(slots) && !has_patterns {
            return Ok(self.run_parts(ctx, attempt, &[(GroupId::of(slots), request)]).await?.remove(0));
        }
        // The arguments are checked before any part has run.
        if let Err(error) =
            entry.command.handler.key_handler().ok_or(CROSS_SLOT).and_then(|handler| handler(ctx, request).map(drop))
        {
            return Ok(Response::Failed(error));
        }
        let values = CommandContext { is_script: true, ..ctx.clone() };
        Box::pin(Division { spanning: self, attempt, ctx, values }.run(entry, request)).await
    }

    pub(super) fn slots_of(&self, slot: u16) -> Outcome<SlotRange> {
        Some(self.own)
            .filter(|own| own.contains(slot))
            .or(self.map.range_of(slot).filter(|slots| GroupId::of(*slots) != GroupId::of(self.own)))
            .ok_or(UNAVAILABLE)
    }

    pub(super) async fn send(&mut self, messages: Vec<(GroupId, Vec<u8>)>) -> Outcome<Vec<Vec<u8>>> {
        let started = Instant::now();
        let replies = super::participant::send(&mut self.txn, messages).await;
        self.waited += started.elapsed();
        replies.map_err(command_error)
    }

    /// The groups must differ.
    async fn run_parts(
        &mut self,
        ctx: &CommandContext,
        attempt: &mut ScriptAttempt,
        parts: &[(GroupId, Request<'_>)],
    ) -> Outcome<Vec<Response>> {
        let own = GroupId::of(self.own);
        let remote = parts
            .iter()
            .filter(|(group, _)| *group != own)
            .map(|(group, part)| (*group, Message::command(ctx, &self.options, self.issued_ms, *part)));
        let mut replies = self.send(remote.collect()).await?.into_iter();
        let mut responses = Vec::new();
        for (group, part) in parts {
            responses.push(match *group == own {
                true => run_with_events(ctx, attempt, *part, self.options.events.clone()).await?,
                false => replies.next().and_then(decode_response).ok_or(UNAVAILABLE)?,
            });
        }
        Ok(responses)
    }
}

struct Division<'a> {
    spanning: &'a mut Spanning,
    attempt: &'a mut ScriptAttempt,
    /// Encodes replies for the caller, and for [`to_value`].
    ctx: &'a CommandContext,
    values: CommandContext,
}

impl Division<'_> {
    async fn run(&mut self, entry: &CommandEntry, request: Request<'_>) -> Outcome {
        let args = Vec::from_iter(request.iter());
        match (entry.command.name, &args[1..]) {
            ("mget", keys) => self.mget(keys).await,
            ("mset", pairs) => self.divide(b"mset", pairs, 2).await.map(|_| Response::Ok),
            ("del" | "unlink" | "exists" | "touch", keys) => self.count(args[0], keys).await.map(Response::Integer),
            ("msetnx", pairs) => {
                match self.count(b"exists", &Vec::from_iter(pairs.iter().step_by(2).copied())).await? {
                    0 => self.divide(b"mset", pairs, 2).await.map(|_| Response::Integer(1)),
                    _ => Ok(Response::Integer(0)),
                }
            }
            ("guard", [_, _, inner @ ..]) => {
                to_value(self.call(&args[..3]).await?)?;
                self.reply_of(inner).await
            }
            ("blpop" | "brpop" | "bzpopmin" | "bzpopmax", [keys @ .., _]) => {
                self.first_of(&args[..1], keys, &[b"0"]).await
            }
            ("lmpop" | "zmpop" | "blmpop" | "bzmpop", _) => {
                let keys = Vec::from_iter(entry.command.keys[0].positions(request));
                let (first, end) = (keys[0], keys[0] + keys.len());
                self.first_of(&[&args[..first - 1], &[&b"1"[..]]].concat(), &args[first..end], &args[end..]).await
            }
            ("rpoplpush" | "brpoplpush", [from, to, ..]) => self.move_element([from, to, b"right", b"left"]).await,
            ("lmove" | "blmove", [from, to, out_of, into, ..]) => self.move_element([from, to, out_of, into]).await,
            ("smove", [from, to, member]) => self.move_member(from, to, member).await,
            ("copy", [from, to, options @ ..]) => self.copy(from, to, options).await,
            ("xread" | "xreadgroup", _) => self.read_streams(entry, request).await,
            _ => self.run_on_copies(entry, request).await,
        }
    }

    async fn call(&mut self, words: &[&[u8]]) -> Outcome {
        self.spanning.run(&self.values, self.attempt, command(words).request()).await
    }

    async fn reply_of(&mut self, words: &[&[u8]]) -> Outcome {
        self.spanning.run(self.ctx, self.attempt, command(words).request()).await
    }

    /// Runs `name` in each group, with its share of the items. Returns their positions and the reply.
    async fn divide(&mut self, name: &[u8], args: &[&[u8]], item_len: usize) -> Outcome<Vec<(Vec<usize>, Value)>> {
        let mut shares = BTreeMap::new();
        for (at, item) in args.chunks(item_len).enumerate() {
            let group = GroupId::of(self.spanning.slots_of(slot_of(item[0]))?);
            let (positions, part) = shares.entry(group).or_insert_with(|| (Vec::new(), command(&[name])));
            positions.push(at);
            item.iter().for_each(|arg| part.push(arg));
        }
        let parts = Vec::from_iter(shares.iter().map(|(group, (_, part))| (*group, part.request())));
        let responses = self.spanning.run_parts(&self.values, self.attempt, &parts).await?;
        shares
            .into_values()
            .zip(responses)
            .map(|((positions, _), response)| Ok((positions, to_value(response)?)))
            .collect()
    }

    async fn count(&mut self, name: &[u8], keys: &[&[u8]]) -> Outcome<i64> {
        Ok(self.divide(name, keys, 1).await?.iter().filter_map(|(_, count)| count.as_integer()).sum())
    }

    async fn mget(&mut self, keys: &[&[u8]]) -> Outcome {
        let shares = self.divide(b"mget", keys, 1).await?;
        let values =
            shares.iter().flat_map(|(positions, values)| positions.iter().zip(values.as_array().unwrap_or_default()));
        Ok(self.ctx.reply_limits().respond(self.ctx.form(), |reply| {
            reply.array(keys.len());
            for value in BTreeMap::from_iter(values).into_values() {
                match value.as_bytes() {
                    Some(value) => reply.bulk(value),
                    None => reply.null(),
                }
            }
            Ok(())
        }))
    }

    /// Whether a reply for the caller is null.
    fn is_empty(&self, response: &Response) -> bool {
        match response {
            Response::Raw(bytes) if self.ctx.is_script => matches!(direct::read(bytes), Some((Value::Null, _))),
            other => is_null(other),
        }
    }

    /// Runs a pop on one key after another, until one has an element.
    async fn first_of(&mut self, before: &[&[u8]], keys: &[&[u8]], after: &[&[u8]]) -> Outcome {
        let mut response = Response::Null;
        for key in keys {
            response = self.reply_of(&[before, &[*key], after].concat()).await?;
            if !self.is_empty(&response) {
                break;
            }
        }
        Ok(response)
    }

    async fn move_element(&mut self, [from, to, out_of, into]: [&[u8]; 4]) -> Outcome {
        // An error reply must come before the pop, which it would not undo.
        for key in [from, to] {
            match to_value(self.call(&[b"llen", key]).await?) {
                Err(error) => return Ok(Response::Failed(error)),
                Ok(Value::Integer(0)) if key == from => return Ok(Response::Null),
                Ok(_) => {}
            }
        }
        let element = to_value(self.call(&[&[&out_of[..1], b"pop"].concat(), from]).await?)?;
        let element = element.as_bytes().ok_or(super::CONFLICT)?;
        to_value(self.call(&[&[&into[..1], b"push"].concat(), to, element]).await?)?;
        Ok(Response::Bulk(element.to_vec()))
    }

    async fn move_member(&mut self, from: &[u8], to: &[u8], member: &[u8]) -> Outcome {
        for key in [from, to] {
            match to_value(self.call(&[b"scard", key]).await?) {
                Err(error) => return Ok(Response::Failed(error)),
                Ok(Value::Integer(0)) if key == from => return Ok(Response::Integer(0)),
                Ok(_) => {}
            }
        }
        let is_moved = to_value(self.call(&[b"srem", from, member]).await?)? == Value::Integer(1);
        if is_moved {
            to_value(self.call(&[b"sadd", to, member]).await?)?;
        }
        Ok(Response::Integer(is_moved.into()))
    }

    async fn copy(&mut self, from: &[u8], to: &[u8], options: &[&[u8]]) -> Outcome {
        let find = |name: &[u8]| options.iter().rposition(|word| word.eq_ignore_ascii_case(name));
        let copy = to_copy(self.call(&[b"dump", from]).await?, self.call(&[b"pexpiretime", from]).await?)?;
        if let Some(at) = find(b"db") {
            self.values.keyspace = parse_database(options[at + 1])?;
        }
        if copy.is_none() || find(b"replace").is_none() && self.count(b"exists", &[to]).await? > 0 {
            return Ok(Response::Integer(0));
        }
        self.write_back(to, &copy, vec![Event::New.into(), Event::CopyTo.into()]).await?;
        Ok(Response::Integer(1))
    }

    async fn write_back(&mut self, key: &[u8], copy: &Copied, events: Vec<RelayedEvent>) -> Outcome<()> {
        self.spanning.options.events = Some(events);
        let response = self.spanning.run(&self.values, self.attempt, restore(key, copy).request()).await;
        self.spanning.options.events = None;
        to_value(response?).map(drop)
    }

    /// Copies the strings and hash fields that the patterns of SORT name. `scratch` has its other keys.
    async fn copy_referenced(
        &mut self,
        request: Request<'_>,
        values: &CommandContext,
        scratch: &mut ScriptAttempt,
    ) -> Outcome<()> {
        let listed =
            run_here(values, scratch, command(&[b"sort_ro", request.arg(1), b"by", b"nosort"]).request()).await?;
        let Ok(Value::Array(elements)) = to_value(listed) else { return Ok(()) };
        let referenced = referenced_keys(request, &Vec::from_iter(elements.iter().filter_map(Value::as_bytes)));
        let strings = Vec::from_iter(referenced.iter().filter(|(_, field)| field.is_none()).map(|(key, _)| &key[..]));
        let mut writes = Vec::new();
        for (positions, found) in self.divide(b"mget", &strings, 1).await? {
            let found = positions.into_iter().zip(found.as_array().unwrap_or_default());
            writes.extend(found.filter_map(|(at, value)| Some(command(&[b"setnx", strings[at], value.as_bytes()?]))));
        }
        for (key, field) in &referenced {
            if let Some(field) = field
                && let Ok(Value::Bulk(value)) = to_value(self.call(&[b"hget", key, field]).await?)
            {
                writes.push(command(&[b"hsetnx", key, field, &value]));
            }
        }
        for write in writes {
            to_value(run_here(values, scratch, write.request()).await?)?;
        }
        Ok(())
    }

    async fn run_on_copies(&mut self, entry: &CommandEntry, request: Request<'_>) -> Outcome {
        let mut is_written = BTreeMap::<&[u8], bool>::new();
        let mut replaced = Vec::new();
        for keys in entry.command.keys {
            replaced.extend(keys.positions(request).filter(|_| keys.access.has(Access::OW)).map(|at| request.arg(at)));
            let writes = entry.command.flags.has(Flags::WRITE) && !keys.access.has(Access::RO);
            keys.positions(request).for_each(|at| *is_written.entry(request.arg(at)).or_default() |= writes);
        }
        let [ctx, values] = [self.ctx, &self.values].map(|ctx| CommandContext { keyspace: SCRATCH, ..ctx.clone() });
        let (mut scratch, mut originals) = (ScriptAttempt::default(), Vec::new());
        scratch.issued_ms = self.attempt.issued_ms;
        for (key, is_written) in is_written {
            let copy = to_copy(self.call(&[b"dump", key]).await?, self.call(&[b"pexpiretime", key]).await?)?;
            to_value(run_here(&values, &mut scratch, restore(key, &copy).request()).await?)?;
            originals.extend(is_written.then_some((key, copy)));
        }
        if entry.command.name.starts_with("sort") {
            self.copy_referenced(request, &values, &mut scratch).await?;
        }
        scratch.take_events();
        // Only an event shows that a key was overwritten with the same value.
        let settings = Arc::new(Settings { notify_keyspace_events: EventClasses::EVERY, ..ctx.settings().clone() });
        let response = run_here(&CommandContext { settings, ..ctx }, &mut scratch, request).await?;
        let mut events = scratch.take_events();
        for (key, original) in originals {
            let payload = run_here(&values, &mut scratch, command(&[b"dump", key]).request()).await?;
            let copy =
                to_copy(payload, run_here(&values, &mut scratch, command(&[b"pexpiretime", key]).request()).await?)?;
            let events = events.remove(key).unwrap_or_default();
            // An empty result deletes even a missing destination, which refuses its cache refills.
            let is_emptied = copy.is_none() && replaced.contains(&key) && !matches!(response, Response::Failed(_));
            if copy != original || !events.is_empty() || is_emptied {
                self.write_back(key, &copy, events).await?;
            }
        }
        Ok(response)
    }
}
