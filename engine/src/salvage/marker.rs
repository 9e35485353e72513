//! Marks the target of a salvage until the salvage is complete.
//!
//! Guards: the target is a database while it is filled and audited, but only the salvage can open it.
//! Crash leaves: the marker. Another salvage starts from scratch.

use std::path::Path;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::layout::{RESTORING_FILE, SALVAGING_FILE};
use corering_runtime::host::Machine;
use corering_runtime::{Fs, Host, OpenMode};

use crate::backup::begin_restore;
use crate::check::lock_to_read;
use crate::encryption::remove_keyring;
use crate::shard::recover::sync_dir;

/// Marks a directory that is missing or empty, or holds an interrupted salvage. Afterwards it is an
/// interrupted restore as well.
pub(super) fn begin(to: &Path) -> Result<Arc<dyn Fs>> {
    let fs = Machine::new(to, true)?.fs();
    if has(&fs, SALVAGING_FILE)? {
        // This fails if that salvage is being audited.
        let _lock = lock_to_read(&fs)?;
        create(&fs, RESTORING_FILE)?;
    }
    let _lock = begin_restore(&fs)?;
    create(&fs, SALVAGING_FILE)?;
    remove_keyring(&fs)?;
    Ok(fs)
}

pub(super) fn end(to: &Path) -> Result<()> {
    let fs = Machine::new(to, false)?.fs();
    fs.remove_file(Path::new(SALVAGING_FILE)).map_err(|error| Error::io("remove", to.join(SALVAGING_FILE), error))?;
    sync_dir(&fs, Path::new(""))
}

fn has(fs: &Arc<dyn Fs>, name: &str) -> Result<bool> {
    fs.exists(Path::new(name)).map_err(|error| Error::io("look for", fs.root().join(name), error))
}

fn create(fs: &Arc<dyn Fs>, name: &str) -> Result<()> {
    if !has(fs, name)? {
        fs.open(Path::new(name), OpenMode::CreateNew)
            .map_err(|error| Error::io("create", fs.root().join(name), error))?;
    }
    sync_dir(fs, Path::new(""))
}
