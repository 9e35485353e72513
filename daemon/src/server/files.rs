//! Imports Redis's files into a closed database, and exports one as an RDB file.
//!
//! Guards: a failed import leaves no key, and no database if there was none.

use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use corering_cluster::control::ControlSender;
use corering_cluster::join;
use corering_cluster::node_dir::NodeDir;
use corering_engine::check::has_import_marker;
use corering_engine::layout::SUPERBLOCK_FILE;
use corering_engine::{Client, Engine, Error, Keyspace, Options, destroy};
use corering_exec::config::{DATABASES, Settings};
use corering_exec::errors::CommandError;
use corering_exec::eviction::database_caches;
use corering_exec::exit::{self, Failure};
use corering_exec::{field_expiry, flush};
use corering_lua::functions::Functions;
use corering_rdb::aof::Commands;
use corering_rdb::file_reader::is_rdb;
use corering_rdb::{Input, ReadError};
use corering_types::key::rdb_export;

use super::process_state::ProcessState;
use crate::command::functions::load_stored_libraries;
use crate::command::transfer::follow::stored_source;
use crate::command::transfer::loader::{LoadError, Loader, count_keys, has_keys, has_keys_in, refuse_prepared};
use crate::connection::shared::Shared;
use crate::directories;
use crate::logging::LevelHandle;

pub struct Import {
    /// The name and content of each file.
    pub files: Vec<(String, Box<dyn Read>)>,
    /// The files come from different servers, so the commands of one must not affect the others.
    pub is_merge: bool,
    pub skips_unsupported: bool,
}

pub struct ImportReport {
    pub keys: u64,
    pub libraries: u64,
    pub commands: u64,
    pub skipped: Vec<String>,
}

pub fn import(settings: &Settings, import: Import) -> Result<ImportReport, Failure> {
    let dir = &settings.dir;
    directories::refuse_inside_backup(dir)?;
    refuse_other_directories(settings, "import into a standalone database, then run `corering cluster start`")?;
    let (had_directory, had_database) = (dir.exists(), dir.join(SUPERBLOCK_FILE).exists());
    // Nothing is served, so the users, addresses and certificates of the settings are not needed.
    let Settings { memory, proto_max_bulk_len, client_query_buffer_limit, .. } = *settings;
    let limits = Settings { memory, proto_max_bulk_len, client_query_buffer_limit, ..Settings::default() };
    let (control, events) = ControlSender::new();
    let mut process = ProcessState::new(limits, LevelHandle::none(), String::new(), control, events)?;
    let clean_up = || {
        if !had_database && destroy::destroy(dir).is_ok() && !had_directory {
            let _ = std::fs::remove_dir(dir);
        }
    };
    let engine = Engine::open(dir, settings.engine_options()).inspect_err(|_| clean_up())?;
    let shared = process.new_server(engine.clone(), engine.shard_count(), None);
    let imported = check_empty(&shared).and_then(|()| load_files(&shared, import));
    let closed = engine.checkpoint().and(engine.close());
    let report = imported.inspect_err(|_| clean_up())?;
    Ok(closed.map(|()| report)?)
}

fn refuse_other_directories(settings: &Settings, advice: &str) -> Result<(), Failure> {
    directories::refuse_backup(&settings.dir)?;
    if join::is_node(&NodeDir::of(settings))? {
        let has_groups = settings.dir.join(corering_engine::layout::GROUPS_DIR).exists();
        let for_groups = "with several groups, export a restored backup, and import before `corering cluster start`";
        let advice = if has_groups { for_groups } else { advice };
        return Err(Failure::usage(format!("{} belongs to a cluster node; {advice}", settings.dir.display())));
    }
    Ok(())
}

fn check_empty(shared: &Shared) -> Result<(), Failure> {
    let (client, dir, functions) = (shared.engine.client(), shared.engine.path().display(), &shared.scripts.functions);
    flush::finish_interrupted(&client)?;
    load_stored_libraries(&client, functions)?;
    refuse_prepared(&client)?;
    if stored_source(&shared.engine)?.is_some() {
        return Err(Failure::usage(format!("{dir} follows another server; end that with REPLICAOF NO ONE")));
    }
    if !has_import_marker(&client)? && (has_keys(&client)? || !functions.libraries().is_empty()) {
        return Err(Failure::usage(format!(
            "{dir} already has keys or functions; import into a new or empty database"
        )));
    }
    Ok(())
}

