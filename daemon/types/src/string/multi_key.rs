//! Multi-key commands: MGET, the MSET family, DEL, EXISTS, RENAME and COPY.
//!
//! Guards: each command is one atomic operation over the shards of all its keys, or part of a
//! batched one. Its keyspace events are published afterwards. A read of several keys sees one
//! consistent state.

use corering_engine::{Expiry, KEY_LEN_MAX, Kind, ValueRef};
use corering_exec::asker::Asker;
use corering_exec::cell::{Answer, Cell};
use corering_exec::errors::{CommandError, Outcome};
use corering_exec::events::{Event as KeyEvent, KeyEvents};
use corering_exec::found::Found;
use corering_exec::steps::{Told, whole};
use corering_exec::walk::Visit;
use corering_exec::work::{Wanted, Work, pairs, set_all};
use corering_resp::{KeptRequest, Reply, Request};

use super::options::StringOptions;
use crate::args::{database, integer};
use crate::spec::{Access, Categories, Command, Flags, Group, Handler, Keys};
use crate::stream::identity;

const PER_KEY: &str = "O(N) where N is the number of keys given";

const fn row(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, Group::String, since, handler)
        .flags(flags)
        .categories(Categories::STRING)
        .complexity(PER_KEY)
}

pub const COMMANDS: &[Command] = &[
    row("mget", -2, "1.0.0", Flags::READONLY.or(Flags::FAST), Handler::Keys(mget))
        .keys(&[Keys::all(1, Access::RO.or(Access::ACCESS))])
        .tips(&["request_policy:multi_shard"])
        .summary("Returns the string values of several keys."),
    row("mset", -3, "1.0.1", Flags::WRITE.or(Flags::DENYOOM), Handler::Keys(mset))
        .keys(&[Keys::all(2, Access::OW.or(Access::UPDATE))])
        .tips(&["request_policy:multi_shard", "response_policy:all_succeeded"])
        .summary("Sets several keys to string values."),
    row("msetnx", -3, "1.0.1", Flags::WRITE.or(Flags::DENYOOM), Handler::Keys(msetnx))
        .keys(&[Keys::all(2, Access::OW.or(Access::INSERT))])
        .summary("Sets several keys to string values, only if none of them exists."),
    row("msetex", -4, "8.4.0", Flags::WRITE.or(Flags::DENYOOM).or(Flags::MOVABLEKEYS), Handler::Keys(msetex))
        .keys(&[Keys { step: 2, ..Keys::counted(1, Access::OW.or(Access::UPDATE)) }])
        .tips(&["request_policy:multi_shard", "response_policy:all_succeeded"])
        .usage("<numkeys> <key> <value> [<key> <value> ...] [NX | XX] [EX <seconds> | PX <milliseconds> | EXAT <unix-time-seconds> | PXAT <unix-time-milliseconds> | KEEPTTL]")
        .summary("Sets several keys to string values with a shared TTL: always, if none exists (NX), or if all exist (XX).")
        .differs("The `set` event is published before `expire`, as in Valkey."),
];

fn keys(request: Request<'_>, step: usize) -> Vec<&[u8]> {
    request.iter().skip(1).step_by(step).collect()
}

fn owned(keys: &[&[u8]]) -> Vec<Vec<u8>> {
    keys.iter().map(|key| key.to_vec()).collect()
}

fn reply_string(found: Option<ValueRef<'_>>, reply: &mut Reply<'_>) {
    match found {
        Some(value) if value.kind == Kind::BYTES => reply.bulk(value.bytes),
        _ => reply.null(),
    }
}

struct Strings;

impl Visit for Strings {
    fn begin(&mut self, keys: usize, reply: &mut Reply<'_>) {
        reply.array(keys);
    }

    fn visit(&mut self, found: &Found<'_>, reply: &mut Reply<'_>) {
        if let Err(error) = found.with_whole(|value| reply_string(value, reply)) {
            reply.error(error.as_bytes());
        }
    }

    /// The array length has already been written, so the error replaces this element.
    fn fail(&mut self, error: CommandError, reply: &mut Reply<'_>) -> Outcome {
        reply.error(error.as_bytes());
        Ok(())
    }
}

fn mget<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::visit(keys(request, 1), Strings)
}

/// Counts existing keys. A key given twice counts twice.
struct Count(i64);

impl Visit for Count {
    fn begin(&mut self, _: usize, _: &mut Reply<'_>) {
        self.0 = 0;
    }

    fn visit(&mut self, found: &Found<'_>, _: &mut Reply<'_>) {
        self.0 += i64::from(found.value.is_some());
    }

    fn end(&mut self, reply: &mut Reply<'_>) {
        reply.integer(self.0);
    }

    fn fail(&mut self, error: CommandError, _: &mut Reply<'_>) -> Outcome {
        Err(error)
    }
}

/// EXISTS and TOUCH.
pub fn exists<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::visit(keys(request, 1), Count(0))
}

/// DEL and UNLINK.
pub fn del<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    // A key that exceeds the maximum length cannot exist.
    let may_be = |key: &&[u8]| key.len() <= KEY_LEN_MAX;
    if request.len() == 2 && may_be(&request.arg(1)) {
        return Work::delete(request.arg(1));
    }
    let keys: Vec<&[u8]> = keys(request, 1).into_iter().filter(may_be).collect();
    if keys.is_empty() {
        return Work::said(Answer::Integer(0));
    }
    let keyspace = asker.keyspace();
    let own = owned(&keys);
    Work::step(keys, 0, move |tx| {
        let mut told = Vec::new();
        for key in &own {
            if tx.has(keyspace, key)? {
                tx.delete(keyspace, key)?;
                told.push(Told::one(keyspace, key, KeyEvent::Del));
            }
        }
        Ok((Answer::Integer(told.len() as i64), told))
    })
}

