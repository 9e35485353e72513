//! DUMP and RESTORE: serializing values for transfer between servers.

use corering_engine::Expiry;
use corering_exec::asker::Asker;
use corering_exec::cell::Answer;
use corering_exec::errors::CommandError;
use corering_exec::events::{Event as KeyEvent, KeyEvents};
use corering_exec::steps::{Told, whole};
use corering_exec::work::{Wanted, Work};
use corering_rdb::{DECODED_MAX, RestoreError, Value};
use corering_resp::{KeptRequest, Request};

use super::expiry::date;
use super::portable;
use crate::args::integer;
use crate::spec::{Access, Categories, Command, Flags, Group, Handler, Keys};

const fn row(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, Group::Generic, since, handler).flags(flags).categories(Categories::KEYSPACE)
}

const PER_PART: &str = "O(N) where N is the size of the value";
const PUT: &[Keys] = &[Keys::one(1, Access::OW.or(Access::UPDATE))];

pub const COMMANDS: &[Command] = &[
    row("dump", 2, "2.6.0", Flags::READONLY, Handler::Keys(dump))
        .keys(&[Keys::one(1, Access::RO.or(Access::ACCESS))])
        .tips(&["nondeterministic_output"])
        .usage("<key>")
        .complexity(PER_PART)
        .differs("Valkey accepts a hash with expiring fields only through `MIGRATE`. Servers other than Redis 8.8 or later accept a stream that contains a string of exactly 16,378, 2,097,146 or 268,435,450 bytes only through `MIGRATE`.")
        .summary("Serializes a key's value for RESTORE, on this server or on Redis."),
    row("restore", -4, "2.6.0", Flags::WRITE.or(Flags::DENYOOM), Handler::Keys(restore))
        .categories(Categories::KEYSPACE.or(Categories::DANGEROUS))
        .keys(PUT)
        .usage("<key> <ttl> <serialized-value> [REPLACE] [ABSTTL] [IDLETIME <seconds>] [FREQ <frequency>]")
        .complexity(PER_PART)
        .differs("Accepts payloads from Redis and Valkey, up to 512 MiB as stored. Arrays and module values are rejected. A stream's idempotent producers are not kept; entries released by `XNACK` are assigned to a consumer with an empty name.")
        .summary("Creates a key from a payload that DUMP produced, on this server or on Redis."),
    row("restore-asking", -4, "3.0.0", Flags::WRITE.or(Flags::DENYOOM).or(Flags::ASKING), Handler::Keys(restore))
        .categories(Categories::KEYSPACE.or(Categories::DANGEROUS))
        .keys(PUT)
        .usage("<key> <ttl> <serialized-value> [REPLACE] [ABSTTL] [IDLETIME <seconds>] [FREQ <frequency>]")
        .complexity(PER_PART)
        .summary("Same as RESTORE; used between the nodes of a cluster."),
];

fn dump<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::look(request.arg(1), |found, reply| {
        match portable::read(found)? {
            Some(value) => reply.bulk(&value.dump()),
            None => reply.null(),
        }
        Ok(())
    })
}

#[derive(Clone, Copy, Default)]
struct Options {
    replace: bool,
    absolute: bool,
}

impl Options {
    /// IDLETIME and FREQ are validated and then ignored.
    fn parse(words: Request<'_>) -> Result<Options, CommandError> {
        let (mut options, mut idle, mut used) = (Options::default(), false, false);
        let mut words = words.iter();
        while let Some(word) = words.next() {
            match word.to_ascii_lowercase().as_slice() {
                b"replace" => options.replace = true,
                b"absttl" => options.absolute = true,
                b"idletime" if words.len() > 0 && !used => {
                    if integer(words.next().unwrap_or_default())? < 0 {
                        return Err(CommandError::fixed("ERR Invalid IDLETIME value, must be >= 0"));
                    }
                    idle = true;
                }
                b"freq" if words.len() > 0 && !idle => {
                    if !(0..=255).contains(&integer(words.next().unwrap_or_default())?) {
                        return Err(CommandError::fixed("ERR Invalid FREQ value, must be >= 0 and <= 255"));
                    }
                    used = true;
                }
                _ => return Err(CommandError::SYNTAX),
            }
        }
        Ok(options)
    }
}

fn refused(error: RestoreError) -> CommandError {
    match error {
        RestoreError::Checksum => CommandError::fixed("ERR DUMP payload version or checksum are wrong"),
        RestoreError::Damaged => CommandError::fixed("ERR Bad data format"),
        RestoreError::Unsupported(kind, name) => {
            CommandError::text(format!("ERR Bad data format: RDB type {kind} ({name}) is not supported"))
        }
        RestoreError::TooLarge => CommandError::text(format!(
            "ERR the value exceeds the RESTORE limit of {DECODED_MAX} bytes; copy it in parts"
        )),
    }
}

fn restore<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let options = Options::parse(request.skip(4))?;
    let (now_ms, max) = (asker.wall_ms(), asker.settings().value_len_max() as usize);
    let read = || -> Result<_, CommandError> {
        let ttl = integer(request.arg(2))?;
        let ttl = u64::try_from(ttl).map_err(|_| CommandError::fixed("ERR Invalid TTL value, must be >= 0"))?;
        let value = Value::restore(request.arg(3), max).map_err(refused)?;
        let expiry = match ttl {
            0 => Expiry::NEVER,
            ttl if options.absolute => date(ttl as i64),
            ttl => date(ttl.saturating_add(now_ms).min(i64::MAX as u64) as i64),
        };
        Ok((value, expiry))
    };
    // BUSYKEY takes precedence over an invalid payload.
    let read = read();
    let (keyspace, tells, kept) = (asker.keyspace(), asker.tells(), KeptRequest::of(&[request.arg(1).to_vec()]));
    Work::step_adding(vec![request.arg(1)], move |tx| {
        let key = kept.request().arg(0);
        let mut run = || {
            let is_there = tx.has(keyspace, key)?;
            if is_there && !options.replace {
                return Err(CommandError::fixed("BUSYKEY Target key name already exists."));
            }
            let (value, expiry) = read.as_ref().map_err(Clone::clone)?;
            let mut told = Vec::new();
            if expiry.is_past(tx.now_ms()) {
                if is_there {
                    tx.delete(keyspace, key)?;
                    told.push(Told::one(keyspace, key, KeyEvent::Del));
                }
                return Ok((Answer::Ok, told));
            }
            portable::write(tx, keyspace, key, value, *expiry)?;
            if tells {
                let events = vec![KeyEvent::New, KeyEvent::Collection { name: "restore", class: 'g' }];
                told.push(Told::Changed(keyspace, key.into(), KeyEvents { events, expiry: *expiry }));
            }
            told.push(Told::grown(keyspace, key));
            Ok((Answer::Ok, told))
        };
        whole(run())
    })
}
