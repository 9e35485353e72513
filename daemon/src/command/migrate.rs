//! MIGRATE: moves keys to another Corering or Redis server.
//!
//! Guards: a key is deleted here only after the target has acknowledged it, and only if it is
//! unchanged since it was sent. A changed key is sent again. So if either server crashes at any
//! point, the key is on the source, the target or both, with all its writes. A key that is deleted
//! here during the transfer is deleted on the target, too.
//! Does not: block other clients on network I/O. The transfer runs on its own thread.

use std::collections::HashSet;
use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};

use corering_engine::runtime::LocalFuture;
use corering_engine::{Expiry, Keys as Held, Keyspace, Tx};
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::key_view::KeyView;
use corering_exec::watched::WatchedKey;
use corering_rdb as rdb;
use corering_remote::{Connection, Error, Socket};
use corering_resp::{Request, Value};
use corering_types::args::integer;
use corering_types::key::rdb_value;
use futures_channel::oneshot;

use crate::command::spec::{Access, Categories, Command, CommandGroup, Flags, Handler, KeySpec};
use crate::connection::migrations::Reservation;
use crate::connection::session::Session;

const KEY_ACCESS: Access = Access::RW.or(Access::ACCESS).or(Access::DELETE);

pub const COMMANDS: &[Command] = &[Command::new("migrate", -6, CommandGroup::Generic, "2.6.0", Handler::Async(migrate))
    .flags(Flags::WRITE.or(Flags::MOVABLEKEYS))
    .categories(Categories::KEYSPACE.or(Categories::DANGEROUS))
    .keys(&[KeySpec::one(3, KEY_ACCESS).parsed_by(single_key), KeySpec::all_after("KEYS", 2, KEY_ACCESS.or(Access::INCOMPLETE), listed_keys)])
    .tips(&["nondeterministic_output"])
    .usage(
        "<host> <port> <key | \"\"> <destination-db> <timeout> [COPY] [REPLACE] [AUTH <password> | AUTH2 <username> <password>] \
         [KEYS <key> [<key> ...]]",
    )
    .complexity("O(N) where N is the size of the values")
    .differs("Not allowed in `MULTI` or in scripts. Other clients are served during the transfer. A key that they change is sent again, and after three attempts they have to wait for the transfer. A key that they delete is deleted on the target, too.")
    .summary("Moves keys to another server.")];

/// Precedes an error reply of the target.
pub const TARGET_ERROR: &[u8] = b"ERR Target instance replied with error: ";
/// Maximum number of attempts to send keys that other clients keep changing.
const ATTEMPTS_MAX: usize = 16;
/// After this many attempts other clients are blocked, as for a script that keeps conflicting.
const CONCURRENT_ATTEMPTS_MAX: usize = 3;
/// Used if the timeout argument is zero or negative.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(1);
/// The position of the key, unless the option KEYS is given.
const SINGLE_KEY: Range<usize> = 3..4;
/// Polling interval while another MIGRATE is moving one of the keys.
const RESERVATION_POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Clone, Default)]
struct Target {
    host: String,
    port: u16,
    database: i64,
    timeout: Duration,
    /// The arguments of AUTH.
    credentials: Vec<Vec<u8>>,
}

#[derive(Default)]
struct MigrateOptions {
    target: Target,
    copy: bool,
    replace: bool,
    /// The positions of the keys among the arguments.
    keys: Range<usize>,
}

fn single_key(request: Request<'_>) -> Option<Range<usize>> {
    parse_options(request).ok().map(|options| if options.keys == SINGLE_KEY { options.keys } else { 0..0 })
}

pub fn listed_keys(request: Request<'_>) -> Option<Range<usize>> {
    parse_options(request).ok().map(|options| if options.keys == SINGLE_KEY { 0..0 } else { options.keys })
}

/// Parses what follows the timeout.
fn parse_options(request: Request<'_>) -> Result<MigrateOptions, CommandError> {
    let mut options = MigrateOptions { keys: SINGLE_KEY, ..MigrateOptions::default() };
    let mut args = request.skip(6).iter();
    while let Some(arg) = args.next() {
        let mut next = || args.next().map(<[u8]>::to_vec).ok_or(CommandError::SYNTAX);
        match arg.to_ascii_lowercase().as_slice() {
            b"copy" => options.copy = true,
            b"replace" => options.replace = true,
            b"auth" => options.target.credentials = vec![next()?],
            b"auth2" => options.target.credentials = vec![next()?, next()?],
            b"keys" if !request.arg(3).is_empty() => {
                return Err(CommandError::fixed(
                    "ERR When using MIGRATE KEYS option, the key argument must be set to the empty string",
                ));
            }
            b"keys" => {
                options.keys = request.len() - args.len()..request.len();
                if options.keys.is_empty() {
                    return Err(CommandError::SYNTAX);
                }
                break;
            }
            _ => return Err(CommandError::SYNTAX),
        }
    }
    Ok(options)
}

