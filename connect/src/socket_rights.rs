//! Who may connect to the socket of a shared directory.
//!
//! Guards: the socket has the directory's rights to write. A connection that was made under earlier
//! rights is refused.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::{FileType, Mode, OFlags, XattrFlags, fgetxattr, fstat, open, removexattr, setxattr};

const ACL_ATTRIBUTE: &str = "system.posix_acl_access";
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;
/// The format of that attribute: a version, and entries of a tag, rights and an id, sorted by tag.
const ACL_HEADER: [u8; 4] = 2_u32.to_le_bytes();
const OWNER: u8 = 1;
const USER: u8 = 2;
const OWNING_GROUP: u8 = 4;
const GROUP: u8 = 8;
const MASK: u8 = 16;
const OTHERS: u8 = 32;
const NO_ID: u32 = u32::MAX;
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
        let has_owner = give(Some(self.user)).is_ok();
        let has_group = has_owner || give(None).is_ok();
        let acl = if has_owner { self.acl.clone() } else { Some(self.acl_by_names()) };
        if acl.is_some_and(|acl| setxattr(&path, ACL_ATTRIBUTE, &acl, XattrFlags::empty()).is_ok()) {
            return Ok(());
        }
        // With an ACL, the group's bits are its mask, and not the group's rights.
        admit(self.mode & if has_group && self.acl.is_none() { 0o022 } else { 0o002 })
    }

    /// An ACL that gives the same rights on a file of another owner and group, which keep none.
    fn acl_by_names(&self) -> Vec<u8> {
        let (entries, _) =
            self.acl.as_deref().and_then(|acl| acl.get(ACL_HEADER.len()..)).unwrap_or_default().as_chunks::<8>();
        let parse = |&[tag, _, rights, _, id @ ..]: &[u8; 8]| ((tag, u32::from_le_bytes(id)), rights);
        let mut acl = BTreeMap::from_iter(entries.iter().map(parse));
        let [owner, mask, others] = [6, 3, 0].map(|shift| (self.mode >> shift & 7) as u8);
        let group = acl.get(&(OWNING_GROUP, NO_ID)).copied().unwrap_or(mask);
        *acl.entry((GROUP, self.group)).or_default() |= group;
        acl.values_mut().for_each(|rights| *rights &= mask);
        acl.insert((USER, self.user), owner);
        acl.extend(
            [(OWNER, 6), (OWNING_GROUP, 0), (MASK, 7), (OTHERS, others)].map(|(tag, rights)| ((tag, NO_ID), rights)),
        );
        let encode = |((tag, id), rights): ((u8, u32), u8)| [[tag, 0, rights, 0], id.to_le_bytes()].concat();
        ACL_HEADER.into_iter().chain(acl.into_iter().flat_map(encode)).collect()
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

#[cfg(test)]
mod tests {
    use super::*;

    fn acl(entries: &[(u8, u32, u8)]) -> Vec<u8> {
        let entries = entries.iter().flat_map(|(tag, id, rights)| [[*tag, 0, *rights, 0], id.to_le_bytes()].concat());
        ACL_HEADER.into_iter().chain(entries).collect()
    }

    #[test]
    fn the_owner_and_the_group_are_named_and_the_mask_still_applies() {
        let named = |entries: &[_]| {
            let mut all =
                [entries, &[(OWNER, NO_ID, 6), (OWNING_GROUP, NO_ID, 0), (MASK, NO_ID, 7), (OTHERS, NO_ID, 0)]]
                    .concat();
            all.sort_unstable();
            acl(&all)
        };
        let plain = Rights { user: 1, group: 2, mode: 0o770, acl: None };
        assert_eq!(plain.acl_by_names(), named(&[(USER, 1, 7), (GROUP, 2, 7)]));
        for (mask, user) in [(7, 7), (5, 5)] {
            let own =
                [(OWNER, NO_ID, 7), (USER, 3, 7), (OWNING_GROUP, NO_ID, 5), (MASK, NO_ID, mask), (OTHERS, NO_ID, 0)];
            let rights = Rights { mode: 0o700 | u32::from(mask) << 3, acl: Some(acl(&own)), ..plain };
            assert_eq!(rights.acl_by_names(), named(&[(USER, 1, 7), (USER, 3, user), (GROUP, 2, 5)]));
        }
    }
}
