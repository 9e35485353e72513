//! `CALLS`: hands a connection over to the protocol of Corering's own libraries
//! (docs/internals/remote-calls.md).
//!
//! Guards: each call needs the permissions of the command that does the same. The connection ends
//! when its user's permissions change, or its engine stops.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::sync::{Arc, Weak};

use corering_acl::{
    AclDenial, DenialContext, DenialReason, KeyPermission, KeyRequirement, Login, LoginRefresh, PermissionError,
    StandingRequest, User, WaitKind,
};
use corering_connect::groups::Group;
use corering_connect::protocol::{CLUSTER_ID, DATABASE_ID, RECOVERED, RUN_ID, START, VERSION};
use corering_connect::server::open_transactions::OpenTransactions;
use corering_connect::server::{self, Access, Host, HostKind, Need};
use corering_connect::status::corering_status::{
    CORERING_ERROR_CACHE_FULL, CORERING_ERROR_DENIED, CORERING_ERROR_NO_SPACE,
};
use corering_engine::replication::ReadLevel;
use corering_engine::runtime::{LocalFuture, TaskClass};
use corering_engine::{Client, Durability};
use corering_exec::errors::{CommandError, CommandResult};
use corering_groups::GroupId;
use corering_resp::{Request, parse_i64};

use super::spanning::library::group_of;
use super::spec::{Categories, Command, CommandGroup, Flags, Handler};
use crate::connection::handle::Connection;
use crate::connection::session::Session;
use crate::connection::shared::Shared;
use crate::connection::thread::ServerThread;

pub const COMMANDS: &[Command] = &[Command::new("calls", -3, CommandGroup::Connection, "0.2.0", Handler::Async(calls))
    .flags(Flags::NOSCRIPT.or(Flags::NO_MULTI).or(Flags::SKIP_SLOWLOG))
    .categories(Categories::CONNECTION)
    .usage("<version> (LEADER | ANY) [<group>]")
    .summary("Switches the connection to the binary protocol of Corering's C, C++, Python and Rust libraries.")
    .details("See [connect](connect.md). With `LEADER`, a follower replies `REDIRECT` and the leader's address. `group` is the first slot of a [data group](groups.md).")];

const NO_LEADER: CommandError = CommandError::fixed("CLUSTERDOWN the cluster has no leader");

/// The refusal of a request for a group of a grown cluster.
pub fn no_group_leader(group: GroupId) -> String {
    format!("CLUSTERDOWN group {group} has no leader that this node can reach")
}

fn calls<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        if request.arg(1) != VERSION.to_string().as_bytes() {
            return Err(CommandError::fixed("NOPROTO unsupported protocol version"));
        }
        let is = |word: &str| request.arg(2).eq_ignore_ascii_case(word.as_bytes());
        if !is("leader") && !is("any") || session.remote.is_some() {
            return Err(CommandError::SYNTAX);
        }
        let group = match request.len() {
            3 => GroupId::ROOT,
            4 => GroupId(parse_i64(request.arg(3)).and_then(|slot| slot.try_into().ok()).ok_or(CommandError::SYNTAX)?),
            _ => return Err(CommandError::SYNTAX),
        };
        let nodes = node_addresses(&session.thread().shared);
        let (greeting, shared) = greeting(session, &nodes, group, is("leader"))?;
        let leading = group_of(&shared);
        if leading.is_none() && shared.engine.client().slots().is_some() {
            return Err(NO_LEADER);
        }
        session.reply().simple(&greeting);
        session.send().await;
        let (thread, connection) = (Rc::clone(session.thread()), session.share_connection());
        connection.skips_requests.set(true);
        let host = Rc::new(Caller {
            user: Arc::clone(session.login().user()),
            login: RefCell::new(session.login().clone()),
            is_revoked: Cell::new(false),
            opened_ns: session.cluster().map_or(0, |cluster| cluster.root_reads().now_ns()),
            shared: Arc::clone(&shared),
            group,
            leading,
            nodes: RefCell::new(nodes),
            thread: Rc::clone(&thread),
            connection: Rc::clone(&connection),
        });
        // A change of its user ends the connection, and waits until that has cancelled its calls.
        let before = Arc::clone(&host.user);
        let check =
            move |user: &User, _: &_| user.has_same_permissions(&before).then_some(()).ok_or(PermissionError::Command);
        session.info().rights.begin_wait(session.accounts(), WaitKind::Other, Box::new(check));
        // In a task of its own, so that its time does not count as that of one command.
        let (finished, has_finished) = futures_channel::oneshot::channel::<()>();
        let serve = async move {
            let executor = &thread.executor;
            let close = || connection.stream.shutdown();
            server::serve(host, shared.engine.clone(), Rc::clone(executor), &shared.library_clients, &close).await;
            drop(finished);
        };
        session.thread().executor.spawn(TaskClass::Foreground, Box::pin(serve));
        let _ = has_finished.await;
        session.info().rights.end_wait();
        session.abandon();
        Ok(())
    })
}

