//! DUMP and RESTORE: serializing values for transfer between servers.

use corering_engine::Expiry;
use corering_exec::cell::Response;
use corering_exec::context::CommandContext;
use corering_exec::errors::CommandError;
use corering_exec::events::{Event as KeyEvent, KeyEvents};
use corering_exec::operation::{Notification, lift_engine_error};
use corering_exec::work::{Work, WorkResult};
use corering_rdb::{DECODED_MAX, RestoreError, Value};
use corering_resp::{OwnedRequest, Request};

use super::expiry::from_unix_ms;
use super::rdb_value;
use crate::args::integer;
use crate::spec::{Access, Categories, Command, CommandGroup, Flags, Handler, KeySpec};

const fn row(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, CommandGroup::Generic, since, handler).flags(flags).categories(Categories::KEYSPACE)
}

const PER_BYTE: &str = "O(N) where N is the size of the value";
const PUT: &[KeySpec] = &[KeySpec::one(1, Access::OW.or(Access::UPDATE))];

pub const COMMANDS: &[Command] = &[
    row("dump", 2, "2.6.0", Flags::READONLY, Handler::Keys(dump))
        .keys(&[KeySpec::one(1, Access::RO.or(Access::ACCESS))])
        .tips(&["nondeterministic_output"])
        .usage("<key>")
        .complexity(PER_BYTE)
        .differs("Valkey accepts a hash with expiring fields only through `MIGRATE`. Servers other than Redis 8.8 or later accept a stream that contains a string of exactly 16,378, 2,097,146 or 268,435,450 bytes only through `MIGRATE`.")
        .summary("Serializes a key's value for RESTORE, on this server or on Redis."),
    row("restore", -4, "2.6.0", Flags::WRITE.or(Flags::DENYOOM), Handler::Keys(restore))
        .categories(Categories::KEYSPACE.or(Categories::DANGEROUS))
        .keys(PUT)
        .usage("<key> <ttl> <serialized-value> [REPLACE] [ABSTTL] [IDLETIME <seconds>] [FREQ <frequency>]")
        .complexity(PER_BYTE)
        .differs("Accepts payloads from Redis and Valkey, up to 512 MiB as stored. Arrays and module values are rejected. A stream's idempotent producers are not kept; entries released by `XNACK` are assigned to a consumer with an empty name.")
        .summary("Creates a key from a payload that DUMP produced, on this server or on Redis."),
    row("restore-asking", -4, "3.0.0", Flags::WRITE.or(Flags::DENYOOM).or(Flags::ASKING), Handler::Keys(restore))
        .categories(Categories::KEYSPACE.or(Categories::DANGEROUS))
        .keys(PUT)
        .usage("<key> <ttl> <serialized-value> [REPLACE] [ABSTTL] [IDLETIME <seconds>] [FREQ <frequency>]")
        .complexity(PER_BYTE)
        .summary("Same as RESTORE; used between the nodes of a cluster."),
];

fn dump<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::inspect(request.arg(1), |found, reply| {
        match rdb_value::read(found)? {
            Some(value) => reply.bulk(&value.dump()),
            None => reply.null(),
        }
        Ok(())
    })
}

#[derive(Clone, Copy, Default)]
struct RestoreOptions {
    replace: bool,
    absolute: bool,
}

impl RestoreOptions {
    /// IDLETIME and FREQ are validated and then ignored.
    fn parse(args: Request<'_>) -> Result<RestoreOptions, CommandError> {
        let (mut options, mut has_idletime, mut has_freq) = (RestoreOptions::default(), false, false);
        let mut args = args.iter();
        while let Some(arg) = args.next() {
            match arg.to_ascii_lowercase().as_slice() {
                b"replace" => options.replace = true,
                b"absttl" => options.absolute = true,
                b"idletime" if args.len() > 0 && !has_freq => {
                    if integer(args.next().unwrap_or_default())? < 0 {
                        return Err(CommandError::fixed("ERR Invalid IDLETIME value, must be >= 0"));
                    }
                    has_idletime = true;
                }
                b"freq" if args.len() > 0 && !has_idletime => {
                    if !(0..=255).contains(&integer(args.next().unwrap_or_default())?) {
                        return Err(CommandError::fixed("ERR Invalid FREQ value, must be >= 0 and <= 255"));
                    }
                    has_freq = true;
                }
                _ => return Err(CommandError::SYNTAX),
            }
        }
        Ok(options)
    }
}

fn restore_error(error: RestoreError) -> CommandError {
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

fn restore<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let options = RestoreOptions::parse(request.skip(4))?;
    let (now_ms, max) = (ctx.wall_ms(), ctx.settings().value_len_max() as usize);
    let decode = || -> Result<_, CommandError> {
        let ttl = integer(request.arg(2))?;
        let ttl = u64::try_from(ttl).map_err(|_| CommandError::fixed("ERR Invalid TTL value, must be >= 0"))?;
        let value = Value::restore(request.arg(3), max).map_err(restore_error)?;
        let expiry = match ttl {
            0 => Expiry::NEVER,
            ttl if options.absolute => from_unix_ms(ttl as i64),
            ttl => from_unix_ms(ttl.saturating_add(now_ms).min(i64::MAX as u64) as i64),
        };
        Ok((value, expiry))
    };
    // BUSYKEY takes precedence over an invalid payload.
    let decoded = decode();
    let (keyspace, notifies, owned_request) =
        (ctx.keyspace(), ctx.notifies(), OwnedRequest::from_args(&[request.arg(1).to_vec()]));
    Work::atomic_unblocking(vec![request.arg(1)], move |tx| {
        let key = owned_request.request().arg(0);
        let mut run = || {
            let exists = tx.has(keyspace, key)?;
            if exists && !options.replace {
                return Err(CommandError::fixed("BUSYKEY Target key name already exists."));
            }
            let (value, expiry) = decoded.as_ref().map_err(Clone::clone)?;
            let mut notifications = Vec::new();
            if expiry.is_past(tx.issued_ms()) {
                if exists {
                    tx.delete(keyspace, key)?;
                    notifications.push(Notification::single_event(keyspace, key, KeyEvent::Del));
                }
                return Ok((Response::Ok, notifications));
            }
            rdb_value::write(tx, keyspace, key, value, *expiry)?;
            if notifies {
                let events = vec![KeyEvent::New, KeyEvent::Collection { name: "restore", class: 'g' }];
                notifications.push(Notification::Changed(keyspace, key.into(), KeyEvents { events, expiry: *expiry }));
            }
            notifications.push(Notification::key_ready(keyspace, key));
            Ok((Response::Ok, notifications))
        };
        lift_engine_error(run())
    })
}
