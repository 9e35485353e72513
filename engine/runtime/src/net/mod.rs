//! Sockets for the daemon, served by the reactor of the shard thread that uses them.
//!
//! Guards: dropping a future loses no received bytes and reorders no sent bytes. A descriptor is
//! closed only after every operation on it has completed.
//! Leaves to the caller: timeouts, buffer limits and the protocol.
//!
//! A [`BoundSocket`] can be created on any thread, before or after the shards start. [`Net`], which
//! every shard executor provides, turns it into a thread-local [`Listener`], whose connections are
//! [`Stream`]s.

mod bound;
mod connect;
mod listener;
mod local_mutex;
mod stream;

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use socket2::{SockAddr, Socket, TcpKeepalive};

pub use bound::{BoundSocket, listener};
pub use connect::{allow_stalls, connect, tune};
pub use listener::Listener;
pub use stream::{DetachedStream, ShutdownHandle, Stream};

use super::uring::Reactor;

/// The sockets of one shard's thread.
#[derive(Clone)]
pub struct Net {
    reactor: Reactor,
}

impl Net {
    pub(crate) fn new(reactor: Reactor) -> Net {
        Net { reactor }
    }

    /// Accepts connections on this thread.
    pub fn listener(&self, bound: BoundSocket) -> Listener {
        Listener::new(self.reactor.clone(), bound)
    }

    /// Attaches a connection that another thread has detached.
    pub fn stream(&self, detached: DetachedStream) -> Stream {
        Stream::attach(self.reactor.clone(), detached)
    }
}

/// Options for TCP connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TcpOptions {
    /// Send small replies immediately (`TCP_NODELAY`).
    pub nodelay: bool,
    /// Idle time before keepalive probes start. `None` disables them.
    pub keepalive: Option<Duration>,
    /// Connections that may wait to be accepted.
    pub backlog: u32,
}

impl Default for TcpOptions {
    fn default() -> TcpOptions {
        TcpOptions { nodelay: true, keepalive: Some(Duration::from_secs(300)), backlog: 1024 }
    }
}

impl TcpOptions {
    fn apply(&self, socket: &Socket) -> io::Result<()> {
        socket.set_tcp_nodelay(self.nodelay)?;
        if let Some(time) = self.keepalive {
            // Probe at a third of the idle time, as is customary, but at least one second apart,
            // the kernel's granularity.
            let every = (time / 3).max(Duration::from_secs(1));
            socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(time).with_interval(every).with_retries(3))?;
        }
        Ok(())
    }
}

/// The address of one end of a connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Address {
    Tcp(SocketAddr),
    /// A Unix domain socket. The client end has no path.
    Unix(Option<PathBuf>),
}

impl Address {
    fn from_sock_addr(address: &SockAddr) -> Address {
        match address.as_socket() {
            Some(address) => Address::Tcp(address),
            None => Address::Unix(address.as_pathname().map(Path::to_path_buf)),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Address::Tcp(address) => write!(f, "{address}"),
            Address::Unix(Some(path)) => write!(f, "unix:{}", path.display()),
            Address::Unix(None) => f.write_str("unix:"),
        }
    }
}
