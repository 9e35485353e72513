//! Finds the leader, or the owner of a shared directory, and opens a link to it.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant};

use rustls::{ClientConfig, ClientConnection};
use socket2::{Domain, SockAddr, Socket, Type};

use super::channel::Channel;
use super::identity::Identity;
use super::keyspaces::OpenKeyspaces;
use super::link::{Link, Liveness};
use super::options::{ConnectOptions, with_port};
use super::resolve::resolve;
use super::{lock, random};
use crate::engine::runtime::host::InUse;
use crate::engine::wire::Wire;
use crate::engine::{Messages, Options};
use crate::protocol::{Hello, NAMES_IDENTITY, ReplyFrame, VERSION, Welcome, write_frame};
use crate::shared::{Directory, Owner};
use crate::status::corering_status::*;
use crate::transient_sessions::SessionList;
use crate::{Error, Result};

/// How long one address may take before the next is tried.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
const CLUSTER_SILENCE_MAX: Duration = Duration::from_secs(3);
/// Without another server to turn to, giving up early would only end transactions.
const SERVER_SILENCE_MAX: Duration = Duration::from_secs(15);
const ADDRESSES_MAX: usize = 256;

#[derive(Clone)]
pub enum Target {
    Servers {
        addresses: Vec<String>,
        tls: Option<Arc<ClientConfig>>,
        accepts_follower: bool,
        /// The first slot of a data group. `None`: the root group, or the only one.
        group: Option<u16>,
    },
    /// Without options, this process never becomes the owner.
    Directory {
        path: PathBuf,
        options: Option<Options>,
        /// The name of `keep_log`. It is resolved at the open, because its disk may hang later.
        archive: Vec<u8>,
    },
}

pub struct Dialer {
    pub target: Target,
    pub options: ConnectOptions,
    pub keyspaces: OpenKeyspaces,
    pub identity: Arc<Identity>,
    pub losses: Arc<super::unsynced::Losses>,
    pub messages: Messages,
    pub owner: OnceLock<Owner>,
    pub transient_sessions: Mutex<SessionList>,
    /// The cluster's nodes at the first connection. A forked child can read this without a lock.
    pub first_nodes: OnceLock<Vec<String>>,
    /// The cluster's nodes, as they were reported to any dialer of the handle.
    nodes: Arc<Mutex<Vec<String>>>,
    /// The channels of all dialers of the handle.
    pub channels: Arc<Mutex<Vec<Weak<Channel>>>>,
    client: u128,
    state: Mutex<DialState>,
}

#[derive(Default)]
struct DialState {
    generation: u64,
    /// The address that was tried last.
    last: String,
    /// An address has led to another database.
    has_met_stranger: bool,
    /// Keeps a shared directory from being destroyed while it has no owner.
    in_use: Option<InUse>,
}

pub struct Dialed {
    pub link: Link,
    pub welcome: Welcome,
    pub wall_ms: u64,
}

/// Whether another attempt to connect may succeed.
pub fn is_transient(error: &Error) -> bool {
    matches!(error.status, CORERING_ERROR_DISCONNECTED | CORERING_ERROR_BUSY | CORERING_ERROR_LOCKED)
}

fn connect_unix(path: &Path) -> Result<Socket> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    // Bounds the wait for a full backlog.
    socket.set_write_timeout(Some(Duration::from_millis(100)))?;
    socket.connect(&SockAddr::unix(path)?)?;
    Ok(socket)
}

fn connect_tcp(address: SocketAddr, timeout: Duration) -> Result<Socket> {
    let connect = |socket: Socket| {
        socket.connect_timeout(&address.into(), timeout).and_then(|()| socket.set_tcp_nodelay(true)).map(|()| socket)
    };
    let connected = Socket::new(Domain::for_address(address), Type::STREAM, None).and_then(connect);
    connected.map_err(|error| Error { status: CORERING_ERROR_DISCONNECTED, ..error.into() })
}

