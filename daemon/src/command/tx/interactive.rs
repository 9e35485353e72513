//! TX.*: interactive transactions, which a client runs one command at a time
//! (docs/transactions.md).
//!
//! Guards: the engine orders a transaction's reads and writes. Waiting for a key lock blocks only
//! the transaction's own connection. A commit with an unknown outcome is reported as such, with the
//! ID needed to query it.

use std::ops::Bound;
use std::time::Duration;

use corering_acl::{KeyPermission, KeyRequirement};
use corering_connect::server::open_transactions::TxStatus;
use corering_engine::runtime::LocalFuture;
use corering_engine::{
    Entry, Error, Expiry, Fate, Guard, Isolation, Keyspace, Kind, Pending, Savepoint, ScanRange, TransactionId,
    TransactionOptions, Usage, Value,
};
use corering_exec::errors::{CommandError, CommandResult};
use corering_resp::{Reply, Request};
use corering_types::args::{integer, require_string};
use corering_types::string::options::StringOptions;

use crate::command::lock::locks::parse_token;
use crate::command::lock::sessions::{parse_hex, parse_millis};
use crate::command::spec::{Access, Categories, Command, CommandGroup, Flags, Handler, KeySpec};
use crate::connection::session::Session;
use crate::connection::transactions::{InteractiveTx, LOST};

/// Limited because an open transaction prevents old versions from being garbage-collected.
const TIMEOUT_MAX: Duration = Duration::from_secs(3600);
const REMEMBER_MAX: Duration = Duration::from_secs(86_400);
const SCAN_DEFAULT: usize = 100;
const SCAN_MAX: i64 = 100_000;
/// Number of entries read between yields.
const SCAN_ENTRIES_PER_YIELD: usize = 128;
const SCAN_BYTES_PER_YIELD: usize = 1 << 20;

pub(super) const BASE: Flags = Flags::NOSCRIPT.or(Flags::NO_MULTI);
const FAST: Flags = BASE.or(Flags::FAST);
const READS: Flags = FAST.or(Flags::READONLY);
const WRITES: Flags = FAST.or(Flags::WRITE).or(Flags::DENYOOM);

pub(super) const fn row(name: &'static str, arity: i32, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, CommandGroup::Transactions, "0.1.0", handler)
        .flags(flags)
        .categories(Categories::TRANSACTION)
}

