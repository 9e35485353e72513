//! CLIENT and its subcommands: listing, naming and closing connections.

use std::sync::Arc;

use corering_engine::runtime::LocalFuture;
use corering_exec::blocked_clients::WaitOutcome;
use corering_exec::cell::Response;
use corering_exec::errors::{CommandError, CommandResult};
use corering_resp::{Request, parse_i64};
use corering_types::args::{integer, validate_name};

use crate::command::admin::{pauses, tracking};
use crate::command::spec::{ALL_NODES, Categories, Command, CommandGroup, Flags, Handler};
use crate::connection::catalog::pauses_while;
use crate::connection::registry::{ClientFlags, ClientInfo};
use crate::connection::session::{ReplyMode, Session};

const BASE: Flags = Flags::NOSCRIPT.or(Flags::LOADING).or(Flags::STALE);
const ADMIN: Flags = Flags::ADMIN.or(BASE);
const HELP: Flags = Flags::LOADING.or(Flags::STALE);

const fn sub(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, CommandGroup::Connection, since, handler).flags(flags).categories(Categories::CONNECTION)
}

pub const COMMANDS: &[Command] = &[Command::new("client", -2, CommandGroup::Connection, "2.4.0", Handler::Container)
    .complexity("Depends on subcommand.")
    .summary("Groups the subcommands for client connections.")
    .subcommands(SUBCOMMANDS)];

const SUBCOMMANDS: &[Command] = &[
    sub("caching", 3, "6.0.0", BASE, Handler::Immediate(tracking::caching))
        .usage("(YES|NO)")
        .summary("Sets whether the keys that the next command reads are tracked, in OPTIN or OPTOUT mode."),
    sub("getname", 2, "2.6.9", BASE, Handler::Immediate(getname)).summary("Returns the name of this connection."),
    sub("getredir", 2, "6.0.0", BASE, Handler::Immediate(tracking::getredir))
        .summary("Returns the ID of the connection that receives this connection's invalidation messages."),
    sub("help", 2, "5.0.0", HELP, Handler::Help).summary("Prints this help."),
    sub("id", 2, "5.0.0", BASE, Handler::Immediate(id)).summary("Returns the ID of this connection."),
    sub("info", 2, "6.2.0", BASE, Handler::Immediate(info))
        .tips(&["nondeterministic_output"])
        .summary("Returns information about this connection."),
    sub("kill", -3, "2.4.0", ADMIN, Handler::Async(kill))
        .usage("[<ip:port>] [ID <client-id>] [TYPE <type>] [USER <username>] [ADDR <ip:port>] [LADDR <ip:port>] [SKIPME <yes-or-no>] [MAXAGE <seconds>]")
        .complexity("O(N) where N is the number of connections")
        .summary(
            "Closes the connections that match ID, ADDR, LADDR, TYPE, USER or age. SKIPME (YES|NO) sets whether the caller's connection is excluded.",
        ),
    sub("list", -2, "2.4.0", ADMIN, Handler::Immediate(list))
        .usage("[TYPE (NORMAL|MASTER|REPLICA|PUBSUB)] [ID <id> ...]")
        .tips(&["nondeterministic_output"])
        .complexity("O(N) where N is the number of connections")
        .summary("Returns information about connections."),
    sub("no-evict", 3, "7.0.0", ADMIN, Handler::Immediate(no_evict))
        .usage("(ON|OFF)")
        .summary("Sets a flag that is shown but has no effect: connections are not evicted for their memory use."),
    sub("no-touch", 3, "7.2.0", BASE, Handler::Immediate(no_touch))
        .usage("(ON|OFF)")
        .summary("Stops or resumes counting the connection's reads as accesses for eviction."),
    sub("order", -2, "0.2.0", BASE.or(Flags::NO_MULTI), Handler::Immediate(order))
        .usage("[STRICT | SLOT]")
        .summary("Sets or returns whether a pipeline keeps its order only within each hash slot, so that groups run it at once."),
    sub("pause", -3, "3.0.0", ADMIN, Handler::Async(pauses::pause))
        .usage("<timeout> [WRITE|ALL]")
        .summary("Suspends all client commands, or only writes, for the given number of milliseconds."),
    sub("reads", -2, "0.2.0", BASE, Handler::Immediate(super::read_levels::client_reads))
        .usage("[STRONG | STALE <ms> | OWN | SINCE <version> | ANY]")
        .summary("Sets or returns the read level of this connection, which lets a follower serve its reads."),
    sub("reply", 3, "3.2.0", BASE, Handler::Immediate(reply))
        .usage("(ON|OFF|SKIP)")
        .summary("Turns replies on this connection on or off, or skips the next one."),
    sub("setinfo", 4, "7.2.0", BASE, Handler::Immediate(setinfo))
        .usage("(LIB-NAME|LIB-VER) <value>")
        .tips(ALL_NODES)
        .summary("Records the name or version of the client library."),
    sub("setname", 3, "2.6.9", BASE, Handler::Immediate(setname))
        .usage("<name>")
        .tips(ALL_NODES)
        .summary("Sets the name of this connection."),
    sub("tracking", -3, "6.0.0", BASE, Handler::Async(tracking::tracking))
        .usage("(ON|OFF) [REDIRECT <client-id>] [PREFIX <prefix> ...] [BCAST] [OPTIN] [OPTOUT] [NOLOOP]")
        .complexity("O(1), or more with some options")
        .differs("Only keys that the user may read are reported.")
        .summary("Turns on or off invalidation messages for keys that the client has read, for client-side caching."),
    sub("trackinginfo", 2, "6.2.0", BASE, Handler::Immediate(tracking::trackinginfo))
        .summary("Returns the tracking settings of this connection."),
    sub("unblock", -3, "5.0.0", ADMIN, Handler::Immediate(unblock))
        .usage("<client-id> [TIMEOUT|ERROR]")
        .complexity("O(log N) where N is the number of client connections")
        .summary(
            "Unblocks a connection that waits for an element or a stream entry, with a timeout reply or an error.",
        ),
    sub("unpause", 2, "6.2.0", ADMIN, Handler::Immediate(pauses::unpause))
        .complexity("O(N) where N is the number of paused clients")
        .summary("Ends a pause started by CLIENT PAUSE."),
];

