//! Checks that a backup which another process has written is where this process expects it.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::SystemTime;

use crate::engine::layout::BACKUP_ROOT_FILE;
use crate::{Error, Result};

/// The content and the modification time of the file that each backup replaces.
fn root_file(dest: &Path) -> io::Result<(Vec<u8>, SystemTime)> {
    let path = dest.join(BACKUP_ROOT_FILE);
    Ok((std::fs::read(&path)?, path.metadata()?.modified()?))
}

/// A backup's destination as it was before.
pub struct Arrival<'a> {
    dest: &'a Path,
    earlier: Option<(Vec<u8>, SystemTime)>,
}

impl Arrival<'_> {
    pub fn expect(dest: &Path) -> Arrival<'_> {
        Arrival { dest, earlier: root_file(dest).ok() }
    }

    /// Fails unless a new backup is there, as far as this user may look. Only warns if the path does not
    /// exist here, because it was then meant for the other process. A private `/tmp` is no such place.
    pub fn check(self, warn: impl FnOnce(&str)) -> Result<()> {
        let is_elsewhere = match root_file(self.dest) {
            Ok(file) => self.earlier == Some(file),
            Err(error) => error.kind() == ErrorKind::NotFound,
        };
        let message = format!(
            "the backup is not in {}: the database's process has written it to another directory that it sees at \
             this path, as in a container or with systemd's PrivateTmp",
            self.dest.display()
        );
        let is_temporary = ["/tmp", "/var/tmp"].iter().any(|dir| self.dest.starts_with(dir));
        if is_elsewhere && (is_temporary || self.dest.parent().is_some_and(Path::exists)) {
            return Err(Error::invalid(message));
        } else if is_elsewhere {
            warn(&message);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_changed_root_file_counts() {
        let home = tempfile::tempdir().unwrap();
        let (dest, never) = (home.path(), |warning: &str| panic!("{warning}"));
        assert!(Arrival::expect(dest).check(never).is_err());
        for content in ["first", "second"] {
            let arrival = Arrival::expect(dest);
            std::fs::write(dest.join(BACKUP_ROOT_FILE), content).unwrap();
            arrival.check(never).unwrap();
            assert!(Arrival::expect(dest).check(never).is_err());
        }
        let mut has_warned = false;
        assert!(Arrival::expect(Path::new("/var/tmp/no-such-parent/backup")).check(never).is_err());
        Arrival::expect(Path::new("/only-for-the-server/backup")).check(|_| has_warned = true).unwrap();
        assert!(has_warned);
    }
}
