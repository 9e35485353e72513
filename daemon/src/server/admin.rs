//! Administrative commands in a process that serves no data: a follower, or a server that waits for
//! `corering cluster start`.
//!
//! Such a process serves its Unix socket and the TCP connections of `corering cluster` itself
//! (`admin_session.rs`). `CLUSTER` commands are forwarded to the leader's cluster port with the
//! client's credentials. Without a leader, `CLUSTER STATUS` returns this node's view.
//!
//! Guards: the leader checks credentials and permissions against its own users, as if the client
//! had connected to it. This node checks them against its users if it replies itself, or if the
//! leader requires less than it does.

use std::sync::Arc;
use std::time::{Duration, Instant};

use corering_acl::{DEFAULT_USER, User};
use corering_cluster::access::{Access, LiveAccess, Protection};
use corering_cluster::control::{Control, Event};
use corering_cluster::identity::{hex, unhex};
use corering_cluster::invitation::invite;
use corering_cluster::node::{Node, Upstream};
use corering_cluster::status::Cluster as _;
use corering_engine::raft::Group as _;
use corering_exec::errors::CommandError;
use corering_resp::{KeptRequest, Protocol, Reply, Request};
use futures_lite::future::block_on;
use serde_json::{Value, json};

use crate::command::admin::cluster::write_status;
use crate::command::admin::server::shutdown_saves;
use crate::command::dispatch::{Resolved, resolve};
use crate::command::rights;
use crate::command::table::{Entry, LastCommand};

/// The maximum time that `CLUSTER STATUS` waits for an election.
const STATUS_WAIT_MAX: Duration = Duration::from_secs(3);
const RETRY: Duration = Duration::from_millis(20);

pub const NO_LEADER: &str = "CLUSTERDOWN the cluster has no leader: a quorum of the voters is required";
pub const ALREADY_A_NODE: &str = "this server is already a cluster node";
const WRONG_PASSWORD: &str = "WRONGPASS invalid username-password pair or user is disabled.";
const WAITS_FOR_START: &str = "CLUSTERDOWN this server has cluster-secret-file and an empty directory: run \
    `corering cluster start` to create a cluster, or restart it with `join` to enter the existing one";

/// The client state that the leader needs to run a forwarded command.
#[derive(Clone, Default)]
pub struct Caller {
    /// The user name and the password of `AUTH`.
    pub login: Option<[Vec<u8>; 2]>,
    /// The name in the client's TLS certificate.
    pub certified: Option<Vec<u8>>,
    pub protocol: Protocol,
    pub is_unix: bool,
    /// This node's end of the connection.
    pub local_address: String,
}

impl Caller {
    fn user(&self, access: &Access) -> Result<Arc<User>, CommandError> {
        let users = &access.users;
        if let Some([name, password]) = &self.login {
            let user = users.get(name).filter(|user| user.admits(password));
            return user.cloned().ok_or(CommandError::fixed(WRONG_PASSWORD));
        }
        let certified = self.certified.as_ref().filter(|_| access.settings.users_by_certificate);
        let user = certified.and_then(|name| users.get(name)).filter(|user| user.is_on());
        let user = user.or_else(|| users.get(DEFAULT_USER).filter(|user| user.is_open()));
        user.cloned().ok_or(CommandError::fixed("NOAUTH Authentication required."))
    }

    fn authorize(&self, access: &Access, entry: &Entry, request: Request<'_>) -> Result<(), CommandError> {
        let user = self.user(access)?;
        if entry.full_name == "auth" || rights::judge(&user, access.users.catalog(), entry, request).is_ok() {
            return Ok(());
        }
        let (user, command) = (String::from_utf8_lossy(user.name()), &entry.full_name);
        Err(CommandError::text(format!("NOPERM User {user} has no permissions to run the '{command}' command")))
    }
}

