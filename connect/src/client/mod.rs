//! [`Connection`]: opening and closing it, and the calls that concern the whole database.

mod call;
mod calls;
mod channel;
mod dial;
mod groups;
mod identity;
mod interrupt;
mod keyspaces;
mod link;
mod load;
mod locks;
mod options;
mod prepared;
mod reads;
mod resolve;
mod transaction;
mod unsynced;
mod watch;
mod writes;

use std::hash::{BuildHasher, RandomState};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

pub use self::call::{Call, Canceller};
use self::channel::Channel;
pub use self::channel::set_deadline;
use self::dial::{Dialer, Target};
pub use self::interrupt::{InterruptCheck, set_interrupt_check};
use self::keyspaces::OpenKeyspaces;
pub use self::load::{Load, LoadMonitor};
pub use self::options::ConnectOptions;
use self::options::Url;
use self::reads::Replica;
pub use self::reads::{Cursor, Snapshot};
pub use self::transaction::Transaction;
pub use self::watch::Watch;
pub use self::writes::Batch;
use crate::engine::backup::Backup;
use crate::engine::wire::Wire;
use crate::engine::{self, BackupOptions, Durability, Keyspace, Messages, Options};
use crate::protocol::{DirectoryOp, KeyspaceOp, Request, Welcome};
use crate::stats::corering_stats;
use crate::{Error, Result};

/// The log that a shared directory retains by default, from which watches resume at the next owner.
const SHARED_HISTORY_BYTES: u64 = 16 << 20;
const TIMEOUT_MAX: Duration = Duration::from_secs(1 << 32);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The hasher's random keys are inherited by forked children, so the process and time are hashed.
pub(crate) fn random() -> u64 {
    RandomState::new().hash_one((std::process::id(), Instant::now()))
}

fn absolute(path: &Path) -> Result<PathBuf> {
    Ok(std::path::absolute(path).map_err(|error| engine::Error::io("resolve", path, error))?)
}

/// A database in another process. Any number of threads may use it. Its calls mean the same as
/// those of the engine's `Client`; docs/connect.md lists the differences.
pub struct Connection {
    channel: Arc<Channel>,
    replica: Option<Replica>,
    pid: u32,
}

impl Connection {
    /// Connects to `corering://host1,host2`, `corerings://...` with TLS, or `unix:///path`.
    pub fn connect(url: &str, mut options: ConnectOptions) -> Result<Connection> {
        let Url { addresses, uses_tls, user, password } = Url::parse(url)?;
        if !uses_tls && (options.ca_file.is_some() || options.identity.is_some()) {
            return Err(Error::invalid("certificates are given, but the URL does not begin with corerings://"));
        }
        let variable = |name| std::env::var_os(name).map(OsStringExt::into_vec).filter(|value| !value.is_empty());
        options.user = options.user.or(user).or_else(|| variable("CORERING_CLIENT_USER"));
        options.password = options.password.or(password).or_else(|| variable("CORERING_CLIENT_PASSWORD"));
        options.timeout = options.timeout.min(TIMEOUT_MAX);
        let tls = uses_tls.then(|| crate::tls::config(&options)).transpose().map_err(Error::invalid)?;
        Connection::open(Target::Servers { addresses, tls, accepts_follower: false, group: None }, options)
    }

    /// Opens a directory together with other processes. `options.durability` is this handle's
    /// default, and `read_only` makes it refuse writes. The other options apply while this process is
    /// the owner.
    pub fn open_shared(path: impl AsRef<Path>, mut options: Options) -> Result<Connection> {
        if options.error_if_exists {
            return Err(Error::invalid("a shared directory cannot be required to be new"));
        }
        if options.read_only && options.shards.is_some() {
            return Err(Error::invalid("read_only cannot be combined with shards"));
        }
        options.create_if_missing &= !options.read_only;
        if options.history_bytes == 0 {
            options.history_bytes = SHARED_HISTORY_BYTES;
        }
        // The working directory may change before this process takes over.
        options.keep_log = options.keep_log.as_deref().map(absolute).transpose()?;
        let connect = ConnectOptions { durability: Some(options.durability), ..ConnectOptions::default() };
        let archive = crate::shared::archive_name(&options);
        Connection::open(Target::Directory { path: absolute(path.as_ref())?, options: Some(options), archive }, connect)
    }

    /// Connects to the owner of a shared directory, and never becomes the owner.
    pub fn to_owner(path: impl AsRef<Path>) -> Result<Connection> {
        let target = Target::Directory { path: absolute(path.as_ref())?, options: None, archive: Vec::new() };
        Connection::open(target, ConnectOptions::default())
    }

