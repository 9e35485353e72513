//! Encryption at rest: creates, unlocks and rotates a directory's keyring.
//!
//! Set [`Options::encryption_key`] to create or open an encrypted database.
//!
//! Guards: the keyring is durable before anything is encrypted with it, and is never created next
//! to existing data. A wrong key changes nothing. A copy gets the keyring that was unlocked, whatever
//! has happened to the file since.
//! Crash leaves: see docs/internals/encryption.md.

use std::path::Path;
use std::sync::Arc;

pub use corering_base::encryption_key::{EncryptionKey, KeyMismatch};
use corering_base::error::{Error, Result};
use corering_base::ids::ShardId;
use corering_base::layout::{KEYRING_FILE, SUPERBLOCK_FILE, ShardPaths, TopEntry};
use corering_base::options::Options;
use corering_format::encrypted_record::NOT_AUTHENTIC;
use corering_format::keyring::{Keyring, Keys};
use corering_format::mirror_file::MirrorFile;
use corering_format::superblock::Superblock;
use corering_runtime::cipher::Cipher;
use corering_runtime::host::Machine;
use corering_runtime::{Fs, Host};

use crate::backup::{is_backup, is_cluster_backup, list, lock, read_backup_root, read_groups};
use crate::check::{enclosing_node, part_of_node};
use crate::shard::recover::sync_dir;

/// Returns a host that reads and writes the existing database or backup in `host`'s directory.
/// Pass it to functions such as [`check_on`](crate::check::check_on). Changes nothing.
///
/// Fails with an error for which [`Error::is_wrong_key`] holds unless `key` is the directory's
/// master key, or is `None` for a directory that is not encrypted.
pub fn unlock(host: Arc<dyn Host>, key: Option<&EncryptionKey>) -> Result<Arc<dyn Host>> {
    match key {
        Some(key) if host.fs().cipher().is_none() => Ok(open_keyring(&host, key)?.attach_to(&host)),
        _ => check_unlocked(&host.fs()).map(|()| host),
    }
}

/// Like [`unlock`], for a directory of this machine.
pub fn unlock_dir(dir: &Path, key: Option<&EncryptionKey>) -> Result<Arc<dyn Host>> {
    check_keyring(dir, key)?;
    unlock(Arc::new(Machine::new(dir, false)?), key)
}

/// Returns the id of the database in `dir`, which another process may have open, or `None` if there is
/// none. Checks the key as [`unlock`] does.
#[doc(hidden)]
pub fn database_id(dir: &Path, key: Option<&EncryptionKey>) -> Result<Option<u64>> {
    let (host, path) = (Arc::new(Machine::new(dir, false)?), Path::new(SUPERBLOCK_FILE));
    if !has_data(&host.fs())? {
        return Ok(None);
    }
    let record = MirrorFile::peek(&unlock(host, key)?.fs(), path)?.map(|bytes| Superblock::decode(&bytes));
    let record = record.transpose().map_err(|bad| Error::corrupt(dir.join(path), 0, bad.to_string()))?;
    Ok(record.map(|record| record.db_id))
}

/// Fails like a wrong key if the keyring in `dir` opens with `key`, but is another database's: the
/// first records have valid checksums, and none of them decrypts. Also fails for a part of an encrypted
/// node, which has no keyring of its own. Ignores all other problems.
#[doc(hidden)]
pub fn check_keyring(dir: &Path, key: Option<&EncryptionKey>) -> Result<()> {
    if enclosing_node(dir).is_some_and(|node| has_keyring(&node).unwrap_or(false)) {
        return Err(part_of_node(dir));
    }
    let fits_nothing = || -> Result<bool> {
        let fs = unlock(Arc::new(Machine::new(dir, false)?), key)?.fs();
        let records = [Path::new(SUPERBLOCK_FILE), &ShardPaths::of(ShardId(0)).manifest];
        Ok(records.iter().all(|path| MirrorFile::peek(&fs, path).is_err_and(|error| is_not_authentic(&error))))
    };
    if key.is_some()
        && fits_nothing().unwrap_or(false)
        && let Error::InvalidArgument { what } = KeyMismatch::Wrong.error(dir)
    {
        return Err(Error::invalid(format!("{what}: its file `keyring` belongs to another database")));
    }
    Ok(())
}

fn is_not_authentic(error: &Error) -> bool {
    matches!(error, Error::Corrupt { what, .. } if what == NOT_AUTHENTIC)
}

/// Like [`unlock`], for a writer. It creates the keyring in a directory without data, and repairs
/// a damaged copy of an existing one. The directory must not be in use.
pub fn unlock_or_create(host: &Arc<dyn Host>, key: &EncryptionKey) -> Result<Arc<dyn Host>> {
    let fs = host.fs();
    let _lock = lock(&fs)?;
    crate::destroy::check_not_destroyed(&fs)?;
    if read_keyring(&fs)?.is_none() && !has_data(&fs)? {
        return create_keyring(host, key);
    }
    let unlocked = open_keyring(host, key)?;
    // Its writer may have been killed before the sync.
    MirrorFile::load(&fs, Path::new(KEYRING_FILE))?;
    Ok(unlocked.attach_to(host))
}

