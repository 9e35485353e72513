//! DEBUG: the subcommands that test suites written for Redis use, except those about Redis's memory
//! layout.
//!
//! Guards: the command does nothing unless `enable-debug-command` allows it.

use std::time::Duration;

use corering_acl::glob;
use corering_engine::runtime::LocalFuture;
use corering_engine::{Expiry, ScanRange, WriteBatch, WriteOptions};
use corering_exec::config::DebugCommand;
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::key_view::{KeyView, type_name};
use corering_lua::Sha;
use corering_resp::{Protocol, Request};
use corering_types::args::integer;
use corering_types::key::rdb_value;

use crate::command::spec::{Categories, Command, CommandGroup, Flags, Handler};
use crate::connection::saves::{SaveKind, SaveStart};
use crate::connection::session::Session;

pub const COMMANDS: &[Command] = &[Command::new("debug", -2, CommandGroup::Server, "1.0.0", Handler::Async(debug))
    .flags(Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::LOADING).or(Flags::STALE))
    .categories(Categories::NONE)
    .usage("<subcommand> [<arg> ...]")
    .complexity("Depends on subcommand.")
    .differs(
        "`SLEEP` blocks the thread that serves its client, not the whole server. `RELOAD` and `LOADAOF` write a checkpoint. Subcommands about \
         Redis's memory layout are rejected, or acknowledged if they have no visible effect.",
    )
    .summary("Runs a subcommand for testing, if `enable-debug-command` allows it.")];

const NOT_ALLOWED: CommandError = CommandError::fixed(
    "ERR DEBUG command not allowed. If the enable-debug-command option is set to \"local\", you can run it from a local connection, \
     otherwise you need to set this option in the configuration file, and then restart the server.",
);

const HELP: &[&str] = &[
    "DEBUG <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "CHANGE-REPL-ID, DICT-RESIZING, PAUSE-CRON, QUICKLIST-PACKED-THRESHOLD, REPLYBUFFER, SET-ACTIVE-EXPIRE <arg> ...",
    "    Accepted, but has no effect.",
    "DIGEST",
    "    Returns a digest of all keys in all databases.",
    "DIGEST-VALUE <key> [<key> ...]",
    "    Returns a digest of each key's value.",
    "ERROR <string>",
    "    Returns an error with this message.",
    "LOG <message>",
    "    Writes a message to the log.",
    "OBJECT <key>",
    "    Shows how Redis would encode the value.",
    "POPULATE <count> [<prefix>] [<size>]",
    "    Creates strings named key:<num>.",
    "PROTOCOL <type>",
    "    Replies with a value of this type: string, integer, double, bignum, null, array, set, map, attrib, push, verbatim, true, false.",
    "RELOAD [option ...], LOADAOF",
    "    Writes a checkpoint.",
    "SLEEP <seconds>",
    "    Blocks the thread that serves this connection.",
    "STRINGMATCH-LEN <len> <pattern>",
    "    Returns whether the pattern matches the letter 'a' repeated <len> times.",
    "HELP",
    "    Prints this help.",
];

fn is_allowed(session: &Session) -> bool {
    match session.settings().debug_command {
        DebugCommand::Yes => true,
        DebugCommand::No => false,
        DebugCommand::Local => {
            let addr = &session.info().addr;
            !addr.contains("]:") && !addr.starts_with(|first: char| first.is_ascii_digit())
                || addr.starts_with("127.")
                || addr.starts_with("[::1]:")
        }
    }
}

