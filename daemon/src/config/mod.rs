//! What can be set, and where it came from: flags before environment before file before defaults.
//!
//! Guards: a name in a file or a flag that no setting has is an error that says the name and its place. In the environment, where others put
//! names too, it is a warning.

mod events;
mod file_errors;
mod layers;
mod password;
mod redis;
mod redis_flags;
mod settings;
mod table;
mod values;

pub use self::file_errors::redacted_path;
pub use self::layers::{ConfigError, Loaded, Source, load};
pub use self::password::PasswordHash;
pub use self::redis_flags::redis_flags;
pub use self::settings::{DebugCommand, DefaultChannels, LogFormat, LogLevel, OutputLimit, Settings, TlsMode};
pub use self::table::{Change, SETTINGS, Setting, find};
pub use self::values::BadValue;

use self::redis::{OTHER_NAMES, REDIS_SETTINGS, RedisSetting};

/// Databases that SELECT knows; each is a keyspace of the engine.
pub const DATABASES: u16 = 16;

/// As Redis refuses to change a setting while it runs.
pub const IMMUTABLE: &str = "can't set immutable config";

/// What to do for want of a `maxmemory`.
pub const NO_EVICTION: &str = "there is no eviction: data is kept on disk, not only in memory, and keys go when they are deleted or expire. \
    Leave maxmemory at 0, and give the keys of a cache a time to live (SET ... EX)";

/// What to do for want of `min-replicas-to-write`.
const NO_REPLICAS: &str = "there are no replicas of Redis's kind, so only 0 is accepted. \
    In a cluster (`corering cluster`) a write is acknowledged once a quorum has it";

/// A setting that CONFIG knows, of ours or of Redis's.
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

    /// Change it in a running server. The value that it has is always taken.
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
        // The same may be written in several ways.
        let mut other = settings.clone();
        table::clear(setting, &mut other);
        let is_same = (setting.set)(&mut other, value).is_ok() && (setting.get)(&other) == before;
        if is_same { Ok(()) } else { Err(BadValue(IMMUTABLE.to_owned())) }
    }
}

/// The setting that CONFIG calls `name`.
pub fn known(name: &str) -> Option<Known> {
    let redis =
        |name: &str| REDIS_SETTINGS.iter().find(|setting| setting.name.eq_ignore_ascii_case(name)).map(Known::Redis);
    let known = |name: &str| find(name).map(Known::Ours).or_else(|| redis(name));
    known(name).or_else(|| known(OTHER_NAMES.iter().find(|(other, _)| other.eq_ignore_ascii_case(name))?.1))
}

/// All names that CONFIG knows, each once.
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