fn parse(request: Request<'_>) -> Result<MigrateOptions, CommandError> {
    let mut options = parse_options(request)?;
    let timeout_ms = integer(request.arg(5))?;
    options.target.database = integer(request.arg(4))?;
    options.target.timeout = match u64::try_from(timeout_ms) {
        Ok(ms @ 1..) => Duration::from_millis(ms),
        _ => DEFAULT_TIMEOUT,
    };
    options.target.host = String::from_utf8_lossy(request.arg(1)).into_owned();
    let port = std::str::from_utf8(request.arg(2)).ok().and_then(|text| text.parse().ok());
    options.target.port = port.ok_or(CommandError::fixed("ERR Invalid TCP port specified"))?;
    Ok(options)
}

/// A snapshot of a key that is being migrated.
#[derive(Clone)]
struct KeySnapshot {
    key: Vec<u8>,
    payload: Vec<u8>,
    /// Zero means no expiry.
    ttl_ms: u64,
    state: WatchedKey,
}

fn snapshot_key(tx: &Tx<'_>, keyspace: Keyspace, key: &[u8]) -> Result<Option<KeySnapshot>, CommandError> {
    let found = KeyView::new(tx, keyspace, key)?;
    let Some(value) = rdb_value::read(&found)? else { return Ok(None) };
    let expires_ms = found.value.and_then(|value| value.expiry.unix_ms());
    let ttl_ms = expires_ms.map_or(0, |expires_ms| expires_ms.saturating_sub(tx.now_ms()).max(1));
    let state = WatchedKey::capture(tx, keyspace, key.to_vec())?;
    Ok(Some(KeySnapshot { key: key.to_vec(), payload: value.dump(), ttl_ms, state }))
}

/// Snapshots those of the keys that exist.
async fn snapshot_keys(session: &Session, keys: &[Vec<u8>]) -> Result<Vec<KeySnapshot>, CommandError> {
    let (keyspace, owned_keys) = (session.keyspace(), keys.to_vec());
    let key_slices: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
    let read = move |tx: &mut Tx<'_>| {
        Ok(owned_keys.iter().map(|key| snapshot_key(tx, keyspace, key)).collect::<Result<Vec<_>, _>>())
    };
    let options = session.ctx().write_options(Expiry::NEVER);
    let found = session.client().run_over(Held::Of(&key_slices), Vec::new(), options, read).await??;
    Ok(found.into_iter().flatten().collect())
}

/// Deletes the keys that are unchanged since they were sent, and returns the others.
async fn delete_unchanged(session: &Session, sent: Vec<KeySnapshot>) -> Result<Vec<Vec<u8>>, CommandError> {
    if sent.is_empty() {
        return Ok(Vec::new());
    }
    let keyspace = session.keyspace();
    let keys: Vec<Vec<u8>> = sent.iter().map(|sent| sent.key.clone()).collect();
    let key_slices: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
    let delete = move |tx: &mut Tx<'_>| {
        let mut changed = Vec::new();
        for KeySnapshot { key, state, .. } in &sent {
            if state.has_changed(tx)? {
                changed.push(key.clone());
            } else {
                tx.delete(keyspace, key)?;
            }
        }
        Ok(changed)
    };
    let options = session.ctx().write_options(Expiry::NEVER);
    Ok(session.client().run_over(Held::Of(&key_slices), Vec::new(), options, delete).await?)
}

/// Waits until no other MIGRATE is moving one of the keys. `None`: the wait was interrupted.
async fn reserve(session: &mut Session, keys: &[Vec<u8>]) -> Option<Reservation> {
    loop {
        if let Some(reservation) = session.shared().migrations.reserve(session.keyspace(), keys) {
            return Some(reservation);
        }
        let mut pause = session.timer(Some(RESERVATION_POLL_INTERVAL));
        session.wait_blocked(&mut pause).await?;
    }
}

