//! TX.*: interactive transactions, which a client runs one command at a time
//! (docs/transactions.md).
//!
//! Guards: the engine orders a transaction's reads and writes. Waiting for a key lock blocks only
//! the transaction's own connection. A commit with an unknown outcome is reported as such, with the
//! ID needed to query it.

use std::ops::Bound;
use std::time::Duration;

use corering_acl::{Need, Wanted};
use corering_engine::runtime::LocalFuture;
use corering_engine::{
    Error, Expiry, Fate, Guard, Isolation, Keyspace, Kind, Pending, Savepoint, ScanRange, TransactionId,
    TransactionOptions, Value,
};
use corering_exec::errors::{CommandError, Outcome};
use corering_resp::{Reply, Request};
use corering_types::args::{integer, string};
use corering_types::string::options::StringOptions;

use crate::command::lock::locks::parse_token;
use crate::command::lock::sessions::{hex, milliseconds};
use crate::command::spec::{Access, Categories, Command, Flags, Group, Handler, Keys};
use crate::connection::session::Session;
use crate::connection::transactions::{Interactive, Standing};

/// Limited because an open transaction prevents old versions from being garbage-collected.
const TIMEOUT_MAX: Duration = Duration::from_secs(3600);
const REMEMBER_MAX: Duration = Duration::from_secs(86_400);
const SCAN_DEFAULT: usize = 100;
const SCAN_MAX: i64 = 100_000;
/// Number of entries read between yields.
const SCAN_PIECE: usize = 128;

const ANY: Flags = Flags::NOSCRIPT.or(Flags::NO_MULTI);
const FAST: Flags = ANY.or(Flags::FAST);
const READS: Flags = FAST.or(Flags::READONLY);
const WRITES: Flags = FAST.or(Flags::WRITE).or(Flags::DENYOOM);

const fn row(name: &'static str, arity: i32, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, Group::Transactions, "0.1.0", handler).flags(flags).categories(Categories::TRANSACTION)
}

