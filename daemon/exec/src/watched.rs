//! Optimistic concurrency control: keys whose change aborts a transaction (WATCH, and a script's
//! read set).

use corering_engine::{CommitTs, Error, Expiry, Keys, Keyspace, Tx};

use super::context::CommandContext;
use super::errors::CommandError;
use super::key_view::KeyView;

/// For a value to which some writes do not count as changes, returns the part that must stay the
/// same. Returns `None` for any other value.
pub type Summarize = fn(&KeyView<'_>) -> Option<Vec<u8>>;

/// A key that must not have changed.
#[derive(Clone, Debug)]
pub struct WatchedKey {
    pub keyspace: Keyspace,
    pub key: Vec<u8>,
    /// The value's version. `None` if the key did not exist or had expired.
    pub version: Option<CommitTs>,
    pub last_change: CommitTs,
    pub summary: Option<(Summarize, Vec<u8>)>,
}

impl WatchedKey {
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    pub fn is_key(&self, keyspace: Keyspace, key: &[u8]) -> bool {
        self.keyspace == keyspace && self.key == key
    }

    pub fn capture(tx: &Tx<'_>, keyspace: Keyspace, key: Vec<u8>) -> Result<WatchedKey, Error> {
        let version = tx.version(keyspace, &key)?;
        let last_change = tx.last_change(keyspace, &key)?;
        Ok(WatchedKey { keyspace, key, version, last_change, summary: None })
    }

    /// A key that was absent, then set and deleted again, also counts as changed, unless no trace
    /// of that remains in the tables.
    pub fn has_changed(&self, tx: &Tx<'_>) -> Result<bool, Error> {
        let version = tx.version(self.keyspace, &self.key)?;
        let is_written = version != self.version || tx.last_change(self.keyspace, &self.key)? > self.last_change;
        Ok(match &self.summary {
            Some((summarize, before)) if is_written => {
                summarize(&KeyView::new(tx, self.keyspace, &self.key)?).as_ref() != Some(before)
            }
            _ => is_written,
        })
    }
}

impl CommandContext {
    /// Captures the current state of `keys`.
    pub async fn watch_keys(&self, keys: &[&[u8]], summarize: Summarize) -> Result<Vec<WatchedKey>, CommandError> {
        let (keyspace, owned) = (self.keyspace, keys.iter().map(|key| key.to_vec()).collect::<Vec<_>>());
        let op = move |tx: &mut Tx<'_>| {
            let capture = |key: &Vec<u8>| {
                let summary = summarize(&KeyView::new(tx, keyspace, key)?).map(|summary| (summarize, summary));
                Ok(WatchedKey { summary, ..WatchedKey::capture(tx, keyspace, key.clone())? })
            };
            owned.iter().map(capture).collect::<Result<Vec<_>, Error>>()
        };
        Ok(self.client.run_over(Keys::Of(keys), Vec::new(), self.write_options(Expiry::NEVER), op).await?)
    }

    /// Whether one of these keys has changed.
    pub async fn any_changed(&self, watched: &[WatchedKey]) -> Result<bool, CommandError> {
        let owned = watched.to_vec();
        let keys: Vec<&[u8]> = watched.iter().map(WatchedKey::key).collect();
        if keys.is_empty() {
            return Ok(false);
        }
        let op = move |tx: &mut Tx<'_>| owned.iter().try_fold(false, |any, key| Ok(any || key.has_changed(tx)?));
        Ok(self.client.run_over(Keys::Of(&keys), Vec::new(), self.write_options(Expiry::NEVER), op).await?)
    }
}
