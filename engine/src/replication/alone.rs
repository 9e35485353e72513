//! Converts a replica into a standalone database, when its group is lost or continues without it.
//!
//! Guards: the database has every entry of the replica's log, committed or not, because the leader
//! may have acknowledged it. The replica can never rejoin its group. Commit timestamps and fencing
//! tokens continue above any that the group may have issued without this replica, as after a
//! restore.
//! Crash leaves: a replica, on which the conversion can be repeated.

use std::path::Path;
use std::rc::Rc;
use std::sync::{Arc, Weak};

use corering_base::error::{Error, Result};
use corering_base::event::Event as Flag;
use corering_base::ids::CommitTs;
use corering_base::layout::{ENTRIES_DIR, MEMBER_FILE, SUPERBLOCK_FILE};
use corering_base::options::Options;
use corering_format::mirror_file::MirrorFile;
use corering_format::superblock::Superblock;
use corering_raft::protocol::{Log, Payload};
use corering_raft::store::{Found, Store};
use corering_raft::{CopyId, Event, Group, Hold, Index, Members, Place, Refused, Status, Term};
use corering_runtime::{Executor, Fs, Host, LocalFuture};
use parking_lot::Mutex;

use super::{Copy, Taken};
use crate::root::behind_all_given_out;

/// A group with a single replica. It delivers the entries of the log, then becomes leader and
/// commits its own proposals at once. It writes nothing: all data is flushed to tables before the
/// log is removed.
struct Heir {
    this: Weak<Heir>,
    id: CopyId,
    term: Term,
    before: Index,
    told: Mutex<Told>,
    proposed: Flag,
}

struct Told {
    /// In log order. `None` for Raft's own entries.
    entries: Vec<Option<Arc<[u8]>>>,
    leads: bool,
}

impl Heir {
    fn new(id: CopyId, log: &Log) -> Arc<Heir> {
        let bytes_at = |index| match &log.entry(Index(index))?.payload {
            Payload::Data(bytes) => Some(Arc::clone(bytes)),
            Payload::Begin | Payload::Members(_) => None,
        };
        let before = log.before().index;
        let entries = (before.next().0..=log.last_index().0).map(bytes_at).collect();
        Arc::new_cyclic(|this| Heir {
            this: Weak::clone(this),
            id,
            term: Term(log.last().term.0 + 1),
            before,
            told: Mutex::new(Told { entries, leads: false }),
            proposed: Flag::default(),
        })
    }

    fn event(&self, applied: Index) -> Option<Event> {
        let mut told = self.told.lock();
        let from = usize::try_from(applied.0.saturating_sub(self.before.0)).unwrap_or(usize::MAX);
        let next = (from..told.entries.len()).find_map(|at| Some((at, Arc::clone(told.entries[at].as_ref()?))));
        match next {
            Some((at, bytes)) => {
                let place = Place { term: self.term, index: Index(self.before.0 + at as u64 + 1) };
                Some(Event::Entry { place, bytes })
            }
            None if told.leads => None,
            None => {
                told.leads = true;
                Some(Event::Leads { term: self.term })
            }
        }
    }
}

impl Group for Heir {
    fn propose(&self, term: Term, entry: Arc<[u8]>) -> std::result::Result<Place, Refused> {
        let mut told = self.told.lock();
        told.entries.push(Some(entry));
        self.proposed.set();
        Ok(Place { term, index: Index(self.before.0 + told.entries.len() as u64) })
    }

    fn turn(&self, _: Term) -> LocalFuture<'static, std::result::Result<(), Refused>> {
        Box::pin(async { Ok(()) })
    }

    fn next(&self, applied: Index) -> LocalFuture<'static, Event> {
        let this = self.this.upgrade().expect("the caller holds a reference");
        Box::pin(async move {
            loop {
                if let Some(event) = this.event(applied) {
                    return event;
                }
                this.proposed.wait().await;
            }
        })
    }

    fn may_answer(&self, _: Term) -> bool {
        true
    }

    fn ask(&self, _: Term) -> LocalFuture<'static, std::result::Result<(), Refused>> {
        Box::pin(async { Ok(()) })
    }

    fn let_go(&self, _: Index) {}

    fn hold(&self) -> Hold {
        let place = Place { term: self.term, index: self.before };
        Hold { place, members: Members::new(), from: Arc::new(self.before) }
    }

    fn hand_over(&self, _: Term, _: Option<CopyId>) -> std::result::Result<(), Refused> {
        Err(Refused::Members { why: "there is no other replica" })
    }

    fn change(&self, _: &Status, _: Members) -> std::result::Result<Place, Refused> {
        Err(Refused::Members { why: "there is no other replica" })
    }

    fn status(&self) -> Status {
        let last = Index(self.before.0 + self.told.lock().entries.len() as u64);
        Status {
            id: self.id,
            term: self.term,
            leader: Some(self.id),
            members: Members::new(),
            log: (self.before.next(), last),
            durable: last,
            agreed: last,
            behind: Vec::new(),
            silent: Vec::new(),
        }
    }
}

/// See the module documentation. The replica must be closed, and `executor` must not belong to a
/// shard's thread.
pub async fn alone(host: &Arc<dyn Host>, options: Options, executor: Rc<dyn Executor>) -> Result<()> {
    let (fs, member) = (host.fs(), Path::new(MEMBER_FILE));
    let shown = |path: &Path| fs.root().join(path);
    // An interrupted attempt may have completed this step.
    if fs.exists(member).map_err(|error| Error::io("look for", shown(member), error))? {
        let Found { store, log, .. } = Store::open(&fs, options.segment_bytes)?;
        let group = Heir::new(store.record().id, &log);
        drop((store, log));
        // The directory may have been moved or copied since its node stopped.
        change_root(&fs, |record| record.place = 0)?;
        let mut copy = Copy::open(Arc::clone(host), options, group).await?;
        let term = copy.follow().await?;
        let Taken::Leads(engine, _) = copy.lead(term, executor).await? else {
            return Err(Error::invalid("the standalone replica did not become leader"));
        };
        engine.checkpoint_async().await?;
        engine.close_async().await?;
        fs.remove_file(member).map_err(|error| Error::io("remove", shown(member), error))?;
        fs.sync_dir(Path::new("")).map_err(|error| Error::io("sync directory", fs.root(), error))?;
    }
    change_root(&fs, |record| {
        if std::mem::take(&mut record.is_copy_of_group) {
            record.reserved_commits = behind_all_given_out(record, CommitTs::ZERO, host.clock().wall_ms());
            // A watcher of the group may have seen commits that this database lacks.
            record.history_after = record.reserved_commits;
        }
    })?;
    let entries = Path::new(ENTRIES_DIR);
    for name in fs.list(entries).unwrap_or_default() {
        let old = entries.join(name);
        fs.remove_file(&old).map_err(|error| Error::io("remove", shown(&old), error))?;
    }
    // A leftover directory does no harm.
    let _ = fs.remove_dir(entries);
    Ok(())
}

fn change_root(fs: &Arc<dyn Fs>, change: impl FnOnce(&mut Superblock)) -> Result<()> {
    let root = Path::new(SUPERBLOCK_FILE);
    let (mut mirror, record) = MirrorFile::load(fs, root)?;
    let record = record.ok_or_else(|| Error::invalid(format!("{} does not contain a database", fs.root().display())))?;
    let incompatible = |what: String| Error::Incompatible { path: fs.root().join(root), what };
    let mut superblock = Superblock::decode(&record).map_err(|error| incompatible(error.to_string()))?;
    change(&mut superblock);
    mirror.save(&superblock.encode())
}