fn load_files(shared: &Arc<Shared>, import: Import) -> Result<ImportReport, Failure> {
    const SKIP_OPTION: &str = "--skip-unsupported";
    shared.replica.is_active.store(true, Ordering::Release);
    let (mut loader, mut commands) = (Loader::new(shared)?, 0);
    loader.skips_unsupported = import.skips_unsupported;
    for (name, content) in import.files {
        match load_file(&mut loader, &mut Input::new(content), import.is_merge) {
            Ok(count) => commands += count,
            Err(error) => {
                let Failure { status, message } = loader.failure(error, SKIP_OPTION);
                // If this fails too, the marker keeps the keys from being served.
                let _ = loader.has_begun.then(|| loader.discard());
                return Err(Failure::new(status, format!("{name}: {message}; nothing was imported")));
            }
        }
    }
    if commands > 0 {
        field_expiry::mark_in_use(&shared.engine.client())?;
    }
    loader.complete().map_err(|error| loader.failure(error, SKIP_OPTION))?;
    let client = shared.engine.client();
    client.hold_clock(None);
    for cache in database_caches(&client)? {
        let (database, bytes) = (cache.database, cache.limit.bytes);
        exit::warn(&format!("database {database} has a CACHE.LIMIT of {bytes} bytes, so imported keys may be evicted"));
    }
    Ok(ImportReport {
        keys: count_keys(&client)?,
        libraries: loader.libraries,
        commands,
        skipped: loader.unsupported(),
    })
}

/// Loads a snapshot, commands, or a snapshot followed by commands. Returns the number of commands.
fn load_file(loader: &mut Loader, input: &mut Input<impl Read>, is_merge: bool) -> Result<u64, LoadError> {
    if is_rdb(input)? {
        loader.load_snapshot(input)?;
    } else if !matches!(input.peek(1)?, b"" | b"*" | b"#") {
        return Err(input.error("this is neither an RDB file nor an append-only file; is it compressed?").into());
    }
    loader.begin(None)?;
    loader.select(0)?;
    let mut count = 0;
    while !is_at_end(input)? {
        if is_merge {
            return Err(LoadError::Failed(Failure::usage("an append-only file must be the only input")));
        }
        let mut commands = Commands::default();
        while !commands.is_full() && !input.peek(1)?.is_empty() {
            commands.read(input)?;
        }
        count += commands.iter().count() as u64;
        loader.apply(commands)?;
    }
    Ok(count)
}

/// `redis-cli --rdb -` cannot remove the mark that ends a transfer.
fn is_at_end(input: &mut Input<impl Read>) -> Result<bool, ReadError> {
    const MARK_LEN: usize = 40;
    let rest = input.peek(MARK_LEN + 1)?;
    Ok(rest.is_empty() || rest.len() == MARK_LEN && rest.iter().all(u8::is_ascii_alphanumeric))
}

/// Returns the number of keys, and the servers that load the file.
pub fn export(settings: &Settings, out: &mut dyn Write) -> Result<(u64, &'static str), Failure> {
    const ADVICE: &str = "`redis-cli --rdb FILE` exports from a running server";
    directories::require("the directory", &settings.dir)?;
    refuse_other_directories(settings, ADVICE)?;
    let options = Options { read_only: true, shards: None, keep_log: None, ..settings.engine_options() };
    let engine = Engine::open(&settings.dir, options).map_err(|error| match error {
        Error::Locked { .. } => Failure::new(exit::IN_USE, format!("{error}; {ADVICE}")),
        _ => error.into(),
    })?;
    let (client, functions) = (engine.client(), Functions::default());
    refuse_prepared(&client)?;
    if has_import_marker(&client)? {
        return Err(Failure::usage(format!("{} holds only a part of an import", settings.dir.display())));
    }
    flush::finish_interrupted(&client).map_err(|error| {
        Failure::usage(format!("cannot complete an interrupted FLUSHALL or FLUSHDB; start the server once: {error}"))
    })?;
    load_stored_libraries(&client, &functions)?;
    let libraries: Vec<_> = functions.libraries().values().map(|library| library.source.clone()).collect();
    let exported = rdb_export::export(&client, &libraries, settings.exports_for_valkey, &mut |chunk| {
        out.write_all(&chunk).map_err(|error| CommandError::text(format!("ERR cannot write the file: {error}")))
    });
    let (keys, format) = exported.map_err(|error| match error.cause() {
        Some(cause) => cause.clone().into(),
        None => Failure::new(exit::DISK, String::from_utf8_lossy(error.as_bytes()).trim_start_matches("ERR ")),
    })?;
    if client.skips_damaged_blocks() && engine.stats().shards.iter().any(|shard| shard.damaged_blocks > 0) {
        exit::warn("the file lacks the keys of damaged or unreadable blocks; `corering check` lists them");
    }
    // Damage in keyspaces that were not exported is no reason to fail.
    let omitted = omitted_keyspaces(&client).unwrap_or_default();
    if !omitted.is_empty() {
        exit::warn(&format!("the file lacks the keys of these keyspaces: {}", omitted.join(", ")));
    }
    engine.close()?;
    Ok((keys, format.servers()))
}

/// The name or number of each keyspace that has keys, and no database in Redis.
fn omitted_keyspaces(client: &Client) -> Result<Vec<String>, Error> {
    let (named, mut omitted) = (client.keyspaces()?, Vec::new());
    for keyspace in client.stored_keyspaces(Keyspace(DATABASES))? {
        if !Keyspace::OF_DAEMON.contains(&keyspace) && has_keys_in(client, keyspace).unwrap_or(true) {
            let name = named.iter().find(|(_, number)| *number == keyspace);
            omitted.push(name.map_or(keyspace.0.to_string(), |(name, _)| format!("\"{}\"", name.escape_ascii())));
        }
    }
    Ok(omitted)
}
