//! Generic commands on keys of any type: deletion, TTL, type and renaming.

use corering_engine::Expiry;
use corering_exec::cell::Response;
use corering_exec::context::CommandContext;
use corering_exec::errors::CommandError;
use corering_exec::key_view::type_name;
use corering_exec::work::{Work, WorkResult};
use corering_resp::Request;

use super::expiry::Unit;
use super::{expiry, random_key, scan};
use crate::spec::{Access, Categories, Command, CommandGroup, Flags, Handler, KeySpec};
use crate::string::multi_key;

const READ: Flags = Flags::READONLY;
const READ_FAST: Flags = READ.or(Flags::FAST);
const WRITE: Flags = Flags::WRITE;
const WRITE_FAST: Flags = WRITE.or(Flags::FAST);

const fn row(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, CommandGroup::Generic, since, handler).flags(flags).categories(Categories::KEYSPACE)
}

const INSPECT: &[KeySpec] = &[KeySpec::one(1, Access::RO)];
const ACCESS: &[KeySpec] = &[KeySpec::one(1, Access::RO.or(Access::ACCESS))];
const MODIFY: &[KeySpec] = &[KeySpec::one(1, Access::RW.or(Access::UPDATE))];
const INSPECT_ALL: &[KeySpec] = &[KeySpec::all(1, Access::RO)];
const REMOVE_ALL: &[KeySpec] = &[KeySpec::all(1, Access::RM.or(Access::DELETE))];
const MOVED: Access = Access::RW.or(Access::ACCESS).or(Access::DELETE);

const SUMMED: &[&str] = &["request_policy:multi_shard", "response_policy:agg_sum"];
const EVERY_SHARD: &[&str] = &["request_policy:all_shards", "response_policy:all_succeeded"];
const PER_KEY: &str = "O(N) where N is the number of keys given";
const ALL_KEYS: &str = "O(N) where N is the number of keys in the database";

