//! Transient sessions in a shared directory. They must outlive an owner but not their own process, so
//! they are stored, and each handle lists its own in a file that it keeps locked.
//!
//! Guards: a session is ended early only if it is listed in a file that nobody has locked.
//! Crash leaves: an unlocked list, which the next owner processes. A session that is missing from its
//! list ends after its time to live, as any other.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};

use crate::engine::layout::SESSION_LIST_PREFIX;
use crate::engine::{Client, SessionId};

/// The file is an array of little-endian ids, with zero for a free slot.
const SLOT_BYTES: u64 = 8;

#[derive(Default)]
pub struct SessionList {
    file: Option<(File, PathBuf)>,
    slots: HashMap<SessionId, u64>,
    free: Vec<u64>,
}

impl SessionList {
    pub fn add(&mut self, dir: &Path, id: SessionId) -> io::Result<()> {
        if self.file.is_none() {
            let path = dir.join(format!("{SESSION_LIST_PREFIX}{:016x}", crate::client::random()));
            let file = File::create_new(&path)?;
            flock(&file, FlockOperation::LockExclusive)?;
            self.file = Some((file, path));
        }
        let slot = self.free.pop().unwrap_or(self.slots.len() as u64);
        self.slots.insert(id, slot);
        self.write(slot, id.0)
    }

    pub fn remove(&mut self, id: SessionId) -> io::Result<()> {
        let Some(slot) = self.slots.remove(&id) else { return Ok(()) };
        self.free.push(slot);
        self.write(slot, 0)
    }

    fn write(&self, slot: u64, id: u64) -> io::Result<()> {
        self.file.as_ref().map_or(Ok(()), |(file, _)| file.write_all_at(&id.to_le_bytes(), slot * SLOT_BYTES))
    }

    /// Leaves the sessions that are still listed to the next owner.
    pub fn close(&mut self) {
        if let SessionList { file: Some((_, path)), slots, .. } = std::mem::take(self)
            && slots.is_empty()
        {
            // If this fails, the next owner removes it.
            let _ = fs::remove_file(path);
        }
    }
}

/// Ends the transient sessions of handles that are gone. Those of a list that cannot be read expire.
pub fn end_abandoned(dir: &Path, client: &Client) {
    let end_listed = |path: &Path| {
        let (mut file, mut bytes) = (File::open(path)?, Vec::new());
        flock(&file, FlockOperation::NonBlockingLockShared)?;
        file.read_to_end(&mut bytes)?;
        let ids = bytes.as_chunks().0.iter().map(|id| u64::from_le_bytes(*id)).filter(|id| *id != 0);
        let ends = Vec::from_iter(ids.map(|id| client.kill_session(SessionId(id))));
        // A session may have ended already.
        ends.into_iter().for_each(|end| _ = end.wait());
        fs::remove_file(path)
    };
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_name().to_str().is_some_and(|name| name.starts_with(SESSION_LIST_PREFIX)) {
            let _ = end_listed(&entry.path());
        }
    }
}
