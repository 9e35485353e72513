//! Opens a replica as a follower. It stays in recovery, applying committed proposals, until it
//! becomes leader and serves.
//!
//! Guards: shards hold only complete, committed proposals. What a remote leader assigned (commit
//! numbers, the expiry time) is durable here before anything depends on it.
//! Crash leaves: tables. The next open reapplies the proposals after them.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::ids::CommitTs;
use corering_base::layout::SUPERBLOCK_FILE;
use corering_base::now::Now;
use corering_base::options::Options;
use corering_format::cut::{CutHead, CutRef};
use corering_format::mirror_file::MirrorFile;
use corering_format::superblock::Superblock;
use corering_runtime::{Clock, Fs, Host};
use parking_lot::Mutex;

use super::serve::{self, Beginning, Serving};
use super::threads::{Order, ask_all, leave};
use super::{ReadBack, fates, lock, read_back};
use crate::report::Found;
use crate::shard::entries::Entries;
use crate::shard::keeper::room::DiskRoom;
use crate::wall::NOTE_MS;

/// Proposals are passed to the shards in batches of this count or size. Waking the shards costs
/// more than a short proposal, and a follower serves no reads.
const CUTS_AT_ONCE: usize = 64;
const BYTES_AT_ONCE: u64 = 256 << 10;

/// A database that is open as a follower; see the module documentation.
pub struct Following {
    host: Arc<dyn Host>,
    of: ReadBack,
    clock: Arc<GroupClock>,
    found: Found,
    /// This replica has every commit up to this one.
    through: CommitTs,
    /// Proposals not yet passed to the shards.
    waiting: Vec<Vec<u8>>,
}

/// The expiry clock of a follower: the time in the newest proposal. Nothing expires before the
/// first one.
struct GroupClock {
    own: Arc<dyn Clock>,
    told: Mutex<Option<Now>>,
}

impl Clock for GroupClock {
    fn monotonic_ns(&self) -> u64 {
        self.own.monotonic_ns()
    }

    fn boot_ns(&self) -> u64 {
        self.own.boot_ns()
    }

    fn wall_ms(&self) -> u64 {
        self.now().unix_ms
    }

    fn now(&self) -> Now {
        self.told.lock().unwrap_or_default()
    }

    fn pause(&self, time: Duration) {
        self.own.pause(time);
    }
}

/// Converts a host's closed database into a replica. From then on only [`FollowerDb::open`] opens
/// it.
pub fn make_copy(host: &Arc<dyn Host>) -> Result<()> {
    let _lock = lock(host)?;
    let (fs, path) = (host.fs(), Path::new(SUPERBLOCK_FILE));
    let shown = fs.root().join(path);
    let (mut mirror, record) = MirrorFile::load(&fs, path)?;
    let Some(bytes) = record else { return Err(Error::invalid(format!("{} holds no database", fs.root().display()))) };
    let superblock =
        Superblock::decode(&bytes).map_err(|e| Error::Incompatible { path: shown, what: e.to_string() })?;
    if superblock.place != 0 || superblock.journal_salt != 0 {
        return Err(Error::invalid("a database has to be closed before it becomes a replica"));
    }
    mirror.save(&Superblock { is_copy_of_group: true, is_noted: true, ..superblock }.encode())
}

/// Checks that a replica is opened as a replica, and a standalone database as standalone.
pub(super) fn check_kind(fs: &Arc<dyn Fs>, superblock: &Superblock, as_copy: bool) -> Result<()> {
    let path = fs.root();
    match (superblock.is_copy_of_group, as_copy) {
        (true, false) => Err(Error::invalid(format!(
            "{} belongs to a node of a cluster, whose latest writes are only in the cluster's log; `corering cluster alone` makes a standalone database of it",
            path.display()
        ))),
        (false, true) => Err(Error::invalid(format!("{} is not a replica of a cluster", path.display()))),
        _ => Ok(()),
    }
}

/// The error for a replica whose files were copied while it was open. The cluster would count it
/// twice.
pub(super) fn refuse_copied(fs: &Arc<dyn Fs>) -> Error {
    let path = fs.root();
    Error::invalid(format!(
        "the files in {} were copied from another place: a cluster gets a new replica only by snapshot transfer",
        path.display()
    ))
}

impl Following {
    /// Recovers this replica from its tables. A replica keeps its shard count. It uses `time` once
    /// it is leader.
    pub async fn open(host: &Arc<dyn Host>, options: Options, time: Arc<dyn Clock>) -> Result<Following> {
        if options.keep_log.is_some() {
            return Err(Error::invalid("a replica keeps no log archive: the other replicas have the log"));
        }
        let options = Options { create_if_missing: false, ..options };
        let clock = Arc::new(GroupClock { own: host.clock(), told: Mutex::default() });
        let mut of = read_back(host, options, time, Some(Arc::clone(&clock) as Arc<dyn Clock>)).await?;
        match fates::decide(&of.root, &mut of.home, &of.started).await {
            Ok(decided) => {
                let through = of.started.iter().map(|shard| shard.opened.max_commit).max().unwrap_or_default();
                let found = Found { decided, resharded: None };
                Ok(Following { host: Arc::clone(host), of, clock, found, through, waiting: Vec::new() })
            }
            Err(error) => {
                leave(of.started).await;
                Err(error)
            }
        }
    }

