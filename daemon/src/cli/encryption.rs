//! `corering encryption`, and the key flag of the tools that read a directory.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use clap::{Arg, ArgGroup, ArgMatches, Command};
use corering_cluster::identity::{hex, random_bytes};
use corering_cluster::node_dir::NodeDir;
use corering_engine::encryption::{EncryptionKey, rotate_key, unlock_dir};
use corering_engine::salvage::{ConversionKeys, convert};
use corering_exec::config::{Settings, key_file};
use corering_exec::exit::{self, Failure};

use crate::cli::args::{path, path_arg, required_path_arg};
use crate::directories;

const KEY: &str = "encryption-key-file";
const OLD_KEY: &str = "old-key-file";
const NEW_KEY: &str = "new-key-file";

fn file_flag(name: &'static str, help: &'static str) -> Arg {
    path_arg(name, "FILE", help).long(name)
}

/// The flag that [`key`] reads.
pub fn key_flag() -> Arg {
    file_flag(KEY, "File with the key of an encrypted directory; also taken from CORERING_ENCRYPTION_KEY_FILE")
}

/// Reads the key that the flag, the environment or the systemd credential names.
pub fn key(matches: &ArgMatches) -> Result<Option<EncryptionKey>, Failure> {
    let variable =
        || std::env::var_os("CORERING_ENCRYPTION_KEY_FILE").filter(|path| !path.is_empty()).map(PathBuf::from);
    let path = matches.get_one::<PathBuf>(KEY).cloned().or_else(variable).or_else(key_file::credential);
    path.map(|path| key_file::read(KEY, &path)).transpose()
}

pub fn command() -> Command {
    let generate = Command::new("generate")
        .about("Write a new random key to a file that only its owner can read")
        .arg(required_path_arg("file", "FILE", "The key file; must not exist"));
    let rotate = Command::new("rotate")
        .about("Replace the key of a closed database or a backup, without rewriting its data")
        .arg(required_path_arg("dir", "DIR", "Database or backup directory"))
        .arg(file_flag(OLD_KEY, "The current key").required(true))
        .arg(file_flag(NEW_KEY, "The key from now on").required(true));
    let convert = Command::new("convert")
        .about("Encrypt, decrypt or re-encrypt a closed database by copying it")
        .arg(required_path_arg("dir", "DIR", "Database directory"))
        .arg(required_path_arg("new", "NEW", "Directory for the copy; must be missing or empty"))
        .arg(file_flag(OLD_KEY, "The key of DIR, if it is encrypted"))
        .arg(file_flag(NEW_KEY, "The key of NEW; without it, NEW is not encrypted"))
        .group(ArgGroup::new("keys").args([OLD_KEY, NEW_KEY]).multiple(true).required(true));
    Command::new("encryption")
        .about("Generate or rotate the key for encryption at rest, or convert a database")
        .after_help("If a rotation or a conversion is interrupted, run it again.")
        .subcommand_required(true)
        .subcommands([generate, rotate, convert])
}

pub fn run(matches: &ArgMatches) -> Result<(), Failure> {
    match matches.subcommand() {
        Some(("generate", matches)) => run_generate(&path(matches, "file")),
        Some(("rotate", matches)) => run_rotate(matches),
        Some(("convert", matches)) => run_convert(matches),
        _ => Err(Failure::usage("no such command")),
    }
}

fn run_generate(path: &Path) -> Result<(), Failure> {
    let failed = |status| move |error: io::Error| Failure::new(status, format!("{}: {error}", path.display()));
    let mut file =
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(path).map_err(failed(exit::USAGE))?;
    let mut write = || {
        writeln!(file, "{}", hex(&random_bytes::<{ EncryptionKey::LEN }>()))?;
        file.sync_all()?;
        File::open(path.with_file_name("."))?.sync_all()
    };
    write().map_err(failed(exit::DISK))?;
    exit::print(format_args!("{}: a new key; keep a copy, because the data is lost without it\n", path.display()))
}

fn run_rotate(matches: &ArgMatches) -> Result<(), Failure> {
    let (dir, read) = (path(matches, "dir"), |name| key_file::read(name, &path(matches, name)));
    let (old, new) = (read(OLD_KEY)?, read(NEW_KEY)?);
    if old == new {
        return Err(Failure::usage("the old and the new key are the same"));
    }
    directories::require("the directory", &dir)?;
    let node = NodeDir::new(&dir, Some(old.clone()));
    let _lock = node.exclude_node()?;
    // With another node's keyring, it would start with neither key. `rotate_key` reports other problems.
    node.node_file_damage().map_or(Ok(()), Err)?;
    rotate_key(&dir, &old, &new)?;
    exit::print(format_args!("{} now opens with the new key only\n", dir.display()))
}

fn run_convert(matches: &ArgMatches) -> Result<(), Failure> {
    let (dir, new) = (path(matches, "dir"), path(matches, "new"));
    let read = |name| matches.get_one::<PathBuf>(name).map(|path| key_file::read(name, path)).transpose();
    let (from, to) = (read(OLD_KEY)?, read(NEW_KEY)?);
    directories::require("the database directory", &dir)?;
    directories::refuse_backup(&dir)?;
    directories::refuse_inside_backup(&new)?;
    convert(&dir, &new, ConversionKeys { from: from.as_ref(), to: to.as_ref() }, &mut |_| ())?;
    if dir.canonicalize().is_ok_and(|dir| new.canonicalize().is_ok_and(|new| new.starts_with(dir))) {
        exit::warn(&format!("deleting {} also deletes the copy: move the copy out of it first", dir.display()));
    }
    let state = if to.is_some() { "encrypted" } else { "unencrypted" };
    exit::print(format_args!("{}: an {state} copy of {}, which was not removed\n", new.display(), dir.display()))
}

/// Fails if the key does not open the database, or if the backup in `save-to` would refuse it.
pub fn check_key(settings: &Settings) -> Result<(), Failure> {
    let key = settings.encryption_key.as_ref();
    let mismatch = |dir: &Path, key| unlock_dir(dir, key).err().filter(corering_engine::Error::is_wrong_key);
    mismatch(&settings.dir, key).map_or(Ok(()), Err)?;
    // The next backup replaces the keyring, so an older master key is no obstacle.
    match settings.save_to.as_deref().filter(|dir| directories::is_backup(dir)) {
        Some(dir) if mismatch(dir, None).is_some() != key.is_some() => Err(Failure::usage(format!(
            "save-to: only one of the database and the backup in {} is encrypted; use a new directory",
            dir.display()
        ))),
        _ => Ok(()),
    }
}
