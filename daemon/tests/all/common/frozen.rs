//! A frozen file system, on which every write blocks.

use std::path::PathBuf;
use std::process::Command;

/// Thawed on drop.
pub struct Frozen(PathBuf);

impl Frozen {
    pub fn new(mount: PathBuf) -> Frozen {
        assert!(Command::new("fsfreeze").arg("--freeze").arg(&mount).status().unwrap().success());
        Frozen(mount)
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        let _ = Command::new("fsfreeze").arg("--unfreeze").arg(&self.0).status();
    }
}
