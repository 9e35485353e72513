//! Bound, listening sockets that no thread serves yet.
//!
//! Guards: binding fails if another process serves the port or socket file, even though every core
//! gets its own socket on the same port. A stale socket file from a dead process is replaced; a
//! live one is not.

use std::fs;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use socket2::{Domain, SockAddr, Socket, Type};

use super::{Address, TcpOptions};

/// A listening socket. It is `Send`, so it can be handed to the thread that will serve it.
pub struct BoundSocket {
    pub(super) socket: Socket,
    pub(super) address: Address,
    pub(super) tcp: Option<TcpOptions>,
    /// The socket file is removed when its last listener is dropped.
    pub(super) file: Option<Arc<SocketFile>>,
}

impl BoundSocket {
    /// Binds `count` sockets to one address; the kernel spreads connections among them. With port 0
    /// the kernel chooses one port for all. Fails if anything else listens there.
    pub fn tcp(address: SocketAddr, count: usize, options: TcpOptions) -> io::Result<Vec<BoundSocket>> {
        // With SO_REUSEPORT, a second server of the same user would silently share the port.
        BoundSocket::tcp_additional(BoundSocket::check_tcp(address)?, count, options)
    }

    /// Fails if anything listens at `address`. Returns it with the port that the kernel chose for 0.
    /// It does not listen, so no client is accepted and then reset.
    pub fn check_tcp(address: SocketAddr) -> io::Result<SocketAddr> {
        Ok(BoundSocket::reserve_tcp(address)?.0)
    }

    /// Like [`BoundSocket::check_tcp`]. The kernel chooses the port for nobody else while the socket is open.
    pub fn reserve_tcp(address: SocketAddr) -> io::Result<(SocketAddr, OwnedFd)> {
        let socket = tcp_socket(address)?;
        socket.bind(&address.into())?;
        Ok((socket.local_addr()?.as_socket().unwrap_or(address), socket.into()))
    }

    /// Fails if anything listens at `path`. Removes a socket file that a dead process left there.
    pub fn check_unix(path: &Path) -> io::Result<()> {
        remove_stale_socket(path)
    }

    /// Like [`BoundSocket::tcp`], but this process may already listen there. The existing sockets
    /// also get connections until they are closed.
    pub fn tcp_additional(address: SocketAddr, count: usize, options: TcpOptions) -> io::Result<Vec<BoundSocket>> {
        (0..count).map(|_| BoundSocket::tcp_shared(address, options)).collect()
    }

    fn tcp_shared(address: SocketAddr, options: TcpOptions) -> io::Result<BoundSocket> {
        let socket = tcp_socket(address)?;
        socket.set_reuse_port(true)?;
        socket.bind(&address.into())?;
        socket.listen(backlog(options.backlog))?;
        Ok(BoundSocket { socket, address: Address::Tcp(address), tcp: Some(options), file: None })
    }

    /// Binds a Unix socket at `path`. `mode` controls who may connect.
    pub fn unix(path: &Path, mode: u32, backlog_len: u32) -> io::Result<BoundSocket> {
        remove_stale_socket(path)?;
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        socket.bind(&SockAddr::unix(path)?)?;
        let file = Arc::new(SocketFile { path: std::path::absolute(path)?, inode: fs::symlink_metadata(path)?.ino() });
        // Set the mode before `listen`, so that no client connects under the umask's permissions.
        fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
        socket.listen(backlog(backlog_len))?;
        Ok(BoundSocket { socket, address: Address::Unix(Some(path.to_path_buf())), tcp: None, file: Some(file) })
    }

    /// Like [`BoundSocket::unix`], but this process may already listen there. New connections go to
    /// the new socket.
    pub fn unix_replacing(path: &Path, mode: u32, backlog_len: u32) -> io::Result<BoundSocket> {
        if fs::symlink_metadata(path).is_ok_and(|meta| meta.file_type().is_socket()) {
            fs::remove_file(path)?;
        }
        BoundSocket::unix(path, mode, backlog_len)
    }

    /// Clones the socket for another thread. A connection goes to whichever thread accepts first.
    pub fn try_clone(&self) -> io::Result<BoundSocket> {
        let socket = self.socket.try_clone()?;
        Ok(BoundSocket { socket, address: self.address.clone(), tcp: self.tcp, file: self.file.clone() })
    }

    pub fn local_address(&self) -> &Address {
        &self.address
    }
}

/// Creates a blocking listener with exclusive use of the port.
pub fn listener(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = tcp_socket(address)?;
    socket.bind(&address.into())?;
    socket.listen(128)?;
    Ok(socket.into())
}

fn tcp_socket(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    if address.is_ipv6() {
        // So that [::] and 0.0.0.0 can be bound side by side, whatever the system's default is.
        socket.set_only_v6(true)?;
    }
    Ok(socket)
}

fn backlog(len: u32) -> i32 {
    i32::try_from(len).unwrap_or(i32::MAX)
}

/// Removes a stale socket file, on which no process listens.
fn remove_stale_socket(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(e) => return Err(e),
        Ok(meta) if !meta.file_type().is_socket() => {
            let what = format!("{} exists and is not a socket", path.display());
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, what));
        }
        Ok(_) => {}
    }
    let probe = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    // Do not wait for a server whose backlog is full: that server is alive.
    probe.set_nonblocking(true)?;
    match probe.connect(&SockAddr::unix(path)?) {
        Err(e) if e.kind() == io::ErrorKind::ConnectionRefused => fs::remove_file(path),
        Err(e) if e.kind() == io::ErrorKind::PermissionDenied => Err(e),
        _ => {
            let what = format!("another process serves {}", path.display());
            Err(io::Error::new(io::ErrorKind::AddrInUse, what))
        }
    }
}

/// The file system entry of a Unix socket.
pub struct SocketFile {
    path: PathBuf,
    inode: u64,
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        // Another socket may have replaced this one.
        if fs::symlink_metadata(&self.path).is_ok_and(|meta| meta.ino() == self.inode)
            && let Err(e) = fs::remove_file(&self.path)
            && e.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %self.path.display(), error = %e, "cannot remove a socket's file");
        }
    }
}
