//! A file with two pages whose reads fail or hang, while the rest of its disk works.
//!
//! The file is replaced by a symbolic link to a FUSE mount, which `bad_sector.py` serves. That needs root.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use crate::disk::{Mounted, report_skipped};

pub struct BadSector {
    server: Child,
    replies: BufReader<ChildStdout>,
    // These are in drop order.
    _mounted: Mounted,
    _home: tempfile::TempDir,
}

impl BadSector {
    /// Takes over a file that nobody has open. All of it is readable at first. Returns `None`, and
    /// reports a skip, if FUSE is unavailable.
    pub fn in_file(file: &Path) -> Option<BadSector> {
        let home = tempfile::tempdir().unwrap();
        let mount_point = home.path().join("file");
        std::fs::write(&mount_point, []).unwrap();
        let mut command = Command::new("python3");
        command.args(["-c", include_str!("bad_sector.py")]).args([file, &mount_point]);
        let mut server = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let replies = BufReader::new(server.stdout.take().unwrap());
        let mut sector = BadSector { server, replies, _mounted: Mounted(mount_point.clone()), _home: home };
        if !sector.has_replied() {
            report_skipped("fuse", "no FUSE file can be mounted here");
            return None;
        }
        std::fs::remove_file(file).unwrap();
        std::os::unix::fs::symlink(mount_point, file).unwrap();
        Some(sector)
    }

    /// Like the next three, it also evicts the file from the page cache.
    pub fn fail(&mut self, offset: u64) {
        self.set("fail", offset);
    }

    pub fn hang(&mut self, offset: u64) {
        self.set("hang", offset);
    }

    /// All reads of the file take this long, one after the other.
    pub fn delay(&mut self, ms: u64) {
        self.set("slow", ms);
    }

    pub fn heal(&mut self) {
        self.set("heal", 0);
    }

    fn set(&mut self, fault: &str, argument: u64) {
        writeln!(self.server.stdin.as_mut().unwrap(), "{fault} {argument}").unwrap();
        assert!(self.has_replied());
    }

    fn has_replied(&mut self) -> bool {
        self.replies.read_line(&mut String::new()).unwrap() > 0
    }
}

impl Drop for BadSector {
    /// Ends the reads that hang, so that their processes can exit.
    fn drop(&mut self) {
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}