pub const COMMANDS: &[Command] = &[
    row("tx.begin", -1, BASE, Handler::Async(begin))
        .usage("[ISOLATION SERIALIZABLE | SNAPSHOT] [READONLY] [TIMEOUT ms] [REMEMBER ms] [AGAIN id]")
        .summary("Starts a transaction and returns its ID. The transaction ends at the latest when this connection closes. A retry waits for the keys on which it conflicted.")
        .details("The ID has 32 hexadecimal digits and is the first argument of all other `TX.*` commands. `SNAPSHOT`: two transactions that \
            read each other's keys may both commit. `TIMEOUT`: the transaction is rolled back after this time (default 60 s, at most \
            one hour). `REMEMBER`: how long `TX.FATE` can report its outcome (default 10 minutes, at most one day). `AGAIN`: retries \
            a transaction of this connection that failed with `CONFLICT`; the new one inherits its age, and the reply comes when it \
            can proceed. A connection can have at most 100 open transactions."),
    row("tx.get", 3, READS, Handler::Async(get))
        .equivalents(&["get"])
        .keys(&[KeySpec::one(2, Access::RO.or(Access::ACCESS))])
        .usage("<id> <key>")
        .summary("Returns the string value of a key as the transaction sees it.")
        .details("All reads see one snapshot, taken at the first read, plus the transaction's own writes."),
    row("tx.getforupdate", 3, WRITES, Handler::Async(get_for_update))
        .equivalents(&["get", "set"])
        .keys(&[KeySpec::one(2, Access::RW.or(Access::ACCESS).or(Access::UPDATE))])
        .usage("<id> <key>")
        .summary("Returns the string value of a key and locks the key until the transaction ends. Waits if an older transaction has locked it.")
        .details("It returns the latest value, not the snapshot's. No other transaction can change or lock the key until this one ends. A \
            non-transactional write can change it, and this transaction then cannot commit."),
    row("tx.scan", -2, BASE.or(Flags::READONLY), Handler::Async(scan))
        .equivalents(&["scan", "get"])
        .extra_keys(scanned_prefix)
        .usage("<id> [PREFIX p] [FROM key | AFTER key] [TO key | BEFORE key] [REVERSE] [LIMIT n]")
        .complexity("O(N) where N is the number of keys returned")
        .summary("Returns keys and their string values in key order, as the transaction sees them.")
        .details("Keys and values alternate in the reply. `LIMIT` defaults to 100 keys. To continue, pass the last key to `AFTER`, or to \
            `BEFORE` in a reverse scan."),
    row("tx.set", -4, WRITES, Handler::Async(set))
        .equivalents(&["set"])
        .keys(&[KeySpec::one(2, Access::RW.or(Access::ACCESS).or(Access::UPDATE).or(Access::VARIABLE))])
        .usage("<id> <key> <value> [the options of SET]")
        .summary("Sets the string value of a key when the transaction commits.")
        .details("`NX`, `XX`, `IFEQ`, `IFNE`, `GET`, `EX`, `PX`, `EXAT`, `PXAT` and `KEEPTTL` work as in `SET`."),
    row("tx.del", -3, FAST.or(Flags::WRITE), Handler::Async(del))
        .equivalents(&["del"])
        .keys(&[KeySpec { first: 2, ..KeySpec::all(1, Access::RM.or(Access::DELETE)) }])
        .usage("<id> <key> [<key> ...]")
        .complexity("O(N) where N is the number of keys given")
        .summary("Deletes keys when the transaction commits. Returns how many of them exist in the transaction's view."),
    row("tx.guard", 4, FAST, Handler::Immediate(guard))
        .extra_keys(|request| vec![KeyRequirement::key(2, request.arg(2), KeyPermission::READ)])
        .usage("<id> <name> <token>")
        .summary("Makes the commit conditional on the fencing token still holding its lock at commit time.")
        .details("Otherwise `TX.COMMIT` replies `FENCED`, and nothing is written."),
    row("tx.savepoint", 2, FAST, Handler::Immediate(savepoint))
        .usage("<id>")
        .summary("Creates a savepoint and returns its number."),
    row("tx.rollbackto", 3, FAST, Handler::Immediate(rollback_to))
        .usage("<id> <savepoint>")
        .complexity("O(N) where N is the number of writes since the savepoint")
        .summary("Discards the transaction's writes since the savepoint."),
    row("tx.release", 3, FAST, Handler::Immediate(release))
        .usage("<id> <savepoint>")
        .summary("Releases a savepoint and all later ones. The writes are kept."),
    row("tx.commit", 2, BASE.or(Flags::WRITE), Handler::Async(commit))
        .usage("<id>")
        .complexity("O(N) where N is the number of keys read and written")
        .summary("Commits all writes of the transaction atomically. Returns the commit number, or 0 if it wrote nothing.")
        .details("`CONFLICT`: other clients changed what it read, or an older transaction took over one of its key locks. Nothing was written, \
            and it can be retried. `TXUNKNOWN`: the outcome will be known after the next server start; query it with `TX.FATE`."),
    row("tx.rollback", 2, FAST, Handler::Immediate(rollback))
        .usage("<id>")
        .summary("Ends the transaction and discards its writes."),
    row("tx.info", 2, FAST, Handler::Immediate(info))
        .usage("<id>")
        .summary("Returns the resource usage and limits of a transaction.")
        .details("The reply has the isolation level, the bytes written and the reads so far with their limits, and the transaction's age."),
    row("tx.fate", 2, BASE, Handler::Async(fate))
        .usage("<id>")
        .summary("Returns the outcome of a transaction: its commit number, or null if it did not commit. A transaction that is open on another connection is rolled back.")
        .details("It works on any connection, even after a restart. `TXTOOOLD`: the transaction started longer ago than `REMEMBER`, so its outcome is no longer known."),
];