/// An address that hangs must leave time for the others.
fn attempt_timeout(deadline: Instant, is_last: bool) -> Duration {
    let share = deadline.saturating_duration_since(Instant::now()) / if is_last { 1 } else { 2 };
    share.clamp(Duration::from_millis(1), ATTEMPT_TIMEOUT)
}

fn addresses_in(words: &str) -> Vec<String> {
    words.split(' ').filter_map(with_port).take(ADDRESSES_MAX).collect()
}

fn liveness_among(nodes: &[String]) -> Liveness {
    Liveness::Answers(if nodes.len() > 1 { CLUSTER_SILENCE_MAX } else { SERVER_SILENCE_MAX })
}

/// Sends a RESP command whose reply is one line.
fn command(link: &mut Link, words: &[&[u8]], deadline: Instant) -> Result<String> {
    link.output.extend(format!("*{}\r\n", words.len()).bytes());
    for word in words {
        link.output.extend([format!("${}\r\n", word.len()).as_bytes(), word, b"\r\n"].concat());
    }
    link.exchange(deadline, |input| {
        let line = input.iter().position(|byte| *byte == b'\n').and_then(|end| input.split_off(..=end));
        Ok(line.map(|line| String::from_utf8_lossy(line).trim_end().to_owned()))
    })
}

fn refusal(line: &str) -> Error {
    let Some(text) = line.strip_prefix('-') else { return Error::malformed() };
    let is = |prefixes: &[&str]| prefixes.iter().any(|prefix| text.starts_with(prefix));
    if is(&["CLUSTERDOWN", "TRYAGAIN", "LOADING", "BUSY", "ERR max number"]) {
        Error::new(CORERING_ERROR_BUSY, text)
    } else if is(&["ERR unknown command", "NOPROTO"]) {
        Error::new(CORERING_ERROR_INCOMPATIBLE, "the server does not speak this library's protocol; upgrade it")
    } else {
        Error::new(CORERING_ERROR_DENIED, text.replace("rediss:// or --tls", "corerings://"))
    }
}

impl Dialer {
    pub fn new(target: Target, options: ConnectOptions, keyspaces: OpenKeyspaces, identity: Arc<Identity>) -> Dialer {
        let (messages, owner, transient_sessions, first_nodes, nodes, channels, state) = Default::default();
        Dialer {
            target,
            options,
            keyspaces,
            identity,
            losses: Arc::default(),
            messages,
            owner,
            transient_sessions,
            first_nodes,
            nodes,
            channels,
            client: u128::from(random()) << 64 | u128::from(random()),
            state,
        }
    }

    /// Returns a dialer for another connection of the same handle. What either learns of the nodes serves both.
    pub fn sibling(&self, target: Target) -> Dialer {
        let new = Dialer::new(target, self.options.clone(), self.keyspaces.clone(), Arc::clone(&self.identity));
        Dialer {
            nodes: Arc::clone(&self.nodes),
            channels: Arc::clone(&self.channels),
            losses: Arc::clone(&self.losses),
            ..new
        }
    }

    /// Returns a dialer for a data group of the same cluster.
    pub fn for_group(&self, first_slot: u16) -> Dialer {
        let mut target = self.target.clone();
        if let Target::Servers { group, .. } = &mut target {
            *group = Some(first_slot);
        }
        self.sibling(target)
    }

    pub fn is_read_only(&self) -> bool {
        matches!(&self.target, Target::Directory { options: Some(options), .. } if options.read_only)
    }