    pub fn options(&self) -> &Options {
        &self.of.home.options
    }

    pub fn shards(&self) -> usize {
        self.of.started.len()
    }

    pub fn room(&self) -> &Arc<DiskRoom> {
        &self.of.home.room
    }

    /// Queues the next committed proposal, which is durable in this replica's Raft log. Returns its
    /// last commit.
    pub fn take(&mut self, cut: Vec<u8>) -> Result<CommitTs> {
        let damaged = |damage: corering_format::damage::Damage| damage.in_file(&self.of.home.fs.root(), 0);
        let CutHead { through, reserved, now } = CutRef::decode(&cut).map_err(damaged)?.head;
        if !planted(Canary::ForgetReserved) {
            self.of.root.note_reserved(reserved)?;
        }
        // After a restart, proposals that some tables already hold are replayed. Their time is
        // older than those tables.
        if through >= self.through && !planted(Canary::ForgetGroupClock) {
            self.hear(now)?;
        }
        self.waiting.push(cut);
        self.through = self.through.max(through);
        Ok(through)
    }

    fn hear(&self, now: Now) -> Result<()> {
        *self.clock.told.lock() = Some(now);
        // Persist the time, for a restart that finds no proposal in the log.
        let noted = self.noted();
        if noted.set_backs != now.set_backs || now.unix_ms >= noted.unix_ms.saturating_add(NOTE_MS) {
            self.of.root.change(|record| (record.latest_ms, record.set_backs) = (now.unix_ms, now.set_backs))?;
        }
        Ok(())
    }

    fn noted(&self) -> Now {
        let Superblock { latest_ms, set_backs, .. } = self.of.root.record();
        Now { unix_ms: latest_ms, set_backs }
    }

    /// Whether enough proposals are queued to [apply](FollowerDb::apply) them.
    pub fn has_enough(&self) -> bool {
        let bytes: usize = self.waiting.iter().map(Vec::len).sum();
        self.waiting.len() >= CUTS_AT_ONCE || bytes as u64 >= BYTES_AT_ONCE.min(self.options().memtable_bytes / 4)
    }

    /// Passes all queued proposals to the shards. Shards whose memtables hold a commit up to
    /// `overdue` flush them. Returns the commit up to which everything is in tables.
    pub async fn apply(&mut self, overdue: Option<CommitTs>) -> Result<CommitTs> {
        let cuts: Arc<[Vec<u8>]> = std::mem::take(&mut self.waiting).into();
        let in_tables = ask_all(&self.of.started, |_, reply| Order::Take(Arc::clone(&cuts), overdue, reply)).await?;
        Ok(in_tables.into_iter().min().unwrap_or_default())
    }

    /// Has shards compact their tables if more than one part in `garbage_parts` is garbage. Returns
    /// the first known corruption in any table.
    pub async fn maintain(&mut self, garbage_parts: Option<u64>) -> Result<Option<Error>> {
        let damage = ask_all(&self.of.started, |_, reply| Order::Maintain { garbage_parts, reply }).await?;
        Ok(damage.into_iter().flatten().next())
    }

    /// Starts a new epoch, because this replica has become leader. Commits and fencing tokens
    /// follow the returned number, once that number is committed in Raft.
    pub fn begin(&mut self) -> Result<CommitTs> {
        let root = &self.of.root;
        let told = *self.clock.told.lock();
        root.clock().heard(told.unwrap_or_else(|| self.noted()));
        let (_, start) = root.begin_life(self.through, 0)?;
        // If this database later becomes standalone, the shards' own logs have nothing that a watch
        // could resume from.
        root.change(|record| record.history_after = start)?;
        Ok(start)
    }

    /// The time by the clock that it uses as leader.
    pub fn now(&self) -> Now {
        self.of.root.clock().now()
    }

    /// Starts serving, once all proposals are applied. New commits go into `entries`, which must
    /// already have a consumer.
    pub async fn serve(self, start: CommitTs, entries: Arc<Entries>) -> Result<Serving> {
        let Following { host, of: ReadBack { lock, root, home, started }, found, .. } = self;
        let beginning = Beginning { start, journal: None, found, entries: Some(entries) };
        serve::serve(&host, &home.options, root, beginning, started, lock).await
    }

    /// Shuts down without having become leader.
    pub async fn leave(self) {
        leave(self.of.started).await;
    }
}