pub fn parse_transaction_id(text: &[u8]) -> Result<TransactionId, CommandError> {
    const INVALID_ID: CommandError = CommandError::fixed("ERR a transaction ID must have 32 hexadecimal digits");
    parse_hex(text, 32).map(TransactionId).ok_or(INVALID_ID)
}

fn parse_bounded_millis(subject: &str, text: &[u8], max: Duration) -> Result<Duration, CommandError> {
    let duration = parse_millis(subject, text)?;
    if duration <= max {
        return Ok(duration);
    }
    Err(CommandError::text(format!("ERR {subject} must be at most {} ms", max.as_millis())))
}

fn begin<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let (options, isolation) = parse_begin_options(session, request)?;
        let id = session.begin_transaction(options, isolation)?;
        if let Err(error) = wait_for_retry_locks(session, id).await {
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
async fn wait_for_retry_locks(session: &mut Session, id: TransactionId) -> CommandResult {
    if session.transactions().open_count() > 1 {
        return Ok(());
    }
    let key_locks = session.transactions().with(id, |tx| Ok(tx.check_open()?.turn()?))?;
    for mut key_lock in key_locks {
        // If the client has disconnected, the transaction ends with its connection.
        let Some(result) = wait_for_key_lock(session, &mut key_lock).await else { return Ok(()) };
        session.transactions().with(id, |tx| {
            // If the transaction ended in the meantime, report why.
            tx.check_open()?;
            Ok(result?)
        })?;
    }
    Ok(())
}

/// Waits for a key lock. Returns `None` if the client disconnected.
async fn wait_for_key_lock(session: &mut Session, key_lock: &mut Pending<()>) -> Option<Result<(), Error>> {
    match key_lock.is_ready() {
        true => Some(key_lock.await),
        false => session.wait_blocked(key_lock).await,
    }
}

fn parse_begin_options(
    session: &Session,
    request: Request<'_>,
) -> Result<(TransactionOptions, &'static str), CommandError> {
    let mut options =
        TransactionOptions { durability: session.ctx().write_options(Expiry::NEVER).durability, ..Default::default() };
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
            b"timeout" => options.timeout = parse_bounded_millis("the transaction timeout", value()?, TIMEOUT_MAX)?,
            b"remember" => options.remember = parse_bounded_millis("the REMEMBER time", value()?, REMEMBER_MAX)?,
            b"again" => {
                let (id, transactions) = (parse_transaction_id(value()?)?, session.transactions());
                options.again = (!transactions.is_lost(id)).then(|| transactions.age_of(id)).transpose()?;
            }
            _ => return Err(CommandError::SYNTAX),
        }
    }
    Ok((options, isolation))
}

pub fn reply_value(reply: &mut Reply<'_>, found: Option<&Value>) -> CommandResult {
    match found {
        Some(value) => reply.bulk(require_string(value.lend())?.bytes),
        None => reply.null(),
    }
    Ok(())
}

fn get<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let (keyspace, key) = (session.keyspace(), request.arg(2));
        let found = session
            .transactions()
            .with(parse_transaction_id(request.arg(1))?, |tx| Ok(tx.check_open()?.get(keyspace, key)?))?;
        session.count_lookup(key, found.is_some());
        reply_value(&mut session.reply(), found.as_ref())
    })
}