    /// Tries each address once. `BUSY` means that a server is running, but is slow or does not lead.
    pub fn dial(&self, deadline: Instant) -> Result<Dialed> {
        let state = &mut *lock(&self.state);
        let addresses = match &self.target {
            Target::Directory { path, options, .. } => return self.dial_owner(state, path, options.as_ref(), deadline),
            Target::Servers { addresses, .. } => addresses,
        };
        let nodes = lock(&self.nodes).clone();
        let known = if nodes.is_empty() { self.first_nodes.get().unwrap_or(addresses) } else { &nodes };
        let mut left: VecDeque<String> =
            addresses.iter().chain(known.iter().filter(|node| !addresses.contains(node))).cloned().collect();
        // The address that has just failed comes last.
        left.rotate_left(left.iter().position(|address| *address == state.last).map_or(0, |at| at + 1));
        let (mut tried, mut failure) = (Vec::new(), Error::disconnected("no server answered in time"));
        let mut strangers = 0;
        while let Some(address) = left.pop_front().filter(|_| Instant::now() < deadline && tried.len() < ADDRESSES_MAX)
        {
            if tried.contains(&address) {
                continue;
            }
            state.last.clone_from(&address);
            let mut error = match self.dial_name(state, &address, deadline, &mut left) {
                Ok(dialed) => return Ok(dialed),
                Err(error) => Error { message: format!("{address}: {error}"), ..error },
            };
            if error.status == CORERING_ERROR_WRONG_STATE {
                (strangers, state.has_met_stranger) = (strangers + 1, true);
                // As long as another address may lead to the database, this one is merely not reachable.
                if strangers <= tried.len() || left.iter().any(|other| *other != address && !tried.contains(other)) {
                    error.status = CORERING_ERROR_DISCONNECTED;
                }
            }
            if failure.status == CORERING_ERROR_DISCONNECTED || error.status == CORERING_ERROR_BUSY {
                // A follower's answer must not hide why its leader was not reached.
                if !tried.is_empty() && (strangers > 0 || error.status == CORERING_ERROR_BUSY) {
                    error.message += &format!("; {failure}");
                }
                failure = error;
            } else {
                failure.message += &format!("; {error}");
            }
            tried.push(address);
        }
        Err(failure)
    }

    /// Gives up a shared directory.
    pub fn close(&self) -> Result<()> {
        lock(&self.transient_sessions).close();
        let closed = self.owner.get().map_or(Ok(()), Owner::close);
        lock(&self.state).in_use = None;
        closed
    }

    /// Tries each address that a name has.
    fn dial_name(
        &self,
        state: &mut DialState,
        address: &str,
        deadline: Instant,
        left: &mut VecDeque<String>,
    ) -> Result<Dialed> {
        let Target::Servers { tls, .. } = &self.target else { unreachable!("the caller has checked") };
        let liveness = || Liveness::Answers(SERVER_SILENCE_MAX);
        if address.starts_with('/') {
            let until = Instant::now() + attempt_timeout(deadline, left.is_empty());
            return self.dial_server(
                state,
                Link::new(connect_unix(Path::new(address))?, None, liveness())?,
                until,
                left,
            );
        }
        let time_left = deadline.saturating_duration_since(Instant::now());
        let resolved = resolve(address, time_left / if left.is_empty() { 1 } else { 2 })?;
        let mut last = Error::disconnected("the host has no address");
        for (at, resolved_address) in resolved.iter().enumerate() {
            let timeout = attempt_timeout(deadline, left.is_empty() && at + 1 == resolved.len());
            let start = |config: &Arc<ClientConfig>| {
                ClientConnection::new(Arc::clone(config), crate::tls::server_name(address)?)
                    .map_err(|error| error.to_string())
            };
            let tls = tls.as_ref().map(start).transpose().map_err(Error::invalid)?;
            let link = connect_tcp(*resolved_address, timeout).and_then(|socket| Link::new(socket, tls, liveness()));
            match link.and_then(|link| self.dial_server(state, link, deadline.min(Instant::now() + timeout), left)) {
                Ok(dialed) => return Ok(dialed),
                Err(error) if last.status == CORERING_ERROR_DISCONNECTED || error.status == CORERING_ERROR_BUSY => {
                    last = error;
                }
                Err(_) => {}
            }
        }
        Err(last)
    }

