//! An administrative connection to a process that serves no data. `admin.rs` runs its commands.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use corering_acl::DEFAULT_USER;
use corering_cluster::status::ADMIN_CLIENT;
use corering_exec::errors::CommandError;
use corering_resp::{Decoded, Decoder, Protocol, Reply};
use futures_channel::oneshot;

use super::admin::{AdminService, Caller};
use crate::connection::transport::Transport;

/// The maximum number of concurrent commands. Each runs on its own thread, because it may wait for
/// other nodes.
const RUNNING_MAX: usize = 64;
/// A command and its credentials must fit into one message to the leader.
const COMMAND_LEN_MAX: usize = 8 << 10;
/// The TLS record type for handshake messages.
pub const TLS_HANDSHAKE: u8 = 22;

/// Whether the first bytes of a connection come from `corering cluster`. It sends its name in
/// `HELLO`, and over TLS also as the application protocol (ALPN), which is not encrypted.
pub fn is_admin_client(first: &[u8]) -> bool {
    let contains = |part: &[u8]| memchr::memmem::find(first, part).is_some();
    let (name, len) = (ADMIN_CLIENT, ADMIN_CLIENT.len());
    match first {
        // The length of the protocol list, then that of its only entry.
        [TLS_HANDSHAKE, ..] => contains(&[&[0, len as u8 + 1, len as u8], name.as_bytes()].concat()),
        [b'*', _, rest @ ..] => {
            rest.starts_with(b"\r\n$5\r\nHELLO\r\n") && contains(format!("SETNAME\r\n${len}\r\n{name}\r\n").as_bytes())
        }
        _ => false,
    }
}

pub struct AdminSessions {
    pub admin: Arc<AdminService>,
    running: AtomicUsize,
}

impl AdminSessions {
    pub fn new(admin: AdminService) -> AdminSessions {
        AdminSessions { admin: Arc::new(admin), running: AtomicUsize::new(0) }
    }

    /// Serves a client until it disconnects or a command closes the connection.
    pub async fn serve(&self, transport: &Transport, mut caller: Caller, peer: &str) {
        // The tight limits for unauthenticated clients are enough for these commands.
        let (mut decoder, limits) = (Decoder::new(), self.admin.access.get().settings.request_limits(false));
        loop {
            let args: Vec<Vec<u8>> = match decoder.next(&limits) {
                Ok(Decoded::Request(request)) => request.iter().map(<[u8]>::to_vec).collect(),
                Ok(Decoded::Incomplete) => {
                    let (received, bytes) = transport.recv(Vec::new()).await;
                    if !matches!(received, Ok(1..)) {
                        break;
                    }
                    decoder.feed(&bytes);
                    caller.certificate_name = caller.certificate_name.take().or_else(|| transport.peer_name());
                    continue;
                }
                Ok(Decoded::Rejected(_)) | Err(_) => {
                    // The connection is closed whether or not this is delivered.
                    let _ = transport
                        .send_all(
                            b"-ERR this node is not serving data; the request is too long or malformed\r\n".to_vec(),
                        )
                        .await;
                    break;
                }
            };
            let reply = self.handle_command(&mut caller, args).await.unwrap_or_else(|error| {
                if error.code() == b"WRONGPASS" {
                    tracing::warn!(client.address = %peer, "a client gave a wrong password");
                }
                let mut bytes = Vec::new();
                Reply::new(&mut bytes, caller.protocol).error(error.as_bytes());
                bytes
            });
            // Close after `CLUSTERDOWN`: a client that reconnects is served as soon as this node is
            // the leader.
            let is_last = reply.is_empty() || reply.starts_with(b"-CLUSTERDOWN");
            if !reply.is_empty() && transport.send_all(reply).await.is_err() || is_last {
                break;
            }
        }
        transport.send_close_notify().await;
        transport.shutdown();
    }

    async fn handle_command(&self, caller: &mut Caller, args: Vec<Vec<u8>>) -> Result<Vec<u8>, CommandError> {
        if args.iter().map(Vec::len).sum::<usize>() > COMMAND_LEN_MAX {
            return Err(CommandError::fixed("ERR this node is not serving data; the request is too long"));
        }
        let is = |word: &[u8], name: &str| word.eq_ignore_ascii_case(name.as_bytes());
        match args.as_slice() {
            [name, password] if is(name, "auth") => self.log_in(caller, DEFAULT_USER, password).await,
            [name, user, password] if is(name, "auth") => self.log_in(caller, user, password).await,
            [name, arguments @ ..] if is(name, "hello") => {
                let protocol = match arguments.first().map(Vec::as_slice) {
                    None => caller.protocol,
                    Some(b"2") => Protocol::Resp2,
                    Some(b"3") => Protocol::Resp3,
                    Some(_) => return Err(CommandError::fixed("NOPROTO unsupported protocol version")),
                };
                let mut options = arguments.get(1..).unwrap_or_default();
                while !options.is_empty() {
                    options = match options {
                        [option, user, password, rest @ ..] if is(option, "auth") => {
                            self.log_in(caller, user, password).await?;
                            rest
                        }
                        [option, _, rest @ ..] if is(option, "setname") => rest,
                        _ => return Err(CommandError::SYNTAX),
                    };
                }
                caller.protocol = protocol;
                let mut bytes = Vec::new();
                let mut reply = Reply::new(&mut bytes, protocol);
                reply.map(1);
                reply.bulk(b"proto");
                reply.integer(protocol.number());
                Ok(bytes)
            }
            _ => self.run(caller.clone(), args).await,
        }
    }

    async fn log_in(&self, caller: &mut Caller, user: &[u8], password: &[u8]) -> Result<Vec<u8>, CommandError> {
        let candidate = Caller { login: Some([user.to_vec(), password.to_vec()]), ..caller.clone() };
        let reply = self.run(candidate.clone(), vec![b"auth".to_vec(), Vec::new()]).await?;
        *caller = candidate;
        Ok(reply)
    }

    async fn run(&self, caller: Caller, args: Vec<Vec<u8>>) -> Result<Vec<u8>, CommandError> {
        let (admin, (sender, receiver)) = (Arc::clone(&self.admin), oneshot::channel());
        let run = move || drop(sender.send(admin.run(&caller, &args)));
        if self.running.fetch_add(1, Ordering::Relaxed) < RUNNING_MAX {
            // If the thread cannot start, the sender is dropped and the client gets the error
            // below.
            let _ = std::thread::Builder::new().name("corering-admin".to_owned()).spawn(run);
        } else {
            drop(run);
        }
        let result = receiver.await;
        self.running.fetch_sub(1, Ordering::Relaxed);
        result.unwrap_or(Err(CommandError::fixed("TRYAGAIN too many administrative commands are running")))
    }
}
