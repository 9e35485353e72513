//! The byte stream under a connection.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use rustls::{ClientConnection, StreamOwned};

use crate::tls::{self, TlsOptions};

pub enum Socket {
    Tcp(TcpStream),
    Unix(UnixStream),
    Tls(Box<StreamOwned<ClientConnection, TcpStream>>),
}

impl Socket {
    /// Connects to `HOST:PORT`, or to a Unix socket if `address` contains a slash. `tls` applies to
    /// TCP only.
    pub fn connect(address: &str, tls: Option<&TlsOptions<'_>>, read_timeout: Duration) -> io::Result<Socket> {
        if address.contains('/') {
            let stream = UnixStream::connect(address)?;
            stream.set_read_timeout(Some(read_timeout))?;
            return Ok(Socket::Unix(stream));
        }
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(read_timeout))?;
        match tls {
            Some(options) => Socket::Tcp(stream).with_tls(options, address),
            None => Ok(Socket::Tcp(stream)),
        }
    }

    /// Tries each address of `host`, for `timeout` in total. Later writes have the same timeout.
    pub fn connect_within(host: &str, port: u16, timeout: Duration) -> io::Result<Socket> {
        let deadline = Instant::now() + timeout;
        let mut last = io::Error::new(io::ErrorKind::NotFound, "the host has no address");
        for address in (host, port).to_socket_addrs()? {
            let left = deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
            match TcpStream::connect_timeout(&address, left) {
                Ok(stream) => {
                    stream.set_nodelay(true)?;
                    stream.set_write_timeout(Some(timeout))?;
                    return Ok(Socket::Tcp(stream));
                }
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// Starts TLS on a TCP connection to `address`.
    pub fn with_tls(self, options: &TlsOptions<'_>, address: &str) -> io::Result<Socket> {
        let Socket::Tcp(stream) = self else { return Ok(self) };
        tls::handshake(options, address, stream).map(Box::new).map(Socket::Tls).map_err(io::Error::other)
    }

    pub(crate) fn try_clone(&self) -> io::Result<Socket> {
        match self {
            Socket::Tcp(stream) => stream.try_clone().map(Socket::Tcp),
            Socket::Unix(stream) => stream.try_clone().map(Socket::Unix),
            Socket::Tls(_) => Err(io::Error::new(io::ErrorKind::Unsupported, "a TLS connection cannot be shared")),
        }
    }

    pub fn set_read_timeout(&self, timeout: Duration) -> io::Result<()> {
        match self {
            Socket::Tcp(stream) => stream.set_read_timeout(Some(timeout)),
            Socket::Unix(stream) => stream.set_read_timeout(Some(timeout)),
            Socket::Tls(stream) => stream.sock.set_read_timeout(Some(timeout)),
        }
    }

    pub fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Socket::Tcp(stream) => stream.read(buffer),
            Socket::Unix(stream) => stream.read(buffer),
            Socket::Tls(stream) => stream.read(buffer),
        }
    }

    pub fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Socket::Tcp(stream) => stream.write_all(bytes),
            Socket::Unix(stream) => stream.write_all(bytes),
            Socket::Tls(stream) => stream.write_all(bytes),
        }
    }
}
