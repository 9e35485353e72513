//! OBJECT and MEMORY USAGE: the encoding and size of a value, in Redis's terms.

use std::sync::Arc;

use corering_exec::asker::Asker;
use corering_exec::errors::CommandError;
use corering_exec::found::Found;
use corering_exec::work::{Wanted, Work};
use corering_resp::{Request, parse_i64};

use crate::args::integer;
use crate::collection;
use crate::spec::{Access, Categories, Command, Flags, Group, Handler, Keys};

const HELP: Flags = Flags::LOADING.or(Flags::STALE);
const KEY: &[Keys] = &[Keys::one(2, Access::RO)];
const VARIES: &[&str] = &["nondeterministic_output"];

const fn look(name: &'static str, since: &'static str, handler: Handler) -> Command {
    Command::new(name, 3, Group::Generic, since, handler)
        .flags(Flags::READONLY)
        .categories(Categories::KEYSPACE)
        .keys(KEY)
        .tips(VARIES)
        .usage("<key>")
}

pub const COMMANDS: &[Command] = &[Command::new("object", -2, Group::Generic, "2.2.3", Handler::Container)
    .complexity("Depends on subcommand.")
    .summary("Commands that inspect how values are stored.")
    .subcommands(OBJECT)];

const OBJECT: &[Command] = &[
    look("encoding", "2.2.3", Handler::Keys(encoding)).summary("Return the encoding that Redis would use for the value."),
    look("freq", "4.0.0", Handler::Keys(freq)).summary("Return the error of a server without LFU: access frequency is not tracked."),
    Command::new("help", 2, Group::Generic, "6.2.0", Handler::Help)
        .flags(HELP)
        .categories(Categories::KEYSPACE)
        .summary("Print this help."),
    look("idletime", "2.2.3", Handler::Keys(idletime))
        .summary("Return the number of seconds since the key was last written.")
        .differs("Reads do not reset it, and time before the server started is not counted."),
    look("refcount", "2.2.3", Handler::Keys(refcount))
        .summary("Return 1 for a key that exists.")
        .differs("No value is shared, not even a small integer."),
];

/// Bytes that an entry needs in addition to its key and value: version, expiry, lengths and index
/// slot.
const ENTRY_OVERHEAD: i64 = 64;
/// Default number of collection entries to sample.
const SAMPLES: u64 = 5;
/// The longest string that Redis allocates together with its object header.
const EMBSTR_LEN_MAX: usize = 44;

fn encoding<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::look(request.arg(2), |found, reply| {
        match found.value {
            None => reply.null(),
            Some(_) => reply.bulk(encoding_of(found)?.as_bytes()),
        }
        Ok(())
    })
}

/// Returns the encoding that Redis would report for an existing value.
pub fn encoding_of(found: &Found<'_>) -> Result<&'static str, CommandError> {
    if let Some(of) = found.collection_type() {
        return found.with(of, |collection| collection::encoding(of, collection));
    }
    Ok(match &*found.string()?.read(0..EMBSTR_LEN_MAX + 1)? {
        bytes if parse_i64(bytes).is_some() => "int",
        bytes if bytes.len() <= EMBSTR_LEN_MAX => "embstr",
        _ => "raw",
    })
}

fn idletime<'a>(asker: &Asker, request: Request<'a>) -> Wanted<'a> {
    let (hub, now_s) = (Arc::clone(asker.hub()), asker.monotonic_ms() / 1000);
    Work::look(request.arg(2), move |found, reply| {
        match found.value {
            None => reply.null(),
            Some(value) => reply.integer(hub.ages.since(value.version, now_s) as i64),
        }
        Ok(())
    })
}

fn refcount<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::look(request.arg(2), |found, reply| {
        match found.value {
            None => reply.null(),
            Some(_) => reply.integer(1),
        }
        Ok(())
    })
}

fn freq<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    Work::look(request.arg(2), |found, reply| {
        if found.value.is_some() {
            return Err(CommandError::fixed(
                "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when switching \
                 between policies at runtime LRU and LFU data will take some time to adjust.",
            ));
        }
        reply.null();
        Ok(())
    })
}

pub fn usage<'a>(_: &Asker, request: Request<'a>) -> Wanted<'a> {
    let (mut words, mut samples) = (request.skip(3).iter(), SAMPLES);
    while let Some(word) = words.next() {
        let value = words.next().ok_or(CommandError::SYNTAX)?;
        samples = u64::try_from(integer(value)?).map_err(|_| CommandError::SYNTAX)?;
        if !word.eq_ignore_ascii_case(b"samples") {
            return Err(CommandError::SYNTAX);
        }
    }
    let key_len = request.arg(2).len();
    Work::look(request.arg(2), move |found, reply| {
        let bytes = match (found.value, found.collection_type()) {
            (None, _) => {
                reply.null();
                return Ok(());
            }
            (Some(_), Some(of)) => found.with(of, |collection| collection::byte_len(of, collection, samples))?,
            (Some(_), None) => found.string()?.len() as u64,
        };
        reply.integer((key_len as u64 + bytes) as i64 + ENTRY_OVERHEAD);
        Ok(())
    })
}
