//! Administrative commands in a process that serves no data: a follower during an upgrade, or a
//! server that waits for `corering cluster start`.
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
use corering_cluster::control::{ControlEvent, ControlSender};
use corering_cluster::identity::{hex, unhex};
use corering_cluster::invitation::invite;
use corering_cluster::node::{Node, Upstream};
use corering_cluster::status::Cluster as _;
use corering_exec::errors::CommandError;
use corering_resp::{OwnedRequest, Protocol, Reply, Request};
use futures_lite::future::block_on;
use serde_json::{Value, json};

use crate::command::admin::cluster::{parse_start, write_status};
use crate::command::admin::server::parse_shutdown_save;
use crate::command::dispatch::{Resolved, resolve};
use crate::command::permissions;
use crate::command::table::{CommandEntry, LastCommand};

/// The maximum time that `CLUSTER STATUS` waits for an election.
pub const STATUS_WAIT_MAX: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
const NO_LEADER: &str = "CLUSTERDOWN the cluster has no leader: a quorum of the voters is required";
pub const ALREADY_A_NODE: &str = "this server is already a cluster node";
const WRONG_PASSWORD: &str = "WRONGPASS invalid username-password pair or user is disabled.";
const WAITS_FOR_START: &str = "CLUSTERDOWN this server has cluster-secret-file and an empty directory, or a restored share: \
    run `corering cluster start` to create a cluster, or restart it with `join` to enter the existing one";

/// The error for a client that has waited in vain for a leader.
pub fn no_leader(node: &Node) -> String {
    node.describe_applying_leader().map_or_else(|| NO_LEADER.to_owned(), |cause| format!("CLUSTERDOWN {cause}"))
}

/// The client state that the leader needs to run a forwarded command.
#[derive(Clone, Default)]
pub struct Caller {
    /// The user name and the password of `AUTH`.
    pub login: Option<[Vec<u8>; 2]>,
    /// The name in the client's TLS certificate.
    pub certificate_name: Option<Vec<u8>>,
    pub protocol: Protocol,
    pub is_unix: bool,
    /// This node's end of the connection.
    pub local_address: String,
}

impl Caller {
    fn user(&self, access: &Access) -> Result<Arc<User>, CommandError> {
        let users = &access.users;
        if let Some([name, password]) = &self.login {
            let user = users.get(name).filter(|user| user.accepts_password(password));
            return user.cloned().ok_or(CommandError::fixed(WRONG_PASSWORD));
        }
        let certificate_name = self.certificate_name.as_ref().filter(|_| access.settings.users_by_certificate);
        let user = certificate_name.and_then(|name| users.get(name));
        let user = user.or_else(|| users.get(DEFAULT_USER).filter(|user| user.allows_anonymous()));
        user.filter(|user| user.accepts_certificate())
            .cloned()
            .ok_or(CommandError::fixed("NOAUTH Authentication required."))
    }

    fn authorize(&self, access: &Access, entry: &CommandEntry, request: Request<'_>) -> Result<(), CommandError> {
        let user = self.user(access)?;
        if entry.full_name == "auth" || permissions::authorize(&user, access.users.catalog(), entry, request).is_ok() {
            return Ok(());
        }
        let (user, command) = (String::from_utf8_lossy(user.name()), &entry.full_name);
        Err(CommandError::text(format!("NOPERM User {user} has no permissions to run the '{command}' command")))
    }
}