fn mset<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    if request.len().is_multiple_of(2) {
        return Err(CommandError::arity("mset"));
    }
    Work::put_all(request)
}

fn msetnx<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    if request.len().is_multiple_of(2) {
        return Err(CommandError::arity("msetnx"));
    }
    let (keyspace, tells) = (asker.keyspace(), asker.tells());
    let (kept, bytes) = (KeptRequest::new(request), pairs(request).map(|(_, value)| value.len()).sum());
    Work::step(keys(request, 2), bytes, move |tx| {
        let pairs = pairs(kept.request());
        for (key, _) in pairs.clone() {
            if tx.stored(keyspace, key)?.is_some() {
                return Ok((Answer::Integer(0), Vec::new()));
            }
        }
        Ok((Answer::Integer(1), set_all(tx, keyspace, pairs, tells)?))
    })
}

fn msetex<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let count = integer(request.arg(1)).ok().filter(|count| (1..=i64::from(i32::MAX)).contains(count));
    let count = count.ok_or(CommandError::fixed("ERR invalid numkeys value"))? as usize;
    if count > (request.len() - 2) / 2 {
        return Err(CommandError::fixed("ERR wrong number of key-value pairs"));
    }
    let options = StringOptions::parse_msetex(request.skip(2 + 2 * count))?;
    let (expiry, options) = (options.expiry(asker.wall_ms(), "msetex")?, options.detached());
    let (keyspace, tells, kept) = (asker.keyspace(), asker.tells(), KeptRequest::new(request));
    let (keys, values): (Vec<&[u8]>, Vec<&[u8]>) = request.skip(2).pairs().take(count).unzip();
    Work::step(keys, values.iter().map(|value| value.len()).sum(), move |tx| {
        let pairs = kept.request().skip(2).pairs().take(count);
        let mut set_all = || {
            for (key, _) in pairs.clone() {
                if !options.when.allows(tx.stored(keyspace, key)?.map(|value| value.bytes))? {
                    return Ok((Answer::Integer(0), Vec::new()));
                }
            }
            let mut told = Vec::new();
            for (key, value) in pairs.clone() {
                let mut cell = Cell::new(tx, keyspace, key, tells);
                let kept = if options.keep_ttl { cell.get()?.map(|value| value.expiry) } else { None };
                cell.put(value, expiry.or(kept).unwrap_or(Expiry::NEVER))?;
                cell.tell_expire(expiry.unwrap_or(Expiry::NEVER));
                told.extend(cell.into_told());
            }
            Ok((Answer::Integer(1), told))
        };
        whole(set_all())
    })
}

pub fn rename<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    move_key(asker, request, false)
}

pub fn renamenx<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    move_key(asker, request, true)
}

fn move_key<'a>(asker: &Asker, request: Request<'a>, only_if_absent: bool) -> Wanted<'a> {
    let (keys, keyspace) = (keys(request, 1), asker.keyspace());
    let (from, to): (Box<[u8]>, Box<[u8]>) = (request.arg(1).into(), request.arg(2).into());
    Work::step_adding(keys, move |tx| {
        let Some(expiry) = tx.stored(keyspace, &from)?.map(|value| value.expiry) else {
            return Ok((Answer::Failed(CommandError::NO_SUCH_KEY), Vec::new()));
        };
        if only_if_absent && tx.stored(keyspace, &to)?.is_some() {
            return Ok((Answer::Integer(0), Vec::new()));
        }
        let done = if only_if_absent { Answer::Integer(1) } else { Answer::Ok };
        if from == to {
            return Ok((done, Vec::new()));
        }
        tx.copy((keyspace, &from), (keyspace, &to))?;
        tx.delete(keyspace, &from)?;
        let told = Told::Renamed { keyspace, from: from.clone(), to: to.clone(), expiry };
        Ok((done, vec![told, Told::grown(keyspace, &to)]))
    })
}

pub fn copy<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let (mut into, mut replace) = (asker.keyspace(), false);
    let mut words = request.skip(3).iter();
    while let Some(word) = words.next() {
        match word.to_ascii_lowercase().as_slice() {
            b"replace" => replace = true,
            b"db" => into = database(words.next().ok_or(CommandError::SYNTAX)?)?,
            _ => return Err(CommandError::SYNTAX),
        }
    }
    let (keyspace, tells) = (asker.keyspace(), asker.tells());
    let (from, to): (Box<[u8]>, Box<[u8]>) = (request.arg(1).into(), request.arg(2).into());
    if keyspace == into && from == to {
        return Err(CommandError::fixed("ERR source and destination objects are the same"));
    }
    Work::step_adding(vec![request.arg(1), request.arg(2)], move |tx| {
        let Some(expiry) = tx.stored(keyspace, &from)?.map(|value| value.expiry) else {
            return Ok((Answer::Integer(0), Vec::new()));
        };
        if !replace && tx.stored(into, &to)?.is_some() {
            return Ok((Answer::Integer(0), Vec::new()));
        }
        tx.copy((keyspace, &from), (into, &to))?;
        identity::detach_copy(tx, into, &to)?;
        let events = KeyEvents { events: vec![KeyEvent::New, KeyEvent::CopyTo], expiry };
        let told = tells.then(|| Told::Changed(into, to.clone(), events));
        Ok((Answer::Integer(1), told.into_iter().chain([Told::grown(into, &to)]).collect()))
    })
}
