//! The command line. The flags of `serve` are generated from the table of settings.

mod args;
pub mod backup;
pub mod bench;
pub mod cache;
pub mod chaos;
pub mod cluster;
mod cluster_demo;
mod cluster_groups;
mod connect;
pub mod encryption;
pub mod generate;
mod last_entry;
mod live;
pub mod locks;
pub mod offline;
pub mod salvage;
pub mod services;
mod shared;
pub mod transfer;
mod values;

use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use corering_exec::config::{Mutability, SETTINGS, Setting};

const EXIT_STATUSES: &str = "Exit status: 0 done; 1 wrong usage or settings; 2 the data is damaged; 3 the kernel, the container or a limit \
does not allow what is needed; 4 an I/O error, such as a failed or full disk; 5 the directory or the address is in use; 130 ended by a second signal.";

pub fn command() -> Command {
    Command::new("corering")
        .version(env!("CARGO_PKG_VERSION"))
        .about("A durable key-value store that speaks the Redis protocol")
        .after_help(EXIT_STATUSES)
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommand(serve())
        .subcommand(offline::check_command())
        .subcommand(offline::stat_command())
        .subcommand(backup::backup_command())
        .subcommand(backup::restore_command())
        .subcommand(salvage::command())
        .subcommand(transfer::import_command())
        .subcommand(transfer::export_command())
        .subcommand(encryption::command())
        .subcommand(cache::command())
        .subcommand(locks::command())
        .subcommand(services::queues_command())
        .subcommand(services::sagas_command())
        .subcommand(cluster::command())
        .subcommand(chaos::command())
        .subcommand(bench::cli::command())
        .subcommand(generate::completions_command())
        .subcommand(generate::man_pages_command())
}

fn serve() -> Command {
    let flags = SETTINGS.iter().filter(|setting| is_flag(setting)).map(flag);
    Command::new("serve")
        .about("Serve a database to Redis clients")
        .after_help(
            "Each flag is also a key in the configuration file (TOML) and an environment variable: --tcp-keepalive is \
             tcp_keepalive and CORERING_TCP_KEEPALIVE. Flags override the environment, which overrides the file.",
        )
        .arg(
            Arg::new("config")
                .long("config")
                .value_name("FILE")
                .value_parser(value_parser!(PathBuf))
                .help("Read settings from this file"),
        )
        .arg(
            Arg::new("check")
                .long("check")
                .action(ArgAction::SetTrue)
                .help("Validate the settings and exit, without opening the database"),
        )
        .args(flags)
        .args(corering_exec::config::redis_flags())
}

fn is_flag(setting: &Setting) -> bool {
    matches!(setting.mutability, Mutability::AtStart | Mutability::AtRuntime)
}

fn flag(setting: &'static Setting) -> Arg {
    let action = if setting.is_list { ArgAction::Append } else { ArgAction::Set };
    // Some values may start with a dash: a password, an optional address, and -1.
    let argument = Arg::new(setting.name).long(setting.name).value_name(setting.value_name).help(setting.help);
    // Also accept the spelling with underscores, as the file does.
    let argument = if setting.name.contains('-') { argument.alias(setting.name.replace('-', "_")) } else { argument };
    argument
        .visible_aliases(setting.former_name)
        .action(action)
        .allow_hyphen_values(matches!(setting.name, "requirepass" | "masterauth" | "bind" | "slowlog-log-slower-than"))
}

/// The settings given as flags, with their values.
pub fn flags_given(matches: &ArgMatches) -> Vec<(&'static Setting, Vec<String>)> {
    let given = |setting: &'static Setting| {
        let values = matches.get_many::<String>(setting.name)?;
        Some((setting, values.cloned().collect()))
    };
    SETTINGS.iter().filter(|setting| is_flag(setting)).filter_map(given).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        command().debug_assert();
    }

    #[test]
    fn repeated_flags_keep_all_values() {
        let matches = command()
            .try_get_matches_from(["corering", "serve", "--bind", "-::1", "--bind", "10.0.0.1", "--tcp_keepalive", "0"])
            .unwrap();
        let (_, serve) = matches.subcommand().unwrap();
        let given: Vec<(&str, Vec<String>)> =
            flags_given(serve).into_iter().map(|(setting, values)| (setting.name, values)).collect();
        let list = |values: &[&str]| values.iter().map(|value| (*value).to_owned()).collect::<Vec<_>>();
        assert_eq!(given, [("bind", list(&["-::1", "10.0.0.1"])), ("tcp-keepalive", list(&["0"]))]);
        assert!(command().try_get_matches_from(["corering", "serve", "--no-such", "1"]).is_err());
    }
}
