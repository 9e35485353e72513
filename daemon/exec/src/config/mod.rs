//! Server configuration. In order of precedence: flags, environment, file, defaults.
//!
//! Guards: an unknown setting in a file or flag is an error that gives its name and source. In the
//! environment, which other software also fills, it is a warning.

mod events;
mod file_errors;
pub mod key_file;
mod layers;
mod redis;
mod redis_flags;
mod scope;
mod secrets;
mod settings;
mod table;
mod values;

pub use self::events::EventClasses;
pub use self::layers::{ConfigError, LoadedSettings, Source, load};
pub use self::redis_flags::redis_flags;
pub use self::scope::cluster_parameters;
pub use self::secrets::{REDACTED, SECRET_SETTINGS};
pub use self::settings::{DebugCommand, LogFormat, LogLevel, OutputLimit, Settings, TlsMode, TlsVersion};
pub use self::table::{Mutability, SETTINGS, Setting, find};
pub use self::values::BadValue;

use self::redis::{REDIS_ALIASES, REDIS_SETTINGS, RedisSetting};

/// Number of databases that SELECT accepts. Each is a keyspace of the engine.
pub const DATABASES: u16 = 16;

/// Redis's error for a setting that cannot change at runtime.
pub const IMMUTABLE: &str = "can't set immutable config";

/// Advice for users who set `min-replicas-to-write`.
const NO_REPLICAS: &str = "Redis-style replication is not supported, so only 0 is accepted. \
    In a cluster (`corering cluster`) a write is acknowledged once a quorum has it";

/// A parameter of CONFIG: a native setting, or one accepted for Redis compatibility.
#[derive(Clone, Copy)]
pub enum ConfigParameter {
    Native(&'static Setting),
    Redis(&'static RedisSetting),
}

impl ConfigParameter {
    pub fn name(self) -> &'static str {
        match self {
            ConfigParameter::Native(setting) => setting.name,
            ConfigParameter::Redis(setting) => setting.name,
        }
    }

    pub fn get(self, settings: &Settings) -> String {
        match self {
            ConfigParameter::Native(setting) => (setting.get)(settings),
            ConfigParameter::Redis(setting) => setting.get(settings),
        }
    }

    /// Changes the setting in a running server. Its current value is always accepted.
    pub fn change(self, settings: &mut Settings, value: &str) -> Result<(), BadValue> {
        let before = self.get(settings);
        // Any interval is shown as `everysec`.
        let is_inexact = self.name() == "appendfsync"
            && matches!(settings.durability, corering_engine::Durability::Interval(time) if time.as_millis() > 1000);
        if !is_inexact && (value == before || value == self.show(settings)) {
            return Ok(());
        }
        let setting = match self {
            ConfigParameter::Redis(setting) => return setting.set(settings, value),
            ConfigParameter::Native(setting) => setting,
        };
        if matches!(setting.mutability, Mutability::AtRuntime | Mutability::Alias) {
            return (setting.set)(settings, value);
        }
        // The same value may have several spellings.
        let mut candidate = settings.clone();
        table::clear(setting, &mut candidate);
        let is_same = (setting.set)(&mut candidate, value).is_ok() && (setting.get)(&candidate) == before;
        if is_same { Ok(()) } else { Err(BadValue(IMMUTABLE.to_owned())) }
    }
}

/// Looks up a CONFIG parameter by name or alias.
pub fn find_parameter(name: &str) -> Option<ConfigParameter> {
    let redis = |name: &str| {
        REDIS_SETTINGS.iter().find(|setting| setting.name.eq_ignore_ascii_case(name)).map(ConfigParameter::Redis)
    };
    let lookup = |name: &str| find(name).map(ConfigParameter::Native).or_else(|| redis(name));
    lookup(name).or_else(|| lookup(REDIS_ALIASES.iter().find(|(other, _)| other.eq_ignore_ascii_case(name))?.1))
}

/// All parameter names of CONFIG, without duplicates.
pub fn parameter_names() -> impl Iterator<Item = &'static str> {
    let redis = REDIS_SETTINGS.iter().map(|setting| setting.name).chain(REDIS_ALIASES.iter().map(|(name, _)| *name));
    SETTINGS.iter().flat_map(Setting::names).chain(redis.filter(|name| find(name).is_none()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_setting_accepts_its_current_value() {
        for name in parameter_names() {
            let mut settings = Settings::default();
            let parameter = find_parameter(name).unwrap_or_else(|| panic!("{name}"));
            let value = parameter.get(&settings);
            parameter.change(&mut settings, &value).unwrap_or_else(|error| panic!("{name}: {error}"));
            assert!(settings == Settings::default(), "{name}");
        }
    }

    #[test]
    fn immutable_settings_accept_another_spelling_of_their_value() {
        let mut settings = Settings::default();
        let mut change = |name: &str, value: &str| {
            find_parameter(name).unwrap().change(&mut settings, value).map_err(|error| error.0)
        };
        assert_eq!(change("memtable-bytes", "64MB"), Ok(()));
        assert_eq!(change("memtable-bytes", "32mb"), Err(IMMUTABLE.to_owned()));
        assert_eq!(change("maxmemory", "0mb"), Ok(()));
        assert_eq!(change("maxmemory", "100mb"), Ok(()));
        assert_eq!(change("appendonly", "YES"), Ok(()));
        assert!(change("appendonly", "no").unwrap_err().contains("durability"));
        assert_eq!(change("slave-read-only", "no"), Ok(()));
        assert_eq!(find_parameter("replica-read-only").unwrap().get(&settings), "no");
    }
}
