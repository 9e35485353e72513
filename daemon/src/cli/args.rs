//! Arguments that several subcommands have in common.

use std::path::PathBuf;

use clap::{Arg, ArgMatches, value_parser};

pub fn path_arg(name: &'static str, value: &'static str, help: &'static str) -> Arg {
    Arg::new(name).value_name(value).value_parser(value_parser!(PathBuf)).help(help)
}

pub fn required_path_arg(name: &'static str, value: &'static str, help: &'static str) -> Arg {
    path_arg(name, value, help).required(true)
}

/// The value of a required argument, whose presence clap has checked.
pub fn path(matches: &ArgMatches, name: &str) -> PathBuf {
    matches.get_one::<PathBuf>(name).cloned().unwrap_or_default()
}