fn debug<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        if !is_allowed(session) {
            return Err(NOT_ALLOWED);
        }
        let sub = request.arg(1).to_ascii_lowercase();
        match (sub.as_slice(), request.len()) {
            (b"help", 2) => {
                let mut reply = session.reply();
                reply.array(HELP.len());
                HELP.iter().for_each(|line| reply.simple(line));
            }
            (b"sleep", 3) => {
                sleep(request.arg(2));
                session.reply().ok();
            }
            (b"error", 3) => {
                let text = request.arg(2).iter().map(|byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { *byte });
                return Err(CommandError::bytes(text.collect::<Vec<u8>>()));
            }
            (b"log", 3) => {
                tracing::warn!("DEBUG LOG: {}", String::from_utf8_lossy(request.arg(2)));
                session.reply().ok();
            }
            (b"reload" | b"loadaof", _) => {
                if let SaveStart::Started(done) = session.start_save(SaveKind::Checkpoint) {
                    done.await.map_err(CommandError::text)?;
                }
                session.reply().ok();
            }
            (b"object", 3 | 4) => object(session, request.arg(2))?,
            (b"protocol", 3) => protocol(session, request.arg(2))?,
            (b"populate", 3..=5) => populate(session, request).await?,
            (b"digest", 2) => digest(session).await?,
            (b"digest-value", 3..) => {
                let digests: Result<Vec<_>, _> = request.skip(2).iter().map(|key| digest_of(session, key)).collect();
                let digests = digests?;
                let mut reply = session.reply();
                reply.array(digests.len());
                digests.iter().for_each(|digest| reply.simple(&hex(digest)));
            }
            (b"stringmatch-len", 4) => {
                let len = usize::try_from(integer(request.arg(2))?).unwrap_or(0).min(1 << 30);
                let matches = glob::matches(request.arg(3), &vec![b'a'; len]);
                session.reply().integer(i64::from(matches));
            }
            (
                b"set-active-expire"
                | b"quicklist-packed-threshold"
                | b"change-repl-id"
                | b"pause-cron"
                | b"replybuffer"
                | b"dict-resizing"
                | b"config-rewrite-force-all",
                _,
            ) => session.reply().ok(),
            (
                b"segfault"
                | b"panic"
                | b"assert"
                | b"oom"
                | b"restart"
                | b"crash-and-recover"
                | b"leak"
                | b"htstats"
                | b"htstats-key"
                | b"listpack"
                | b"quicklist"
                | b"sdslen"
                | b"structsize"
                | b"mallctl"
                | b"mallctl-str"
                | b"replicate"
                | b"client-eviction"
                | b"clusterlink"
                | b"drop-cluster-packet-filter"
                | b"aof-flush-sleep"
                | b"set-skip-checksum-validation"
                | b"stringmatch-test",
                _,
            ) => {
                return Err(CommandError::text(format!(
                    "ERR DEBUG {} is not supported: it is specific to the internals of redis-server",
                    String::from_utf8_lossy(&sub).to_ascii_uppercase()
                )));
            }
            _ => return Err(CommandError::subcommand(request)),
        }
        Ok(())
    })
}

/// Blocks the thread on purpose, so that other clients have to wait.
fn sleep(seconds: &[u8]) {
    let seconds: f64 = std::str::from_utf8(seconds).ok().and_then(|text| text.parse().ok()).unwrap_or(0.0);
    std::thread::sleep(Duration::try_from_secs_f64(seconds).unwrap_or_default());
}

fn object(session: &mut Session, key: &[u8]) -> CommandResult {
    session.executor.inspect_in_place(key, corering_engine::OnMiss::Wait, |found, reply| {
        let value = rdb_value::read(found)?.ok_or(CommandError::fixed("ERR no such key"))?;
        let kind = found.value.map_or("none", |value| type_name(value.kind));
        reply.simple(&format!(
            "Value at:0x0 refcount:1 encoding:{} serializedlength:{} lru:0 lru_seconds_idle:0 type:{kind}",
            corering_types::key::object::encoding_of(found)?,
            value.dump().len().saturating_sub(10)
        ));
        Ok(())
    })
}

