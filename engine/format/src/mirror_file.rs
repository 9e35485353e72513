//! A small record stored as two copies in one file. The superblock and each shard's manifest use
//! it.
//!
//! Guards: [`MirrorFile::save`] returns only when both copies are durable. [`MirrorFile::load`]
//! repairs a copy that a crash or a bad sector destroyed, and fails if neither is readable.
//! Crash leaves: copy A newer than copy B, or A torn and B with the previous record.
//! `engine/format/src/mirror.rs` has the table.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::layout::KEYRING_FILE;
use corering_runtime::cipher::Cipher;
use corering_runtime::{File, Fs, OpenMode};

use crate::encrypted_record;
use crate::mirror::{COPY_LEN, DecodedCopy, MIRROR_PAYLOAD_MAX, MirrorState, decode, encode, reconcile};

/// Bytes initially allocated for each copy, enough for a manifest of about a hundred tables. The
/// rest stays a hole until a record approaches this size.
const INITIAL_LEN: usize = 32 << 10;

pub struct MirrorFile {
    file: Arc<dyn File>,
    path: PathBuf,
    sequence: u64,
    /// The whole file is known to be allocated.
    is_allocated: bool,
    /// The path in the directory tree, to which an encrypted record is bound.
    name: PathBuf,
    cipher: Option<Cipher>,
}

/// The keyring holds the cipher's key, and has its own encryption.
fn cipher_of<'a>(fs: &'a Arc<dyn Fs>, path: &Path) -> Option<&'a Cipher> {
    fs.cipher().filter(|_| path != Path::new(KEYRING_FILE))
}

impl MirrorFile {
    fn new(fs: &Arc<dyn Fs>, path: &Path, file: Arc<dyn File>) -> MirrorFile {
        let (name, cipher) = (path.to_path_buf(), cipher_of(fs, path).cloned());
        MirrorFile { file, path: fs.root().join(path), sequence: 0, is_allocated: false, name, cipher }
    }

    /// Returns the record in the payload of one of the [copies](MirrorFile::copies).
    pub fn record_of(fs: &Arc<dyn Fs>, path: &Path, payload: Vec<u8>) -> Result<Vec<u8>> {
        if path == Path::new(KEYRING_FILE) {
            // An encrypted record in its place is damage, not a sign of a missing key.
            return Ok(payload);
        }
        encrypted_record::decode(fs.cipher(), &fs.root(), path, payload)
    }

    /// Creates the file and syncs its directory. The record is `NeverWritten` until the first save.
    pub fn create(fs: &Arc<dyn Fs>, path: &Path) -> Result<MirrorFile> {
        let full_path = fs.root().join(path);
        let file = fs.open(path, OpenMode::CreateNew).map_err(|e| Error::io("create", &full_path, e))?;
        for at in [0, COPY_LEN as u64] {
            file.write_blocking(at, &vec![0; INITIAL_LEN]).map_err(|e| Error::io_at("write", &full_path, at, e))?;
        }
        file.sync_data_blocking().map_err(|e| Error::io("sync", &full_path, e))?;
        let parent = path.parent().unwrap_or(Path::new(""));
        fs.sync_dir(parent).map_err(|e| Error::io("sync directory of", &full_path, e))?;
        Ok(MirrorFile::new(fs, path, file))
    }

    /// Reads both copies without changing anything.
    pub fn copies(fs: &Arc<dyn Fs>, path: &Path) -> Result<[DecodedCopy; 2]> {
        let full_path = fs.root().join(path);
        let file = fs.open(path, OpenMode::Read).map_err(|e| Error::io("open", &full_path, e))?;
        Ok([read_copy(&file, &full_path, 0)?, read_copy(&file, &full_path, COPY_LEN as u64)?])
    }

    /// Reads the record of an existing file without changing anything.
    pub fn peek(fs: &Arc<dyn Fs>, path: &Path) -> Result<Option<Vec<u8>>> {
        let full_path = fs.root().join(path);
        let file = fs.open(path, OpenMode::Read).map_err(|e| Error::io("open", &full_path, e))?;
        match read_both(&file, &full_path)? {
            MirrorState::NeverWritten => Ok(None),
            MirrorState::Valid { payload, .. } => MirrorFile::record_of(fs, path, payload).map(Some),
            MirrorState::Unreadable => Err(unreadable(&full_path)),
        }
    }

    /// Opens an existing file and returns its record. `None` means that no save ever completed.
    pub fn load(fs: &Arc<dyn Fs>, path: &Path) -> Result<(MirrorFile, Option<Vec<u8>>)> {
        let full_path = fs.root().join(path);
        let file = fs.open(path, OpenMode::ReadWrite).map_err(|e| Error::io("open", &full_path, e))?;
        let state = read_both(&file, &full_path)?;
        let mut mirror = MirrorFile::new(fs, path, file);
        match state {
            MirrorState::NeverWritten => Ok((mirror, None)),
            MirrorState::Unreadable => Err(unreadable(&mirror.path)),
            MirrorState::Valid { sequence, payload, repair } => {
                let record = MirrorFile::record_of(fs, path, payload.clone())?;
                mirror.sequence = sequence;
                if repair {
                    tracing::warn!(path = %mirror.path.display(), "one copy of the record is torn or damaged; rewriting it from the other");
                    mirror.save(&record)?;
                } else {
                    // A save whose last sync failed leaves a second copy that is readable but not
                    // durable.
                    mirror.write_copy(COPY_LEN as u64, &encode(sequence, &payload))?;
                }
                Ok((mirror, Some(record)))
            }
        }
    }

