//! Who may connect to the socket of a shared directory.
//!
//! Guards: the socket has the directory's rights to write. A connection that was made under earlier
//! rights is refused.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::{FileType, Mode, OFlags, XattrFlags, fgetxattr, fstat, open, removexattr, setxattr};

const ACL_ATTRIBUTE: &str = "system.posix_acl_access";
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;
/// Long enough to empty the socket's backlog.
const REFUSAL_TIME: Duration = Duration::from_millis(100);

#[derive(PartialEq)]
struct Rights {
    user: u32,
    group: u32,
    mode: u32,
    acl: Option<Vec<u8>>,
}

impl Rights {
    fn of(dir: &File) -> io::Result<Rights> {
        let (metadata, mut buffer) = (dir.metadata()?, vec![0; ATTRIBUTE_BYTES_MAX]);
        let acl = fgetxattr(dir, ACL_ATTRIBUTE, &mut buffer[..]).ok().map(|len| buffer[..len].to_vec());
        Ok(Rights { user: metadata.uid(), group: metadata.gid(), mode: metadata.mode(), acl })
    }

    fn give_to(&self, socket: &OwnedFd) -> io::Result<()> {
        let path = format!("/proc/self/fd/{}", socket.as_raw_fd());
        let admit = |writers: u32| fs::set_permissions(&path, fs::Permissions::from_mode(0o600 | writers));
        admit(0)?;
        // Fails if it has none.
        let _ = removexattr(&path, ACL_ATTRIBUTE);
        let give = |user| chown(&path, user, Some(self.group));
        let has_group = give(Some(self.user)).or_else(|_| give(None)).is_ok();
        match &self.acl {
            Some(acl) if has_group && setxattr(&path, ACL_ATTRIBUTE, acl, XattrFlags::empty()).is_ok() => Ok(()),
            None if has_group => admit(self.mode & 0o022),
            // With an ACL, the group's bits are its mask, and not the group's rights.
            _ => admit(self.mode & 0o002),
        }
    }
}

pub(crate) struct SocketRights {
    dir: File,
    /// Another user may replace the socket's path with a symbolic link.
    socket: OwnedFd,
    given: Rights,
    changed_at: Option<Instant>,
}

impl SocketRights {
    /// Gives the socket at `path` the rights of `dir`.
    pub fn new(dir: File, path: &Path) -> io::Result<SocketRights> {
        let socket = open(path, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
        if FileType::from_raw_mode(fstat(&socket)?.st_mode) != FileType::Socket {
            return Err(io::Error::other("another process has replaced the socket"));
        }
        let given = Rights::of(&dir)?;
        // Some file systems have the same rights for all files.
        given.give_to(&socket).or_else(|error| if given.mode & 0o022 == 0 { Ok(()) } else { Err(error) })?;
        Ok(SocketRights { dir, socket, given, changed_at: None })
    }

    /// Passes a change of the directory's rights on to the socket.
    pub fn refresh(&mut self) {
        if let Some(rights) = Rights::of(&self.dir).ok().filter(|rights| *rights != self.given) {
            // As in `new`, this fails only where the socket's rights cannot differ from the directory's.
            let _ = rights.give_to(&self.socket);
            (self.given, self.changed_at) = (rights, Some(Instant::now()));
        }
    }

    /// Whether to serve a connection that has just been accepted. If not, its process connects again,
    /// and the kernel checks the current rights.
    pub fn admits(&mut self) -> bool {
        self.refresh();
        self.changed_at.is_none_or(|at| at.elapsed() > REFUSAL_TIME)
    }
}