    fn dial_server(
        &self,
        state: &mut DialState,
        mut link: Link,
        deadline: Instant,
        left: &mut VecDeque<String>,
    ) -> Result<Dialed> {
        let Target::Servers { addresses, accepts_follower, group, .. } = &self.target else {
            unreachable!("the caller has checked")
        };
        let ConnectOptions { user, password, .. } = &self.options;
        if user.is_some() || password.is_some() {
            let words = [b"AUTH", user.as_deref().unwrap_or(b"default"), password.as_deref().unwrap_or_default()];
            let line = command(&mut link, &words, deadline)?;
            if line != "+OK" {
                return Err(refusal(&line));
            }
        }
        let was_single = self.identity.required_database(addresses).is_some();
        let role: &[u8] = if *accepts_follower && !was_single { b"ANY" } else { b"LEADER" };
        let (version, group) = (VERSION.to_string(), group.map(|group| group.to_string()));
        let words = [b"CALLS", version.as_bytes(), role].into_iter().chain(group.as_ref().map(String::as_bytes));
        let line = command(&mut link, &Vec::from_iter(words), deadline)?;
        // A refusal does not say whose it is. Every node greets a client that accepts a follower.
        let must_learn_cluster = line.starts_with("-REDIRECT ") && !self.identity.knows_cluster();
        if must_learn_cluster
            || (state.has_met_stranger || was_single) && line.starts_with('-')
            || ["-CLUSTERDOWN", "-ERR this server is not a cluster"].iter().any(|start| line.starts_with(start))
        {
            let greeting = command(&mut link, &[b"CALLS", version.as_bytes(), b"ANY"], deadline)?;
            match greeting.strip_prefix("+OK") {
                Some(nodes) => self.identity.check_server(addresses, nodes)?,
                // The leader's address may lead to another server, which the handle would then belong to.
                None if must_learn_cluster => return Err(Error::new(CORERING_ERROR_BUSY, &greeting)),
                None => {}
            }
        }
        if let Some(leader) = line.strip_prefix("-REDIRECT ") {
            left.push_front(with_port(leader).ok_or_else(Error::malformed)?);
            return Err(Error::new(CORERING_ERROR_BUSY, format!("the leader is {leader}")));
        }
        let nodes = line.strip_prefix("+OK").ok_or_else(|| refusal(&line))?;
        self.identity.check_server(addresses, nodes)?;
        let nodes = addresses_in(nodes);
        link.liveness = liveness_among(&nodes);
        self.first_nodes.get_or_init(|| nodes.clone());
        *lock(&self.nodes) = nodes;
        self.greet(state, link, deadline)
    }

    /// Takes a server's notice of new addresses, and returns the liveness of the link to it. The other
    /// addresses are kept, because the notice may have lain unread on an idle link.
    pub fn add_nodes(&self, notice: &str) -> Liveness {
        let (named, known) = (addresses_in(notice), &mut *lock(&self.nodes));
        known.retain(|node| !named.contains(node));
        known.splice(..0, named.iter().cloned());
        known.truncate(ADDRESSES_MAX);
        liveness_among(&named)
    }

    /// The nodes that another dialer should start with. Waits for no lock, which a fork may have left held.
    pub fn known_nodes(&self) -> Vec<String> {
        let latest = self.nodes.try_lock().ok().map(|nodes| nodes.clone()).filter(|nodes| !nodes.is_empty());
        latest.or_else(|| self.first_nodes.get().cloned()).unwrap_or_default()
    }

