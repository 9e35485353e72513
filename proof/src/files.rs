//! Copies a database directory, even while the database is open.
//!
//! Guards: a copy of an open database is a point-in-time image, the same as a kill at that moment
//! would leave. Pausing before a plain copy is not enough: on a busy machine the engine's
//! background tasks may write at any time.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// The relative paths of all files under `dir`, sorted.
pub fn names(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("a name")) {
        let name = PathBuf::from(entry.file_name());
        if entry.path().is_dir() {
            found.extend(names(&entry.path()).iter().map(|below| name.join(below)));
        } else {
            found.push(name);
        }
    }
    found.sort();
    found
}

/// Copies the tree at `from`. Skips files that are removed during the copy.
pub fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a new directory");
    for entry in fs::read_dir(from).expect("a directory").map(|entry| entry.expect("a name")) {
        let to = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy(&entry.path(), &to);
        } else if let Err(error) = fs::copy(entry.path(), to) {
            assert_eq!(error.kind(), ErrorKind::NotFound, "cannot copy {}: {error}", entry.path().display());
        }
    }
}

/// Copies an open database that receives no more writes. Repeats until no file changed during the
/// copy.
pub fn copy_as_killed(from: &Path, to: &Path) {
    let is_same = |name: &PathBuf| fs::read(from.join(name)).ok() == fs::read(to.join(name)).ok();
    loop {
        copy(from, to);
        let copied = names(to);
        if copied == names(from) && copied.iter().all(is_same) {
            return;
        }
        fs::remove_dir_all(to).expect("the copy can be removed");
    }
}