fn id(session: &mut Session, _: Request<'_>) -> CommandResult {
    let id = session.info().id.wrapping_sub(session.id_offset());
    session.reply().integer(id as i64);
    Ok(())
}

fn getname(session: &mut Session, _: Request<'_>) -> CommandResult {
    let name = session.info().name();
    match name.is_empty() {
        true => session.reply().null(),
        false => session.reply().bulk(&name),
    }
    Ok(())
}

fn setname(session: &mut Session, request: Request<'_>) -> CommandResult {
    validate_name("Client names", request.arg(2))?;
    session.info().set_name(request.arg(2));
    session.reply().ok();
    Ok(())
}

fn setinfo(session: &mut Session, request: Request<'_>) -> CommandResult {
    let (option, value) = (request.arg(2), request.arg(3));
    let option = option.to_ascii_lowercase();
    match option.as_slice() {
        b"lib-name" => {
            validate_name(&String::from_utf8_lossy(request.arg(2)), value)?;
            session.info().set_lib_name(value);
        }
        b"lib-ver" => {
            validate_name(&String::from_utf8_lossy(request.arg(2)), value)?;
            session.info().set_lib_version(value);
        }
        _ => return Err(CommandError::bytes([b"ERR Unrecognized option '", request.arg(2), b"'"].concat())),
    }
    session.reply().ok();
    Ok(())
}

fn parse_on_off(word: &[u8]) -> Result<bool, CommandError> {
    match word.to_ascii_lowercase().as_slice() {
        b"on" => Ok(true),
        b"off" => Ok(false),
        _ => Err(CommandError::SYNTAX),
    }
}

fn no_evict(session: &mut Session, request: Request<'_>) -> CommandResult {
    let on = parse_on_off(request.arg(2))?;
    session.info().set(ClientFlags::NO_EVICT, on);
    session.reply().ok();
    Ok(())
}

fn no_touch(session: &mut Session, request: Request<'_>) -> CommandResult {
    let on = parse_on_off(request.arg(2))?;
    session.info().set(ClientFlags::NO_TOUCH, on);
    session.reply().ok();
    Ok(())
}