pub const COMMANDS: &[Command] = &[
    row("del", -2, "1.0.0", WRITE, Handler::Batchable(multi_key::del))
        .keys(REMOVE_ALL)
        .tips(SUMMED)
        .complexity(PER_KEY)
        .summary("Deletes keys."),
    row("unlink", -2, "4.0.0", WRITE_FAST, Handler::Batchable(multi_key::del))
        .keys(REMOVE_ALL)
        .tips(SUMMED)
        .complexity(PER_KEY)
        .summary("Same as DEL."),
    row("exists", -2, "1.0.0", READ_FAST, Handler::Keys(multi_key::exists))
        .keys(INSPECT_ALL)
        .tips(SUMMED)
        .complexity(PER_KEY)
        .summary("Counts how many of the given keys exist."),
    row("touch", -2, "3.2.1", READ_FAST, Handler::Keys(multi_key::exists))
        .keys(INSPECT_ALL)
        .tips(SUMMED)
        .complexity(PER_KEY)
        .summary("Counts how many of the given keys exist, and records an access to each."),
    row("type", 2, "1.0.0", READ_FAST, Handler::Batchable(type_of))
        .keys(INSPECT)
        .summary("Returns the data type of a key."),
    row("expire", -3, "1.0.0", WRITE_FAST, Handler::Keys(expire)).keys(MODIFY).summary("Sets a key's TTL, in seconds."),
    row("pexpire", -3, "2.6.0", WRITE_FAST, Handler::Keys(pexpire))
        .keys(MODIFY)
        .summary("Sets a key's TTL, in milliseconds."),
    row("expireat", -3, "1.2.0", WRITE_FAST, Handler::Keys(expireat))
        .keys(MODIFY)
        .summary("Makes a key expire at a Unix time given in seconds."),
    row("pexpireat", -3, "2.6.0", WRITE_FAST, Handler::Keys(pexpireat))
        .keys(MODIFY)
        .summary("Makes a key expire at a Unix time given in milliseconds."),
    row("ttl", 2, "1.0.0", READ_FAST, Handler::Batchable(ttl))
        .keys(ACCESS)
        .tips(&["nondeterministic_output"])
        .summary("Returns a key's remaining TTL, in seconds."),
    row("pttl", 2, "2.6.0", READ_FAST, Handler::Batchable(pttl))
        .keys(ACCESS)
        .tips(&["nondeterministic_output"])
        .summary("Returns a key's remaining TTL, in milliseconds."),
    row("persist", 2, "2.2.0", WRITE_FAST, Handler::Keys(persist)).keys(MODIFY).summary("Removes a key's TTL."),
    row("expiretime", 2, "7.0.0", READ_FAST, Handler::Batchable(expiretime))
        .keys(ACCESS)
        .summary("Returns the Unix time, in seconds, at which a key expires."),
    row("pexpiretime", 2, "7.0.0", READ_FAST, Handler::Batchable(pexpiretime))
        .keys(ACCESS)
        .summary("Returns the Unix time, in milliseconds, at which a key expires."),
    row("rename", 3, "1.0.0", WRITE, Handler::Keys(multi_key::rename))
        .keys(&[KeySpec::one(1, MOVED), KeySpec::one(2, Access::OW.or(Access::UPDATE))])
        .summary("Renames a key, replacing any key that has the new name.")
        .differs(
            "Copies the value, so the time grows with its size. A string or collection above 128 MiB is rejected.",
        ),
    row("renamenx", 3, "1.0.0", WRITE_FAST, Handler::Keys(multi_key::renamenx))
        .keys(&[KeySpec::one(1, MOVED), KeySpec::one(2, Access::OW.or(Access::INSERT))])
        .summary("Renames a key, unless the new name is in use.")
        .differs("Same as for `RENAME`."),
    row("copy", -3, "6.2.0", WRITE.or(Flags::DENYOOM), Handler::Keys(multi_key::copy))
        .keys(&[KeySpec::one(1, Access::RO.or(Access::ACCESS)), KeySpec::one(2, Access::OW.or(Access::UPDATE))])
        .complexity("O(N) where N is the length of the string")
        .summary("Copies a key's value to another key. An existing key is overwritten only with REPLACE.")
        .differs("A collection above 128 MiB is rejected."),
    row("keys", 2, "1.0.0", READ, Handler::Keys(scan::keys))
        .categories(Categories::KEYSPACE.or(Categories::DANGEROUS))
        .tips(&["request_policy:all_shards", "nondeterministic_output_order"])
        .complexity(ALL_KEYS)
        .summary("Returns all keys that match a pattern."),
    row("scan", -2, "2.8.0", READ, Handler::Keys(scan::scan))
        .tips(&["nondeterministic_output", "request_policy:special", "response_policy:special"])
        .complexity("O(1) per call, O(N) for a full iteration")
        .differs("An empty cursor is zero, also for `HSCAN`, `SSCAN` and `ZSCAN`.")
        .summary("Iterates over the keys of the database with a cursor."),
    row("randomkey", 1, "1.0.0", READ, Handler::Keys(random_key::randomkey))
        .tips(&["request_policy:all_shards", "response_policy:special", "nondeterministic_output"])
        .complexity("O(log(N)) where N is the number of keys in the database")
        .summary("Returns a randomly chosen key."),
    Command::new("dbsize", 1, CommandGroup::Server, "1.0.0", Handler::Keys(scan::dbsize))
        .flags(READ_FAST)
        .categories(Categories::KEYSPACE)
        .tips(&["request_policy:all_shards", "response_policy:agg_sum"])
        .complexity("O(1)")
        .summary("Counts the keys in the current database.")
        .differs("Counts the keys one by one on the first call after a start, or when memory is short."),
    Command::new("flushdb", -1, CommandGroup::Server, "1.0.0", Handler::Keys(scan::flushdb))
        .flags(WRITE)
        .categories(Categories::KEYSPACE.or(Categories::DANGEROUS))
        .tips(EVERY_SHARD)
        .complexity(ALL_KEYS)
        .summary("Deletes all keys in the current database."),
    Command::new("flushall", -1, CommandGroup::Server, "1.0.0", Handler::Keys(scan::flushall))
        .flags(WRITE)
        .categories(Categories::KEYSPACE.or(Categories::DANGEROUS))
        .tips(EVERY_SHARD)
        .complexity("O(N) where N is the number of keys in all databases")
        .summary("Deletes all keys in all databases."),
];

fn type_of<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::inspect(request.arg(1), |found, reply| {
        reply.simple(found.value.map_or("none", |value| type_name(value.kind)));
        Ok(())
    })
}

fn expire<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let now = ctx.wall_ms();
    expire_at(ctx, request, Unit::Seconds, now, "expire")
}

fn pexpire<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let now = ctx.wall_ms();
    expire_at(ctx, request, Unit::Milliseconds, now, "pexpire")
}

fn expireat<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    expire_at(ctx, request, Unit::Seconds, 0, "expireat")
}

fn pexpireat<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    expire_at(ctx, request, Unit::Milliseconds, 0, "pexpireat")
}

/// The condition on the current expiry under which a new one is set.
#[derive(Clone, Copy, Default)]
struct ExpireCondition {
    absent: bool,
    present: bool,
    greater: bool,
    less: bool,
}

