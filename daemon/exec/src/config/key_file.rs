//! Finds and reads the master key for encryption at rest.

use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use corering_acl::redact::redacted_path;
use corering_engine::EncryptionKey;
use zeroize::Zeroizing;

use super::Settings;
use crate::exit::Failure;

const CREDENTIAL: &str = "corering.encryption-key";

/// Set for a process that continues a server, and finds its key on standard input.
const HANDED_OVER: &str = "_CORERING_KEY_ON_STDIN";

/// 32 random bytes have about 30 different values, and practically never fewer than this.
const DISTINCT_BYTES_MIN: usize = 16;

/// Bounds the read if the path names a device or some large file.
const FILE_LEN_MAX: usize = 1024;

/// The path of the key that systemd has passed to this service, if there is one.
pub fn credential() -> Option<PathBuf> {
    let path = Path::new(&std::env::var_os("CREDENTIALS_DIRECTORY")?).join(CREDENTIAL);
    // An inaccessible credential must cause an error, not an unencrypted database.
    path.try_exists().unwrap_or(true).then_some(path)
}

/// Reads a key file. Errors name the setting or flag `source`.
pub fn read(source: &str, path: &Path) -> Result<EncryptionKey, Failure> {
    let refused = |reason: String| Failure::usage(format!("{source}: {}: {reason}", redacted_path(path)));
    let mut contents = Zeroizing::new(Vec::with_capacity(FILE_LEN_MAX));
    std::fs::File::open(path)
        .and_then(|file| file.take(FILE_LEN_MAX as u64).read_to_end(&mut contents))
        .map_err(|error| refused(error.to_string()))?;
    EncryptionKey::parse(&contents).map_err(|error| refused(error.to_string()))
}

/// Passes the key to the process that replaces this one. The key file may have been a pipe, or be gone.
pub fn hand_over(key: Option<&EncryptionKey>, successor: &mut Command) -> io::Result<()> {
    let Some(key) = key else { return Ok(()) };
    let (reader, mut writer) = io::pipe()?;
    successor.stdin(reader).env(HANDED_OVER, "1");
    writer.write_all(key.expose())
}

impl Settings {
    /// Says what makes the loaded key easy to guess or to steal.
    pub fn key_warnings(&self) -> Vec<String> {
        let (Some(key), Some(path)) = (&self.encryption_key, &self.encryption_key_file) else { return Vec::new() };
        let distinct = (0..=u8::MAX).filter(|byte| key.expose().contains(byte)).count();
        let is_text = key.expose().iter().all(|byte| byte.is_ascii_graphic() || byte.is_ascii_whitespace());
        let is_public = path.metadata().is_ok_and(|file| file.is_file() && file.mode() & 0o006 != 0);
        let resolved = path.canonicalize().ok().zip(self.dir.canonicalize().ok());
        let problems = [
            (
                is_text || distinct < DISTINCT_BYTES_MIN,
                "is not random; `corering encryption generate` makes a key that is",
            ),
            (is_public, "is open to all users; run `chmod o-rw` on it"),
            (
                resolved.is_some_and(|(path, dir)| path.starts_with(dir)),
                "is in the data directory, so whoever gets the data has it too",
            ),
        ];
        let describe = |problem| format!("encryption-key-file: the key in {} {problem}", redacted_path(path));
        problems.into_iter().filter(|(applies, _)| *applies).map(|(_, problem)| describe(problem)).collect()
    }

    /// Reads the key from `encryption-key-file`, or else from the systemd credential.
    pub fn load_encryption_key(&mut self) -> Result<(), Failure> {
        self.encryption_key_file = self.encryption_key_file.take().or_else(credential);
        let path = self.encryption_key_file.as_deref();
        if path.is_none() && self.encryption_required {
            return Err(Failure::usage("encryption-required is set, but encryption-key-file names no key"));
        }
        let path = if std::env::var_os(HANDED_OVER).is_some() { Some(Path::new("/dev/stdin")) } else { path };
        self.encryption_key = path.map(|path| read("encryption-key-file", path)).transpose()?;
        Ok(())
    }
}