/// The client addresses of a cluster's nodes, separated by spaces.
fn node_addresses(shared: &Shared) -> String {
    shared.cluster.as_ref().map(|cluster| cluster.client_addresses().join(" ")).unwrap_or_default()
}

/// `OK`, and the database's id, or a cluster's and its `nodes`. Also returns the engine that serves the connection.
fn greeting(
    session: &Session,
    nodes: &str,
    group: GroupId,
    needs_leader: bool,
) -> Result<(String, Arc<Shared>), CommandError> {
    let root = &session.thread().shared;
    let Some(cluster) = session.cluster() else {
        let gone = CommandError::fixed("ERR this server is not a cluster with several groups; connect again");
        let (database, run) = (root.engine.report().db_id, &session.identity().run_id[..16]);
        let origin = root.engine.client().epoch_origin();
        let (recovered, start) = (origin.recovered.0, origin.start.0);
        let line = format!("OK {DATABASE_ID}{database:x} {RUN_ID}{run} {RECOVERED}{recovered:x} {START}{start:x}");
        return group.is_root().then(|| (line, Arc::clone(root))).ok_or(gone);
    };
    if !session.outlives_engine {
        // Older releases must not be sent receipts.
        return Err(CommandError::fixed("TRYAGAIN not every node is known to run this release yet"));
    }
    let own = if group.is_root() {
        Some(Arc::clone(root))
    } else {
        root.led_groups.lock().get(&group).and_then(Weak::upgrade)
    };
    let groups = cluster.groups();
    let shared = match own.filter(|own| !own.is_follower() && !own.services.is_stopping()) {
        Some(own) => own,
        // The root group's leader has no placeholder engine, and so reads from no other group's replica.
        None if !needs_leader && root.is_follower() && groups.reads(group).is_some() => Arc::clone(root),
        None => {
            let report = cluster.report();
            let leader = groups
                .leader_of(group)
                .and_then(|(leader, _)| report.nodes.iter().find(|node| node.number == leader.0));
            let leader = leader.filter(|leader| leader.id != report.own_id).ok_or_else(|| match groups.is_grown() {
                true => CommandError::text(no_group_leader(group)),
                false => NO_LEADER,
            })?;
            return Err(CommandError::text(format!("REDIRECT {}", leader.address)));
        }
    };
    let own_database = || match root.is_follower() {
        true => Some(cluster.root_reads().reader()?.engine().report().db_id),
        false => Some(root.engine.report().db_id),
    };
    let database = cluster.catalog().current().first_database().or_else(own_database);
    let database = database.map(|id| format!(" {DATABASE_ID}{id:x}")).unwrap_or_default();
    let line = format!("OK {CLUSTER_ID}{:x}{database}", groups.cluster_id());
    Ok((format!("{line} {nodes}"), shared))
}

struct Caller {
    shared: Arc<Shared>,
    group: GroupId,
    leading: Option<Group>,
    /// The addresses that the client knows.
    nodes: RefCell<String>,
    thread: Rc<ServerThread>,
    connection: Rc<Connection>,
    /// The user at the start of the connection.
    user: Arc<User>,
    login: RefCell<Login>,
    is_revoked: Cell<bool>,
    opened_ns: u64,
}

impl Caller {
    #[cold]
    fn deny(&self, need: Need<'_>, refused: PermissionError) -> corering_connect::Error {
        let (reason, object, what) = match refused {
            PermissionError::Command => {
                (DenialReason::Command, need.command.as_bytes(), format!("run the '{}' command", need.command))
            }
            _ if need.access == Access::WritesSome => (DenialReason::Key, need.key, "write any key".to_owned()),
            _ if need.is_prefix => (DenialReason::Key, need.key, "access all keys of the range".to_owned()),
            _ => (DenialReason::Key, need.key, "access the key".to_owned()),
        };
        let (shared, user) = (&self.shared, self.user.name());
        let denial =
            AclDenial { reason, context: DenialContext::TopLevel, object: object.to_vec(), user: user.to_vec() };
        let client = self.connection.info.list_line(shared.services.monotonic_ms());
        let len_max = usize::try_from(shared.services.settings().acllog_max_len).unwrap_or(usize::MAX);
        shared.accounts.log().record(denial, client, self.thread.client.clock().wall_ms(), len_max);
        let message = format!("the user {} has no permission to {what}", user.escape_ascii());
        corering_connect::Error::new(CORERING_ERROR_DENIED, message)
    }
}

impl Host for Caller {
    fn kind(&self) -> HostKind {
        if self.shared.is_follower() { HostKind::Follower } else { HostKind::Server }
    }