/// Replaces the master key of the closed database or the backup in `dir`. Only the keyring is
/// written. After a crash one of the two keys fits, and the same call completes the rotation.
pub fn rotate_key(dir: &Path, old: &EncryptionKey, new: &EncryptionKey) -> Result<()> {
    check_keyring(dir, Some(old))?;
    crate::check::check_no_handles(dir)?;
    rotate_key_on(&(Arc::new(Machine::new(dir, false)?) as _), old, new)
}

/// Like [`rotate_key`], for the directory of a real or simulated host.
pub fn rotate_key_on(host: &Arc<dyn Host>, old: &EncryptionKey, new: &EncryptionKey) -> Result<()> {
    let open = || open_keyring(host, old).or_else(|_| open_keyring(host, new));
    // Check before locking, which creates a file.
    let fs = open()?.attach_to(host).fs();
    if is_backup(&fs)? || is_cluster_backup(&list(&fs, "")?) {
        // With another database's keyring, the backup would open with neither key.
        root_error(&fs)?.filter(is_not_authentic).map_or(Ok(()), Err)?;
    }
    let _lock = lock(&host.fs())?;
    save_keys(host, new, open()?.keys).map(drop)
}

/// Returns the cipher for files that never leave the directory.
#[doc(hidden)]
pub fn local_cipher(host: &Arc<dyn Host>, key: &EncryptionKey) -> Result<Cipher> {
    Ok(Cipher::new(&open_keyring(host, key)?.keys.local, host))
}

/// Gives a new replica's directory the data key in its leader's keyring. Unless the directory has
/// that key already, it must hold no data, and both keyrings must have the master key `key`.
pub fn adopt_data_key(host: &Arc<dyn Host>, key: &EncryptionKey, leader: &Keyring) -> Result<()> {
    let (fs, own) = (host.fs(), open_keyring(host, key)?.keys);
    if leader.data_key_id() == Cipher::new(&own.data, host).key_id() {
        return Ok(());
    }
    let _lock = lock(&fs)?;
    if has_data(&fs)? {
        return Err(Error::invalid(format!("{} holds the data of another cluster", fs.root().display())));
    }
    let shared = leader.open(&Cipher::new(key, host)).ok_or_else(|| KeyMismatch::Wrong.error("the leader".as_ref()))?;
    save_keys(host, key, Keys { data: shared.data, local: own.local }).map(drop)
}

/// Reads a directory's keyring, which is still encrypted with the master key.
pub fn read_keyring(fs: &Arc<dyn Fs>) -> Result<Option<Keyring>> {
    let path = Path::new(KEYRING_FILE);
    let record = if has_keyring(fs)? { MirrorFile::peek(fs, path)? } else { None };
    let keyring = record.map(|bytes| Keyring::decode(&bytes)).transpose();
    keyring.map_err(|damage| Error::Incompatible { path: fs.root().join(path), what: damage.what })
}

/// Returns the host on which to open a database with these options.
pub(crate) fn host_for(host: Arc<dyn Host>, options: &Options) -> Result<Arc<dyn Host>> {
    let fs = host.fs();
    let Some(key) = options.encryption_key.as_ref().filter(|_| fs.cipher().is_none()) else { return Ok(host) };
    options.check()?;
    let is_writable = !is_backup(&fs)? && (options.create_if_missing || has_data(&fs)?);
    if is_writable { unlock_or_create(&host, key) } else { unlock(host, Some(key)) }
}

/// Fails for an encrypted directory that was not unlocked.
pub(crate) fn check_unlocked(fs: &Arc<dyn Fs>) -> Result<()> {
    if fs.cipher().is_none() && has_keyring(fs)? { Err(KeyMismatch::Missing.error(&fs.root())) } else { Ok(()) }
}

/// Gives a locked directory new keys, and returns the host that uses them.
pub(crate) fn create_keyring(host: &Arc<dyn Host>, key: &EncryptionKey) -> Result<Arc<dyn Host>> {
    let random_key = || EncryptionKey::new(std::array::from_fn(|_| host.random_u64() as u8));
    Ok(save_keys(host, key, Keys { data: random_key(), local: random_key() })?.attach_to(host))
}

