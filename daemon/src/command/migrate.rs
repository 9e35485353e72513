//! MIGRATE: keys on their way to another server, ours or Redis's.
//!
//! Guards: a key is deleted here only after the other server has confirmed it, and only if it is still what was sent; what was changed in
//! between is sent again. So whoever dies, and whenever, a key is here or there, or in both places, with all that was written to it.
//! A key that is deleted here while it is on its way is deleted there, too.
//! Does not: hold up anybody. The exchange has a thread of its own.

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
    .differs("Neither between `MULTI` and `EXEC` nor in scripts. Others are served meanwhile; a key that they change is sent again, and in the end they wait. A key that they delete is deleted at the target, too.")
    .summary("Moves keys to another server.")];

/// How often keys are sent that others change.
const TRIES: usize = 16;
/// After so many tries others have to wait for the next one, as for a script that others undo.
const TRIES_BESIDE_OTHERS: usize = 3;
/// If a client names none.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(1);
/// The position of the key, unless the option KEYS is given.
const SINGLE_KEY: Range<usize> = 3..4;
/// How long to wait before looking again whether another MIGRATE is done with a key.
const RESERVATION_PAUSE: Duration = Duration::from_millis(5);

#[derive(Clone, Default)]
struct Target {
    host: String,
    port: u16,
    database: i64,
    timeout: Duration,
    /// What AUTH is given.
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

/// A key as it was, on its way.
#[derive(Clone)]
struct Sent {
    key: Vec<u8>,
    payload: Vec<u8>,
    /// Zero: for ever.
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

/// Those of the keys that there are.
async fn look_at(session: &Session, keys: &[Vec<u8>]) -> Result<Vec<Sent>, CommandError> {
    let (keyspace, own) = (session.keyspace(), keys.to_vec());
    let named: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
    let look = move |tx: &mut Tx<'_>| Ok(own.iter().map(|key| take(tx, keyspace, key)).collect::<Result<Vec<_>, _>>());
    let options = session.asker().write_options(Expiry::NEVER);
    let found = session.client().run_over(Held::Of(&named), Vec::new(), options, look).await??;
    Ok(found.into_iter().flatten().collect())
}

/// Delete what is still as it was sent; gives the keys that are not.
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
                // Nobody waits for it any more if the client has gone: then nothing is deleted.
                let _ = sender.send(exchange(&to, &deleted, &going, replace));
            };
            std::thread::Builder::new().name("migrate".to_owned()).spawn(exchange).map_err(failed("starting"))?;
            let Some(answered) = session.wait_watching(&mut answered).await else { return Ok(()) };
            let answers = answered.unwrap_or_else(|_| Err(CommandError::fixed("IOERR the exchange was given up")))?;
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
            // What stands there is what we have sent.
            replace = true;
            if keys.is_empty() {
                break;
            }
        }
        match refusal {
            Some(refusal) => return Err(refusal),
            None if !keys.is_empty() => {
                return Err(CommandError::fixed(
                    "TRYAGAIN others change the keys all the time: they are here still, and an older state of them is there",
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

/// What the other server said of each key.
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

/// Have the other server drop the `deleted` keys and take `keys`. Whatever it does not confirm counts as not taken.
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
        // The user may not be allowed to ask.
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
        // One after the other: a server that answers while it is sent more than it takes would never be heard.
        let answer = link.send(&words).and_then(|()| {
            link.0.set_deadline(Instant::now() + to.timeout);
            link.answer()
        });
        match answer {
            Ok(answer) => answers.push(answer.map(drop)),
            // Those before it were confirmed.
            Err(error) => {
                answers.resize(keys.len(), Err(error));
                break;
            }
        }
    }
    Ok(answers)
}
