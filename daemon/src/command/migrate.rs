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
use corering_exec::errors::{CommandError, Outcome};
use corering_exec::found::Found;
use corering_exec::watched::Watched;
use corering_rdb as rdb;
use corering_remote::{Connection, Error, Socket};
use corering_resp::{Request, Value};
use corering_types::args::integer;
use corering_types::key::portable;
use futures_channel::oneshot;

use crate::command::spec::{Access, Categories, Command, Flags, Group, Handler, Keys};
use crate::connection::migrations::Reservation;
use crate::connection::session::Session;

const MOVED: Access = Access::RW.or(Access::ACCESS).or(Access::DELETE);

pub const COMMANDS: &[Command] = &[Command::new("migrate", -6, Group::Generic, "2.6.0", Handler::Later(migrate))
    .flags(Flags::WRITE.or(Flags::MOVABLEKEYS))
    .categories(Categories::KEYSPACE.or(Categories::DANGEROUS))
    .keys(&[Keys::one(3, MOVED).parsed_by(single_key), Keys::last_behind("KEYS", 2, MOVED.or(Access::INCOMPLETE), listed_keys)])
    .tips(&["nondeterministic_output"])
    .usage(
        "<host> <port> <key | \"\"> <destination-db> <timeout> [COPY] [REPLACE] [AUTH <password> | AUTH2 <username> <password>] \
         [KEYS <key> [<key> ...]]",
    )
    .complexity("O(N) where N is the size of the values")
    .differs("Not allowed in `MULTI` or in scripts. Other clients are served during the transfer. A key that they change is sent again, and after three attempts they have to wait for the transfer. A key that they delete is deleted on the target, too.")
    .summary("Moves keys to another server.")];

/// Maximum number of attempts to send keys that other clients keep changing.
const TRIES: usize = 16;
/// After this many attempts other clients are blocked, as for a script that keeps conflicting.
const TRIES_BESIDE_OTHERS: usize = 3;
/// Used if the timeout argument is zero or negative.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(1);
/// The position of the key, unless the option KEYS is given.
const SINGLE_KEY: Range<usize> = 3..4;
/// Polling interval while another MIGRATE is moving one of the keys.
const RESERVATION_PAUSE: Duration = Duration::from_millis(5);

#[derive(Clone, Default)]
struct Target {
    host: String,
    port: u16,
    database: i64,
    timeout: Duration,
    /// The arguments of AUTH.
    login: Vec<Vec<u8>>,
}

#[derive(Default)]
struct Options {
    to: Target,
    copy: bool,
    replace: bool,
    /// The positions of the keys among the arguments.
    keys: Range<usize>,
}

fn single_key(request: Request<'_>) -> Option<Range<usize>> {
    parse_options(request).ok().map(|options| if options.keys == SINGLE_KEY { options.keys } else { 0..0 })
}

fn listed_keys(request: Request<'_>) -> Option<Range<usize>> {
    parse_options(request).ok().map(|options| if options.keys == SINGLE_KEY { 0..0 } else { options.keys })
}

