//! Server configuration. In order of precedence: flags, environment, file, defaults.
//!
//! Guards: an unknown setting in a file or flag is an error that gives its name and source. In the
//! environment, which other software also fills, it is a warning.

mod events;
mod file_errors;
mod layers;
mod redis;
mod redis_flags;
mod settings;
mod table;
mod values;

pub use self::layers::{ConfigError, Loaded, Source, load};
pub use self::redis_flags::redis_flags;
pub use self::settings::{DebugCommand, LogFormat, LogLevel, OutputLimit, Settings, TlsMode};
pub use self::table::{Change, SETTINGS, Setting, find};
pub use self::values::BadValue;

use self::redis::{OTHER_NAMES, REDIS_SETTINGS, RedisSetting};

/// Number of databases that SELECT accepts. Each is a keyspace of the engine.
pub const DATABASES: u16 = 16;

/// Redis's error for a setting that cannot change at runtime.
pub const IMMUTABLE: &str = "can't set immutable config";

/// Advice for users who set `maxmemory`.
pub const NO_EVICTION: &str = "there is no eviction: data is stored on disk, and keys stay until they are deleted or expire. \
    Leave maxmemory at 0, and give cache keys a time to live (SET ... EX)";

/// Advice for users who set `min-replicas-to-write`.
const NO_REPLICAS: &str = "Redis-style replication is not supported, so only 0 is accepted. \
    In a cluster (`corering cluster`) a write is acknowledged once a quorum has it";

/// A parameter of CONFIG: a native setting, or one accepted for Redis compatibility.
#[derive(Clone, Copy)]
pub enum Known {
    Ours(&'static Setting),
    Redis(&'static RedisSetting),
}

impl Known {
    pub fn name(self) -> &'static str {
        match self {
            Known::Ours(setting) => setting.name,
            Known::Redis(setting) => setting.name,
        }
    }

    pub fn get(self, settings: &Settings) -> String {
        match self {
            Known::Ours(setting) => (setting.get)(settings),
            Known::Redis(setting) => setting.get(settings),
        }
    }

    /// Changes the setting in a running server. Its current value is always accepted.
    pub fn change(self, settings: &mut Settings, value: &str) -> Result<(), BadValue> {
        let before = self.get(settings);
        if value == before {
            return Ok(());
        }
        let setting = match self {
            Known::Redis(setting) => return setting.set(settings, value),
            Known::Ours(setting) => setting,
        };
        if matches!(setting.change, Change::AtRuntime | Change::Alias) {
            return (setting.set)(settings, value);
        }
        // The same value may have several spellings.
        let mut other = settings.clone();
        table::clear(setting, &mut other);
        let is_same = (setting.set)(&mut other, value).is_ok() && (setting.get)(&other) == before;
        if is_same { Ok(()) } else { Err(BadValue(IMMUTABLE.to_owned())) }
    }
}

/// Looks up a CONFIG parameter by name or alias.
pub fn known(name: &str) -> Option<Known> {
    let redis =
        |name: &str| REDIS_SETTINGS.iter().find(|setting| setting.name.eq_ignore_ascii_case(name)).map(Known::Redis);
    let known = |name: &str| find(name).map(Known::Ours).or_else(|| redis(name));
    known(name).or_else(|| known(OTHER_NAMES.iter().find(|(other, _)| other.eq_ignore_ascii_case(name))?.1))
}

/// All parameter names of CONFIG, without duplicates.
pub fn known_names() -> impl Iterator<Item = &'static str> {
    let redis = REDIS_SETTINGS.iter().map(|setting| setting.name).chain(OTHER_NAMES.iter().map(|(name, _)| *name));
    SETTINGS.iter().map(|setting| setting.name).chain(redis.filter(|name| find(name).is_none()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_setting_takes_what_it_has() {
        for name in known_names() {
            let mut settings = Settings::default();
            let known = known(name).unwrap_or_else(|| panic!("{name}"));
            let value = known.get(&settings);
            known.change(&mut settings, &value).unwrap_or_else(|error| panic!("{name}: {error}"));
            assert!(settings == Settings::default(), "{name}");
        }
    }

    #[test]
    fn what_cannot_change_takes_the_same_in_other_words() {
        let mut settings = Settings::default();
        let mut change =
            |name: &str, value: &str| known(name).unwrap().change(&mut settings, value).map_err(|why| why.0);
        assert_eq!(change("memtable-bytes", "64MB"), Ok(()));
        assert_eq!(change("memtable-bytes", "32mb"), Err(IMMUTABLE.to_owned()));
        assert_eq!(change("maxmemory", "0mb"), Ok(()));
        assert!(change("maxmemory", "100mb").unwrap_err().contains("no eviction"));
        assert_eq!(change("appendonly", "YES"), Ok(()));
        assert!(change("appendonly", "no").unwrap_err().contains("durability"));
        assert_eq!(change("slave-read-only", "no"), Ok(()));
        assert_eq!(known("replica-read-only").unwrap().get(&settings), "no");
    }
}
