//! Checks the directories that a command line names.
//!
//! Guards: a wrong path is a usage error. The engine would report it as damaged data, which has
//! another exit status.

use std::io::ErrorKind;
use std::path::Path;

use corering_engine::layout::{BACKUP_ROOT_FILE, SUPERBLOCK_FILE};
use corering_exec::exit::Failure;

/// Fails if `dir` is missing or is a file. `what` names it in the message.
pub fn require(what: &str, dir: &Path) -> Result<(), Failure> {
    let problem = match std::fs::metadata(dir) {
        Ok(metadata) if !metadata.is_dir() => "is not a directory",
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => "does not exist",
        Ok(_) | Err(_) => return Ok(()),
    };
    Err(Failure::usage(format!("{what} {} {problem}", dir.display())))
}

pub fn is_backup_of_groups(dir: &Path) -> bool {
    ["root", "00000"].iter().all(|group| dir.join(group).join("unfinished").is_dir())
}

pub fn is_backup(dir: &Path) -> bool {
    let has_begun = dir.join(BACKUP_ROOT_FILE).is_file() || dir.join("unfinished").is_dir();
    (is_backup_of_groups(dir) || has_begun && dir.join("tables").is_dir()) && !dir.join(SUPERBLOCK_FILE).exists()
}

/// Fails if `dir`, which should be a database, is a backup.
pub fn refuse_backup(dir: &Path) -> Result<(), Failure> {
    let problem = if !is_backup(dir) {
        return Ok(());
    } else if is_backup_of_groups(dir) || dir.join(BACKUP_ROOT_FILE).is_file() {
        "is a backup, not a database; use `corering restore` to restore it into another directory"
    } else {
        "is an unfinished backup, not a database; repeat the backup, or choose another directory"
    };
    Err(Failure::usage(format!("{} {problem}", dir.display())))
}

/// Fails if `new` lies inside a backup: later backups refuse a destination that has other files.
pub fn refuse_inside_backup(new: &Path) -> Result<(), Failure> {
    let Ok(absolute) = std::path::absolute(new) else { return Ok(()) };
    let parent = match absolute.canonicalize() {
        Ok(real) => real.parent().map(Path::to_path_buf),
        Err(_) => absolute.ancestors().find_map(|ancestor| ancestor.canonicalize().ok()),
    };
    match parent.iter().flat_map(|parent| parent.ancestors()).find(|ancestor| is_backup(ancestor)) {
        Some(backup) => Err(Failure::usage(format!(
            "{} is inside the backup {}, and would make later backups to it fail; choose a directory outside it",
            new.display(),
            backup.display()
        ))),
        None => Ok(()),
    }
}

/// Fails if a backup to `dest` would be a new one inside another.
pub fn check_backup_destination(dest: &Path) -> Result<(), Failure> {
    if is_backup(dest) { Ok(()) } else { refuse_inside_backup(dest) }
}
