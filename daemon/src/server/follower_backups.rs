//! Serves `corering backup` at a follower: the reply is an error that names the leader. The
//! protocol is that of `backups.rs`.

use std::fs::{File, Permissions};
use std::io::{self, Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corering_cluster::members;
use corering_cluster::node::Node;
use corering_cluster::node_info::NodeInfo;
use corering_engine::layout::CONTROL_FILE;
use corering_engine::raft::RaftGroup as _;
use corering_exec::exit;
use serde_json::json;

const REQUEST_LEN_MAX: u64 = 64 << 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves requests until it is dropped.
pub struct FollowerBackups {
    /// The socket's path goes through this descriptor, so that it is short enough.
    _dir: File,
    socket: PathBuf,
    is_stopped: Arc<AtomicBool>,
}

impl FollowerBackups {
    pub fn start(dir: &Path, node: &Arc<Node>) -> io::Result<FollowerBackups> {
        let dir = File::open(dir)?;
        let socket = PathBuf::from(format!("/proc/self/fd/{}/{CONTROL_FILE}", dir.as_raw_fd()));
        // Remove a socket left by a killed process. If that fails, binding reports it.
        let _ = std::fs::remove_file(&socket);
        let listener = UnixListener::bind(&socket)?;
        std::fs::set_permissions(&socket, Permissions::from_mode(0o600))?;
        let (is_stopped, node) = (Arc::<AtomicBool>::default(), Arc::clone(node));
        let thread_stopped = Arc::clone(&is_stopped);
        std::thread::Builder::new().name("corering-backup".to_owned()).spawn(move || {
            for client in listener.incoming().take_while(|_| !thread_stopped.load(Ordering::SeqCst)) {
                if client.and_then(|client| handle_request(client, &node)).is_err() {
                    // For example, the process is out of file descriptors.
                    std::thread::sleep(Duration::from_millis(100));
                }
            }
        })?;
        Ok(FollowerBackups { _dir: dir, socket, is_stopped })
    }
}

impl Drop for FollowerBackups {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        // Wake the thread so that it exits.
        let _ = UnixStream::connect(&self.socket);
        let _ = std::fs::remove_file(&self.socket);
    }
}

fn handle_request(mut client: UnixStream, node: &Node) -> io::Result<()> {
    client.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    io::copy(&mut (&mut client).take(REQUEST_LEN_MAX), &mut io::sink())?;
    let status = node.group.status();
    let leader = match members::leader(&status).and_then(|leader| Some((leader.node, NodeInfo::from_member(leader)?))) {
        Some((number, info)) => format!("the leader is node {number} at {}", info.client_address),
        None => "there is currently no leader".to_owned(),
    };
    let error = format!("this node is a follower, and only the leader creates backups: {leader}");
    client.write_all(json!({ "status": exit::IN_USE, "error": error }).to_string().as_bytes())
}
