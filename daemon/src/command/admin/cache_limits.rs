//! CACHE.LIMIT and CACHE.STATS: the size limit and eviction policy of each database.

use std::rc::Rc;

use corering_engine::runtime::LocalFuture;
use corering_engine::{CacheLimit, Error};
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::eviction::{DatabaseCache, database_caches};
use corering_resp::Request;
use corering_resp::number::parse_bytes;
use corering_types::args::parse_database;

use crate::command::spanning::interactive::reply_to_failure;
use crate::command::spanning::library::group_of;
use crate::command::spec::{Categories, Command, CommandGroup, Flags, Handler};
use crate::connection::session::Session;

pub const COMMANDS: &[Command] = &[
    Command::new("cache.limit", -3, CommandGroup::Server, "0.2.0", Handler::Async(limit))
        .flags(Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::NO_MULTI))
        .equivalents(&["config|set"])
        .usage("(<db> | <keyspace-name>) (<bytes> <policy> | NONE)")
        .complexity("O(N) where N is the size of a database that had no limit")
        .summary("Sets or removes the size limit and eviction policy of one database.")
        .details(
            "The limit is stored in the database, and replaces `maxmemory` for it. `maxmemory` does not cover the \
            named keyspaces of the libraries. See [cache](cache.md).",
        ),
    Command::new("cache.stats", 1, CommandGroup::Server, "0.2.0", Handler::Immediate(stats))
        .categories(Categories::READ.or(Categories::CACHE))
        .tips(&["nondeterministic_output"])
        .summary("Returns the limit, size and eviction counters of each database that has a limit."),
];

fn parse_limit(request: Request<'_>) -> Result<Option<CacheLimit>, CommandError> {
    const INVALID_SIZE: CommandError =
        CommandError::fixed("ERR the limit must be a positive size, such as 100mb; NONE removes it");
    let text = |at| String::from_utf8_lossy(request.arg(at));
    match request.len() {
        3 if request.arg(2).eq_ignore_ascii_case(b"none") => Ok(None),
        4 => {
            let bytes =
                parse_bytes(&text(2)).filter(|bytes| (1..=i64::MAX as u64).contains(bytes)).ok_or(INVALID_SIZE)?;
            Ok(Some(CacheLimit { bytes, policy: text(3).parse()? }))
        }
        _ => Err(CommandError::fixed(
            "ERR syntax error; use CACHE.LIMIT <db> <bytes> <policy>, or CACHE.LIMIT <db> NONE",
        )),
    }
}

fn limit<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let named = |error| session.client().find_keyspace(request.arg(1)).ok().flatten().ok_or(error);
        let (keyspace, limit) = (parse_database(request.arg(1)).or_else(named)?, parse_limit(request)?);
        if session.client().slots().is_some_and(|slots| slots.is_empty()) {
            let (root, executor) =
                (group_of(session.shared()).ok_or(Error::Closed)?, Rc::clone(&session.thread().executor));
            root.set_cache_limit(keyspace, limit, &executor).await.map_err(reply_to_failure)?;
        } else {
            session.client().set_cache_limit(keyspace, limit).await?;
        }
        let limit = limit.map_or_else(|| "none".to_owned(), |limit| format!("{} bytes, {}", limit.bytes, limit.policy));
        tracing::info!(client.address = %session.info().addr, "the cache limit of database {} is now {limit}", keyspace.0);
        session.reply().ok();
        Ok(())
    })
}

/// The numeric fields of CACHE.STATS and INFO.
pub fn fields(DatabaseCache { limit, stats, .. }: &DatabaseCache) -> [(&'static str, u64); 8] {
    [
        ("limit-bytes", limit.bytes),
        ("shared", stats.is_shared.into()),
        ("used-bytes", stats.used_bytes),
        ("keys", stats.keys),
        ("evicted-keys", stats.evicted_keys),
        ("evicted-bytes", stats.evicted_bytes),
        ("refused-writes", stats.refused_writes),
        ("measuring", stats.is_measuring.into()),
    ]
}

fn stats(session: &mut Session, _: Request<'_>) -> CommandResult {
    let caches = database_caches(session.client())?;
    let mut reply = session.reply();
    reply.array(caches.len());
    for cache in caches {
        let fields = fields(&cache);
        reply.map(2 + usize::from(cache.name.is_some()) + fields.len());
        reply.bulk(b"db");
        reply.integer(cache.database.into());
        if let Some(name) = &cache.name {
            reply.bulk(b"name");
            reply.bulk(name);
        }
        reply.bulk(b"policy");
        reply.bulk(cache.limit.policy.name().as_bytes());
        for (name, value) in fields {
            reply.bulk(name.as_bytes());
            reply.integer(value.try_into().unwrap_or(i64::MAX));
        }
    }
    Ok(())
}