impl ExpireCondition {
    fn parse(request: Request<'_>) -> Result<ExpireCondition, CommandError> {
        let mut condition = ExpireCondition::default();
        for arg in request.skip(3).iter() {
            match arg.to_ascii_lowercase().as_slice() {
                b"nx" => condition.absent = true,
                b"xx" => condition.present = true,
                b"gt" => condition.greater = true,
                b"lt" => condition.less = true,
                _ => return Err(CommandError::bytes([b"ERR Unsupported option ", arg].concat())),
            }
        }
        let ExpireCondition { absent, present, greater, less } = condition;
        if absent && (present || greater || less) {
            return Err(CommandError::fixed("ERR NX and XX, GT or LT options at the same time are not compatible"));
        }
        if greater && less {
            return Err(CommandError::fixed("ERR GT and LT options at the same time are not compatible"));
        }
        Ok(condition)
    }

    /// A key without a TTL counts as expiring last.
    fn allows(self, current: Expiry, requested: Expiry) -> bool {
        match current.unix_ms() {
            None => !self.present && !self.greater,
            Some(current) => {
                let requested = requested.unix_ms().unwrap_or(0);
                !(self.absent || self.greater && requested <= current || self.less && requested >= current)
            }
        }
    }
}

fn expire_at<'a>(_: &CommandContext, request: Request<'a>, unit: Unit, base_ms: u64, name: &str) -> WorkResult<'a> {
    let condition = ExpireCondition::parse(request)?;
    let requested = expiry::from_unix_ms(expiry::parse_signed(request.arg(2), unit, base_ms, name)?);
    Work::update(request.arg(1), move |cell| {
        let is_past = requested.is_past(base_ms.max(cell.issued_ms()));
        let Some(found) = cell.get()? else {
            if is_past {
                cell.revoke_refill();
            }
            return Ok(Response::Integer(0));
        };
        if !condition.allows(found.expiry, requested) {
            return Ok(Response::Integer(0));
        }
        if is_past {
            cell.delete()?;
        } else {
            cell.set_expiry(requested)?;
        }
        Ok(Response::Integer(1))
    })
}

fn persist<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::update(request.arg(1), |cell| match cell.get()? {
        Some(found) if !found.expiry.is_never() => {
            cell.set_expiry(Expiry::NEVER)?;
            Ok(Response::Integer(1))
        }
        _ => Ok(Response::Integer(0)),
    })
}

/// Replies with a key's converted expiry: -2 if the key is missing, -1 if it has no TTL.
fn reply_expiry<'a>(
    _: &CommandContext,
    request: Request<'a>,
    convert: impl Fn(u64) -> i64 + Copy + Send + 'static,
) -> WorkResult<'a> {
    Work::inspect(request.arg(1), move |found, reply| {
        reply.integer(match found.value.map(|value| value.expiry.unix_ms()) {
            None => -2,
            Some(None) => -1,
            Some(Some(ms)) => convert(ms),
        });
        Ok(())
    })
}

fn ttl<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let now = ctx.wall_ms();
    reply_expiry(ctx, request, move |ms| expiry::round_to_seconds(ms.saturating_sub(now)))
}

fn pttl<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let now = ctx.wall_ms();
    // An expiry may be delayed, and to RESTORE a zero would mean none.
    reply_expiry(ctx, request, move |ms| ms.saturating_sub(now).max(1) as i64)
}

fn expiretime<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    reply_expiry(ctx, request, expiry::round_to_seconds)
}

fn pexpiretime<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    reply_expiry(ctx, request, |ms| ms as i64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_check_the_current_expiry() {
        let never = Expiry::NEVER;
        let at = Expiry::at_ms;
        let none = ExpireCondition::default();
        let nx = ExpireCondition { absent: true, ..none };
        let xx = ExpireCondition { present: true, ..none };
        let gt = ExpireCondition { greater: true, ..none };
        let lt = ExpireCondition { less: true, ..none };
        for (condition, current, requested, allowed) in [
            (none, never, at(5), true),
            (none, at(9), at(5), true),
            (nx, never, at(5), true),
            (nx, at(9), at(5), false),
            (xx, never, at(5), false),
            (xx, at(9), at(5), true),
            (gt, never, at(5), false),
            (gt, at(4), at(5), true),
            (gt, at(5), at(5), false),
            (lt, never, at(5), true),
            (lt, at(6), at(5), true),
            (lt, at(5), at(5), false),
        ] {
            assert_eq!(condition.allows(current, requested), allowed);
        }
    }
}