    /// Like [`MirrorFile::identity`], for a file that is not open.
    pub fn peek_identity(fs: &Arc<dyn Fs>, path: &Path) -> Result<u64> {
        let file = fs.open(path, OpenMode::Read).map_err(|e| Error::io("open", fs.root().join(path), e))?;
        Ok(file.identity())
    }

    /// Returns a number that distinguishes this file from any copy of it, or zero if there is none.
    pub fn identity(&self) -> u64 {
        self.file.identity()
    }

    /// Replaces the record. After an error, a later load finds either the old or the new record.
    pub fn save(&mut self, record: &[u8]) -> Result<()> {
        let payload = &*encrypted_record::encode(self.cipher.as_ref(), &self.name, record);
        if payload.len() > MIRROR_PAYLOAD_MAX {
            return Err(Error::invalid(format!(
                "{}: the record has {} bytes; at most {MIRROR_PAYLOAD_MAX} are allowed",
                self.path.display(),
                payload.len()
            )));
        }
        // Each attempt gets a new sequence number, so that the remains of a failed one are older.
        self.sequence += 1;
        let bytes = encode(self.sequence, payload);
        self.preallocate(bytes.len())?;
        for copy in [0, COPY_LEN as u64] {
            self.write_copy(copy, &bytes)?;
        }
        Ok(())
    }

    /// Allocates disk blocks well before they are needed, so that a full disk cannot tear a copy.
    fn preallocate(&mut self, len: usize) -> Result<()> {
        if len > INITIAL_LEN / 2 && !self.is_allocated {
            match self.file.allocate(2 * COPY_LEN as u64) {
                Err(e) if len > INITIAL_LEN => return Err(Error::io("allocate", &self.path, e)),
                allocated => self.is_allocated = allocated.is_ok(),
            }
        }
        Ok(())
    }

    fn write_copy(&self, at: u64, bytes: &[u8]) -> Result<()> {
        self.file.write_blocking(at, bytes).map_err(|e| Error::io_at("write", &self.path, at, e))?;
        self.file.sync_data_blocking().map_err(|e| Error::io("sync", &self.path, e))
    }
}

fn unreadable(path: &Path) -> Error {
    Error::corrupt(path, 0, "both copies of the record are damaged; restore the file from a backup")
}

fn read_both(file: &Arc<dyn File>, path: &Path) -> Result<MirrorState> {
    Ok(reconcile(read_copy(file, path, 0)?, read_copy(file, path, COPY_LEN as u64)?))
}

/// Reads one copy. It tries a short prefix first, so that opening does not read megabytes.
fn read_copy(file: &Arc<dyn File>, path: &Path, at: u64) -> Result<DecodedCopy> {
    match decode(&read_up_to(file, path, at, 64 << 10)?) {
        DecodedCopy::Unreadable => Ok(decode(&read_up_to(file, path, at, COPY_LEN)?)),
        other => Ok(other),
    }
}

/// Reads `len` bytes, or up to the end of the file. A short read is an I/O error, not a damaged
/// record.
fn read_up_to(file: &Arc<dyn File>, path: &Path, at: u64, len: usize) -> Result<Vec<u8>> {
    let read_error = |e| Error::io_at("read", path, at, e);
    let available = file.size().map_err(read_error)?.saturating_sub(at);
    let mut bytes = vec![0; usize::try_from(available).map_or(len, |available| available.min(len))];
    file.read_all_blocking(at, &mut bytes).map_err(read_error)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use corering_simulator::{Disk, Sim, SimConfig};

    use super::*;

    #[test]
    fn a_record_that_outgrows_its_blocks_is_saved_or_refused_before_a_copy_is_touched() {
        let (short, long) = (vec![1; INITIAL_LEN * 3 / 4], vec![2; 20 * INITIAL_LEN]);
        for (capacity, fits) in [(1 << 20, false), (3 << 20, true)] {
            let sim = Sim::with(1, SimConfig { capacity: Some(capacity), ..SimConfig::of_seed(1) }, Disk::new());
            let (fs, path) = (sim.host().fs(), Path::new("record"));
            let mut mirror = MirrorFile::create(&fs, path).unwrap();
            mirror.save(&short).unwrap();
            assert_eq!(mirror.save(&long).is_ok(), fits);
            let [a, b] = MirrorFile::copies(&fs, path).unwrap();
            assert!(a == b && MirrorFile::peek(&fs, path).unwrap().as_ref() == Some(if fits { &long } else { &short }));
        }
    }
}
