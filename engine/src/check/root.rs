//! Checks mirrored records: the superblock, and what it has in common with the manifests.

use std::path::Path;
use std::sync::Arc;

use corering_base::layout::{CREATING_FILE, SUPERBLOCK_FILE};
use corering_format::mirror::{COPY_LEN, DecodedCopy, MirrorState, reconcile};
use corering_format::mirror_file::MirrorFile;
use corering_format::superblock::Superblock;
use corering_runtime::Fs;

use super::Findings;

/// Checks the superblock and returns it if it is readable.
pub fn check(fs: &Arc<dyn Fs>, out: &mut Findings<'_>) -> Option<Superblock> {
    let path = Path::new(SUPERBLOCK_FILE);
    let full_path = fs.root().join(path);
    let creating = fs.exists(Path::new(CREATING_FILE)).unwrap_or(false);
    let exists = fs.exists(path).unwrap_or(true);
    let Some(bytes) = (if exists { check_mirrored(fs, path, out)? } else { None }) else {
        if creating {
            out.note(full_path, "the creation of the database was interrupted; the next open starts it again");
        } else {
            let state = if exists { "empty" } else { "missing" };
            out.damage(full_path, 0, format!("the superblock is {state}, but shard directories exist"));
        }
        return None;
    };
    match Superblock::decode(&bytes) {
        Ok(superblock) => Some(superblock),
        Err(e) => {
            out.damage(full_path, 0, e.to_string());
            None
        }
    }
}

/// Checks a mirrored record. `None` if it is unreadable (reported as damage), `Some(None)` if it
/// was never written.
#[allow(clippy::option_option)]
pub fn check_mirrored(fs: &Arc<dyn Fs>, path: &Path, out: &mut Findings<'_>) -> Option<Option<Vec<u8>>> {
    let full_path = fs.root().join(path);
    let copies = match MirrorFile::copies(fs, path) {
        Ok(copies) => copies,
        Err(error) => {
            out.report_error(error);
            return None;
        }
    };
    for (copy, name, at) in [(&copies[0], "A", 0), (&copies[1], "B", COPY_LEN as u64)] {
        match copy {
            DecodedCopy::Valid { payload, .. } => out.count_read(&full_path, payload.len() as u64),
            DecodedCopy::NeverWritten => {}
            DecodedCopy::Unreadable => {
                out.damage(&full_path, at, format!("copy {name} of the record is torn or damaged"));
            }
        }
    }
    let sequences = copies.each_ref().map(|copy| match copy {
        DecodedCopy::Valid { sequence, payload } => Some((*sequence, payload)),
        DecodedCopy::NeverWritten | DecodedCopy::Unreadable => None,
    });
    match sequences {
        [Some((a, payload_a)), Some((b, payload_b))] if a == b && payload_a != payload_b => {
            out.damage(
                &full_path,
                COPY_LEN as u64,
                format!("copies A and B have the same sequence number {a} but differ"),
            );
        }
        [Some((a, _)), Some((b, _))] if a != b => {
            out.note(
                &full_path,
                format!("copy A has sequence number {a}, copy B has {b}; the next open repairs the older"),
            );
        }
        _ => {}
    }
    let [a, b] = copies;
    match reconcile(a, b) {
        MirrorState::NeverWritten => Some(None),
        MirrorState::Valid { payload, .. } => {
            MirrorFile::record_of(fs, path, payload).map(Some).map_err(|error| out.report_error(error)).ok()
        }
        // Both copies, or the only one written, were reported above.
        MirrorState::Unreadable => None,
    }
}
