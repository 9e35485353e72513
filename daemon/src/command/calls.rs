//! `CALLS`: hands a connection over to the protocol of Corering's own libraries
//! (docs/internals/remote-calls.md).
//!
//! Guards: each call needs the permissions of the command that does the same. The connection ends
//! when its user's permissions change, or its engine stops.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::sync::Arc;

use corering_acl::{
    AclDenial, DenialContext, DenialReason, KeyPermission, KeyRequirement, Login, LoginRefresh, PermissionError,
    StandingRequest, User,
};
use corering_connect::protocol::VERSION;
use corering_connect::server::{self, Access, Host, HostKind, Need};
use corering_connect::status::corering_status::CORERING_ERROR_DENIED;
use corering_engine::replication::ReadLevel;
use corering_engine::runtime::{LocalFuture, TaskClass};
use corering_engine::{Client, Durability};
use corering_exec::errors::{CommandError, CommandResult};
use corering_resp::Request;

use super::spec::{Categories, Command, CommandGroup, Flags, Handler};
use crate::connection::handle::Connection;
use crate::connection::session::Session;
use crate::connection::thread::ServerThread;

pub const COMMANDS: &[Command] = &[Command::new("calls", 3, CommandGroup::Connection, "0.2.0", Handler::Async(calls))
    .flags(Flags::NOSCRIPT.or(Flags::NO_MULTI).or(Flags::SKIP_SLOWLOG))
    .categories(Categories::CONNECTION)
    .usage("<version> (LEADER | ANY)")
    .summary("Switches the connection to the binary protocol of Corering's C, C++, Python and Rust libraries.")
    .details("See [connect](connect.md). With `LEADER`, a follower replies `REDIRECT` and the leader's address.")];

fn calls<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        if request.arg(1) != VERSION.to_string().as_bytes() {
            return Err(CommandError::fixed("NOPROTO unsupported protocol version"));
        }
        let is = |word: &str| request.arg(2).eq_ignore_ascii_case(word.as_bytes());
        if !is("leader") && !is("any") || session.remote.is_some() {
            return Err(CommandError::SYNTAX);
        }
        if session.cluster().is_some_and(|cluster| cluster.groups().is_grown()) {
            return Err(super::reach::UNSUPPORTED);
        }
        let greeting = greeting(session, is("leader"))?;
        session.reply().simple(&greeting);
        session.send().await;
        let (thread, connection) = (Rc::clone(session.thread()), session.share_connection());
        let host = Rc::new(Caller {
            user: Arc::clone(session.login().user()),
            login: RefCell::new(session.login().clone()),
            is_revoked: Cell::new(false),
            opened_ns: session.cluster().map_or(0, |cluster| cluster.reads().now_ns()),
            thread: Rc::clone(&thread),
            connection: Rc::clone(&connection),
        });
        // In a task of its own, so that its time does not count as that of one command.
        let (finished, has_finished) = futures_channel::oneshot::channel::<()>();
        let serve = async move {
            let ServerThread { shared, executor, .. } = &*thread;
            let close = || connection.stream.shutdown();
            server::serve(host, shared.engine.clone(), Rc::clone(executor), &shared.library_clients, &close).await;
            drop(finished);
        };
        session.thread().executor.spawn(TaskClass::Foreground, Box::pin(serve));
        let _ = has_finished.await;
        session.abandon();
        Ok(())
    })
}

/// `OK`, and the client addresses of all nodes.
fn greeting(session: &Session, needs_leader: bool) -> Result<String, CommandError> {
    let Some(report) = session.cluster().map(|cluster| cluster.report()) else { return Ok("OK".into()) };
    if !session.outlives_engine {
        // Older releases must not be sent receipts.
        return Err(CommandError::fixed("TRYAGAIN not every node is known to run this release yet"));
    }
    if needs_leader && session.shared().is_follower() {
        return Err(match report.leader().filter(|leader| leader.id != report.own_id) {
            Some(leader) => CommandError::text(format!("REDIRECT {}", leader.address)),
            None => CommandError::fixed("CLUSTERDOWN the cluster has no leader"),
        });
    }
    Ok(report.nodes.iter().fold("OK".into(), |line, node| format!("{line} {}", node.address)))
}

struct Caller {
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
            _ if need.is_prefix => (DenialReason::Key, need.key, "access all keys of the range".to_owned()),
            _ => (DenialReason::Key, need.key, "access the key".to_owned()),
        };
        let (shared, user) = (&self.thread.shared, self.user.name());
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
        if self.thread.shared.is_follower() { HostKind::Follower } else { HostKind::Server }
    }

    fn receive(&self, buffer: Vec<u8>) -> LocalFuture<'_, (io::Result<usize>, Vec<u8>)> {
        self.connection.info.set_active(self.thread.now_ms());
        Box::pin(self.connection.stream.recv(buffer))
    }

    fn send(&self, bytes: Vec<u8>) -> LocalFuture<'_, io::Result<Vec<u8>>> {
        Box::pin(self.connection.stream.send(bytes))
    }

    fn default_durability(&self) -> Durability {
        self.thread.shared.services.settings().durability
    }

    fn request_bytes_max(&self) -> usize {
        self.thread.shared.services.settings().request_limits(true).stored_request_len
    }

    fn is_serving(&self) -> bool {
        let (shared, mut login) = (&self.thread.shared, self.login.borrow_mut());
        if login.is_outdated(&shared.accounts)
            && (login.refresh(&shared.accounts) == LoginRefresh::Deleted
                || !login.user().has_same_permissions(&self.user))
        {
            self.is_revoked.set(true);
        }
        !self.is_revoked.get() && !self.connection.info.is_killed()
    }

    fn is_stopping(&self) -> bool {
        self.thread.shared.services.is_stopping()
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
            Access::Keyless => None,
            Access::Reads => Some(KeyPermission::READ),
            Access::Writes => Some(KeyPermission::WRITE),
            Access::Both => Some(KeyPermission::BOTH),
        };
        let requirement = if need.is_prefix { KeyRequirement::prefix } else { KeyRequirement::key };
        let key = permission.map(|permission| requirement(1, need.key, permission));
        let check = |command| {
            self.user
                .check_permission(login.catalog(), &StandingRequest { command, first_arg: None, key, channel: None })
        };
        command().ok_or(PermissionError::Command).and_then(check).map_err(|refused| self.deny(need, refused))
    }

    fn replica(&self, level: ReadLevel) -> LocalFuture<'_, Option<Client>> {
        Box::pin(async move {
            let reads = self.thread.shared.cluster.as_ref()?.reads();
            let reader = reads.reader().filter(|reader| reader.client().slots().is_none())?;
            reader.admit(level.freshness(reads.now_ns(), self.opened_ns)?).await.ok()?;
            Some(reader.client().clone())
        })
    }

    fn on_call(&self) {
        self.thread.shared.stats.shard(self.thread.shard).inspect(|stats| stats.commands.add(1));
    }

    fn on_engine_failure(&self, error: &corering_engine::Error) {
        self.thread.shared.services.report_error(error);
    }
}
