//! Flags of redis-server that are not settings here. Each is rejected with advice; otherwise clap
//! would suggest an unrelated flag.
//!
//! Guards: the message does not repeat the value, which may be a password.

use std::ffi::OsStr;

use clap::builder::TypedValueParser;
use clap::error::ErrorKind;
use clap::{Arg, Command};

use super::{ConfigError, Mutability, Source, find, parameter_names, redis};

/// Hidden arguments for `corering serve`.
pub fn redis_flags() -> impl Iterator<Item = Arg> {
    let is_native = |name: &str| {
        find(name).is_some_and(|setting| matches!(setting.mutability, Mutability::AtStart | Mutability::AtRuntime))
    };
    parameter_names().filter(move |name| !is_native(name)).filter_map(|name| {
        let parser = RejectingParser(ConfigError::RedisOnly {
            name: name.to_owned(),
            source: Source::Flag,
            hint: redis::hint(name)?,
        });
        let argument = Arg::new(name).long(name).hide(true).num_args(0..).default_missing_value("");
        Some(argument.allow_hyphen_values(true).value_parser(parser))
    })
}

#[derive(Clone)]
struct RejectingParser(ConfigError);

impl TypedValueParser for RejectingParser {
    type Value = String;

    fn parse_ref(&self, _: &Command, _: Option<&Arg>, _: &OsStr) -> Result<String, clap::Error> {
        Err(clap::Error::raw(ErrorKind::UnknownArgument, format!("{}\n", self.0)))
    }
}