fn get_for_update<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let (keyspace, key, id) = (session.keyspace(), request.arg(2), parse_transaction_id(request.arg(1))?);
        let mut key_lock = session.transactions().with(id, |tx| Ok(tx.check_open()?.keep(keyspace, key)?))?;
        // If the client has disconnected, the transaction ends with its connection.
        let Some(result) = wait_for_key_lock(session, &mut key_lock).await else { return Ok(()) };
        let found = session.transactions().with(id, |tx| {
            // If the transaction ended in the meantime, report why, rather than that the wait was
            // cancelled.
            let transaction = tx.check_open()?;
            result?;
            Ok(transaction.get_kept(keyspace, key)?)
        })?;
        session.count_lookup(key, found.is_some());
        reply_value(&mut session.reply(), found.as_ref())
    })
}

pub struct ScanOptions {
    pub range: ScanRange,
    pub limit: usize,
    /// The position of the prefix among the arguments.
    prefix: Option<usize>,
}

/// Without a prefix a scan may read any key, whatever its bounds are.
fn scanned_prefix(request: Request<'_>) -> Vec<KeyRequirement<'_>> {
    match parse_scan_options(Keyspace::DEFAULT, request).map(|options| options.prefix) {
        Ok(Some(position)) => vec![KeyRequirement::prefix(position, request.arg(position), KeyPermission::READ)],
        Ok(None) => vec![KeyRequirement::prefix(0, b"", KeyPermission::READ)],
        Err(_) => Vec::new(),
    }
}

pub fn parse_scan_options(keyspace: Keyspace, request: Request<'_>) -> Result<ScanOptions, CommandError> {
    let mut prefix = None;
    let (mut lower, mut upper, mut reverse, mut limit) = (None, None, false, SCAN_DEFAULT);
    let mut words = request.skip(2).iter();
    while let Some(word) = words.next() {
        let mut value = || words.next().ok_or(CommandError::SYNTAX);
        let is_duplicate = match word.to_ascii_lowercase().as_slice() {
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
        if is_duplicate {
            return Err(CommandError::SYNTAX);
        }
    }
    let mut range =
        prefix.map_or(ScanRange::all(keyspace), |position| ScanRange::prefix(keyspace, request.arg(position)));
    range.reverse = reverse;
    if let Some(lower) = lower.filter(|lower| bound_key(lower) >= bound_key(&range.lower)) {
        range.lower = lower;
    }
    if let Some(upper) = upper.filter(|upper| {
        let range_end = bound_key(&range.upper);
        range_end.is_none() || bound_key(upper) < range_end
    }) {
        range.upper = upper;
    }
    Ok(ScanOptions { range, limit, prefix })
}

fn bound_key(bound: &Bound<Vec<u8>>) -> Option<&[u8]> {
    match bound {
        Bound::Included(key) | Bound::Excluded(key) => Some(key),
        Bound::Unbounded => None,
    }
}

fn scan<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let ScanOptions { range, limit, .. } = parse_scan_options(session.keyspace(), request)?;
        let mut tx = session.transactions().take(parse_transaction_id(request.arg(1))?)?;
        let scanned = scan_and_encode(session, &mut tx, range, limit).await;
        session.transactions().put_back(tx);
        let (found, count) = scanned?;
        reply_entries(session, &found, count).await
    })
}

pub async fn reply_entries(session: &mut Session, found: &[u8], count: usize) -> CommandResult {
    session.reply().array(2 * count);
    for chunk in found.chunks(1 << 20) {
        session.reply().raw(chunk);
        session.send_if_full().await?;
    }
    Ok(())
}

/// Returns the keys and values encoded for the reply, and the number of pairs.
async fn scan_and_encode(
    session: &Session,
    tx: &mut InteractiveTx,
    mut range: ScanRange,
    limit: usize,
) -> Result<(Vec<u8>, usize), CommandError> {
    let (mut found, mut count) = (Vec::new(), 0);
    session.client().in_order().await?;
    session.load_range_start(&range).await?;
    while count < limit {
        let batch_len = SCAN_ENTRIES_PER_YIELD.min(limit - count);
        let (entries, is_full) = tx.check_open()?.scan_page(range.clone(), batch_len, SCAN_BYTES_PER_YIELD)?;
        encode_entries(session, &entries, &mut found)?;
        count += entries.len();
        match entries.into_iter().next_back() {
            Some(last) if is_full => {
                let from = Bound::Excluded(last.key);
                if range.reverse { range.upper = from } else { range.lower = from }
            }
            _ => break,
        }
        session.yield_now().await;
    }
    Ok((found, count))
}