fn migrate<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let MigrateOptions { target, copy, mut replace, keys } = parse(request)?;
        let mut seen = HashSet::new();
        let mut keys: Vec<Vec<u8>> =
            keys.map(|index| request.arg(index)).filter(|key| seen.insert(*key)).map(<[u8]>::to_vec).collect();
        let Some(_reservation) = reserve(session, &keys).await else { return Ok(()) };
        let (mut moved, mut first_error) = (false, None);
        let mut exclusive = None;
        for attempt in 0..ATTEMPTS_MAX {
            if attempt == CONCURRENT_ATTEMPTS_MAX {
                exclusive.insert(session.scripts().busy.register(None)).make_exclusive();
            }
            let sent = snapshot_keys(session, &keys).await?;
            // After the first try, the target has an older value of each key that is left.
            let present: HashSet<&[u8]> = sent.iter().map(|sent| sent.key.as_slice()).collect();
            let deleted: Vec<Vec<u8>> =
                keys.drain(..).filter(|key| attempt > 0 && !present.contains(key.as_slice())).collect();
            if sent.is_empty() && deleted.is_empty() {
                break;
            }
            let (sender, mut receiver) = oneshot::channel();
            let (target, outgoing) = (target.clone(), sent.clone());
            let task = move || {
                // If the client has disconnected, the receiver is gone and nothing is deleted.
                let _ = sender.send(transfer(&target, &deleted, &outgoing, replace));
            };
            std::thread::Builder::new().name("migrate".to_owned()).spawn(task).map_err(io_error("starting"))?;
            let Some(received) = session.wait_blocked(&mut receiver).await else { return Ok(()) };
            let results = received.unwrap_or_else(|_| {
                Err(CommandError::fixed("IOERR the transfer to the target instance was aborted"))
            })?;
            let mut confirmed = Vec::new();
            for (sent, result) in sent.into_iter().zip(results) {
                match result {
                    Ok(()) => confirmed.push(sent),
                    Err(error) => first_error = first_error.or(Some(error)),
                }
            }
            let count = confirmed.len();
            if !copy {
                keys = delete_unchanged(session, confirmed).await?;
            }
            moved |= count > keys.len();
            // The target's values are now from this MIGRATE, so a retry may replace them.
            replace = true;
            if keys.is_empty() {
                break;
            }
        }
        match first_error {
            Some(first_error) => return Err(first_error),
            None if !keys.is_empty() => {
                return Err(CommandError::fixed(
                    "TRYAGAIN other clients keep changing the keys: they remain on this server, and the target has older values",
                ));
            }
            None if moved => session.reply().ok(),
            None => session.reply().simple("NOKEY"),
        }
        Ok(())
    })
}

fn io_error(action: &'static str) -> impl Fn(io::Error) -> CommandError {
    move |error| CommandError::text(format!("IOERR error or timeout {action} to target instance: {error}"))
}

/// The target's result for each key.
type RestoreResults = Vec<Result<(), CommandError>>;

/// The connection to the target, with Redis's error texts.
struct TargetConnection(Connection);

impl TargetConnection {
    fn open(target: &Target) -> Result<TargetConnection, CommandError> {
        let deadline = Instant::now() + target.timeout;
        let socket =
            Socket::connect_within(&target.host, target.port, target.timeout).map_err(io_error("connecting"))?;
        let mut connection = Connection::new(socket);
        connection.set_deadline(deadline);
        Ok(TargetConnection(connection))
    }

    fn send(&mut self, args: &[&[u8]]) -> Result<(), CommandError> {
        self.0.send(args).map_err(io_error("writing"))
    }

    /// The inner error is an error reply of the target.
    fn read_reply(&mut self) -> Result<Result<Value, CommandError>, CommandError> {
        match self.0.read_reply() {
            Ok(Value::Error(text)) => Ok(Err(CommandError::bytes([TARGET_ERROR, &text[..]].concat()))),
            Ok(value) => Ok(Ok(value)),
            Err(Error::Io(error)) => Err(io_error("reading")(error)),
            Err(Error::Closed) => Err(io_error("reading")(io::ErrorKind::UnexpectedEof.into())),
            Err(Error::Protocol(error)) => {
                Err(CommandError::text(format!("IOERR the target instance sent an invalid reply: {}", error.0)))
            }
        }
    }
}

/// Deletes the `deleted` keys on the target and restores `keys` there. An unacknowledged key counts
/// as not transferred.
fn transfer(
    target: &Target,
    deleted: &[Vec<u8>],
    keys: &[KeySnapshot],
    replace: bool,
) -> Result<RestoreResults, CommandError> {
    let mut connection = TargetConnection::open(target)?;
    if !target.credentials.is_empty() {
        let mut args: Vec<&[u8]> = vec![b"AUTH"];
        args.extend(target.credentials.iter().map(Vec::as_slice));
        connection.send(&args)?;
        connection.read_reply()??;
    }
    connection.send(&[b"SELECT", target.database.to_string().as_bytes()])?;
    connection.read_reply()??;
    let mut server = rdb::Target::UNKNOWN;
    if keys.iter().any(|sent| rdb::depends_on_target(&sent.payload)) {
        connection.send(&[b"INFO", b"server"])?;
        // The target's ACL may deny INFO.
        if let Ok(info) = connection.read_reply()? {
            server = rdb::Target::from_info(info.as_bytes().unwrap_or_default());
        }
    }
    for key in deleted {
        connection.send(&[b"DEL", key])?;
        connection.0.set_deadline(Instant::now() + target.timeout);
        connection.read_reply()??;
    }
    let mut results = Vec::new();
    for sent in keys {
        let (ttl, payload) = (sent.ttl_ms.to_string(), rdb::convert(&sent.payload, server));
        let mut args: Vec<&[u8]> = vec![b"RESTORE", &sent.key, ttl.as_bytes(), &payload];
        if replace {
            args.push(b"REPLACE");
        }
        // Not pipelined: if the target replied while its input was full, the reply would never be
        // read.
        let reply = connection.send(&args).and_then(|()| {
            connection.0.set_deadline(Instant::now() + target.timeout);
            connection.read_reply()
        });
        match reply {
            Ok(reply) => results.push(reply.map(drop)),
            // The earlier keys keep their results.
            Err(error) => {
                results.resize(keys.len(), Err(error));
                break;
            }
        }
    }
    Ok(results)
}