pub const COMMANDS: &[Command] = &[
    row("tx.begin", -1, ANY, Handler::Later(begin))
        .usage("[ISOLATION SERIALIZABLE | SNAPSHOT] [READONLY] [TIMEOUT ms] [REMEMBER ms] [AGAIN id]")
        .summary("Starts a transaction and returns its ID. The transaction ends at the latest when this connection closes. A retry waits for the keys on which it conflicted.")
        .details("The ID has 32 hexadecimal digits and is the first argument of all other `TX.*` commands. `SNAPSHOT`: two transactions that \
            read each other's keys may both commit. `TIMEOUT`: the transaction is rolled back after this time (default 60 s, at most \
            one hour). `REMEMBER`: how long `TX.FATE` can report its outcome (default 10 minutes, at most one day). `AGAIN`: retries \
            a transaction of this connection that failed with `CONFLICT`; the new one inherits its age, and the reply comes when it \
            can proceed. A connection can have at most 100 open transactions."),
    row("tx.get", 3, READS, Handler::Later(get))
        .keys(&[Keys::one(2, Access::RO.or(Access::ACCESS))])
        .usage("<id> <key>")
        .summary("Returns the string value of a key as the transaction sees it.")
        .details("All reads see one snapshot, taken at the first read, plus the transaction's own writes."),
    row("tx.getforupdate", 3, WRITES, Handler::Later(get_for_update))
        .keys(&[Keys::one(2, Access::RW.or(Access::ACCESS))])
        .usage("<id> <key>")
        .summary("Returns the string value of a key and locks the key until the transaction ends. Waits if an older transaction has locked it.")
        .details("It returns the latest value, not the snapshot's. No other transaction can change or lock the key until this one ends. A \
            non-transactional write can change it, and this transaction then cannot commit."),
    row("tx.scan", -2, ANY.or(Flags::READONLY), Handler::Later(scan))
        .extra_keys(scanned_prefix)
        .usage("<id> [PREFIX p] [FROM key | AFTER key] [TO key | BEFORE key] [REVERSE] [LIMIT n]")
        .complexity("O(N) where N is the number of keys returned")
        .summary("Returns keys and their string values in key order, as the transaction sees them.")
        .details("Keys and values alternate in the reply. `LIMIT` defaults to 100 keys. To continue, pass the last key to `AFTER`, or to \
            `BEFORE` in a reverse scan."),
    row("tx.set", -4, WRITES, Handler::Later(set))
        .keys(&[Keys::one(2, Access::RW.or(Access::ACCESS).or(Access::UPDATE).or(Access::VARIABLE))])
        .usage("<id> <key> <value> [the options of SET]")
        .summary("Sets the string value of a key when the transaction commits.")
        .details("`NX`, `XX`, `IFEQ`, `IFNE`, `GET`, `EX`, `PX`, `EXAT`, `PXAT` and `KEEPTTL` work as in `SET`."),
    row("tx.del", -3, FAST.or(Flags::WRITE), Handler::Later(del))
        .keys(&[Keys { first: 2, ..Keys::all(1, Access::RM.or(Access::DELETE)) }])
        .usage("<id> <key> [<key> ...]")
        .complexity("O(N) where N is the number of keys given")
        .summary("Deletes keys when the transaction commits. Returns how many of them exist in the transaction's view."),
    row("tx.guard", 4, FAST, Handler::Now(guard))
        .extra_keys(|request| vec![Wanted::key(2, request.arg(2), Need::READ)])
        .usage("<id> <name> <token>")
        .summary("Makes the commit conditional on the fencing token still holding its lock at commit time.")
        .details("Otherwise `TX.COMMIT` replies `FENCED`, and nothing is written."),
    row("tx.savepoint", 2, FAST, Handler::Now(savepoint))
        .usage("<id>")
        .summary("Creates a savepoint and returns its number."),
    row("tx.rollbackto", 3, FAST, Handler::Now(rollback_to))
        .usage("<id> <savepoint>")
        .complexity("O(N) where N is the number of writes since the savepoint")
        .summary("Discards the transaction's writes since the savepoint."),
    row("tx.release", 3, FAST, Handler::Now(release))
        .usage("<id> <savepoint>")
        .summary("Releases a savepoint and all later ones. The writes are kept."),
    row("tx.commit", 2, ANY.or(Flags::WRITE), Handler::Later(commit))
        .usage("<id>")
        .complexity("O(N) where N is the number of keys read and written")
        .summary("Commits all writes of the transaction atomically. Returns the commit number, or 0 if it wrote nothing.")
        .details("`CONFLICT`: other clients changed what it read, or an older transaction took over one of its key locks. Nothing was written, \
            and it can be retried. `TXUNKNOWN`: the outcome will be known after the next server start; query it with `TX.FATE`."),
    row("tx.rollback", 2, FAST, Handler::Now(rollback))
        .usage("<id>")
        .summary("Ends the transaction and discards its writes."),
    row("tx.info", 2, FAST, Handler::Now(info))
        .usage("<id>")
        .summary("Returns the resource usage and limits of a transaction.")
        .details("The reply has the isolation level, the bytes written and the reads so far with their limits, and the transaction's age."),
    row("tx.fate", 2, ANY, Handler::Later(fate))
        .usage("<id>")
        .summary("Returns the outcome of a transaction: its commit number, or null if it did not commit. A transaction that is open on another connection is rolled back.")
        .details("It works on any connection, even after a restart. `TXTOOOLD`: the transaction started longer ago than `REMEMBER`, so its outcome is no longer known."),
];

fn id(text: &[u8]) -> Result<TransactionId, CommandError> {
    const NO_ID: CommandError = CommandError::fixed("ERR a transaction ID must have 32 hexadecimal digits");
    hex(text, 32).map(TransactionId).ok_or(NO_ID)
}

fn bounded(what: &str, text: &[u8], max: Duration) -> Result<Duration, CommandError> {
    let time = milliseconds(what, text)?;
    if time <= max {
        return Ok(time);
    }
    Err(CommandError::text(format!("ERR {what} must be at most {} ms", max.as_millis())))
}

fn begin<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(async move {
        let (options, isolation) = begin_options(session, request)?;
        let id = session.begin_transaction(options, isolation)?;
        if let Err(error) = wait_turn(session, id).await {
            // The client has not received the ID.
            session.transactions().forget(id);
            return Err(error);
        }
        session.reply().bulk(id.to_string().as_bytes());
        Ok(())
    })
}

/// A retried transaction first locks the keys on which it conflicted, each once it is the oldest
/// waiter. It does not wait if its connection has other open transactions: it might wait for one of
/// them, which could then not make progress.
async fn wait_turn(session: &mut Session, id: TransactionId) -> Outcome {
    if session.transactions().open() > 1 {
        return Ok(());
    }
    let turn = session.transactions().with(id, |own| Ok(own.open()?.turn()?))?;
    for mut kept in turn {
        // If the client has disconnected, the transaction ends with its connection.
        let Some(answered) = answer_of(session, &mut kept).await else { return Ok(()) };
        session.transactions().with(id, |own| {
            // If the transaction ended in the meantime, report why.
            own.open()?;
            Ok(answered?)
        })?;
    }
    Ok(())
}