    fn dial_owner(
        &self,
        state: &mut DialState,
        path: &Path,
        options: Option<&Options>,
        deadline: Instant,
    ) -> Result<Dialed> {
        let known = self.identity.directory();
        let (path, check) =
            (known.unwrap_or(path), |path| options.map_or(Ok(()), |it| self.identity.check_directory(path, it)));
        known.map_or(Ok(()), check)?;
        let mut connect = || {
            let dir = Directory::open(path)?;
            state.in_use = state.in_use.take().or_else(|| InUse::mark(path).ok());
            if dir.is_free() {
                return Err(Error::disconnected(format_args!("no process serves {}", path.display())));
            }
            let (identity, socket) = (dir.socket_identity(), connect_unix(&dir.socket_path())?);
            let deadline = deadline.max(Instant::now() + ATTEMPT_TIMEOUT);
            match self.greet(state, Link::new(socket, None, Liveness::Owns(dir, identity))?, deadline) {
                Err(_) if Instant::now() >= deadline => {
                    let message =
                        format!("the owner of {} does not answer; its process id is in the file LOCK", path.display());
                    Err(Error::new(CORERING_ERROR_LOCKED, message))
                }
                // The owner is closing, or the directory's rights have changed.
                Err(error) if error.status == CORERING_ERROR_DISCONNECTED => {
                    Err(Error { status: CORERING_ERROR_LOCKED, ..error })
                }
                greeted => greeted,
            }
        };
        match (connect(), options) {
            (Err(error), Some(options))
                if error.status == CORERING_ERROR_DISCONNECTED && self.owner.get().is_none() =>
            {
                // A directory that was removed meanwhile must not come back empty.
                let is_takeover = self.first_nodes.get().is_some();
                let create_if_missing = options.create_if_missing && !is_takeover;
                let options = Options { create_if_missing, read_only: false, ..options.clone() };
                let owner = match Owner::start(path, options, &self.messages) {
                    // A process of another user may yet take over.
                    Err(error) if is_takeover && error.errno == libc::EACCES => return Err(Error::disconnected(error)),
                    started => started?,
                };
                self.owner.get_or_init(|| owner);
                connect()
            }
            (result, _) => result,
        }
        // At the first connection, only an owner shows that the database is complete.
        .and_then(|dialed| if known.is_some() { Ok(dialed) } else { check(path).map(|()| dialed) })
        .inspect(|_| _ = self.first_nodes.get_or_init(Vec::new))
    }

    /// Warns if this process has asked for another log archive than the directory's owner keeps.
    pub fn check_archive(&self, kept: &[u8]) {
        if let Target::Directory { options: Some(Options { keep_log: Some(wanted), .. }), archive, .. } = &self.target
            && archive != kept
        {
            let (wanted, kept) = (wanted.display(), if kept.is_empty() { "no" } else { "another" });
            self.messages
                .warn(&format!("{wanted} receives no commits, because the directory's owner has {kept} keep_log"));
        }
    }

    pub fn warn_of_unverified_reads(&self) {
        if let Target::Directory { options: Some(Options { verify_reads: true, .. }), .. } = &self.target {
            self.messages.warn("verify_reads has no effect, because the directory's owner has turned it off");
        }
    }

    fn greet(&self, state: &mut DialState, mut link: Link, deadline: Instant) -> Result<Dialed> {
        state.generation += 1;
        let hello = Hello {
            version: VERSION,
            client: self.client,
            generation: state.generation,
            durability: self.options.durability,
            keyspaces: self.keyspaces.list(),
        };
        let skips_damage =
            matches!(&self.target, Target::Directory { options: Some(it), .. } if it.skip_damaged_blocks);
        write_frame(&mut link.output, |out| {
            hello.encode(out);
            out.extend(skips_damage.then_some(crate::protocol::SKIPS_DAMAGE));
        });
        let (welcome, wall_ms, id) = link.exchange(deadline, |input| {
            let Some(reply) = ReplyFrame::take(input)? else { return Ok(None) };
            let welcome = Welcome::from_wire(reply.result?).ok_or_else(Error::malformed)?;
            if let (NAMES_IDENTITY, Target::Directory { path, options, .. }) = (reply.id, &self.target) {
                let Some(notice) = ReplyFrame::take(input)? else { return Ok(None) };
                self.identity.check_owner(path, options.as_ref(), notice.result?)?;
            }
            Ok(Some((welcome, reply.wall_ms, reply.id)))
        })?;
        link.resolves_ttls = id >= crate::protocol::RESOLVES_TTLS;
        Ok(Dialed { link, welcome, wall_ms })
    }
}
