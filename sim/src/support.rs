//! Helpers shared by the scenarios: a full integrity check before and after each recovery.

use std::fmt::Display;
use std::sync::Arc;

use corering_engine::Error;
use corering_engine::check::{CheckReport, check_with_key_on};
use corering_engine::encryption::EncryptionKey;
use corering_engine::layout::KEYRING_FILE;
use corering_engine::runtime::Host;

/// Whether a scenario's database is encrypted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Storage {
    Plain,
    Encrypted,
}

impl Storage {
    pub fn key(self) -> Option<EncryptionKey> {
        (self == Storage::Encrypted).then(|| EncryptionKey::new([7; 32]))
    }
}

/// Checks a database, with the key if it is encrypted.
pub async fn check(host: &Arc<dyn Host>) -> Result<CheckReport, Error> {
    let key = Storage::Encrypted.key().filter(|_| host.fs().exists(KEYRING_FILE.as_ref()).unwrap_or(false));
    check_with_key_on(Arc::clone(host), key.as_ref(), &mut |_| ()).await
}

pub fn text(e: impl Display) -> String {
    e.to_string()
}

/// Checks that `check`, like recovery, reports no damage after a crash. The exception is a torn
/// copy of a root record, which is indistinguishable from a damaged one.
pub async fn check_after_crash(host: &Arc<dyn Host>) -> Result<(), String> {
    check_ignoring(host, &|_| false).await
}

/// Like [`check_after_crash`], but also tolerates the damage that `known` accepts.
pub async fn check_ignoring(host: &Arc<dyn Host>, known: &dyn Fn(&str) -> bool) -> Result<(), String> {
    let report = match check(host).await {
        Ok(report) => report,
        // Nothing was created yet.
        Err(error @ Error::InvalidArgument { .. }) if !error.is_wrong_key() => return Ok(()),
        Err(error) => return Err(format!("check failed after a crash: {error}")),
    };
    let torn = |what: &str| what.starts_with("copy ") && what.ends_with("torn or damaged");
    match report.damages.iter().find(|damage| !torn(&damage.what) && !known(&damage.to_string())) {
        None => Ok(()),
        Some(damage) => Err(format!("check reports the result of a crash as damage: {damage}\n{report}")),
    }
}

/// Checks that a cleanly closed database has no damage.
pub async fn check_closed(host: &Arc<dyn Host>) -> Result<(), String> {
    let report = check(host).await.map_err(|e| format!("checking: {e}"))?;
    if report.is_clean() { Ok(()) } else { Err(format!("damage after a clean close:\n{report}")) }
}