/// Waits for a key lock. Returns `None` if the client disconnected.
async fn answer_of(session: &mut Session, kept: &mut Pending<()>) -> Option<Result<(), Error>> {
    match kept.is_ready() {
        true => Some(kept.await),
        false => session.wait_watching(kept).await,
    }
}

fn begin_options(session: &Session, request: Request<'_>) -> Result<(TransactionOptions, &'static str), CommandError> {
    let mut options = TransactionOptions {
        durability: session.asker().write_options(Expiry::NEVER).durability,
        ..Default::default()
    };
    let mut isolation = "serializable";
    let mut words = request.skip(1).iter();
    while let Some(word) = words.next() {
        let mut value = || words.next().ok_or(CommandError::SYNTAX);
        match word.to_ascii_lowercase().as_slice() {
            b"isolation" => match value()?.to_ascii_lowercase().as_slice() {
                b"serializable" => (options.isolation, isolation) = (Isolation::StrictSerializable, "serializable"),
                b"snapshot" => (options.isolation, isolation) = (Isolation::Snapshot, "snapshot"),
                _ => return Err(CommandError::SYNTAX),
            },
            b"readonly" => options.read_only = true,
            b"timeout" => options.timeout = bounded("the transaction timeout", value()?, TIMEOUT_MAX)?,
            b"remember" => options.remember = bounded("the REMEMBER time", value()?, REMEMBER_MAX)?,
            b"again" => options.again = Some(session.transactions().age_of(id(value()?)?)?),
            _ => return Err(CommandError::SYNTAX),
        }
    }
    Ok((options, isolation))
}

fn reply_value(reply: &mut Reply<'_>, found: Option<&Value>) -> Outcome {
    match found {
        Some(value) => reply.bulk(string(value.lend())?.bytes),
        None => reply.null(),
    }
    Ok(())
}

fn get<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(async move {
        let (keyspace, key) = (session.keyspace(), request.arg(2));
        let found = session.transactions().with(id(request.arg(1))?, |own| Ok(own.open()?.get(keyspace, key)?))?;
        session.count_lookup(key, found.is_some());
        reply_value(&mut session.reply(), found.as_ref())
    })
}

fn get_for_update<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(async move {
        let (keyspace, key, id) = (session.keyspace(), request.arg(2), id(request.arg(1))?);
        let mut kept = session.transactions().with(id, |own| Ok(own.open()?.keep(keyspace, key)?))?;
        // If the client has disconnected, the transaction ends with its connection.
        let Some(answered) = answer_of(session, &mut kept).await else { return Ok(()) };
        let found = session.transactions().with(id, |own| {
            // If the transaction ended in the meantime, report why, rather than that the wait was
            // cancelled.
            let transaction = own.open()?;
            answered?;
            Ok(transaction.get_kept(keyspace, key)?)
        })?;
        session.count_lookup(key, found.is_some());
        reply_value(&mut session.reply(), found.as_ref())
    })
}

struct ScanOptions {
    range: ScanRange,
    limit: usize,
    /// The position of the prefix among the arguments.
    prefix: Option<usize>,
}