pub fn encode_entries(session: &Session, entries: &[Entry], found: &mut Vec<u8>) -> CommandResult {
    let mut reply = Reply::new(found, session.protocol());
    for entry in entries {
        reply.bulk(&entry.key);
        match entry.value.kind {
            Kind::BYTES => reply.bulk(&entry.value.bytes),
            _ => reply.null(),
        }
    }
    session.ctx().reply_limits().check(found.len(), "use a smaller LIMIT")
}

fn set<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let (keyspace, notifies, rest) = (session.keyspace(), session.ctx().notifies(), request.skip(1));
        let options = StringOptions::parse_set(rest)?;
        let expiry = options.expiry(session.wall_ms(), "tx.set")?;
        let (key, value) = (rest.arg(1), rest.arg(2));
        let (written, previous) = session.transactions().with(parse_transaction_id(request.arg(1))?, |tx| {
            let found = if options.is_plain() { None } else { tx.check_open()?.get(keyspace, key)? };
            let written = expiry_if_allowed(&options, expiry, found.as_ref())?;
            written.map_or(Ok(()), |expiry| tx.put(keyspace, key, value, expiry, notifies))?;
            Ok((written.is_some(), found))
        })?;
        reply_to_set(session, &options, written, previous.as_ref())
    })
}

/// The new value's expiry, unless the condition of `TX.SET` fails.
pub fn expiry_if_allowed(
    options: &StringOptions,
    given: Option<Expiry>,
    found: Option<&Value>,
) -> Result<Option<Expiry>, CommandError> {
    if options.get || options.condition.compares() {
        found.map(Value::lend).map(require_string).transpose()?;
    }
    let kept = found.filter(|_| options.keep_ttl).map_or(Expiry::NEVER, |value| value.expiry);
    Ok(options.condition.allows(found.map(|value| &value.bytes[..]))?.then_some(given.unwrap_or(kept)))
}

pub fn reply_to_set(
    session: &mut Session,
    options: &StringOptions,
    written: bool,
    previous: Option<&Value>,
) -> CommandResult {
    match (options.get, written) {
        (true, _) => return reply_value(&mut session.reply(), previous),
        (false, true) => session.reply().ok(),
        (false, false) => session.reply().null(),
    }
    Ok(())
}

fn del<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let (keyspace, notifies) = (session.keyspace(), session.ctx().notifies());
        let deleted = session.transactions().with(parse_transaction_id(request.arg(1))?, |tx| {
            // A failed read must come before any delete, and half of the deletes must not commit.
            for key in request.skip(3).iter() {
                tx.check_open()?.get(keyspace, key)?;
            }
            let mut deleted = 0;
            for key in request.skip(2).iter() {
                match tx.delete(keyspace, key, notifies) {
                    Err(error) if deleted > 0 => return tx.rollback().and(Err(error)),
                    existed => deleted += i64::from(existed?),
                }
            }
            Ok(deleted)
        })?;
        request.skip(2).iter().for_each(|key| session.client().revoke_refill(keyspace, key));
        session.reply().integer(deleted);
        Ok(())
    })
}

fn guard(session: &mut Session, request: Request<'_>) -> CommandResult {
    let guard = Guard { name: request.arg(2).to_vec(), token: parse_token(request.arg(3))? };
    session.transactions().with(parse_transaction_id(request.arg(1))?, |tx| Ok(tx.check_open()?.guard(guard)?))?;
    session.reply().ok();
    Ok(())
}