fn order(session: &mut Session, request: Request<'_>) -> CommandResult {
    let is_by_slot = match (request.len(), request.arg(2).to_ascii_lowercase().as_slice()) {
        (2, _) => {
            let name = if session.info().orders_by_slot() { "slot" } else { "strict" };
            session.reply().bulk(name.as_bytes());
            return Ok(());
        }
        (3, b"slot") => true,
        (3, b"strict") if session.info().has(ClientFlags::SLOT_PORT) => {
            return Err(CommandError::fixed("ERR connections to slot-port always order by slot"));
        }
        (3, b"strict") => false,
        _ => return Err(CommandError::SYNTAX),
    };
    session.info().set(ClientFlags::SLOT_ORDER, is_by_slot);
    session.reply().ok();
    Ok(())
}

fn reply(session: &mut Session, request: Request<'_>) -> CommandResult {
    match request.arg(2).to_ascii_lowercase().as_slice() {
        b"on" => {
            session.set_reply_mode(ReplyMode::On);
            session.reply().ok();
        }
        b"off" => session.set_reply_mode(ReplyMode::Off),
        b"skip" => session.set_reply_mode(ReplyMode::SkipNext),
        _ => return Err(CommandError::SYNTAX),
    }
    Ok(())
}

fn unblock(session: &mut Session, request: Request<'_>) -> CommandResult {
    if request.len() > 4 {
        return Err(CommandError::subcommand(request));
    }
    let outcome = match request.arg(3).to_ascii_lowercase().as_slice() {
        b"" if request.len() == 3 => WaitOutcome::TimedOut,
        b"timeout" => WaitOutcome::TimedOut,
        b"error" => WaitOutcome::Response(Response::Failed(CommandError::fixed(
            "UNBLOCKED client unblocked via CLIENT UNBLOCK",
        ))),
        _ => return Err(CommandError::fixed("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")),
    };
    let id = integer(request.arg(2))?;
    let unblocked = u64::try_from(id)
        .is_ok_and(|id| session.shared().services.blocked_clients.unblock(id + session.id_offset(), outcome));
    session.reply().integer(i64::from(unblocked));
    Ok(())
}

fn info(session: &mut Session, _: Request<'_>) -> CommandResult {
    let mut line = session.info().list_line(session.monotonic_ms());
    line.push('\n');
    session.reply().verbatim("txt", line.as_bytes());
    Ok(())
}

/// Redis's client types. Only two of them occur here.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ClientType {
    Normal,
    Subscriber,
    Other,
}

impl ClientType {
    fn includes(self, client: &ClientInfo) -> bool {
        let is_subscriber = client.is_subscriber();
        match self {
            ClientType::Normal => !is_subscriber,
            ClientType::Subscriber => is_subscriber,
            ClientType::Other => false,
        }
    }
}

fn class(class: &[u8]) -> Result<ClientType, CommandError> {
    match class.to_ascii_lowercase().as_slice() {
        b"normal" => Ok(ClientType::Normal),
        b"pubsub" => Ok(ClientType::Subscriber),
        b"master" | b"slave" | b"replica" => Ok(ClientType::Other),
        _ => Err(CommandError::bytes([b"ERR Unknown client type '", class, b"'"].concat())),
    }
}

fn list(session: &mut Session, request: Request<'_>) -> CommandResult {
    let mut clients = match request.len() {
        2 => session.registry().all(),
        4 if request.arg(2).eq_ignore_ascii_case(b"type") => {
            let class = class(request.arg(3))?;
            let mut clients = session.registry().all();
            clients.retain(|client| class.includes(client));
            clients
        }
        4.. if request.arg(2).eq_ignore_ascii_case(b"id") => {
            let mut clients = Vec::new();
            for id in request.skip(3).iter() {
                let id = parse_i64(id).ok_or(CommandError::fixed("ERR Invalid client ID"))?;
                clients.extend(u64::try_from(id).ok().and_then(|id| session.registry().find(id)));
            }
            clients
        }
        _ => return Err(CommandError::SYNTAX),
    };
    if request.len() <= 4 {
        clients.sort_by_key(|client| client.id);
    }
    let now = session.monotonic_ms();
    let mut lines = String::new();
    for client in clients {
        lines.push_str(&client.list_line(now));
        lines.push('\n');
    }
    session.reply().verbatim("txt", lines.as_bytes());
    Ok(())
}

/// The filter of CLIENT KILL. A connection must match every condition given.
#[derive(Default)]
struct KillFilter<'a> {
    id: Option<u64>,
    addr: Option<&'a [u8]>,
    laddr: Option<&'a [u8]>,
    class: Option<ClientType>,
    user: Option<&'a [u8]>,
    age_ms_min: u64,
    skip_self: bool,
}