/// Without a prefix a scan may read any key, whatever its bounds are.
fn scanned_prefix(request: Request<'_>) -> Vec<Wanted<'_>> {
    match scan_options(Keyspace::DEFAULT, request).map(|options| options.prefix) {
        Ok(Some(place)) => vec![Wanted::prefix(place, request.arg(place), Need::READ)],
        Ok(None) => vec![Wanted::prefix(0, b"", Need::READ)],
        Err(_) => Vec::new(),
    }
}

fn scan_options(keyspace: Keyspace, request: Request<'_>) -> Result<ScanOptions, CommandError> {
    let mut prefix = None;
    let (mut lower, mut upper, mut reverse, mut limit) = (None, None, false, SCAN_DEFAULT);
    let mut words = request.skip(2).iter();
    while let Some(word) = words.next() {
        let mut value = || words.next().ok_or(CommandError::SYNTAX);
        let twice = match word.to_ascii_lowercase().as_slice() {
            b"prefix" => {
                value()?;
                prefix.replace(request.len() - words.len() - 1).is_some()
            }
            b"from" => lower.replace(Bound::Included(value()?.to_vec())).is_some(),
            b"after" => lower.replace(Bound::Excluded(value()?.to_vec())).is_some(),
            b"to" => upper.replace(Bound::Included(value()?.to_vec())).is_some(),
            b"before" => upper.replace(Bound::Excluded(value()?.to_vec())).is_some(),
            b"reverse" => std::mem::replace(&mut reverse, true),
            b"limit" => {
                limit = match integer(value()?)? {
                    n @ 1..=SCAN_MAX => n as usize,
                    _ => return Err(CommandError::text(format!("ERR LIMIT must be between 1 and {SCAN_MAX}"))),
                };
                false
            }
            _ => return Err(CommandError::SYNTAX),
        };
        if twice {
            return Err(CommandError::SYNTAX);
        }
    }
    let mut range = prefix.map_or(ScanRange::all(keyspace), |place| ScanRange::prefix(keyspace, request.arg(place)));
    range.reverse = reverse;
    if let Some(lower) = lower.filter(|lower| place(lower) >= place(&range.lower)) {
        range.lower = lower;
    }
    if let Some(upper) = upper.filter(|upper| {
        let ends = place(&range.upper);
        ends.is_none() || place(upper) < ends
    }) {
        range.upper = upper;
    }
    Ok(ScanOptions { range, limit, prefix })
}

fn place(bound: &Bound<Vec<u8>>) -> Option<&[u8]> {
    match bound {
        Bound::Included(key) | Bound::Excluded(key) => Some(key),
        Bound::Unbounded => None,
    }
}

fn scan<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(async move {
        let ScanOptions { range, limit, .. } = scan_options(session.keyspace(), request)?;
        let mut own = session.transactions().take(id(request.arg(1))?)?;
        let scanned = scan_in(session, &mut own, range, limit).await;
        session.transactions().put_back(own);
        let (found, count) = scanned?;
        session.reply().array(2 * count);
        for chunk in found.chunks(1 << 20) {
            session.reply().raw(chunk);
            session.relieve_if_full().await?;
        }
        Ok(())
    })
}

/// Returns the keys and values encoded for the reply, and the number of pairs.
async fn scan_in(
    session: &Session,
    own: &mut Interactive,
    mut range: ScanRange,
    limit: usize,
) -> Result<(Vec<u8>, usize), CommandError> {
    let (mut found, mut count) = (Vec::new(), 0);
    let max = session.reply_bytes_max();
    while count < limit {
        let wanted = SCAN_PIECE.min(limit - count);
        let entries = own.open()?.scan_async(range.clone(), wanted).await?;
        let mut reply = Reply::new(&mut found, session.protocol());
        for entry in &entries {
            reply.bulk(&entry.key);
            match entry.value.kind {
                Kind::BYTES => reply.bulk(&entry.value.bytes),
                _ => reply.null(),
            }
        }
        count += entries.len();
        if found.len() as u64 > max {
            return Err(CommandError::text(format!(
                "ERR the reply would be longer than {max} bytes (client-output-buffer-limit); use a smaller LIMIT"
            )));
        }
        match entries.into_iter().next_back() {
            Some(last) if count.is_multiple_of(SCAN_PIECE) => {
                let from = Bound::Excluded(last.key);
                if range.reverse { range.upper = from } else { range.lower = from }
            }
            _ => break,
        }
        session.yield_now().await;
    }
    Ok((found, count))
}

fn set<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(async move {
        let (keyspace, tells, rest) = (session.keyspace(), session.asker().tells(), request.skip(1));
        let options = StringOptions::parse_set(rest)?;
        let expiry = options.expiry(session.wall_ms(), "tx.set")?;
        let (key, value) = (rest.arg(1), rest.arg(2));
        let (written, before) = session.transactions().with(id(request.arg(1))?, |own| {
            if options.is_plain() {
                own.put(keyspace, key, value, expiry.unwrap_or(Expiry::NEVER), tells)?;
                return Ok((true, None));
            }
            let found = own.open()?.get(keyspace, key)?;
            if options.get || options.when.compares() {
                found.as_ref().map(Value::lend).map(string).transpose()?;
            }
            let allowed = options.when.allows(found.as_ref().map(|value| &value.bytes[..]))?;
            if allowed {
                let kept = found.as_ref().filter(|_| options.keep_ttl).map_or(Expiry::NEVER, |value| value.expiry);
                own.put(keyspace, key, value, expiry.unwrap_or(kept), tells)?;
            }
            Ok((allowed, found))
        })?;
        match (options.get, written) {
            (true, _) => return reply_value(&mut session.reply(), before.as_ref()),
            (false, true) => session.reply().ok(),
            (false, false) => session.reply().null(),
        }
        Ok(())
    })
}

