//! Keeps a second process out of a node's directory, also while no engine is open.
//!
//! Guards: the lock is on the file `node`, where release 0.1.0 expects it. A file that replaces it is
//! locked before it gets that name.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use corering_engine::layout::{NODE_FILE, UNFINISHED_NODE_FILE};
use corering_exec::exit::{self, Failure};

use super::node_dir::NodeDir;

pub struct DirectoryLock {
    dir: NodeDir,
    _file: File,
}

impl DirectoryLock {
    /// Locks a directory that has the file `node`.
    pub fn acquire(dir: &NodeDir) -> Result<DirectoryLock, Failure> {
        let file = open_locked(OpenOptions::new().read(true), &dir.join(NODE_FILE));
        Ok(DirectoryLock { dir: dir.clone(), _file: file.map_err(|error| failure(dir, error))? })
    }

    /// Replaces the file `node`, atomically and durably.
    pub(super) fn replace_node_file(&mut self, content: &[u8]) -> Result<(), Failure> {
        let content = &self.dir.encode_node_file(content)?;
        let mut replace = || {
            let file = write_unfinished(&self.dir, content)?;
            std::fs::rename(self.dir.join(UNFINISHED_NODE_FILE), self.dir.join(NODE_FILE))?;
            self._file = file;
            File::open(&*self.dir)?.sync_all()
        };
        replace().map_err(|error| failure(&self.dir, error))
    }
}

/// Creates the file `node`, unless another process is doing or has done so.
pub(super) fn create_node_file(dir: &NodeDir, content: &[u8]) -> Result<(), Failure> {
    dir.create()?;
    let content = &dir.encode_node_file(content)?;
    let create = || {
        let _locked = write_unfinished(dir, content)?;
        if dir.join(NODE_FILE).exists() {
            return Err(TryLockError::WouldBlock.into());
        }
        std::fs::rename(dir.join(UNFINISHED_NODE_FILE), dir.join(NODE_FILE))?;
        File::open(&**dir)?.sync_all()
    };
    create().map_err(|error| failure(dir, error))
}

fn write_unfinished(dir: &Path, content: &[u8]) -> io::Result<File> {
    let mut options = OpenOptions::new();
    let mut file = open_locked(options.create(true).write(true).mode(0o600), &dir.join(UNFINISHED_NODE_FILE))?;
    file.set_len(0)?;
    file.write_all(content)?;
    file.sync_all().map(|()| file)
}

fn open_locked(options: &OpenOptions, path: &Path) -> io::Result<File> {
    let file = options.open(path)?;
    file.try_lock()?;
    // Otherwise the holder has replaced the file since it was opened.
    let is_current = file.metadata()?.ino() == path.metadata()?.ino();
    if is_current { Ok(file) } else { Err(TryLockError::WouldBlock.into()) }
}

fn failure(dir: &Path, error: io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::WouldBlock => {
            Failure::new(exit::IN_USE, format!("{} is in use by a running node", dir.display()))
        }
        _ => Failure::new(exit::DISK, format!("{}: {error}", dir.join(NODE_FILE).display())),
    }
}
