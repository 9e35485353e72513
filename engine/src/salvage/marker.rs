//! Marks the target of a salvage until the salvage is complete.
//!
//! Guards: the target is a database while it is filled and audited, but only the salvage can open it.
//! The salvage cannot hold the directory's lock while it opens that database, so it marks the directory
//! as in use, which tells it from an interrupted one.
//! Crash leaves: the marker. Another salvage starts from scratch.

use std::path::Path;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::layout::SALVAGING_FILE;
use corering_runtime::host::{InUse, Machine};
use corering_runtime::{Fs, Host, OpenMode};

use crate::backup::{DirLock, begin_restore, lock, mark_and_clear};
use crate::encryption::remove_keyring;
use crate::shard::recover::sync_dir;

pub(super) struct Marker {
    pub fs: Arc<dyn Fs>,
    /// `None` on a file system without record locks.
    _in_use: Option<InUse>,
}

impl Marker {
    /// Marks a directory that is missing or empty, or holds an interrupted salvage, and begins a restore there.
    pub fn begin(to: &Path) -> Result<(Marker, DirLock)> {
        let (fs, name) = (Machine::new(to, true)?.fs(), Path::new(SALVAGING_FILE));
        let was_interrupted = || match InUse::is_marked(to) {
            true => Err(Error::Locked { path: to.to_owned(), holder_pid: None }),
            false => fs.exists(name).map_err(|error| Error::io("look for", to.join(name), error)),
        };
        // The first look keeps the lock from a running salvage, which needs it again.
        let held = was_interrupted()?.then(|| lock(&fs)).transpose()?;
        let is_repeated = held.is_some() && was_interrupted()?;
        let held = match held.filter(|_| is_repeated) {
            Some(held) => mark_and_clear(&fs, held)?,
            None => begin_restore(&fs)?,
        };
        let in_use = InUse::mark(to).ok();
        if !is_repeated {
            fs.open(name, OpenMode::CreateNew).map_err(|error| Error::io("create", to.join(name), error))?;
        }
        sync_dir(&fs, Path::new(""))?;
        remove_keyring(&fs)?;
        Ok((Marker { fs, _in_use: in_use }, held))
    }

    pub fn end(self) -> Result<()> {
        let name = Path::new(SALVAGING_FILE);
        self.fs.remove_file(name).map_err(|error| Error::io("remove", self.fs.root().join(name), error))?;
        sync_dir(&self.fs, Path::new(""))
    }
}
