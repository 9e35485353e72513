//! The writer's side of the log archive's directory: its lock and the file being appended to.
//!
//! Guards: the writer notices when the configured path no longer leads to its directory or its
//! newest file. An open file still accepts writes after it is removed, and a remounted disk is a
//! different directory. A file gets its name only with a durable seal, because it may replace the
//! one that has the archive's last seal.

use std::path::PathBuf;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::CommitTs;
use corering_format::log_archive::{
    Seal, encode_begin, encrypt_frame, file_name, gap_file_name, parse_gap_file_name, unsealed_file_name,
};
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
    /// The last file in which this writer has made a seal.
    newest: Option<WrittenFile>,
    /// Its successor, which still has a temporary name.
    unsealed: Option<WrittenFile>,
    /// What [`ArchiveDir::store_gap`] has stored, unless its last call has failed.
    stored_gap: Option<Option<ArchiveGap>>,
}

struct WrittenFile {
    /// Its final name.
    path: PathBuf,
    file: Arc<dyn File>,
    len: u64,
    synced_len: u64,
    /// Frames are still appended to it.
    is_open: bool,
}

impl ArchiveDir {
    pub fn new(fs: Arc<dyn Fs>, db_id: u64) -> ArchiveDir {
        ArchiveDir { fs, db_id, lock: None, newest: None, unsealed: None, stored_gap: None }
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
        let Some(WrittenFile { path, file, len, .. }) = &self.newest else { return Ok(false) };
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
        self.unsealed = None;
        if let Some(newest) = &mut self.newest {
            newest.is_open = false;
        }
    }

    pub fn end_file_if_full(&mut self) {
        if self.newest.as_ref().is_some_and(|newest| newest.len >= FILE_BYTES) {
            self.end_file();
        }
    }

    fn open_file(&mut self) -> Option<&mut WrittenFile> {
        self.unsealed.as_mut().or(self.newest.as_mut().filter(|newest| newest.is_open))
    }

    /// Appends a frame. If no file is open, creates one for the commits after `after`.
    pub fn append(&mut self, after: CommitTs, frame: &[u8]) -> Result<()> {
        let fs = Arc::clone(&self.fs);
        let WrittenFile { path, file, len, .. } = match self.open_file() {
            Some(open) => open,
            None => self.unsealed.insert(self.create(after)?),
        };
        let frame = &*encrypt_frame(fs.cipher(), path, *len, frame);
        file.write_blocking(*len, frame).map_err(|error| Error::io_at("write", fs.root().join(path), *len, error))?;
        *len += frame.len() as u64;
        Ok(())
    }

    /// Like [`ArchiveDir::append`], but durably. A new file then gets its name.
    pub fn append_seal(&mut self, after: CommitTs, seal: &Seal) -> Result<()> {
        // Sync the records first, so that no crash leaves a valid seal after torn records.
        self.sync()?;
        self.append(after, &seal.encode())?;
        self.sync()?;
        let Some(sealed) = self.unsealed.take() else { return Ok(()) };
        // A file with that name starts after the same commit, and has no readable later commit.
        let renamed = self.fs.rename(unsealed_file_name(self.db_id).as_ref(), &sealed.path);
        renamed.map_err(|error| Error::io("create", self.fs.root().join(&sealed.path), error))?;
        self.newest = Some(sealed);
        sync_dir(&self.fs, "".as_ref())
    }

    fn create(&self, after: CommitTs) -> Result<WrittenFile> {
        let name = PathBuf::from(unsealed_file_name(self.db_id));
        let failed = |verb, error| Error::io(verb, self.fs.root().join(&name), error);
        if self.fs.exists(&name).map_err(|error| failed("look for", error))? {
            self.fs.remove_file(&name).map_err(|error| failed("remove", error))?;
        }
        let file = self.fs.open(&name, OpenMode::CreateNew).map_err(|error| failed("create", error))?;
        let (path, header) = (file_name(self.db_id, after).into(), encode_begin(self.db_id, after));
        file.write_blocking(0, &header).map_err(|error| failed("write", error))?;
        Ok(WrittenFile { path, file, len: header.len() as u64, synced_len: 0, is_open: true })
    }

    /// Makes the open file durable.
    fn sync(&mut self) -> Result<()> {
        let root = self.fs.root();
        if let Some(open) = self.open_file().filter(|open| open.synced_len < open.len) {
            open.file.sync_data_blocking().map_err(|error| Error::io("sync", root.join(&open.path), error))?;
            open.synced_len = open.len;
        }
        Ok(())
    }
}
