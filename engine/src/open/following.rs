//! Opens a copy of a group that does not lead: the opening goes on, cut by cut, until the copy leads and serves.
//!
//! Guards: shards have whole cuts only, each of which the group agreed on. What a leader elsewhere gave out (numbers, the time by which values expired)
//! is on disk here before anything rests on it.
//! Crash leaves: tables. The next opening takes the cuts behind them again.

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

/// Shards are given so many cuts at once, or so many bytes of them. To wake them costs more than a short cut does, and nobody reads here.
const CUTS_AT_ONCE: usize = 64;
const BYTES_AT_ONCE: u64 = 256 << 10;

/// See the module.
pub struct Following {
    host: Arc<dyn Host>,
    of: ReadBack,
    clock: Arc<GroupClock>,
    found: Found,
    /// Every commit up to here is here.
    through: CommitTs,
    /// Cuts that the shards were not given yet.
    waiting: Vec<Vec<u8>>,
}

/// The time by which values expire in a copy that follows: what the newest cut says. Until there is one, nothing expires.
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

/// Make the database of a host, which is closed, a copy of a group. Only [`Following::open`] opens it from now on.
pub fn make_copy(host: &Arc<dyn Host>) -> Result<()> {
    let _lock = lock(host)?;
    let (fs, path) = (host.fs(), Path::new(SUPERBLOCK_FILE));
    let shown = fs.root().join(path);
    let (mut mirror, record) = MirrorFile::load(&fs, path)?;
    let Some(bytes) = record else { return Err(Error::invalid(format!("{} holds no database", fs.root().display()))) };
    let superblock =
        Superblock::decode(&bytes).map_err(|e| Error::Incompatible { path: shown, what: e.to_string() })?;
    if superblock.place != 0 || superblock.journal_salt != 0 {
        return Err(Error::invalid("a database has to be closed before it becomes a copy of a group"));
    }
    mirror.save(&Superblock { is_copy_of_group: true, is_noted: true, ..superblock }.encode())
}

/// A copy of a group is opened as one, and nothing else is.
pub(super) fn check_kind(fs: &Arc<dyn Fs>, superblock: &Superblock, as_copy: bool) -> Result<()> {
    let path = fs.root();
    match (superblock.is_copy_of_group, as_copy) {
        (true, false) => Err(Error::invalid(format!(
            "{} belongs to a node of a cluster, whose latest writes are only in the cluster's log; `corering cluster alone` makes a standalone database of it",
            path.display()
        ))),
        (false, true) => Err(Error::invalid(format!("{} is no copy of a group", path.display()))),
        _ => Ok(()),
    }
}

/// The files were copied while the copy was open: the group would count them twice.
pub(super) fn refuse_copied(fs: &Arc<dyn Fs>) -> Error {
    let path = fs.root();
    Error::invalid(format!(
        "the files in {} were copied from another place: a group gets a new copy by filling one",
        path.display()
    ))
}

impl Following {
    /// Read back what the tables of this copy have. A copy keeps its number of shards. It goes by `time` once it leads.
    pub async fn open(host: &Arc<dyn Host>, options: Options, time: Arc<dyn Clock>) -> Result<Following> {
        if options.keep_log.is_some() {
            return Err(Error::invalid("a copy of a group keeps no log beside it: other copies have one"));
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

    /// The next cut that the group agreed on, which is durable in this copy's log. Gives its end.
    pub fn take(&mut self, cut: Vec<u8>) -> Result<CommitTs> {
        let damaged = |damage: corering_format::damage::Damage| damage.in_file(&self.of.home.fs.root(), 0);
        let CutHead { through, reserved, now } = CutRef::decode(&cut).map_err(damaged)?.head;
        if !planted(Canary::ForgetReserved) {
            self.of.root.note_reserved(reserved)?;
        }
        // After an opening, cuts come again that some tables have. Their time is not that of those tables.
        if through >= self.through && !planted(Canary::ForgetGroupClock) {
            self.hear(now)?;
        }
        self.waiting.push(cut);
        self.through = self.through.max(through);
        Ok(through)
    }

    fn hear(&self, now: Now) -> Result<()> {
        *self.clock.told.lock() = Some(now);
        // For an opening that finds no cut in the log.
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

    /// Whether it is time to [apply](Following::apply) the cuts.
    pub fn has_enough(&self) -> bool {
        let bytes: usize = self.waiting.iter().map(Vec::len).sum();
        self.waiting.len() >= CUTS_AT_ONCE || bytes as u64 >= BYTES_AT_ONCE.min(self.options().memtable_bytes / 4)
    }

    /// Give the shards all cuts that were taken. Those with a commit up to `overdue` in memory write tables. Gives up to which commit
    /// everything is in tables.
    pub async fn apply(&mut self, overdue: Option<CommitTs>) -> Result<CommitTs> {
        let cuts: Arc<[Vec<u8>]> = std::mem::take(&mut self.waiting).into();
        let in_tables = ask_all(&self.of.started, |_, reply| Order::Take(Arc::clone(&cuts), overdue, reply)).await?;
        Ok(in_tables.into_iter().min().unwrap_or_default())
    }

    /// Shards compact their tables if more than one part in `garbage_parts` is garbage. Gives the first damage that is known in any table.
    pub async fn maintain(&mut self, garbage_parts: Option<u64>) -> Result<Option<Error>> {
        let damage = ask_all(&self.of.started, |_, reply| Order::Maintain { garbage_parts, reply }).await?;
        Ok(damage.into_iter().flatten().next())
    }

    /// This copy leads: a life begins. Commits and tokens come behind the number that is given, once the group has agreed on that.
    pub fn begin(&mut self) -> Result<CommitTs> {
        let root = &self.of.root;
        let told = *self.clock.told.lock();
        root.clock().heard(told.unwrap_or_else(|| self.noted()));
        let (_, start) = root.begin_life(self.through, 0)?;
        // The shards' own logs have nothing that a watch could go on from, should this become a database alone.
        root.change(|record| record.history_after = start)?;
        Ok(start)
    }

    /// By the clock that it leads by.
    pub fn now(&self) -> Now {
        self.of.root.clock().now()
    }

    /// Serve, once all cuts are applied. What is committed from now on leaves in `entries`, and somebody has to take it from there already.
    pub async fn serve(self, start: CommitTs, entries: Arc<Entries>) -> Result<Serving> {
        let Following { host, of: ReadBack { lock, root, home, started }, found, .. } = self;
        let beginning = Beginning { start, journal: None, found, entries: Some(entries) };
        serve::serve(&host, &home.options, root, beginning, started, lock).await
    }

    /// End without having led.
    pub async fn leave(self) {
        leave(self.of.started).await;
    }
}
