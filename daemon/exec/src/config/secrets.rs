//! The settings that hold secrets, and what is shown in their place.

use super::{ConfigParameter, Settings};

/// The text shown in place of a secret.
pub const REDACTED: &str = "(redacted)";

/// Settings whose given value is not repeated in a message, in MONITOR or in SLOWLOG. The content of
/// a file with a secret may have been given in place of its path.
pub const SECRET_SETTINGS: [&str; 13] = [
    "cluster-secret-file",
    "encryption-key-file",
    "join",
    "masterauth",
    "masteruser",
    // Valkey's names, which are refused.
    "primaryauth",
    "primaryuser",
    "requirepass",
    "tls-client-key-file",
    "tls-client-key-file-pass",
    "tls-key-file",
    "tls-key-file-pass",
    "user",
];

pub(super) fn is_secret(name: &str) -> bool {
    SECRET_SETTINGS.contains(&name)
}

impl ConfigParameter {
    /// The value for CONFIG GET. The passwords of `requirepass` and `user` are stored only as hashes.
    pub fn show(self, settings: &Settings) -> String {
        let value = self.get(settings);
        match (self.name(), value.split_once('/')) {
            ("join", Some((address, _))) => format!("{address}/{REDACTED}"),
            ("masterauth", _) if !value.is_empty() => REDACTED.to_owned(),
            _ => value,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::SETTINGS;

    #[test]
    fn no_secret_is_shown_or_replaced_by_its_placeholder() {
        let has_secret = |name: &str| ["PASSWORD", "SECRET", "RULE"].iter().any(|word| name.contains(word));
        let secrets = Vec::from_iter(SETTINGS.iter().filter(|setting| has_secret(setting.value_name)));
        assert!(secrets.len() >= 4);
        for setting in secrets {
            let (mut settings, parameter) = (Settings::default(), ConfigParameter::Native(setting));
            (setting.set)(&mut settings, "host:1/x on >hunter2").unwrap();
            let (before, shown) = (settings.clone(), parameter.show(&settings));
            assert!(is_secret(setting.name) && !shown.contains("hunter2"), "{}: {shown}", setting.name);
            parameter.change(&mut settings, &shown).unwrap();
            assert!(settings == before, "{}", setting.name);
        }
    }
}