fn del<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(async move {
        let (keyspace, tells) = (session.keyspace(), session.asker().tells());
        let deleted = session.transactions().with(id(request.arg(1))?, |own| {
            let mut deleted = 0;
            for key in request.skip(2).iter() {
                deleted += i64::from(own.delete(keyspace, key, tells)?);
            }
            Ok(deleted)
        })?;
        session.reply().integer(deleted);
        Ok(())
    })
}

fn guard(session: &mut Session, request: Request<'_>) -> Outcome {
    let guard = Guard { name: request.arg(2).to_vec(), token: parse_token(request.arg(3))? };
    session.transactions().with(id(request.arg(1))?, |own| Ok(own.open()?.guard(guard)?))?;
    session.reply().ok();
    Ok(())
}

fn savepoint(session: &mut Session, request: Request<'_>) -> Outcome {
    let Savepoint(number) = session.transactions().with(id(request.arg(1))?, Interactive::savepoint)?;
    session.reply().integer(i64::try_from(number).unwrap_or(i64::MAX));
    Ok(())
}

fn which(text: &[u8]) -> Result<Savepoint, CommandError> {
    let number = u64::try_from(integer(text)?);
    number.map(Savepoint).map_err(|_| CommandError::NOT_AN_INTEGER)
}

fn rollback_to(session: &mut Session, request: Request<'_>) -> Outcome {
    let savepoint = which(request.arg(2))?;
    session.transactions().with(id(request.arg(1))?, |own| own.rollback_to(savepoint))?;
    session.reply().ok();
    Ok(())
}

fn release(session: &mut Session, request: Request<'_>) -> Outcome {
    let savepoint = which(request.arg(2))?;
    session.transactions().with(id(request.arg(1))?, |own| Ok(own.open()?.release(savepoint)?))?;
    session.reply().ok();
    Ok(())
}

fn rollback(session: &mut Session, request: Request<'_>) -> Outcome {
    session.transactions().with(id(request.arg(1))?, Interactive::rollback)?;
    session.reply().ok();
    Ok(())
}

fn commit<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(async move {
        let id = id(request.arg(1))?;
        let mut own = session.transactions().take(id)?;
        let ended = match own.commit() {
            Ok(answer) => answer.await.map_err(|error| match error.may_have_committed() {
                true => CommandError::unknown_outcome(error, id),
                false => error.into(),
            }),
            Err(refused) => Err(refused),
        };
        session.transactions().put_back(own);
        let commit = ended?;
        session.reply().integer(i64::try_from(commit.0).unwrap_or(i64::MAX));
        Ok(())
    })
}

fn info(session: &mut Session, request: Request<'_>) -> Outcome {
    let (isolation, read_only, usage) = session.transactions().with(id(request.arg(1))?, |own| {
        own.open()?;
        Ok((own.isolation, own.read_only, own.usage()))
    })?;
    let mut reply = session.reply();
    reply.map(8);
    reply.bulk(b"isolation");
    reply.bulk(isolation.as_bytes());
    reply.bulk(b"read-only");
    reply.integer(i64::from(read_only));
    for (name, used) in [
        ("write-bytes", usage.write_bytes),
        ("write-bytes-max", usage.write_bytes_max),
        ("reads", usage.reads),
        ("reads-max", usage.reads_max),
        ("age-ms", usage.age_ms),
        ("age-ms-max", usage.age_ms_max),
    ] {
        reply.bulk(name.as_bytes());
        reply.integer(i64::try_from(used).unwrap_or(i64::MAX));
    }
    Ok(())
}

fn fate<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, Outcome> {
    const OPEN: CommandError =
        CommandError::fixed("ERR the transaction is open on this connection; end it with TX.COMMIT or TX.ROLLBACK");
    const ENDING: CommandError = CommandError::fixed("TRYAGAIN the transaction is being committed; try again");
    Box::pin(async move {
        let id = id(request.arg(1))?;
        if session.transactions().has_open(id) {
            return Err(OPEN);
        }
        match session.open_transactions().settle(id) {
            Standing::Ending => return Err(ENDING),
            Standing::Over => {}
        }
        match session.client().fate(id).await? {
            Fate::Committed(commit) => session.reply().integer(i64::try_from(commit.0).unwrap_or(i64::MAX)),
            Fate::NotCommitted => session.reply().null(),
        }
        Ok(())
    })
}
