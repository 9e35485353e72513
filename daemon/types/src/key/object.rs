//! OBJECT and MEMORY USAGE: the encoding and size of a value, in Redis's terms.

use std::sync::Arc;

use corering_exec::context::CommandContext;
use corering_exec::errors::CommandError;
use corering_exec::key_view::KeyView;
use corering_exec::work::{Work, WorkResult};
use corering_resp::{Request, parse_i64};

use crate::args::integer;
use crate::collection;
use crate::spec::{Access, Categories, Command, CommandGroup, Flags, Handler, KeySpec};

const HELP: Flags = Flags::LOADING.or(Flags::STALE);
const KEY: &[KeySpec] = &[KeySpec::one(2, Access::RO)];
const NONDETERMINISTIC: &[&str] = &["nondeterministic_output"];

const fn key_row(name: &'static str, since: &'static str, handler: Handler) -> Command {
    Command::new(name, 3, CommandGroup::Generic, since, handler)
        .flags(Flags::READONLY)
        .categories(Categories::KEYSPACE)
        .keys(KEY)
        .tips(NONDETERMINISTIC)
        .usage("<key>")
}

pub const COMMANDS: &[Command] = &[Command::new("object", -2, CommandGroup::Generic, "2.2.3", Handler::Container)
    .complexity("Depends on subcommand.")
    .summary("Commands that inspect how values are stored.")
    .subcommands(OBJECT)];

const OBJECT: &[Command] = &[
    key_row("encoding", "2.2.3", Handler::Keys(encoding))
        .summary("Return the encoding that Redis would use for the value."),
    key_row("freq", "4.0.0", Handler::Keys(freq))
        .summary("Return the logarithmic access counter of the key, under an LFU policy.")
        .differs("It decays as the cached keys are replaced, not with time, and is at most 62."),
    Command::new("help", 2, CommandGroup::Generic, "6.2.0", Handler::Help)
        .flags(HELP)
        .categories(Categories::KEYSPACE)
        .summary("Prints this help."),
    key_row("idletime", "2.2.3", Handler::Keys(idletime))
        .summary("Return the number of seconds since the key was last used.")
        .differs("Reads reset it only in a database with a [limit](cache.md), and time before the server started is not counted."),
    key_row("refcount", "2.2.3", Handler::Keys(refcount))
        .summary("Return 1 for a key that exists.")
        .differs("No value is shared, not even a small integer."),
];

/// Bytes that an entry needs in addition to its key and value: version, expiry, lengths and index
/// slot.
const ENTRY_OVERHEAD: i64 = 64;
/// Default number of collection entries to sample.
const DEFAULT_SAMPLES: u64 = 5;
/// The longest string that Redis allocates together with its object header.
const EMBSTR_LEN_MAX: usize = 44;

fn encoding<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::inspect(request.arg(2), |found, reply| {
        match found.value {
            None => reply.null(),
            Some(_) => reply.bulk(encoding_of(found)?.as_bytes()),
        }
        Ok(())
    })
}

/// Returns the encoding that Redis would report for an existing value.
pub fn encoding_of(found: &KeyView<'_>) -> Result<&'static str, CommandError> {
    if let Some(value_type) = found.collection_type() {
        return found.with_collection(value_type, |collection| collection::encoding(value_type, collection));
    }
    Ok(match &*found.string()?.read(0..EMBSTR_LEN_MAX + 1)? {
        bytes if parse_i64(bytes).is_some() => "int",
        bytes if bytes.len() <= EMBSTR_LEN_MAX => "embstr",
        _ => "raw",
    })
}

fn idletime<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let (services, now_s) = (Arc::clone(ctx.services()), ctx.monotonic_ms() / 1000);
    let (client, keyspace, key) = (ctx.client().clone(), ctx.keyspace(), request.arg(2).to_vec());
    Work::inspect(request.arg(2), move |found, reply| {
        match found.value {
            None => reply.null(),
            Some(value) => {
                let since_access = client.key_access(keyspace, &key).map_or(u64::MAX, |access| access.idle.as_secs());
                reply.integer(services.ages.seconds_since(value.version, now_s).min(since_access) as i64);
            }
        }
        Ok(())
    })
}

fn refcount<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    Work::inspect(request.arg(2), |found, reply| {
        match found.value {
            None => reply.null(),
            Some(_) => reply.integer(1),
        }
        Ok(())
    })
}

/// The value that Redis's probabilistic counter is expected to have after this many accesses. It
/// starts at 5, and each step takes 10 accesses more than the one before.
fn logarithmic_counter(accesses: u32) -> i64 {
    let steps = (0..).take_while(|step| step + 5 * step * (step - 1) < i64::from(accesses));
    steps.last().map_or(0, |step| 5 + step)
}

fn freq<'a>(ctx: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let (client, keyspace, key) = (ctx.client().clone(), ctx.keyspace(), request.arg(2).to_vec());
    Work::inspect(request.arg(2), move |found, reply| {
        if found.value.is_none() {
            reply.null();
        } else if client.cache_limit(keyspace).is_some_and(|limit| limit.policy.is_lfu()) {
            reply.integer(logarithmic_counter(client.key_access(keyspace, &key).map_or(0, |access| access.count)));
        } else {
            return Err(CommandError::fixed(
                "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when switching \
                 between policies at runtime LRU and LFU data will take some time to adjust.",
            ));
        }
        Ok(())
    })
}

pub fn memory_usage<'a>(_: &CommandContext, request: Request<'a>) -> WorkResult<'a> {
    let (mut args, mut samples) = (request.skip(3).iter(), DEFAULT_SAMPLES);
    while let Some(arg) = args.next() {
        let value = args.next().ok_or(CommandError::SYNTAX)?;
        samples = u64::try_from(integer(value)?).map_err(|_| CommandError::SYNTAX)?;
        if !arg.eq_ignore_ascii_case(b"samples") {
            return Err(CommandError::SYNTAX);
        }
    }
    let key_len = request.arg(2).len();
    Work::inspect(request.arg(2), move |found, reply| {
        match found.value {
            None => reply.null(),
            Some(_) => reply.integer((key_len as u64 + value_bytes(found, samples)?) as i64 + ENTRY_OVERHEAD),
        }
        Ok(())
    })
}

/// The size of a key's value. A collection's size is estimated from `samples` elements.
pub fn value_bytes(found: &KeyView<'_>, samples: u64) -> Result<u64, CommandError> {
    match found.collection_type() {
        Some(value_type) => {
            found.with_collection(value_type, |collection| collection::estimate_size(value_type, collection, samples))
        }
        None => Ok(found.string()?.len() as u64),
    }
}
