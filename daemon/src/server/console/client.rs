//! The console's connection to its own server, for the time of one HTTP request.
//!
//! Guards: the server authenticates, authorizes and forwards the console's commands like any client's.
//! Permissions are also checked here first, so that an open page does not fill the ACL log.

use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use corering_acl::{DEFAULT_USER, KeyPermission, KeyRequirement, User};
use corering_cluster::identity::unhex;
use corering_remote::{Connection, Socket};
use corering_resp::{OwnedRequest, Value};
use hyper::StatusCode;

use super::{Console, HttpError};
use crate::command::{permissions, table};
use crate::server::threads::ConsoleConnection;

/// Time limit for all commands of a request. It outlasts the wait for a leader.
const TIMEOUT: Duration = Duration::from_secs(20);

pub struct Client<'a> {
    pub console: &'a Console,
    pub user: Arc<User>,
    connection: Connection,
}

impl<'a> Client<'a> {
    /// `authorization` is `Corering USER:PASSWORD` with both in hexadecimal, or `Corering anonymous`.
    /// Browsers would remember the scheme `Basic`, and repeat it in other sites' requests.
    pub fn connect(console: &'a Console, browser: SocketAddr, authorization: &str) -> Result<Client<'a>, HttpError> {
        let sign_in = || HttpError(StatusCode::UNAUTHORIZED, String::new());
        let (name, password) = match authorization.strip_prefix("Corering ").ok_or_else(sign_in)? {
            "anonymous" if console.access.get().users.default_user().allows_anonymous() => {
                (DEFAULT_USER.to_vec(), Vec::new())
            }
            login => login
                .split_once(':')
                .and_then(|(name, password)| unhex(name).zip(unhex(password)))
                .ok_or_else(sign_in)?,
        };
        let threads = console.server().and_then(|_| console.threads.lock().upgrade());
        let (own, socket) = UnixStream::pair().map_err(HttpError::unavailable)?;
        own.set_write_timeout(Some(TIMEOUT)).map_err(HttpError::unavailable)?;
        threads.ok_or_else(HttpError::not_serving)?.send_from_console(ConsoleConnection { socket, browser });
        let mut connection = Connection::new(Socket::Unix(own));
        connection.set_deadline(Instant::now() + TIMEOUT);
        exchange(&mut connection, &[b"HELLO", b"3", b"AUTH", &name, &password, b"SETNAME", b"corering-console"])?;
        let user = console.access.get().users.get(&name).cloned().ok_or_else(sign_in)?;
        Ok(Client { console, user, connection })
    }

    /// Fails unless the user may run this command.
    pub fn authorize(&self, args: &[&[u8]]) -> Result<(), HttpError> {
        let owned = OwnedRequest::from_args(&args.iter().map(|arg| arg.to_vec()).collect::<Vec<_>>());
        let entry = table::find_for_request(owned.request()).expect("the console's commands exist");
        permissions::authorize(&self.user, &permissions::catalog(), entry, owned.request()).map_err(|denied| {
            HttpError(StatusCode::FORBIDDEN, String::from_utf8_lossy(&denied.explain(self.user.name())).into_owned())
        })
    }

    pub fn may_read(&self, name: &[u8]) -> bool {
        self.user.may_access_keys(&KeyRequirement::key(0, name, KeyPermission { reads: true, writes: false }))
    }

    pub fn call(&mut self, args: &[&[u8]]) -> Result<Value, HttpError> {
        self.authorize(args)?;
        exchange(&mut self.connection, args)
    }

    /// Returns null if the user may not run the command.
    pub fn call_if_allowed(&mut self, args: &[&[u8]]) -> Result<Value, HttpError> {
        self.authorize(args).map_or(Ok(Value::Null), |()| exchange(&mut self.connection, args))
    }
}

fn exchange(connection: &mut Connection, args: &[&[u8]]) -> Result<Value, HttpError> {
    // A server that has closed the connection may have sent the reason.
    let _ = connection.send(args);
    let reply = connection.read_reply().map_err(HttpError::unavailable)?;
    let Value::Error(message) = &reply else { return Ok(reply) };
    let message = String::from_utf8_lossy(message).into_owned();
    Err(match message.split(' ').next() {
        Some("WRONGPASS" | "NOAUTH") => {
            HttpError(StatusCode::UNAUTHORIZED, "The user or password is wrong, or the user is disabled.".into())
        }
        Some("NOPERM") => HttpError(StatusCode::FORBIDDEN, message),
        Some("ERR") => HttpError(StatusCode::INTERNAL_SERVER_ERROR, message),
        _ => HttpError::unavailable(message),
    })
}
