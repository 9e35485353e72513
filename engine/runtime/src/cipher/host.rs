//! A host and a directory tree that carry a cipher to the code that encodes their files.
//!
//! Does not: encrypt. Every call is passed on unchanged.

// A method that fell back to its default would silently differ from the wrapped one.
#![deny(clippy::missing_trait_methods)]

use std::any::Any;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use corering_base::error::Result;
use corering_base::ids::ShardId;

use super::Cipher;
use crate::{Clock, DiskSpace, File, Fs, Host, LockError, OpenMode, RingUse, ShardMain, ShardThread, SharedRegion};

struct WithCipher<T: ?Sized> {
    inner: Arc<T>,
    cipher: Cipher,
}

impl Cipher {
    /// Returns a host whose directories, including those of backups, all have this cipher.
    pub fn attach_to_host(&self, host: &Arc<dyn Host>) -> Arc<dyn Host> {
        Arc::new(WithCipher { inner: Arc::clone(host), cipher: self.clone() })
    }

    /// Returns a tree whose [`Fs::cipher`] is this one.
    pub fn attach_to_fs(&self, fs: &Arc<dyn Fs>) -> Arc<dyn Fs> {
        Arc::new(WithCipher { inner: Arc::clone(fs), cipher: self.clone() })
    }
}

macro_rules! forward {
    ($(fn $name:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {
        $(fn $name(&self, $($argument: $type),*) -> $result {
            self.inner.$name($($argument),*)
        })*
    };
}

impl Host for WithCipher<dyn Host> {
    fn fs(&self) -> Arc<dyn Fs> {
        self.cipher.attach_to_fs(&self.inner.fs())
    }

    fn fs_at(&self, dir: &Path) -> Result<Arc<dyn Fs>> {
        Ok(self.cipher.attach_to_fs(&self.inner.fs_at(dir)?))
    }

    forward! {
        fn clock() -> Arc<dyn Clock>;
        fn random_u64() -> u64;
        fn boot() -> u64;
        fn ring_use() -> RingUse;
        fn processors() -> Vec<usize>;
        fn processor_count() -> usize;
        fn memory() -> u64;
        fn start_shard(shard: ShardId, processor: Option<usize>, main: ShardMain) -> Result<Box<dyn ShardThread>>;
        fn start_worker(name: &str, main: ShardMain) -> Result<Box<dyn ShardThread>>;
    }
}

impl Fs for WithCipher<dyn Fs> {
    fn cipher(&self) -> Option<&Cipher> {
        Some(&self.cipher)
    }

    fn replacement(&self) -> io::Result<Option<Arc<dyn Fs>>> {
        Ok(self.inner.replacement()?.map(|fs| self.cipher.attach_to_fs(&fs)))
    }

    forward! {
        fn space() -> Option<DiskSpace>;
        fn read_misses() -> u64;
        fn pending_reads() -> Option<Arc<crate::PendingReads>>;
        fn root() -> PathBuf;
        fn create_dir(path: &Path) -> io::Result<()>;
        fn list(path: &Path) -> io::Result<Vec<String>>;
        fn exists(path: &Path) -> io::Result<bool>;
        fn open(path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>>;
        fn rename(from: &Path, to: &Path) -> io::Result<()>;
        fn link_or_clone(file: &Arc<dyn File>, path: &Path) -> io::Result<bool>;
        fn remove_file(path: &Path) -> io::Result<()>;
        fn remove_dir(path: &Path) -> io::Result<()>;
        fn sync_dir(path: &Path) -> io::Result<()>;
        fn shared_region(path: &Path, len: usize) -> io::Result<Arc<SharedRegion>>;
        fn shared_region_at(path: &Path, from: u64, len: usize) -> io::Result<Arc<SharedRegion>>;
        fn lock(path: &Path) -> std::result::Result<Box<dyn Any + Send + Sync>, LockError>;
        fn lock_shared(path: &Path) -> std::result::Result<Box<dyn Any + Send + Sync>, LockError>;
    }
}
