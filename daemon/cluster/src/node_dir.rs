//! A node's directory with its master key, and how a joining node gets the cluster's data key.
//!
//! Guards: either all nodes of a cluster encrypt, or none. The data key is sent only under the
//! master key.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use corering_engine::encryption::{self, EncryptionKey, KeyMismatch};
use corering_engine::format::encrypted_record;
use corering_engine::format::keyring::Keyring;
use corering_engine::layout::{KEYRING_FILE, NODE_FILE};
use corering_engine::runtime::Host;
use corering_engine::runtime::cipher::Cipher;
use corering_engine::runtime::host::Machine;
use corering_engine::{Error, Result};
use corering_exec::config::Settings;
use corering_exec::exit::Failure;
use serde_json::{Value, json};

use super::directory_lock::DirectoryLock;
use super::identity::{hex, unhex};

const NEEDS_KEY: &str = "the cluster is encrypted: start this node with the same encryption-key-file";
const NOT_ENCRYPTED: &str = "the cluster is not encrypted: start this node without an encryption key";
const OTHER_KEYRING: &str = "; perhaps `keyring` is another node's: copy it from a backup that this node has made";

#[derive(Clone)]
pub struct NodeDir {
    path: PathBuf,
    key: Option<EncryptionKey>,
    /// See [`NodeDir::with_local_key`].
    local_cipher: Option<Cipher>,
}

impl std::ops::Deref for NodeDir {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.path
    }
}

impl NodeDir {
    pub fn new(path: impl Into<PathBuf>, key: Option<EncryptionKey>) -> NodeDir {
        NodeDir { path: path.into(), key, local_cipher: None }
    }

    pub fn of(settings: &Settings) -> NodeDir {
        NodeDir::new(&settings.dir, settings.encryption_key.clone())
    }

    pub(crate) fn key(&self) -> Option<&EncryptionKey> {
        self.key.as_ref()
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        self.key.is_some()
    }

    fn machine(&self) -> Result<Arc<dyn Host>> {
        Ok(Arc::new(Machine::new(self, false)?))
    }

    /// The host that reads and writes the directory's files.
    pub fn host(&self) -> Result<Arc<dyn Host>> {
        encryption::unlock_dir(self, self.key.as_ref())
    }

    /// Like [`NodeDir::host`], on this machine. It also repairs the keyring.
    pub(crate) fn unlock(&self, machine: Arc<dyn Host>) -> Result<Arc<dyn Host>> {
        match &self.key {
            Some(key) => encryption::unlock_or_create(&machine, key),
            None => encryption::unlock(machine, None),
        }
    }

    /// Keeps a node from running in the directory until the result is dropped.
    pub fn exclude_node(&self) -> std::result::Result<impl Sized + use<>, Failure> {
        self.join(NODE_FILE).exists().then(|| DirectoryLock::acquire(self)).transpose()
    }

    /// Creates the directory and its keyring, as far as they are missing.
    pub(crate) fn create(&self) -> Result<()> {
        match self.unlock(Arc::new(Machine::new(self, true)?)) {
            // The standalone database that becomes the first replica is still open.
            Err(Error::Locked { .. }) => self.host().map(drop),
            unlocked => unlocked.map(drop),
        }
    }

    /// Reads the key of the file `node` once, so that a keyring that is lost or replaced later cannot change it.
    pub(crate) fn with_local_key(&self) -> Result<NodeDir> {
        Ok(NodeDir { local_cipher: self.local_cipher()?, ..self.clone() })
    }

    fn local_cipher(&self) -> Result<Option<Cipher>> {
        if self.local_cipher.is_some() {
            return Ok(self.local_cipher.clone());
        }
        self.key.as_ref().map(|key| encryption::local_cipher(&self.machine()?, key)).transpose()
    }

    pub(crate) fn encode_node_file(&self, content: &[u8]) -> Result<Vec<u8>> {
        Ok(encrypted_record::encode(self.local_cipher()?.as_ref(), Path::new(NODE_FILE), content).into_owned())
    }

    /// Why the file `node` is damaged or does not fit the keyring, if so. Ignores all other problems.
    pub fn node_file_damage(&self) -> Option<Error> {
        let decoded = self.decode_node_file(std::fs::read(self.join(NODE_FILE)).ok()?);
        decoded.err().filter(|error| matches!(error, Error::Corrupt { .. }))
    }

    pub(crate) fn decode_node_file(&self, stored: Vec<u8>) -> Result<Vec<u8>> {
        if self.is_encrypted() && !encrypted_record::is_encrypted(&stored) && !self.join(KEYRING_FILE).exists() {
            return Err(KeyMismatch::NotEncrypted.error(self));
        }
        let cipher = self.local_cipher()?;
        encrypted_record::decode(cipher.as_ref(), self, Path::new(NODE_FILE), stored).map_err(|error| match error {
            Error::Corrupt { path, offset, what } => Error::corrupt(path, offset, format!("{what}{OTHER_KEYRING}")),
            error => error,
        })
    }

    /// Takes the data key from the leader's reply to a join request.
    pub(crate) fn adopt_data_key(&self, reply: &Value) -> std::result::Result<(), Failure> {
        let Some(key) = &self.key else { return Ok(()) };
        let keyring = reply["keyring"].as_str().and_then(unhex).and_then(|bytes| Keyring::decode(&bytes).ok());
        let keyring = keyring.ok_or_else(|| Failure::usage(format!("join: {NOT_ENCRYPTED}")))?;
        encryption::adopt_data_key(&self.machine()?, key, &keyring).map_err(|error| match error.is_wrong_key() {
            true => Failure::usage(format!("join: {error}: start this node with the leader's key")),
            false => error.into(),
        })
    }
}

/// Returns the keyring for the reply to a join request, or the refusal.
pub(crate) fn keyring_for_join(own: Option<&Keyring>, request: &Value) -> std::result::Result<Option<String>, Value> {
    match (own, request["encrypted"] == true) {
        (Some(keyring), true) => Ok(Some(hex(keyring.bytes()))),
        (None, false) => Ok(None),
        (Some(_), false) => Err(json!({ "refused": NEEDS_KEY })),
        (None, true) => Err(json!({ "refused": NOT_ENCRYPTED })),
    }
}