    fn open(target: Target, options: ConnectOptions) -> Result<Connection> {
        let dialer = Dialer::new(target, options, OpenKeyspaces::default(), Arc::default());
        let connection = Connection::over(Channel::new(dialer)?)?;
        connection.channel.connect(connection.replica.as_ref().and_then(Replica::without_leader)).map(|()| connection)
    }

    fn over(channel: Arc<Channel>) -> Result<Connection> {
        Ok(Connection { replica: Replica::beside(&channel)?, channel, pid: std::process::id() })
    }

    /// Returns a connection for a forked child, which must not use its parent's, nor use or drop the
    /// objects made from that. It connects at its first call.
    pub fn after_fork(&self) -> Result<Connection> {
        Connection::over(self.channel.after_fork()?)
    }

    /// Ends all waits, lets other calls finish, and gives up the ownership of a shared directory.
    pub fn close(&self) -> Result<()> {
        self.replica.iter().try_for_each(Replica::close)?;
        self.channel.close()
    }

    fn welcome(&self) -> &Welcome {
        self.channel.welcome.get().expect("a connection is returned only once it was welcomed")
    }

    pub fn shard_count(&self) -> u16 {
        self.welcome().shards
    }

    pub fn default_durability(&self) -> Durability {
        self.welcome().durability
    }

    /// The time by which the server expires keys, in milliseconds since 1970.
    pub fn wall_ms(&self) -> u64 {
        self.channel.wall_ms()
    }

    /// The engine's log messages, while this process owns a shared directory.
    pub fn messages(&self) -> &Messages {
        &self.channel.dialer.messages
    }

    pub fn keyspace(&self, name: impl AsRef<[u8]>) -> Call<Keyspace> {
        let would_write = self.channel.dialer.is_read_only() && matches!(self.find_keyspace(&name), Ok(None));
        let op = if would_write { KeyspaceOp::Create } else { KeyspaceOp::Open };
        self.channel.call(&Request::Keyspace { name: name.as_ref(), op })
    }

    pub fn create_keyspace(&self, name: impl AsRef<[u8]>) -> Call<Keyspace> {
        self.channel.call(&Request::Keyspace { name: name.as_ref(), op: KeyspaceOp::Create })
    }

    pub fn find_keyspace(&self, name: impl AsRef<[u8]>) -> Result<Option<Keyspace>> {
        self.channel.call(&Request::Keyspace { name: name.as_ref(), op: KeyspaceOp::Find }).wait()
    }

    pub fn drop_keyspace(&self, name: impl AsRef<[u8]>) -> Call<bool> {
        self.channel.call(&Request::Keyspace { name: name.as_ref(), op: KeyspaceOp::Drop })
    }

    pub fn keyspaces(&self) -> Result<Vec<(Vec<u8>, Keyspace)>> {
        self.channel.call(&Request::Keyspaces).wait()
    }

    /// The counters of one shard, or of all.
    pub fn stats(&self, shard: Option<u32>) -> Result<corering_stats> {
        self.channel.call(&Request::Stats { shard }).wait()
    }

    fn on_directory<T: for<'a> Wire<'a>>(&self, op: DirectoryOp<'_>) -> Result<T> {
        self.channel.call_waiting(&Request::Directory { op }, Duration::MAX).wait()
    }

    /// Only for a shared directory.
    pub fn checkpoint(&self) -> Result<()> {
        self.on_directory(DirectoryOp::Checkpoint)
    }

    /// Only for a shared directory.
    pub fn compact(&self) -> Result<()> {
        self.on_directory(DirectoryOp::Compact)
    }

    /// The owner's recovery report. Only for a shared directory.
    pub fn report(&self) -> Result<String> {
        self.on_directory(DirectoryOp::Report)
    }

    /// Has the owner write a backup. Only for a shared directory.
    pub fn backup(&self, dest: &Path, options: BackupOptions) -> Result<Backup> {
        let dest = absolute(dest)?;
        let arrival = crate::backup_arrival::Arrival::expect(&dest);
        let backup = self.on_directory(DirectoryOp::Backup { dest: dest.as_os_str().as_bytes(), options })?;
        arrival.check(|warning| self.channel.dialer.messages.warn(warning)).map(|()| backup)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if self.pid == std::process::id() {
            // Only an explicit close can report a failure.
            let _ = self.close();
        } else {
            // The sockets still serve the parent.
            std::mem::forget((Arc::clone(&self.channel), self.replica.take()));
        }
    }
}
