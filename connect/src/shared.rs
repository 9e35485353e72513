//! A directory that several processes share: who owns it, and the owner's socket.
//!
//! Guards: only users who may write to the directory can connect. The socket is replaced only under
//! the directory's lock.
//! Crash leaves: a socket file that nobody serves, which the next owner replaces.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use aws_lc_rs::hmac;
use futures_lite::future::{self, or};
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FlockOperation, flock};

use crate::Result;
use crate::engine::layout::SHARED_FILE;
use crate::engine::runtime::net::{BoundSocket, Stream};
use crate::engine::runtime::{Executor, LocalFuture, TaskClass};
use crate::engine::{self, Client, Durability, Engine, Local, Messages, Options, ShardId};
use crate::handover::{Activity, Handover};
use crate::protocol::{ARCHIVE_NOTICE, IDENTITY_NOTICE, UNVERIFIED_NOTICE};
use crate::server::{self, Clients, Host, HostKind, ObjectAdmission};
use crate::signals::without_signals;
use crate::socket_rights::SocketRights;

const BACKLOG: u32 = 1024;
const RIGHTS_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const PEER_CHECK_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct Directory(File);

/// Tells one socket file from its successors: the inode, and when it was created.
pub(crate) type SocketIdentity = Option<(u64, i64, i64)>;

impl Directory {
    pub fn open(path: &Path) -> io::Result<Directory> {
        File::open(path).map(Directory)
    }

    /// A path that is short enough for a socket however deep the directory is.
    pub fn socket_path(&self) -> PathBuf {
        format!("/proc/self/fd/{}/{SHARED_FILE}", self.0.as_raw_fd()).into()
    }

    pub fn socket_identity(&self) -> SocketIdentity {
        fs::symlink_metadata(self.socket_path()).ok().map(|file| (file.ino(), file.mtime(), file.mtime_nsec()))
    }

    /// Whether no process has the directory open for writing.
    pub fn is_free(&self) -> bool {
        flock(&self.0, FlockOperation::NonBlockingLockShared)
            .and_then(|()| flock(&self.0, FlockOperation::Unlock))
            .is_ok()
    }

    fn bind(&self) -> io::Result<(BoundSocket, SocketRights)> {
        let bound = BoundSocket::unix_replacing(&self.socket_path(), 0o600, BACKLOG)?;
        Ok((bound, SocketRights::new(self.0.try_clone()?, &self.socket_path())?))
    }
}

/// Tells whether two processes have the same key, and reveals nothing else about it. Empty without a key.
pub(crate) fn key_digest(options: &Options) -> Vec<u8> {
    let sign = |key: &[u8]| hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), b"shared directory").as_ref().to_vec();
    options.encryption_key.as_ref().map(|key| sign(key.expose())).unwrap_or_default()
}

/// The path of the log archive in the form in which processes compare it, or nothing. It need not exist yet.
pub(crate) fn archive_name(options: &Options) -> Vec<u8> {
    let Some(path) = &options.keep_log else { return Vec::new() };
    let resolve = |existing: &Path| {
        let mut real = existing.canonicalize().ok()?;
        real.extend(path.strip_prefix(existing).ok()?);
        Some(real)
    };
    path.ancestors().find_map(resolve).unwrap_or_else(|| path.clone()).into_os_string().into_encoded_bytes()
}

/// The engine of the process that owns a shared directory.
pub(crate) struct Owner {
    engine: Engine,
    pub client: Client,
    dir: Directory,
    handover: Arc<Handover>,
}