fn savepoint(session: &mut Session, request: Request<'_>) -> CommandResult {
    let Savepoint(number) =
        session.transactions().with(parse_transaction_id(request.arg(1))?, InteractiveTx::savepoint)?;
    session.reply().integer(i64::try_from(number).unwrap_or(i64::MAX));
    Ok(())
}

pub fn parse_savepoint(text: &[u8]) -> Result<Savepoint, CommandError> {
    let number = u64::try_from(integer(text)?);
    number.map(Savepoint).map_err(|_| CommandError::NOT_AN_INTEGER)
}

fn rollback_to(session: &mut Session, request: Request<'_>) -> CommandResult {
    let savepoint = parse_savepoint(request.arg(2))?;
    session.transactions().with(parse_transaction_id(request.arg(1))?, |tx| tx.rollback_to(savepoint))?;
    session.reply().ok();
    Ok(())
}

fn release(session: &mut Session, request: Request<'_>) -> CommandResult {
    let savepoint = parse_savepoint(request.arg(2))?;
    session
        .transactions()
        .with(parse_transaction_id(request.arg(1))?, |tx| Ok(tx.check_open()?.release(savepoint)?))?;
    session.reply().ok();
    Ok(())
}

fn rollback(session: &mut Session, request: Request<'_>) -> CommandResult {
    let id = parse_transaction_id(request.arg(1))?;
    if !session.transactions().is_lost(id) {
        session.transactions().with(id, InteractiveTx::rollback)?;
    }
    session.reply().ok();
    Ok(())
}

fn commit<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let id = parse_transaction_id(request.arg(1))?;
        if session.transactions().is_lost(id) {
            // An earlier attempt of this command may have committed it.
            let Fate::Committed(commit) = session.client().fate(id).await? else { return Err(LOST) };
            session.reply().integer(i64::try_from(commit.0).unwrap_or(i64::MAX));
            return Ok(());
        }
        let mut tx = session.transactions().take(id)?;
        let result = match tx.commit() {
            Ok(pending) => pending.await.map_err(|error| match error.may_have_committed() {
                true => CommandError::unknown_outcome(error, id),
                false => error.into(),
            }),
            Err(error) => Err(error),
        };
        session.transactions().put_back(tx);
        let commit = result?;
        session.reply().integer(i64::try_from(commit.0).unwrap_or(i64::MAX));
        Ok(())
    })
}

fn info(session: &mut Session, request: Request<'_>) -> CommandResult {
    reply_info(session, parse_transaction_id(request.arg(1))?, None)
}

pub fn reply_info(session: &mut Session, id: TransactionId, of_groups: Option<Usage>) -> CommandResult {
    let (isolation, read_only, usage) = session.transactions().with(id, |tx| {
        tx.check_open()?;
        Ok((tx.isolation, tx.options.read_only, of_groups.unwrap_or(tx.usage())))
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

fn fate<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let id = finalize_outcome(session, request)?;
        match session.client().fate(id).await? {
            Fate::Committed(commit) => session.reply().integer(i64::try_from(commit.0).unwrap_or(i64::MAX)),
            Fate::NotCommitted => session.reply().null(),
        }
        Ok(())
    })
}

/// Makes sure that the transaction of `TX.FATE` can no longer commit.
pub fn finalize_outcome(session: &Session, request: Request<'_>) -> Result<TransactionId, CommandError> {
    const OPEN: CommandError =
        CommandError::fixed("ERR the transaction is open on this connection; end it with TX.COMMIT or TX.ROLLBACK");
    const COMMITTING: CommandError = CommandError::fixed("TRYAGAIN the transaction is being committed; try again");

    let id = parse_transaction_id(request.arg(1))?;
    if session.transactions().has_open(id) {
        return Err(OPEN);
    }
    match session.open_transactions().finalize_outcome(id) {
        TxStatus::Committing => Err(COMMITTING),
        TxStatus::Ended => Ok(id),
    }
}