    fn receive(&self, buffer: Vec<u8>) -> LocalFuture<'_, (io::Result<usize>, Vec<u8>)> {
        self.connection.info.set_active(self.thread.now_ms());
        Box::pin(self.connection.stream.recv(buffer))
    }

    fn send(&self, bytes: Vec<u8>) -> LocalFuture<'_, io::Result<Vec<u8>>> {
        Box::pin(self.connection.stream.send(bytes))
    }

    fn default_durability(&self) -> Durability {
        self.shared.services.settings().durability
    }

    fn request_bytes_max(&self) -> usize {
        self.shared.services.settings().request_limits(true).stored_request_len
    }

    fn reply_bytes_max(&self) -> usize {
        usize::try_from(self.shared.services.settings().reply_memory_max).unwrap_or(usize::MAX)
    }

    fn is_serving(&self) -> bool {
        let (shared, mut login) = (&self.shared, self.login.borrow_mut());
        if login.is_outdated(&shared.accounts)
            && (login.refresh(&shared.accounts) == LoginRefresh::Deleted
                || !login.user().has_same_permissions(&self.user))
        {
            self.is_revoked.set(true);
        }
        !self.is_revoked.get() && !self.connection.info.is_killed()
    }

    fn is_stopping(&self) -> bool {
        self.shared.services.is_stopping() || self.shared.registry.is_closing()
    }

    fn changed(&self) -> LocalFuture<'_, ()> {
        Box::pin(self.connection.info.mailbox.notified())
    }

    fn authorize(&self, need: Need<'_>) -> corering_connect::Result<()> {
        let login = self.login.borrow();
        let command = || login.catalog().find(need.command);
        debug_assert!(command().is_some(), "{} is not a command", need.command);
        if login.is_unrestricted() {
            return Ok(());
        }
        let permission = match need.access {
            Access::WritesSome if !self.user.may_write_some_key() => {
                return Err(self.deny(need, PermissionError::Key(1)));
            }
            Access::Keyless | Access::WritesSome => None,
            Access::Any => Some(KeyPermission::default()),
            Access::Reads => Some(KeyPermission::READ),
            Access::Writes => Some(KeyPermission::WRITE),
            Access::Both => Some(KeyPermission::BOTH),
        };
        let requirement = if need.is_prefix { KeyRequirement::prefix } else { KeyRequirement::key };
        let key = permission.map(|permission| requirement(1, need.key, permission));
        let first_arg = (need.command == "select").then_some(need.key);
        let check = |command| {
            self.user.check_permission(login.catalog(), &StandingRequest { command, first_arg, key, channel: None })
        };
        command().ok_or(PermissionError::Command).and_then(check).map_err(|refused| self.deny(need, refused))
    }

    fn replica(&self, level: ReadLevel) -> LocalFuture<'_, Option<Client>> {
        Box::pin(async move {
            let reads = self.shared.cluster.as_ref()?.groups().reads(self.group)?;
            let reader = reads.reader()?;
            reader.admit(level.freshness(reads.now_ns(), self.opened_ns)?).await.ok()?;
            Some(reader.client().clone())
        })
    }

    fn open_transactions(&self) -> Option<&Arc<OpenTransactions>> {
        Some(&self.shared.transactions)
    }

    fn group(&self) -> Option<Group> {
        self.leading.clone()
    }

    fn known_groups(&self) -> Vec<u16> {
        let Some(cluster) = &self.shared.cluster else { return Vec::new() };
        cluster.groups().slot_map().ranges().iter().map(|slots| slots.start()).collect()
    }

    fn failure_domain(&self) -> Option<u64> {
        Some(self.shared.failure_domain())
    }

    fn is_replicated(&self) -> bool {
        self.shared.cluster.is_some()
    }

    fn changed_nodes(&self) -> Option<String> {
        let nodes = node_addresses(&self.shared);
        (self.nodes.replace(nodes.clone()) != nodes).then_some(nodes)
    }

    fn on_call(&self) {
        self.shared.stats.shard(self.thread.shard).inspect(|stats| stats.commands.add(1));
    }

    fn on_error(&self, error: &corering_connect::Error) {
        self.shared.stats.shard(self.thread.shard).inspect(|stats| stats.errors.add(1));
        let name = error.status.name().to_bytes().to_ascii_uppercase();
        self.shared.stats.count_error(match error.status {
            CORERING_ERROR_NO_SPACE => b"MISCONF",
            CORERING_ERROR_CACHE_FULL => b"OOM",
            CORERING_ERROR_DENIED => b"NOPERM",
            _ => &name,
        });
    }

    fn on_engine_failure(&self, error: &corering_engine::Error) {
        self.shared.services.report_error(error);
    }
}
