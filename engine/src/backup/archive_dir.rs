//! The writer's side of the log archive's directory: its lock and the file being appended to.
//!
//! Guards: the writer notices when the configured path no longer leads to its directory or its
//! newest file. An open file still accepts writes after it is removed, and a remounted disk is a
//! different directory.

use std::path::PathBuf;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::CommitTs;
use corering_format::log_archive::{Seal, encode_begin, encrypt_frame, file_name, gap_file_name, parse_gap_file_name};
use corering_runtime::{File, Fs, OpenMode};

use super::archive_file::{list_archive_files, scan_archive_file};
use super::restore::DirLock;
use super::stats::ArchiveGap;
use super::store::{list, lock};
use crate::shard::recover::sync_dir;

/// A file ends with the first seal that brings it to this size.
const FILE_BYTES: u64 = 64 << 20;

pub struct ArchiveDir {
    fs: Arc<dyn Fs>,
    db_id: u64,
    lock: Option<DirLock>,
    newest: Option<NewestFile>,
    /// What [`ArchiveDir::store_gap`] has stored, unless its last call has failed.
    stored_gap: Option<Option<ArchiveGap>>,
}

/// The last file that this writer created.
struct NewestFile {
    path: PathBuf,
    file: Arc<dyn File>,
    len: u64,
    synced_len: u64,
    /// Frames are still appended to it.
    is_open: bool,
}

impl ArchiveDir {
    pub fn new(fs: Arc<dyn Fs>, db_id: u64) -> ArchiveDir {
        ArchiveDir { fs, db_id, lock: None, newest: None, stored_gap: None }
    }

    /// Switches to what the path leads to now. True if the directory was replaced, or the newest
    /// file removed, replaced or truncated.
    pub fn follow_path(&mut self) -> Result<bool> {
        let root = self.fs.root();
        let failed = |error| Error::io("open", &root, error);
        if let Some(fs) = self.fs.replacement().map_err(failed)? {
            *self = ArchiveDir::new(fs, self.db_id);
            return Ok(true);
        }
        let Some(NewestFile { path, file, len, .. }) = &self.newest else { return Ok(false) };
        let is_intact =
            self.fs.exists(path).map_err(failed)? && !file.is_removed() && file.size().is_ok_and(|size| size >= *len);
        if !is_intact {
            self.newest = None;
        }
        Ok(!is_intact)
    }

    /// Takes the directory's lock, unless it is held already.
    pub fn lock(&mut self) -> Result<()> {
        if self.lock.is_none() {
            self.lock = Some(lock(&self.fs)?);
        }
        Ok(())
    }

    /// Returns the last seal of this database that a restore can reach, from the newest file that
    /// has one.
    pub fn last_seal(&self) -> Result<Option<Seal>> {
        for (path, after) in list_archive_files(&self.fs, self.db_id)?.into_iter().rev() {
            if let Some(seal) = scan_archive_file(&self.fs, self.db_id, path, after, u64::MAX)?.last {
                return Ok(Some(seal));
            }
        }
        Ok(None)
    }

    /// Returns the gaps that no backup has made up for.
    pub fn gaps(&self) -> Result<Vec<ArchiveGap>> {
        let parse =
            |name: &String| parse_gap_file_name(self.db_id, name).map(|(after, upto)| ArchiveGap { after, upto });
        Ok(list(&self.fs, "")?.iter().filter_map(parse).collect())
    }

    /// Durably replaces what [`ArchiveDir::gaps`] returns.
    pub fn store_gap(&mut self, gap: Option<ArchiveGap>) -> Result<()> {
        if self.stored_gap == Some(gap) {
            return Ok(());
        }
        self.stored_gap = None;
        let stored = self.gaps()?;
        let path = |gap: &ArchiveGap| PathBuf::from(gap_file_name(self.db_id, gap.after, gap.upto));
        let failed = |verb, gap, error| Error::io(verb, self.fs.root().join(path(gap)), error);
        if let Some(new) = gap.as_ref().filter(|gap| !stored.contains(gap)) {
            self.fs.open(&path(new), OpenMode::CreateNew).map_err(|error| failed("create", new, error))?;
            sync_dir(&self.fs, "".as_ref())?;
        }
        for old in stored.iter().filter(|old| Some(**old) != gap) {
            self.fs.remove_file(&path(old)).map_err(|error| failed("remove", old, error))?;
        }
        if !stored.is_empty() {
            sync_dir(&self.fs, "".as_ref())?;
        }
        self.stored_gap = Some(gap);
        Ok(())
    }

    pub fn has_open_file(&self) -> bool {
        self.newest.as_ref().is_some_and(|newest| newest.is_open)
    }

    /// Ends the current file, so that the next frame starts a new one.
    pub fn end_file(&mut self) {
        if let Some(newest) = &mut self.newest {
            newest.is_open = false;
        }
    }

    pub fn end_file_if_full(&mut self) {
        if self.newest.as_ref().is_some_and(|newest| newest.len >= FILE_BYTES) {
            self.end_file();
        }
    }

    /// Appends a frame. If no file is open, creates one for the commits after `after`.
    pub fn append(&mut self, after: CommitTs, frame: &[u8]) -> Result<()> {
        let newest = match self.newest.take_if(|newest| newest.is_open) {
            Some(newest) => newest,
            None => self.create(after)?,
        };
        let NewestFile { path, file, len, .. } = self.newest.insert(newest);
        let frame = &*encrypt_frame(self.fs.cipher(), path, *len, frame);
        file.write_blocking(*len, frame).map_err(|error| Error::io_at("write", file.path(), *len, error))?;
        *len += frame.len() as u64;
        Ok(())
    }

    fn create(&self, after: CommitTs) -> Result<NewestFile> {
        let path = PathBuf::from(file_name(self.db_id, after));
        let full_path = self.fs.root().join(&path);
        if self.fs.exists(&path).map_err(|error| Error::io("look for", &full_path, error))? {
            // That file starts after the same commit and has no readable later commit.
            self.fs.remove_file(&path).map_err(|error| Error::io("remove", &full_path, error))?;
        }
        let file = self.fs.open(&path, OpenMode::CreateNew).map_err(|error| Error::io("create", &full_path, error))?;
        let header = encode_begin(self.db_id, after);
        file.write_blocking(0, &header).map_err(|error| Error::io("write", &full_path, error))?;
        file.sync_data_blocking().map_err(|error| Error::io("sync", &full_path, error))?;
        sync_dir(&self.fs, "".as_ref())?;
        Ok(NewestFile { path, file, len: header.len() as u64, synced_len: header.len() as u64, is_open: true })
    }

    /// Makes the open file durable.
    pub fn sync(&mut self) -> Result<()> {
        if let Some(newest) = self.newest.as_mut().filter(|newest| newest.is_open && newest.synced_len < newest.len) {
            newest.file.sync_data_blocking().map_err(|error| Error::io("sync", newest.file.path(), error))?;
            newest.synced_len = newest.len;
        }
        Ok(())
    }
}