/// Parses what follows the timeout.
fn parse_options(request: Request<'_>) -> Result<Options, CommandError> {
    let mut options = Options { keys: SINGLE_KEY, ..Options::default() };
    let mut words = request.skip(6).iter();
    while let Some(word) = words.next() {
        let mut next = || words.next().map(<[u8]>::to_vec).ok_or(CommandError::SYNTAX);
        match word.to_ascii_lowercase().as_slice() {
            b"copy" => options.copy = true,
            b"replace" => options.replace = true,
            b"auth" => options.to.login = vec![next()?],
            b"auth2" => options.to.login = vec![next()?, next()?],
            b"keys" if !request.arg(3).is_empty() => {
                return Err(CommandError::fixed(
                    "ERR When using MIGRATE KEYS option, the key argument must be set to the empty string",
                ));
            }
            b"keys" => {
                options.keys = request.len() - words.len()..request.len();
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

fn parse(request: Request<'_>) -> Result<Options, CommandError> {
    let mut options = parse_options(request)?;
    let timeout_ms = integer(request.arg(5))?;
    options.to.database = integer(request.arg(4))?;
    options.to.timeout = match u64::try_from(timeout_ms) {
        Ok(ms @ 1..) => Duration::from_millis(ms),
        _ => DEFAULT_TIMEOUT,
    };
    options.to.host = String::from_utf8_lossy(request.arg(1)).into_owned();
    let port = std::str::from_utf8(request.arg(2)).ok().and_then(|text| text.parse().ok());
    options.to.port = port.ok_or(CommandError::fixed("ERR Invalid TCP port specified"))?;
    Ok(options)
}

/// A snapshot of a key that is being migrated.
#[derive(Clone)]
struct Sent {
    key: Vec<u8>,
    payload: Vec<u8>,
    /// Zero means no expiry.
    ttl_ms: u64,
    state: Watched,
}

fn take(tx: &Tx<'_>, keyspace: Keyspace, key: &[u8]) -> Result<Option<Sent>, CommandError> {
    let found = Found::of(tx, keyspace, key)?;
    let Some(value) = portable::read(&found)? else { return Ok(None) };
    let ends_ms = found.value.and_then(|value| value.expiry.unix_ms());
    let ttl_ms = ends_ms.map_or(0, |ends_ms| ends_ms.saturating_sub(tx.now_ms()).max(1));
    let state = Watched::look(tx, keyspace, key.to_vec())?;
    Ok(Some(Sent { key: key.to_vec(), payload: value.dump(), ttl_ms, state }))
}

/// Snapshots those of the keys that exist.
async fn look_at(session: &Session, keys: &[Vec<u8>]) -> Result<Vec<Sent>, CommandError> {
    let (keyspace, own) = (session.keyspace(), keys.to_vec());
    let named: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
    let look = move |tx: &mut Tx<'_>| Ok(own.iter().map(|key| take(tx, keyspace, key)).collect::<Result<Vec<_>, _>>());
    let options = session.asker().write_options(Expiry::NEVER);
    let found = session.client().run_over(Held::Of(&named), Vec::new(), options, look).await??;
    Ok(found.into_iter().flatten().collect())
}

/// Deletes the keys that are unchanged since they were sent, and returns the others.
async fn delete(session: &Session, sent: Vec<Sent>) -> Result<Vec<Vec<u8>>, CommandError> {
    if sent.is_empty() {
        return Ok(Vec::new());
    }
    let keyspace = session.keyspace();
    let keys: Vec<Vec<u8>> = sent.iter().map(|sent| sent.key.clone()).collect();
    let named: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
    let delete = move |tx: &mut Tx<'_>| {
        let mut left = Vec::new();
        for Sent { key, state, .. } in &sent {
            if state.has_changed(tx)? {
                left.push(key.clone());
            } else {
                tx.delete(keyspace, key)?;
            }
        }
        Ok(left)
    };
    let options = session.asker().write_options(Expiry::NEVER);
    Ok(session.client().run_over(Held::Of(&named), Vec::new(), options, delete).await?)
}

/// Waits until no other MIGRATE is moving one of the keys. `None`: the wait was interrupted.
async fn reserve(session: &mut Session, keys: &[Vec<u8>]) -> Option<Reservation> {
    loop {
        if let Some(reservation) = session.shared().migrations.reserve(session.keyspace(), keys) {
            return Some(reservation);
        }
        let mut pause = session.sleeper(Some(RESERVATION_PAUSE));
        session.wait_watching(&mut pause).await?;
    }
}

fn migrate<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(async move {
        let Options { to, copy, mut replace, keys } = parse(request)?;
        let mut seen = HashSet::new();
        let mut keys: Vec<Vec<u8>> =
            keys.map(|place| request.arg(place)).filter(|key| seen.insert(*key)).map(<[u8]>::to_vec).collect();
        let Some(_reservation) = reserve(session, &keys).await else { return Ok(()) };
        let (mut moved, mut refusal) = (false, None);
        let mut alone = None;
        for tried in 0..TRIES {
            if tried == TRIES_BESIDE_OTHERS {
                alone.insert(session.scripts().busy.begin(None)).be_alone();
            }
            let sent = look_at(session, &keys).await?;
            // After the first try, the target has an older value of each key that is left.
            let present: HashSet<&[u8]> = sent.iter().map(|sent| sent.key.as_slice()).collect();
            let deleted: Vec<Vec<u8>> =
                keys.drain(..).filter(|key| tried > 0 && !present.contains(key.as_slice())).collect();
            if sent.is_empty() && deleted.is_empty() {
                break;
            }
            let (sender, mut answered) = oneshot::channel();
            let (to, going) = (to.clone(), sent.clone());
            let exchange = move || {
                // If the client has disconnected, the receiver is gone and nothing is deleted.
                let _ = sender.send(exchange(&to, &deleted, &going, replace));
            };
            std::thread::Builder::new().name("migrate".to_owned()).spawn(exchange).map_err(failed("starting"))?;
            let Some(answered) = session.wait_watching(&mut answered).await else { return Ok(()) };
            let answers = answered.unwrap_or_else(|_| Err(CommandError::fixed("IOERR the transfer to the target instance was aborted")))?;
            let mut confirmed = Vec::new();
            for (sent, answer) in sent.into_iter().zip(answers) {
                match answer {
                    Ok(()) => confirmed.push(sent),
                    Err(error) => refusal = refusal.or(Some(error)),
                }
            }
            let count = confirmed.len();
            if !copy {
                keys = delete(session, confirmed).await?;
            }
            moved |= count > keys.len();
            // The target's values are now from this MIGRATE, so a retry may replace them.
            replace = true;
            if keys.is_empty() {
                break;
            }
        }
        match refusal {
            Some(refusal) => return Err(refusal),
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

fn failed(doing: &'static str) -> impl Fn(io::Error) -> CommandError {
    move |error| CommandError::text(format!("IOERR error or timeout {doing} to target instance: {error}"))
}

/// The target's result for each key.
type Answers = Vec<Result<(), CommandError>>;

/// The connection to the target, with Redis's error texts.
struct Link(Connection);

impl Link {
    fn open(to: &Target) -> Result<Link, CommandError> {
        let deadline = Instant::now() + to.timeout;
        let socket = Socket::connect_within(&to.host, to.port, to.timeout).map_err(failed("connecting"))?;
        let mut connection = Connection::new(socket);
        connection.set_deadline(deadline);
        Ok(Link(connection))
    }

    fn send(&mut self, words: &[&[u8]]) -> Result<(), CommandError> {
        self.0.send(words).map_err(failed("writing"))
    }

    /// The inner error is an error reply of the target.
    fn answer(&mut self) -> Result<Result<Value, CommandError>, CommandError> {
        match self.0.read_reply() {
            Ok(Value::Error(text)) => {
                Ok(Err(CommandError::bytes([b"ERR Target instance replied with error: ", &text[..]].concat())))
            }
            Ok(value) => Ok(Ok(value)),
            Err(Error::Io(error)) => Err(failed("reading")(error)),
            Err(Error::Closed) => Err(failed("reading")(io::ErrorKind::UnexpectedEof.into())),
            Err(Error::Protocol(error)) => {
                Err(CommandError::text(format!("IOERR the target instance sent an invalid reply: {}", error.0)))
            }
        }
    }
}

/// Deletes the `deleted` keys on the target and restores `keys` there. An unacknowledged key counts
/// as not transferred.
fn exchange(to: &Target, deleted: &[Vec<u8>], keys: &[Sent], replace: bool) -> Result<Answers, CommandError> {
    let mut link = Link::open(to)?;
    if !to.login.is_empty() {
        let mut words: Vec<&[u8]> = vec![b"AUTH"];
        words.extend(to.login.iter().map(Vec::as_slice));
        link.send(&words)?;
        link.answer()??;
    }
    link.send(&[b"SELECT", to.database.to_string().as_bytes()])?;
    link.answer()??;
    let mut server = rdb::Target::UNKNOWN;
    if keys.iter().any(|sent| rdb::depends_on_target(&sent.payload)) {
        link.send(&[b"INFO", b"server"])?;
        // The target's ACL may deny INFO.
        if let Ok(info) = link.answer()? {
            server = rdb::Target::from_info(info.as_bytes().unwrap_or_default());
        }
    }
    for key in deleted {
        link.send(&[b"DEL", key])?;
        link.0.set_deadline(Instant::now() + to.timeout);
        link.answer()??;
    }
    let mut answers = Vec::new();
    for sent in keys {
        let (ttl, payload) = (sent.ttl_ms.to_string(), rdb::convert(&sent.payload, server));
        let mut words: Vec<&[u8]> = vec![b"RESTORE", &sent.key, ttl.as_bytes(), &payload];
        if replace {
            words.push(b"REPLACE");
        }
        // Not pipelined: if the target replied while its input was full, the reply would never be
        // read.
        let answer = link.send(&words).and_then(|()| {
            link.0.set_deadline(Instant::now() + to.timeout);
            link.answer()
        });
        match answer {
            Ok(answer) => answers.push(answer.map(drop)),
            // The earlier keys keep their results.
            Err(error) => {
                answers.resize(keys.len(), Err(error));
                break;
            }
        }
    }
    Ok(answers)
}