fn resolve_entry(request: Request<'_>) -> Result<&'static CommandEntry, CommandError> {
    match resolve(&LastCommand::default(), request)? {
        Resolved::Run(entry) => Ok(entry),
        Resolved::CloseConnection => Err(CommandError::fixed("ERR unknown command")),
    }
}

/// The bytes of a reply.
type ReplyResult = Result<Vec<u8>, CommandError>;

fn encode_reply(protocol: Protocol, write: impl FnOnce(&mut Reply<'_>)) -> ReplyResult {
    let mut bytes = Vec::new();
    write(&mut Reply::new(&mut bytes, protocol));
    Ok(bytes)
}

fn generic_error(reason: impl AsRef<str>) -> CommandError {
    CommandError::text(format!("ERR {}", reason.as_ref()))
}

pub fn unprotected_leader(leader: u16, shortfall: &str) -> String {
    format!("CLUSTERDOWN the leader, node {leader}, {shortfall}, unlike this node: give all nodes the same settings")
}

pub struct AdminService {
    /// `None` while the server waits for `corering cluster start`.
    pub node: Option<Arc<Node>>,
    pub access: Arc<LiveAccess>,
    pub control: ControlSender,
}

impl AdminService {
    /// How long a client waits for a leader.
    pub fn leader_wait(&self) -> Duration {
        self.node.as_ref().map_or(Duration::ZERO, |node| (3 * node.failover).max(Duration::from_secs(2)))
    }

    /// Runs a command and blocks until it is done. `AUTH` uses the credentials in `caller`. An
    /// empty reply closes the connection.
    pub fn run(&self, caller: &Caller, args: &[Vec<u8>]) -> ReplyResult {
        let (owned, access) = (OwnedRequest::from_args(args), self.access.get());
        let (request, entry) = (owned.request(), resolve_entry(owned.request())?);
        let authorized = caller.authorize(&access, entry, request);
        match (entry.full_name.as_str(), &self.node) {
            ("auth", _) if authorized.is_ok() => encode_reply(caller.protocol, |reply| reply.ok()),
            ("auth" | "cluster|status" | "cluster|invite" | "cluster|lead" | "cluster|remove", Some(node)) => {
                self.run_at_leader(node, caller, entry, args, authorized)
            }
            (name, node) => {
                authorized?;
                self.run_here(node.as_deref(), caller, name, request)
            }
        }
    }

    fn run_here(&self, node: Option<&Node>, caller: &Caller, name: &str, request: Request<'_>) -> ReplyResult {
        match (name, node) {
            ("ping", _) => encode_reply(caller.protocol, |reply| match request.get(1) {
                Some(text) => reply.bulk(text),
                None => reply.simple("PONG"),
            }),
            // Over TCP, `SHUTDOWN` goes through the leader, whose users may have changed since this
            // node read its own.
            ("shutdown", _) if caller.is_unix || node.is_none() => {
                self.control
                    .send(ControlEvent::Stop { save: parse_shutdown_save(request)?, reason: "SHUTDOWN command" });
                Ok(Vec::new())
            }
            ("cluster|start", Some(_)) => Err(generic_error(ALREADY_A_NODE)),
            ("cluster|start", None) => {
                let (sender, receiver) = futures_channel::oneshot::channel();
                self.control.send(ControlEvent::CreateCluster(
                    sender,
                    caller.local_address.clone(),
                    parse_start(request)?,
                ));
                let invitation = block_on(receiver)
                    .map_err(|_| generic_error("the server is shutting down"))?
                    .map_err(generic_error)?;
                encode_reply(caller.protocol, |reply| reply.bulk(invitation.as_bytes()))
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
        entry: &CommandEntry,
        args: &[Vec<u8>],
        authorized: Result<(), CommandError>,
    ) -> ReplyResult {
        let (name, owned) = (entry.full_name.as_str(), OwnedRequest::from_args(args));
        let is_read = matches!(name, "auth" | "cluster|status");
        let deadline =
            Instant::now() + if is_read { self.leader_wait().min(STATUS_WAIT_MAX) } else { self.leader_wait() };
        let failure = loop {
            let failure = match node.leader() {
                None => CommandError::text(no_leader(node)),
                Some(leader) if leader.info.key == node.peers.tls.fingerprint => {
                    return authorized.and_then(|()| execute(node, caller.protocol, name, owned.request()));
                }
                // A legacy leader accepts no forwarded commands, and may require a password that
                // this node does not.
                Some(leader)
                    if leader.is_legacy
                        && name == "cluster|invite"
                        && (caller.is_unix || self.access.get().protection().requires_password) =>
                {
                    let text = invite(&leader.info.cluster_address, &leader.info.key, &node.peers.first_secret);
                    return authorized
                        .and_then(|()| encode_reply(caller.protocol, |reply| reply.bulk(text.as_bytes())));
                }
                Some(Upstream { is_legacy: true, info, .. }) => {
                    break generic_error(format!(
                        "the leader runs an older release: send this command to {}",
                        info.client_address
                    ));
                }
                Some(leader) => {
                    if leader.shortfall.is_some() {
                        authorized.clone()?;
                    }
                    match self.forward(node, &leader, caller, args) {
                        Ok(result) => return result,
                        Err(error) => CommandError::text(format!(
                            "CLUSTERDOWN the leader, node {} at {}, does not respond: {error}",
                            leader.number, leader.info.cluster_address
                        )),
                    }
                }
            };
            if Instant::now() > deadline {
                break failure;
            }
            std::thread::sleep(RETRY_INTERVAL);
        };
        authorized?;
        if is_read { execute(node, caller.protocol, name, owned.request()) } else { Err(failure) }
    }

    fn forward(
        &self,
        node: &Node,
        leader: &Upstream,
        caller: &Caller,
        args: &[Vec<u8>],
    ) -> std::io::Result<ReplyResult> {
        let encoded = |args: &[Vec<u8>]| args.iter().map(|arg| hex(arg)).collect::<Value>();
        let request = json!({
            "want": "admin",
            "words": encoded(args),
            "login": caller.login.as_ref().map(|login| encoded(login)),
            "certified": caller.certificate_name.as_deref().map(hex),
            "resp3": caller.protocol == Protocol::Resp3,
            "tcp": (!caller.is_unix).then(|| self.access.get().protection().to_json()),
        });
        let reply = node.peers.call(&leader.info, &request)?;
        let bytes = |name: &str| reply[name].as_str().and_then(unhex);
        Ok(bytes("reply").ok_or_else(|| CommandError::bytes(bytes("error").unwrap_or_default())))
    }
}

/// At the leader: runs a command that a follower has forwarded.
pub fn run_forwarded(node: &Node, request: &Value) -> Value {
    if node.led_term().is_none() || node.client().is_none() {
        return json!({ "wait": "it is no longer the leader" });
    }
    let decoded = |args: &Value| args.as_array()?.iter().map(|arg| unhex(arg.as_str()?)).collect::<Option<Vec<_>>>();
    let caller = Caller {
        login: decoded(&request["login"]).and_then(|login| login.try_into().ok()),
        certificate_name: request["certified"].as_str().and_then(unhex),
        protocol: if request["resp3"] == true { Protocol::Resp3 } else { Protocol::Resp2 },
        ..Caller::default()
    };
    let run = || {
        let access = node.peers.access.get();
        if let Some(follower) = Protection::from_json(&request["tcp"]) {
            let required = access.protection();
            let exposed = (follower.is_public() && required.is_local_only()).then_some("is not in protected mode");
            if let Some(what) = follower.transport_shortfall(required).or(exposed) {
                return Err(generic_error(format!(
                    "this node {what}, unlike the leader: give all nodes the same settings"
                )));
            }
        }
        let args = decoded(&request["words"]).filter(|args| !args.is_empty());
        let owned = OwnedRequest::from_args(&args.ok_or_else(|| generic_error("the forwarded command is malformed"))?);
        let entry = resolve_entry(owned.request())?;
        caller.authorize(&access, entry, owned.request())?;
        execute(node, caller.protocol, &entry.full_name, owned.request())
    };
    match run() {
        Ok(reply) => json!({ "reply": hex(&reply) }),
        Err(error) => json!({ "error": hex(error.as_bytes()) }),
    }
}

fn execute(node: &Node, protocol: Protocol, name: &str, request: Request<'_>) -> ReplyResult {
    let target = || String::from_utf8_lossy(request.arg(2));
    match name {
        "cluster|status" => return encode_reply(protocol, |reply| write_status(reply, &node.report())),
        "cluster|invite" => return encode_reply(protocol, |reply| reply.bulk(node.invite().as_bytes())),
        "cluster|lead" => node.transfer_leadership(&target()).map_err(generic_error)?,
        "cluster|remove" => node.remove(&target()).map_err(generic_error)?,
        "auth" => {}
        _ => return Err(generic_error(format!("the leader does not accept '{name}' from another node"))),
    }
    encode_reply(protocol, |reply| reply.ok())
}