fn protocol(session: &mut Session, kind: &[u8]) -> CommandResult {
    let is_resp3 = session.protocol() == Protocol::Resp3;
    let mut reply = session.reply();
    match kind.to_ascii_lowercase().as_slice() {
        b"string" => reply.bulk(b"Hello World"),
        b"integer" => reply.integer(12345),
        b"double" => reply.number("3.141"),
        b"null" => reply.null(),
        b"array" => {
            reply.array(3);
            (0..3).for_each(|n| reply.integer(n));
        }
        b"set" => {
            reply.set(3);
            (0..3).for_each(|n| reply.integer(n));
        }
        b"map" => {
            reply.map(3);
            for n in 0..3 {
                reply.integer(n);
                reply.boolean(n == 1);
            }
        }
        b"attrib" => {
            if is_resp3 {
                reply.raw(b"|1\r\n$14\r\nkey-popularity\r\n*2\r\n$7\r\nkey:123\r\n:90\r\n");
            }
            reply.bulk(b"Some real reply following the attribute");
        }
        b"push" => {
            if !is_resp3 {
                return Err(CommandError::fixed("ERR RESP2 is not supported by this command"));
            }
            reply.raw(b">2\r\n$16\r\nserver-cpu-usage\r\n:42\r\n");
            reply.bulk(b"Some real reply following the push reply");
        }
        b"true" => reply.boolean(true),
        b"false" => reply.boolean(false),
        b"verbatim" => reply.verbatim("txt", b"This is a verbatim\nstring"),
        b"bignum" if is_resp3 => reply.raw(b"(1234567999999999999999999999999999999\r\n"),
        b"bignum" => reply.bulk(b"1234567999999999999999999999999999999"),
        _ => {
            return Err(CommandError::fixed(
                "ERR Wrong protocol type name. Please use one of the following: \
                 string|integer|double|bignum|null|array|set|map|attrib|push|verbatim|true|false",
            ));
        }
    }
    Ok(())
}

/// Number of keys that POPULATE writes in one batch.
const KEYS_PER_BATCH: i64 = 512;

async fn populate(session: &mut Session, request: Request<'_>) -> CommandResult {
    let count = integer(request.arg(2))?;
    let prefix = request.get(3).unwrap_or(b"key").to_vec();
    let size = request.get(4).map(integer).transpose()?.map(|size| usize::try_from(size).unwrap_or(0));
    let (keyspace, options): (_, WriteOptions) = (session.keyspace(), session.ctx().write_options(Expiry::NEVER));
    let mut next = 0;
    while next < count {
        let mut batch = WriteBatch::new();
        for number in next..count.min(next + KEYS_PER_BATCH) {
            let key = [&prefix[..], format!(":{number}").as_bytes()].concat();
            if session.client().get_with(keyspace, &key, |found| found.is_none())? {
                let mut value = format!("value:{number}").into_bytes();
                value.resize(size.unwrap_or(value.len()), 0);
                batch.put(keyspace, &key, &value);
            }
        }
        next += KEYS_PER_BATCH;
        if !batch.is_empty() {
            session.client().write_batch(batch, options).await?;
        }
        session.yield_now().await;
    }
    session.reply().ok();
    Ok(())
}

type Digest = [u8; 20];

fn hex(digest: &Digest) -> String {
    digest.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the digest of a key's value, or zeros if the key does not exist.
fn digest_of(session: &Session, key: &[u8]) -> Result<Digest, CommandError> {
    let keyspace = session.keyspace();
    let dumped = session.client().look(key, |view| {
        let found = KeyView::new(view, keyspace, key)?;
        Ok::<_, CommandError>(rdb_value::read(&found)?.map(|value| value.dump()))
    })??;
    Ok(dumped.map_or([0; 20], |bytes| Sha::of(&bytes).bytes()))
}

/// Replies with a digest of all databases that does not depend on the order of keys.
async fn digest(session: &mut Session) -> CommandResult {
    let (selected, mut combined) = (session.keyspace(), [0; 20]);
    for database in 0..corering_exec::config::DATABASES {
        let keyspace = corering_engine::Keyspace(database);
        let client = session.client().clone();
        let snapshot = client.snapshot_async().await?;
        let (mut keys, mut scan) = (Vec::new(), client.scan_async(&snapshot, ScanRange::all(keyspace)).await?);
        while let Some((key, value)) = scan.next_key()? {
            keys.push((key.to_vec(), value.expiry));
        }
        drop(scan);
        session.select(keyspace);
        for (key, expiry) in keys {
            let value = digest_of(session, &key);
            let value = match value {
                Ok(value) => value,
                Err(error) => {
                    session.select(selected);
                    return Err(error);
                }
            };
            let expiry_bytes = expiry.unix_ms().unwrap_or(0).to_be_bytes();
            let key_digest = Sha::of(&[&database.to_be_bytes()[..], &key, &value, &expiry_bytes].concat()).bytes();
            combined.iter_mut().zip(key_digest).for_each(|(byte, other)| *byte ^= other);
        }
        session.yield_now().await;
    }
    session.select(selected);
    session.reply().simple(&hex(&combined));
    Ok(())
}
