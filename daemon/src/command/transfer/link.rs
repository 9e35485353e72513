//! A blocking connection to the source of `REPLICAOF`.
//!
//! Guards: a read ends soon after a request to stop, and when the source has been silent too long.

use std::io::{self, ErrorKind, Read};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use corering_cluster::node_info::format_address;
use corering_rdb::{Input, ReadError};
use corering_remote::{Socket, TlsOptions};
use corering_resp::{Protocol, Reply};

use crate::connection::shared::Shared;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Redis's default `repl-timeout`. An idle source sends a ping every 10 seconds.
const SILENCE_MAX: Duration = Duration::from_secs(60);
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

pub struct Stream<'a> {
    socket: Socket,
    shared: &'a Shared,
    received_at: Instant,
    /// A read fails with `WouldBlock` after [`POLL_INTERVAL`].
    is_polling: bool,
    /// While a snapshot arrives: when the last heartbeat was sent.
    pub loading_heartbeat: Option<Instant>,
}

impl Read for Stream<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let replica = &self.shared.replica;
        while !replica.must_stop.load(Ordering::Acquire) {
            if self.loading_heartbeat.is_some_and(|sent| sent.elapsed() >= HEARTBEAT_INTERVAL) {
                self.loading_heartbeat = Some(Instant::now());
                self.socket.write_all(b"\n")?;
            }
            match self.socket.read(buffer) {
                Ok(0) => return Err(io::Error::other("the source closed the connection")),
                Ok(count) => {
                    self.received_at = Instant::now();
                    if self.loading_heartbeat.is_some() {
                        replica.update(|status| status.snapshot_bytes += count as u64);
                    }
                    return Ok(count);
                }
                Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
                Err(_) if self.received_at.elapsed() > SILENCE_MAX => return Err(ErrorKind::TimedOut.into()),
                Err(error) if self.is_polling => return Err(error),
                Err(_) => {}
            }
        }
        Err(io::Error::other("replication was stopped"))
    }
}

/// An error after which the next connection may succeed.
pub fn link_error(error: impl ToString) -> ReadError {
    ReadError::Io { offset: 0, error: io::Error::other(error.to_string()) }
}

pub struct Link<'a> {
    pub input: Input<Stream<'a>>,
}

impl<'a> Link<'a> {
    /// Connects and signs in, with the current settings.
    pub fn open(shared: &'a Shared, host: &str, port: u16) -> Result<Link<'a>, ReadError> {
        let settings = shared.services.settings().source.clone();
        let connect = || {
            let mut socket = Socket::connect_within(host, port, CONNECT_TIMEOUT)?;
            if settings.uses_tls {
                let identity = settings.cert_file.as_deref().zip(settings.key_file.as_deref());
                let options = TlsOptions { cacert: settings.ca_file.as_deref(), identity, alpn: None };
                socket.set_read_timeout(CONNECT_TIMEOUT)?;
                socket = socket.with_tls(&options, &format_address(host, port))?;
            }
            socket.set_read_timeout(POLL_INTERVAL).map(|()| socket)
        };
        // The errors name the flags of the command line tools.
        let socket = connect().map_err(|error| {
            let text = error.to_string().replace("--cacert", "tls-replication-ca-file");
            link_error(text.replace("--cert", "tls-client-cert-file").replace("--key", "tls-client-key-file"))
        })?;
        let stream = Stream { socket, shared, received_at: Instant::now(), is_polling: false, loading_heartbeat: None };
        let mut link = Link { input: Input::new(stream) };
        let reply = match (settings.user.as_str(), settings.password.as_str()) {
            ("", "") => return Ok(link),
            ("", password) => link.call(&["AUTH", password])?,
            (user, password) => link.call(&["AUTH", user, password])?,
        };
        // Only the error code is shown, because the rest may repeat the password.
        match reply.split(' ').next().unwrap_or_default() {
            "+OK" => Ok(link),
            code => Err(link_error(format!("the source rejected masteruser and masterauth with {code}"))),
        }
    }

    pub fn send(&mut self, args: &[&str]) -> Result<(), ReadError> {
        let mut bytes = Vec::new();
        let mut request = Reply::new(&mut bytes, Protocol::Resp2);
        request.array(args.len());
        args.iter().for_each(|arg| request.bulk(arg.as_bytes()));
        self.input.source.socket.write_all(&bytes).map_err(link_error)
    }

    /// Returns the first line of the reply.
    pub fn call(&mut self, args: &[&str]) -> Result<String, ReadError> {
        self.send(args)?;
        self.line()
    }

    /// Skips the empty lines that the source sends while it prepares a snapshot.
    pub fn line(&mut self) -> Result<String, ReadError> {
        loop {
            let line = self.input.line()?.trim_ascii();
            if !line.is_empty() {
                return Ok(String::from_utf8_lossy(line).replace(char::is_control, " "));
            }
        }
    }

    /// Waits for input for at most [`POLL_INTERVAL`].
    pub fn poll(&mut self) -> Result<(), ReadError> {
        self.input.source.is_polling = true;
        let peeked = self.input.peek(1).map(drop);
        self.input.source.is_polling = false;
        match peeked {
            Err(ReadError::Io { error, .. }) if error.kind() == ErrorKind::WouldBlock => Ok(()),
            other => other,
        }
    }
}
