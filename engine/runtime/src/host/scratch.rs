//! A scratch copy of a database directory, used to open the database without modifying it.
//!
//! Guards: nothing is written to the original. Files that opening may modify are copied. SSTables
//! are only read, so they are symlinked.
//! Crash leaves: the scratch directory, in the system's temporary directory.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};

use corering_base::error::{Error, Result};
use corering_base::layout::{TopEntry, is_file_system_name};

use super::sys;

/// The scratch directory, which is removed on drop.
pub struct ScratchDir(PathBuf);

impl ScratchDir {
    /// Files that match `is_read_only` are symlinked.
    pub fn copy_from(original: &Path, is_read_only: &dyn Fn(&Path) -> bool) -> Result<ScratchDir> {
        let name = format!("corering-read-{:016x}", sys::random_u64().map_err(copy_error(original))?);
        let scratch = ScratchDir(std::env::temp_dir().join(name));
        let original = fs::canonicalize(original).map_err(copy_error(original))?;
        copy_tree(&original, &scratch.0, |name| TopEntry::parse(name).is_some(), is_read_only)?;
        Ok(scratch)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            tracing::warn!(path = %self.0.display(), %error, "cannot remove the temporary copy of a database that was opened for reading");
        }
    }
}

fn copy_error(path: &Path) -> impl Fn(io::Error) -> Error {
    move |error| Error::io("copy for reading", path, error)
}

/// Copies the files and directories whose names match `is_needed`. Skips sockets, such as that of a
/// killed server.
fn copy_tree(from: &Path, to: &Path, is_needed: fn(&str) -> bool, is_read_only: &dyn Fn(&Path) -> bool) -> Result<()> {
    DirBuilder::new().mode(0o700).create(to).map_err(|error| Error::io("create", to, error))?;
    for entry in fs::read_dir(from).map_err(copy_error(from))? {
        let entry = entry.map_err(copy_error(from))?;
        if !entry.file_name().to_str().is_some_and(is_needed) {
            continue;
        }
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        let kind = fs::metadata(&from).map_err(copy_error(&from))?.file_type();
        if kind.is_dir() {
            copy_tree(&from, &to, |name| !is_file_system_name(name), is_read_only)?;
        } else if is_read_only(&from) {
            symlink(&from, &to).map_err(copy_error(&from))?;
        } else if kind.is_file() {
            // Do not copy the permissions: the copy must be writable.
            let copy = || io::copy(&mut fs::File::open(&from)?, &mut fs::File::create_new(&to)?);
            copy().map_err(copy_error(&from))?;
        }
    }
    Ok(())
}