impl KillFilter<'_> {
    fn matches(&self, client: &ClientInfo, own_id: u64, now_ms: u64) -> bool {
        self.id.is_none_or(|id| id == client.id)
            && self.addr.is_none_or(|addr| addr == client.addr.as_bytes())
            && self.laddr.is_none_or(|laddr| laddr == client.laddr.as_bytes())
            && self.class.is_none_or(|class| class.includes(client))
            && self.user.is_none_or(|user| user == client.user())
            && client.age_ms(now_ms) >= self.age_ms_min
            && !(self.skip_self && client.id == own_id)
    }
}

fn kill<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let early = if session.early_kills.is_empty() { 0 } else { session.early_kills.remove(0) };
        let clients = matching_clients(session, &parse_kill_filter(session, request)?);
        if clients.iter().any(|client| client.id == session.info().id) {
            session.close_after_reply();
        }
        let count = early + clients.len() as i64;
        kill_others(session, clients).await;
        match (request.len(), count) {
            (3, 0) => return Err(CommandError::fixed("ERR No such client")),
            (3, _) => session.reply().ok(),
            (_, count) => session.reply().integer(count),
        }
        Ok(())
    })
}

/// Does the part of a queued CLIENT KILL that concerns other connections.
pub async fn kill_early(session: &mut Session, request: Request<'_>) {
    let filter = parse_kill_filter(session, request);
    let clients = filter.map(|filter| matching_clients(session, &filter)).unwrap_or_default();
    let count = kill_others(session, clients).await;
    session.early_kills.push(count as i64);
}

/// Waits until the connections have ended, so that their last writes precede the caller's next. Returns their number.
async fn kill_others(session: &Session, mut clients: Vec<Arc<ClientInfo>>) -> usize {
    clients.retain(|client| client.id != session.info().id);
    clients.iter().for_each(|client| session.registry().kill(client));
    let count = clients.len();
    let pauses = pauses_while(|| {
        clients.retain(|client| session.registry().is_registered(client.id));
        !clients.is_empty()
    });
    session.sleep_each(pauses).await;
    count
}

fn parse_kill_filter<'a>(session: &Session, request: Request<'a>) -> Result<KillFilter<'a>, CommandError> {
    if request.len() == 3 {
        return Ok(KillFilter { addr: Some(request.arg(2)), ..KillFilter::default() });
    }
    let mut filter = KillFilter { skip_self: true, ..KillFilter::default() };
    let mut words = request.skip(2).iter();
    while let Some(word) = words.next() {
        let value = words.next().ok_or(CommandError::SYNTAX)?;
        match word.to_ascii_lowercase().as_slice() {
            b"id" => match parse_i64(value) {
                Some(id @ 1..) => filter.id = Some(id as u64),
                _ => return Err(CommandError::fixed("ERR client-id should be greater than 0")),
            },
            b"maxage" => match parse_i64(value) {
                Some(seconds @ 1..) => filter.age_ms_min = seconds.cast_unsigned().saturating_mul(1000),
                Some(_) => return Err(CommandError::fixed("ERR maxage should be greater than 0")),
                None => return Err(CommandError::fixed("ERR maxage is not an integer or out of range")),
            },
            b"type" => filter.class = Some(class(value)?),
            b"addr" => filter.addr = Some(value),
            b"laddr" => filter.laddr = Some(value),
            b"user" if session.accounts().users().get(value).is_some() => filter.user = Some(value),
            b"user" => return Err(CommandError::bytes([b"ERR No such user '", value, b"'"].concat())),
            b"skipme" => match value.to_ascii_lowercase().as_slice() {
                b"yes" => filter.skip_self = true,
                b"no" => filter.skip_self = false,
                _ => return Err(CommandError::SYNTAX),
            },
            _ => return Err(CommandError::SYNTAX),
        }
    }
    Ok(filter)
}

fn matching_clients(session: &Session, filter: &KillFilter<'_>) -> Vec<Arc<ClientInfo>> {
    let (own_id, now_ms) = (session.info().id, session.monotonic_ms());
    let mut clients = session.registry().all();
    clients.retain(|client| !client.is_killed() && filter.matches(client, own_id, now_ms));
    clients
}