fn entry_of(request: Request<'_>) -> Result<&'static Entry, CommandError> {
    match resolve(&LastCommand::default(), request)? {
        Resolved::Run(entry) => Ok(entry),
        Resolved::CloseAtOnce => Err(CommandError::fixed("ERR unknown command")),
    }
}

/// The bytes of a reply.
type Answer = Result<Vec<u8>, CommandError>;

fn written(protocol: Protocol, write: impl FnOnce(&mut Reply<'_>)) -> Answer {
    let mut bytes = Vec::new();
    write(&mut Reply::new(&mut bytes, protocol));
    Ok(bytes)
}

fn refused(why: impl AsRef<str>) -> CommandError {
    CommandError::text(format!("ERR {}", why.as_ref()))
}

pub fn unprotected_leader(leader: u16, shortfall: &str) -> String {
    format!("CLUSTERDOWN the leader, node {leader}, {shortfall}, unlike this node: give all nodes the same settings")
}

pub struct Admin {
    /// `None` while the server waits for `corering cluster start`.
    pub node: Option<Arc<Node>>,
    pub access: Arc<LiveAccess>,
    pub control: Control,
}

impl Admin {
    /// How long a client waits for a leader.
    pub fn leader_wait(&self) -> Duration {
        self.node.as_ref().map_or(Duration::ZERO, |node| (3 * node.failover).max(Duration::from_secs(2)))
    }

    /// Runs a command and blocks until it is done. `AUTH` uses the credentials in `caller`. An
    /// empty reply closes the connection.
    pub fn run(&self, caller: &Caller, words: &[Vec<u8>]) -> Answer {
        let (kept, access) = (KeptRequest::of(words), self.access.get());
        let (request, entry) = (kept.request(), entry_of(kept.request())?);
        let authorized = caller.authorize(&access, entry, request);
        match (entry.full_name.as_str(), &self.node) {
            ("auth", _) if authorized.is_ok() => written(caller.protocol, |reply| reply.ok()),
            ("auth" | "cluster|status" | "cluster|invite" | "cluster|lead" | "cluster|remove", Some(node)) => {
                self.run_at_leader(node, caller, entry, words, authorized)
            }
            (name, node) => {
                authorized?;
                self.run_here(node.as_deref(), caller, name, request)
            }
        }
    }

    fn run_here(&self, node: Option<&Node>, caller: &Caller, name: &str, request: Request<'_>) -> Answer {
        match (name, node) {
            ("ping", _) => written(caller.protocol, |reply| match request.get(1) {
                Some(text) => reply.bulk(text),
                None => reply.simple("PONG"),
            }),
            // Over TCP, `SHUTDOWN` goes through the leader, whose users may have changed since this
            // node read its own.
            ("shutdown", _) if caller.is_unix || node.is_none() => {
                self.control.send(Event::Stop { save: shutdown_saves(request)?, why: "SHUTDOWN command" });
                Ok(Vec::new())
            }
            ("cluster|start", Some(_)) => Err(refused(ALREADY_A_NODE)),
            ("cluster|start", None) => {
                let (sender, receiver) = futures_channel::oneshot::channel();
                self.control.send(Event::Found(sender, caller.local_address.clone()));
                let invitation = block_on(receiver).map_err(|_| refused("the server is shutting down"))?.map_err(refused)?;
                written(caller.protocol, |reply| reply.bulk(invitation.as_bytes()))
            }
            (_, None) => Err(CommandError::fixed(WAITS_FOR_START)),
            (_, Some(_)) => Err(CommandError::fixed(
                "CLUSTERDOWN this connection is to a follower and accepts only `corering cluster`, and SHUTDOWN on the Unix socket: \
                 connect to the TCP port",
            )),
        }
    }

    /// `authorized` is the result of the check against this node's users.
    fn run_at_leader(
        &self,
        node: &Node,
        caller: &Caller,
        entry: &Entry,
        words: &[Vec<u8>],
        authorized: Result<(), CommandError>,
    ) -> Answer {
        let (name, kept) = (entry.full_name.as_str(), KeptRequest::of(words));
        let is_read = matches!(name, "auth" | "cluster|status");
        let until = Instant::now() + if is_read { self.leader_wait().min(STATUS_WAIT_MAX) } else { self.leader_wait() };
        let failure = loop {
            let failure = match node.leader() {
                None => CommandError::fixed(NO_LEADER),
                Some(leader) if leader.about.key == node.book.secure.fingerprint => {
                    return authorized.and_then(|()| execute(node, caller.protocol, name, kept.request()));
                }
                // A legacy leader accepts no forwarded commands, and may require a password that
                // this node does not.
                Some(leader)
                    if leader.is_legacy
                        && name == "cluster|invite"
                        && (caller.is_unix || self.access.get().protection().requires_password) =>
                {
                    let text = invite(&leader.about.nodes, &leader.about.key, &node.book.first_secret);
                    return authorized.and_then(|()| written(caller.protocol, |reply| reply.bulk(text.as_bytes())));
                }
                Some(Upstream { is_legacy: true, about, .. }) => {
                    break refused(format!("the leader runs an older release: send this command to {}", about.clients));
                }
                Some(leader) => {
                    if leader.shortfall.is_some() {
                        authorized.clone()?;
                    }
                    match self.forward(node, &leader, caller, words) {
                        Ok(answer) => return answer,
                        Err(error) => CommandError::text(format!(
                            "CLUSTERDOWN the leader, node {} at {}, does not respond: {error}",
                            leader.number, leader.about.nodes
                        )),
                    }
                }
            };
            if Instant::now() > until {
                break failure;
            }
            std::thread::sleep(RETRY);
        };
        authorized?;
        if is_read { execute(node, caller.protocol, name, kept.request()) } else { Err(failure) }
    }

    fn forward(&self, node: &Node, leader: &Upstream, caller: &Caller, words: &[Vec<u8>]) -> std::io::Result<Answer> {
        let encoded = |words: &[Vec<u8>]| words.iter().map(|word| hex(word)).collect::<Value>();
        let request = json!({
            "want": "admin",
            "words": encoded(words),
            "login": caller.login.as_ref().map(|login| encoded(login)),
            "certified": caller.certified.as_deref().map(hex),
            "resp3": caller.protocol == Protocol::Resp3,
            "tcp": (!caller.is_unix).then(|| self.access.get().protection().to_json()),
        });
        let reply = node.book.ask(&leader.about, &request)?;
        let bytes = |name: &str| reply[name].as_str().and_then(unhex);
        Ok(bytes("reply").ok_or_else(|| CommandError::bytes(bytes("error").unwrap_or_default())))
    }
}

/// At the leader: runs a command that a follower has forwarded.
pub fn run_forwarded(node: &Node, request: &Value) -> Value {
    let status = node.group.status();
    if status.leader != Some(status.id) || node.client().is_none() {
        return json!({ "wait": "it is no longer the leader" });
    }
    let decoded =
        |words: &Value| words.as_array()?.iter().map(|word| unhex(word.as_str()?)).collect::<Option<Vec<_>>>();
    let caller = Caller {
        login: decoded(&request["login"]).and_then(|login| login.try_into().ok()),
        certified: request["certified"].as_str().and_then(unhex),
        protocol: if request["resp3"] == true { Protocol::Resp3 } else { Protocol::Resp2 },
        ..Caller::default()
    };
    let run = || {
        let access = node.book.access.get();
        if let Some(follower) = Protection::from_json(&request["tcp"]) {
            let required = access.protection();
            let exposed = (follower.is_public() && required.is_local_only()).then_some("is not in protected mode");
            if let Some(what) = follower.transport_shortfall(required).or(exposed) {
                return Err(refused(format!("this node {what}, unlike the leader: give all nodes the same settings")));
            }
        }
        let words = decoded(&request["words"]).filter(|words| !words.is_empty());
        let kept = KeptRequest::of(&words.ok_or_else(|| refused("the forwarded command is malformed"))?);
        let entry = entry_of(kept.request())?;
        caller.authorize(&access, entry, kept.request())?;
        execute(node, caller.protocol, &entry.full_name, kept.request())
    };
    match run() {
        Ok(reply) => json!({ "reply": hex(&reply) }),
        Err(error) => json!({ "error": hex(error.as_bytes()) }),
    }
}

fn execute(node: &Node, protocol: Protocol, name: &str, request: Request<'_>) -> Answer {
    let target = || String::from_utf8_lossy(request.arg(2));
    match name {
        "cluster|status" => return written(protocol, |reply| write_status(reply, &node.report())),
        "cluster|invite" => return written(protocol, |reply| reply.bulk(node.invite().as_bytes())),
        "cluster|lead" => node.lead(&target()).map_err(refused)?,
        "cluster|remove" => node.remove(&target()).map_err(refused)?,
        "auth" => {}
        _ => return Err(refused(format!("the leader does not accept '{name}' from another node"))),
    }
    written(protocol, |reply| reply.ok())
}