impl Owner {
    /// Opens the engine and serves it. Fails with `LOCKED` if another process was faster.
    pub fn start(path: &Path, options: Options, messages: &Messages) -> Result<Owner> {
        let engine = without_signals(|| Engine::open_with_messages(path, options.clone(), messages))?;
        let identity = [&engine.client().database_id().to_le_bytes()[..], &key_digest(&options)].concat();
        let mut notices = vec![(IDENTITY_NOTICE, identity), (ARCHIVE_NOTICE, archive_name(&options))];
        notices.extend((!options.verify_reads).then(|| (UNVERIFIED_NOTICE, Vec::new())));
        let failed = |error| engine::Error::io("listen on", path.join(SHARED_FILE), error);
        let dir = Directory::open(path).map_err(failed)?;
        crate::transient_sessions::end_abandoned(path, &engine.client());
        let (bound, rights) = dir.bind().map_err(failed)?;
        let rights = Arc::new(Mutex::new(rights));
        let (clients, handover) = (Arc::new(Clients::default()), Arc::new(Handover::default()));
        let sockets = (0..engine.shard_count()).map(|_| bound.try_clone()).collect::<io::Result<Vec<_>>>();
        for (shard, socket) in (0..).zip(sockets.map_err(failed)?) {
            let (served, clients, handover) = (engine.clone(), Arc::clone(&clients), Arc::clone(&handover));
            let (rights, notices) = (Arc::clone(&rights), notices.clone());
            engine.spawn_on(ShardId(shard), move |local| {
                Box::pin(accept(local, socket, rights, served, clients, handover, notices))
            })?;
        }
        engine.spawn_on(ShardId(0), move |local| Box::pin(follow_rights(local.executor, rights)))?;
        Ok(Owner { client: engine.client(), engine, dir, handover })
    }

    pub fn close(&self) -> Result<()> {
        self.handover.wait();
        // If this fails, the next owner replaces the file.
        let _ = fs::remove_file(self.dir.socket_path());
        Ok(self.engine.close()?)
    }
}

/// A user who has just got the right to connect cannot make [`accept`] look.
async fn follow_rights(executor: Rc<dyn Executor>, rights: Arc<Mutex<SocketRights>>) {
    loop {
        executor.sleep(RIGHTS_CHECK_INTERVAL).await;
        rights.lock().refresh();
    }
}

async fn accept(
    Local { executor, client, .. }: Local,
    socket: BoundSocket,
    rights: Arc<Mutex<SocketRights>>,
    engine: Engine,
    clients: Arc<Clients>,
    handover: Arc<Handover>,
    notices: Vec<(u64, Vec<u8>)>,
) {
    let Some(listener) = executor.net().map(|net| net.listener(socket)) else { return };
    loop {
        let Ok(stream) = listener.accept().await else {
            // The process may be out of descriptors.
            executor.sleep(Duration::from_millis(100)).await;
            continue;
        };
        if !rights.lock().admits() {
            continue;
        }
        let (activity, handover) = (handover.add_connection(), Arc::clone(&handover));
        let (durability, notices) = (client.default_durability(), notices.clone());
        let peer = Rc::new(Peer { stream, durability, notices, handover, activity });
        let (engine, own, clients) = (engine.clone(), Rc::clone(&executor), Arc::clone(&clients));
        let serve = async move {
            let close = || peer.stream.shutdown();
            or(server::serve(peer.clone(), engine, Rc::clone(&own), &clients, &close), peer.close_at_exit(&*own)).await
        };
        executor.spawn(TaskClass::Foreground, Box::pin(serve));
    }
}

struct Peer {
    stream: Stream,
    durability: Durability,
    notices: Vec<(u64, Vec<u8>)>,
    handover: Arc<Handover>,
    activity: Activity,
}

impl Peer {
    /// Ends the connection with the process that has made it, although a forked child still has the
    /// socket. Does nothing if that process is not visible from here. Never resolves.
    async fn close_at_exit(&self, executor: &dyn Executor) {
        if let Ok(Some(process)) = self.stream.peer_process() {
            while !matches!(poll(&mut [PollFd::new(&process, PollFlags::IN)], Some(&Timespec::default())), Ok(1)) {
                executor.sleep(PEER_CHECK_INTERVAL).await;
            }
            self.stream.shutdown();
        }
        future::pending().await
    }
}

impl Host for Peer {
    fn kind(&self) -> HostKind {
        HostKind::SharedDirectory
    }

    fn receive(&self, buffer: Vec<u8>) -> LocalFuture<'_, (io::Result<usize>, Vec<u8>)> {
        Box::pin(self.stream.recv(buffer))
    }

    fn send(&self, bytes: Vec<u8>) -> LocalFuture<'_, io::Result<Vec<u8>>> {
        Box::pin(self.stream.send(bytes))
    }

    fn default_durability(&self) -> Durability {
        self.durability
    }

    fn option_notices(&self) -> Vec<(u64, Vec<u8>)> {
        self.notices.clone()
    }

    fn on_call(&self) {
        self.activity.fetch_add(1, Relaxed);
    }

    fn admit_object(&self) -> ObjectAdmission {
        self.handover.admit(&self.activity).map_or(ObjectAdmission::Closing, |it| ObjectAdmission::Held(Box::new(it)))
    }
}