/// Gives a locked directory the keyring of the unlocked `from`, or none if that is not encrypted.
pub(crate) fn copy_keyring(from: &Arc<dyn Fs>, to: &Arc<dyn Fs>) -> Result<()> {
    let Some(cipher) = from.cipher() else { return remove_keyring(to) };
    let keyring = cipher.keyring().and_then(|bytes| Keyring::decode(bytes).ok());
    let keyring = keyring.ok_or_else(|| lost_keyring_error(from))?;
    if !read_keyring(from).is_ok_and(|stored| stored.as_ref() == Some(&keyring)) {
        tracing::error!(
            "{} is missing, damaged or replaced, so the next start may fail; copy it from {}",
            from.root().join(KEYRING_FILE).display(),
            to.root().display()
        );
    }
    save_keyring(to, &keyring)
}

pub(crate) fn remove_keyring(fs: &Arc<dyn Fs>) -> Result<()> {
    if !has_keyring(fs)? {
        return Ok(());
    }
    fs.remove_file(Path::new(KEYRING_FILE))
        .map_err(|error| Error::io("remove", fs.root().join(KEYRING_FILE), error))?;
    sync_dir(fs, Path::new(""))
}

pub(crate) fn has_keyring(fs: &Arc<dyn Fs>) -> Result<bool> {
    fs.exists(Path::new(KEYRING_FILE)).map_err(|error| Error::io("look for", fs.root().join(KEYRING_FILE), error))
}

fn has_data(fs: &Arc<dyn Fs>) -> Result<bool> {
    let is_data = |name: &String| {
        matches!(TopEntry::parse(name), Some(TopEntry::Superblock | TopEntry::Shard(_) | TopEntry::Member))
    };
    Ok(list(fs, "")?.iter().any(is_data) || is_backup(fs)?)
}

/// A keyring, and the keys in it.
struct Unlocked {
    keyring: Keyring,
    keys: Keys,
}

impl Unlocked {
    fn attach_to(&self, host: &Arc<dyn Host>) -> Arc<dyn Host> {
        Cipher::new(&self.keys.data, host).with_keyring(self.keyring.bytes()).attach_to_host(host)
    }
}

fn open_keyring(host: &Arc<dyn Host>, key: &EncryptionKey) -> Result<Unlocked> {
    let fs = host.fs();
    if let Some(keyring) = read_keyring(&fs)? {
        let keys = keyring.open(&Cipher::new(key, host)).ok_or_else(|| KeyMismatch::Wrong.error(&fs.root()))?;
        return Ok(Unlocked { keyring, keys });
    }
    if !has_data(&fs)? && !is_cluster_backup(&list(&fs, "")?) {
        return Err(Error::invalid(format!("{} holds no database", fs.root().display())));
    }
    match root_error(&fs)? {
        _ if has_keyring(&fs)? => Err(lost_keyring_error(&fs)),
        Some(error) if error.is_wrong_key() => Err(lost_keyring_error(&fs)),
        // The keyring is in one of the missing parts.
        Some(incomplete) if is_cluster_backup(&list(&fs, "")?) => Err(incomplete),
        Some(_) | None => Err(KeyMismatch::NotEncrypted.error(&fs.root())),
    }
}

/// Why the first record of a database or backup cannot be read, if it cannot.
fn root_error(fs: &Arc<dyn Fs>) -> Result<Option<Error>> {
    Ok(match is_backup(fs)? {
        true => read_backup_root(fs).err(),
        false if is_cluster_backup(&list(fs, "")?) => read_groups(fs).err(),
        false => MirrorFile::peek(fs, Path::new(SUPERBLOCK_FILE)).err(),
    })
}

fn lost_keyring_error(fs: &Arc<dyn Fs>) -> Error {
    Error::corrupt(fs.root().join(KEYRING_FILE), 0, "the keyring is missing or empty; copy it from a backup")
}

fn save_keys(host: &Arc<dyn Host>, key: &EncryptionKey, keys: Keys) -> Result<Unlocked> {
    let keyring = Keyring::new(&Cipher::new(key, host), &keys, Cipher::new(&keys.data, host).key_id());
    save_keyring(&host.fs(), &keyring).map(|()| Unlocked { keyring, keys })
}

fn save_keyring(fs: &Arc<dyn Fs>, keyring: &Keyring) -> Result<()> {
    let path = Path::new(KEYRING_FILE);
    let is_changed = matches!(read_keyring(fs), Ok(Some(old)) if old.bytes() != keyring.bytes());
    if is_changed && (is_backup(fs)? || is_cluster_backup(&list(fs, "")?)) {
        crate::backup::unshare(fs, path)?;
    }
    let mut mirror = match has_keyring(fs)?.then(|| MirrorFile::load(fs, path)) {
        Some(Ok((mirror, Some(_)))) => mirror,
        None | Some(Ok((_, None)) | Err(Error::Corrupt { .. })) => {
            remove_keyring(fs)?;
            MirrorFile::create(fs, path)?
        }
        Some(Err(error)) => return Err(error),
    };
    mirror.save(keyring.bytes())
}
