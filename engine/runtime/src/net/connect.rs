//! Outgoing TCP connections to other nodes of the cluster.
//!
//! Guards: a peer that disappears silently is detected within seconds. Little data queues in the
//! kernel, where urgent messages cannot overtake it.

use std::io;
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;
use socket2::{Domain, Socket, TcpKeepalive, Type};

use super::{Net, Stream};
use crate::{Executor, off_core};

/// The connection fails if sent data stays unacknowledged for this long.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// The limit on unsent bytes in the kernel, in addition to those in flight.
const UNSENT_MAX: u32 = 128 << 10;
/// How often a pending connect checks for cancellation.
const CANCEL_POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 10_000_000 };

/// Sets the socket options for a connection between nodes, at either end.
pub fn tune(stream: &TcpStream) -> io::Result<()> {
    let socket = socket2::SockRef::from(stream);
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_user_timeout(Some(PEER_TIMEOUT))?;
    socket.set_tcp_notsent_lowat(UNSENT_MAX)?;
    let keepalive = TcpKeepalive::new().with_time(PEER_TIMEOUT).with_interval(Duration::from_secs(1)).with_retries(3);
    socket.set_tcp_keepalive(&keepalive)
}

/// Lets a [tuned](tune) connection survive a peer that is alive and does not read for a while, as
/// during a snapshot transfer to a slow disk. `TCP_USER_TIMEOUT` would end it. Keepalive still
/// notices a peer that is gone.
pub fn allow_stalls(stream: &TcpStream) -> io::Result<()> {
    socket2::SockRef::from(stream).set_tcp_user_timeout(None)
}

/// Connects to `address`, a host and a port. `timeout` applies to each address of the host.
pub fn connect(address: &str, timeout: Duration) -> io::Result<TcpStream> {
    connect_while(address, timeout, &|| true)
}

fn connect_to(address: SocketAddr, timeout: Duration, is_wanted: &dyn Fn() -> bool) -> io::Result<TcpStream> {
    let (socket, deadline) = (Socket::new(Domain::for_address(address), Type::STREAM, None)?, Instant::now() + timeout);
    socket.set_nonblocking(true)?;
    match socket.connect(&address.into()) {
        Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => return Err(error),
        _ => {}
    }
    while retry_on_intr(|| poll(&mut [PollFd::new(&socket, PollFlags::OUT)], Some(&CANCEL_POLL_INTERVAL)))? == 0 {
        if Instant::now() >= deadline || !is_wanted() {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "connection timed out"));
        }
    }
    socket.take_error()?.map_or_else(|| socket.set_nonblocking(false), Err)?;
    Ok(socket.into())
}

fn connect_while(address: &str, timeout: Duration, is_wanted: &dyn Fn() -> bool) -> io::Result<TcpStream> {
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, format!("{address} has no address"));
    for address in address.to_socket_addrs()? {
        let connected = connect_to(address, timeout, is_wanted);
        match connected.and_then(|stream| tune(&stream).and_then(|()| Ok((stream.local_addr()?, stream)))) {
            // If no local process listens on the port, TCP may connect a socket to itself.
            Ok((local, _)) if local == address => last_error = io::ErrorKind::ConnectionRefused.into(),
            Ok((_, stream)) => return Ok(stream),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

impl Net {
    /// Like [`connect`], for a task on this thread, whose executor is `executor`. Stops waiting for
    /// an unresponsive host once `is_wanted` returns false.
    pub async fn connect(
        &self,
        executor: &dyn Executor,
        address: String,
        timeout: Duration,
        is_wanted: impl Fn() -> bool + Send + 'static,
    ) -> io::Result<Stream> {
        let stream = off_core(executor, move || connect_while(&address, timeout, &is_wanted)).await?;
        self.adopt(stream)
    }

    /// Attaches a connection that was established with blocking calls.
    pub fn adopt(&self, stream: TcpStream) -> io::Result<Stream> {
        Stream::new(self.reactor.clone(), Socket::from(stream))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connecting_to_an_unresponsive_host_can_be_cancelled() {
        let listener = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        listener.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        let address = listener.local_addr().unwrap().as_socket().unwrap().to_string();
        let (long, start) = (Duration::from_secs(100), Instant::now());
        assert_eq!(connect(&address, long).unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        // After the first connection the backlog is full, so further attempts get no response.
        listener.listen(0).unwrap();
        let _first = connect(&address, long).unwrap();
        let mut further = Vec::new();
        let error = loop {
            match connect_while(&address, long, &|| false) {
                Ok(stream) => further.push(stream),
                Err(error) => break error,
            }
        };
        assert!(error.kind() == io::ErrorKind::TimedOut && start.elapsed() < long, "{error}");
        assert_eq!(connect(&address, Duration::from_millis(30)).unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
