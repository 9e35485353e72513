//! Finds and reads the master key for encryption at rest.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use corering_acl::redact::redacted_path;
use corering_engine::EncryptionKey;
use zeroize::Zeroizing;

use super::Settings;
use crate::exit::Failure;

const CREDENTIAL: &str = "corering.encryption-key";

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

impl Settings {
    /// Reads the key from `encryption-key-file`, or else from the systemd credential.
    pub fn load_encryption_key(&mut self) -> Result<(), Failure> {
        self.encryption_key_file = self.encryption_key_file.take().or_else(credential);
        let path = self.encryption_key_file.as_deref();
        if path.is_none() && self.encryption_required {
            return Err(Failure::usage("encryption-required is set, but encryption-key-file names no key"));
        }
        self.encryption_key = path.map(|path| read("encryption-key-file", path)).transpose()?;
        Ok(())
    }
}
