//! Fault injection with small real disks that fill up and fail: ext4 on a loop device whose image
//! is in a small tmpfs.
//!
//! Needs root and loop devices. Without them, [`SmallDisk::create`] reports the skip on the real
//! standard error; the simulation still covers the same scenarios (`engine/tests/sim/faults/`).
//! Dropping the disk unmounts everything.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The sizes and file system options of a disk.
pub struct DiskSpec {
    pub tmpfs_mib: u64,
    pub ext4_mib: u64,
    /// Options of mkfs.ext4.
    pub mkfs: &'static [&'static str],
}

pub(crate) struct Mounted(pub PathBuf);

impl Drop for Mounted {
    fn drop(&mut self) {
        if run("umount", &[self.0.as_os_str()]).is_err() {
            // A process that outlived its test still has files open there.
            let _ = run("umount", &["-l".as_ref(), self.0.as_os_str()]);
        }
    }
}

pub struct SmallDisk {
    // The fields are in drop order.
    ext4: Option<Mounted>,
    tmpfs: Mounted,
    home: tempfile::TempDir,
}

/// Reports a skipped test, bypassing the harness, which hides the output of passing tests.
/// `make test` lists the lines of the file named by `CORERING_TEST_SKIPS`.
pub fn report_skipped(test: &str, reason: &str) {
    let line = format!("SKIPPED {test}: {}\n", reason.replace('\n', " "));
    let _ = std::io::stderr().write_all(line.as_bytes());
    if let Some(path) = std::env::var_os("CORERING_TEST_SKIPS") {
        let file = std::fs::File::options().create(true).append(true).open(path);
        file.and_then(|mut file| file.write_all(line.as_bytes())).expect("the list of skipped tests can be written");
    }
}

fn run(program: &str, args: &[&std::ffi::OsStr]) -> Result<(), String> {
    let output = Command::new(program).args(args).output().map_err(|error| format!("{program}: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    Err(format!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim()))
}

impl SmallDisk {
    /// Returns `None` if the disk cannot be created here, and reports `test` as skipped with the
    /// reason.
    pub fn create(test: &str, spec: &DiskSpec) -> Option<SmallDisk> {
        match SmallDisk::try_create(spec) {
            Ok(disk) => Some(disk),
            Err(reason) => {
                report_skipped(test, &format!("no small disk can be mounted here ({reason})"));
                None
            }
        }
    }

    fn try_create(spec: &DiskSpec) -> Result<SmallDisk, String> {
        let home = tempfile::tempdir().map_err(|error| error.to_string())?;
        let (under, image) = (home.path().join("under"), home.path().join("under/image"));
        std::fs::create_dir(&under).map_err(|error| error.to_string())?;
        let size = format!("size={}m", spec.tmpfs_mib);
        run(
            "mount",
            &["-t".as_ref(), "tmpfs".as_ref(), "-o".as_ref(), size.as_ref(), "none".as_ref(), under.as_ref()],
        )?;
        let tmpfs = Mounted(under);
        let file = std::fs::File::create(&image).map_err(|error| error.to_string())?;
        file.set_len(spec.ext4_mib << 20).map_err(|error| error.to_string())?;
        // Preallocate an image that fits, so that a later memory shortage does not look like a disk
        // failure.
        let fits = spec.ext4_mib < spec.tmpfs_mib;
        if fits {
            run("fallocate", &["-l".as_ref(), format!("{}MiB", spec.ext4_mib).as_ref(), image.as_ref()])?;
        }
        // By default mkfs gives such a small disk 1 KiB blocks. Two writes could then share a page
        // of the image, and the failure of one would destroy data that the other had made durable.
        let mut args: Vec<&std::ffi::OsStr> = ["-q", "-F", "-m", "0", "-b", "4096"].map(std::ffi::OsStr::new).into();
        args.extend(spec.mkfs.iter().map(std::ffi::OsStr::new));
        if fits {
            args.extend(["-E", "nodiscard"].map(std::ffi::OsStr::new));
        }
        args.push(image.as_ref());
        run("mkfs.ext4", &args)?;
        let mut disk = SmallDisk { ext4: None, tmpfs, home };
        std::fs::create_dir(disk.path()).map_err(|error| error.to_string())?;
        disk.mount()?;
        Ok(disk)
    }

    fn mount(&mut self) -> Result<(), String> {
        let image = self.tmpfs.0.join("image");
        run("mount", &["-o".as_ref(), "loop".as_ref(), image.as_ref(), self.path().as_ref()])?;
        self.ext4 = Some(Mounted(self.path()));
        Ok(())
    }

    /// The mount point.
    pub fn path(&self) -> PathBuf {
        self.home.path().join("disk")
    }

    /// A directory next to the mount point, on a healthy disk.
    pub fn healthy_dir(&self) -> &Path {
        self.home.path()
    }

    /// Uses up the file system's free space, so that the next write fails with ENOSPC.
    pub fn fill(&self) {
        fill(&self.path().join("filler"));
    }

    pub fn free_space(&self) {
        std::fs::remove_file(self.path().join("filler")).unwrap();
    }

    /// Uses up the free space of the backing tmpfs, so that writes to blocks never written before
    /// fail with EIO.
    pub fn fill_backing_store(&self) {
        fill(&self.tmpfs.0.join("filler"));
    }

    /// Triggers a file system error, like a disk failure under the ext4 journal. If created with
    /// `-e remount-ro`, the file system then rejects all writes. Returns the reason if the kernel
    /// does not allow this.
    pub fn trigger_fs_error(&self) -> Result<(), String> {
        let mounts = std::fs::read_to_string("/proc/mounts").map_err(|error| error.to_string())?;
        let mount_point = self.path().display().to_string();
        let line = mounts
            .lines()
            .find(|line| line.split(' ').nth(1) == Some(&mount_point))
            .ok_or("the disk is not mounted")?;
        let device = line.split(' ').next().unwrap_or_default().trim_start_matches("/dev/");
        let trigger = format!("/sys/fs/ext4/{device}/trigger_fs_error");
        std::fs::write(&trigger, "a test").map_err(|error| format!("{trigger}: {error}"))
    }

    /// Frees the backing space, runs e2fsck and remounts the file system.
    pub fn repair(&mut self) {
        let filler = self.tmpfs.0.join("filler");
        if filler.exists() {
            std::fs::remove_file(filler).unwrap();
        }
        self.ext4 = None;
        let image = self.tmpfs.0.join("image");
        let status = Command::new("e2fsck").arg("-fy").arg(&image).output().unwrap().status;
        // Exit code 1 means that errors were corrected.
        assert!(matches!(status.code(), Some(0 | 1)), "e2fsck: {status}");
        self.mount().unwrap();
    }
}

fn fill(path: &Path) {
    let mut file = std::fs::File::create(path).unwrap();
    for step in [1 << 20, 4096] {
        let bytes = vec![1; step];
        while file.write_all(&bytes).is_ok() {}
    }
    let _ = file.sync_all();
}
