//! Replaces the server's keys and functions with a snapshot, and applies the commands that follow it.
//!
//! Guards: a durable marker exists for as long as the keys are only a part of the snapshot. The
//! clock is held at the snapshot's time, so no key expires before a later command can use it.
//! Crash leaves: the old keys, the marker, or all new keys.

use std::collections::BTreeMap;
use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use corering_engine::format::page::PAGE_KEY_TAIL;
use corering_engine::{Client, Durability, Error, Expiry, KEY_LEN_MAX, Keyspace, ScanRange, WriteOptions};
use corering_exec::METADATA;
use corering_exec::config::DATABASES;
use corering_exec::exit::{self, Failure};
use corering_rdb::aof::Commands;
use corering_rdb::file_reader::{FileReader, Part, Record, quoted};
use corering_rdb::{Input, ReadError, ValueType};
use corering_resp::{Request, parse_u64};
use corering_types::key::rdb_import::KeyImporter;
use futures_lite::future::block_on;

use super::replay::{FailedCommand, Replayer};
use super::skipping::{self, Verdict, exists};
use crate::connection::shared::Shared;

const INCOMPLETE_KEY: &[u8] = corering_engine::check::IMPORT_MARKER;
pub(super) const SYNCED: WriteOptions =
    WriteOptions { durability: Some(Durability::Sync), expiry: Expiry::NEVER, session: None };
/// Further kinds of unsupported data are counted together.
const KINDS_MAX: usize = 50;
/// How far the held clock stays behind the source's, which may have been set back a little.
pub(super) const CLOCK_MARGIN_MS: u64 = 1000;

pub enum LoadError {
    Read(ReadError),
    /// The input has data that this server lacks; [`Loader::unsupported`] lists it.
    Unsupported,
    Failed(Failure),
}

impl From<ReadError> for LoadError {
    fn from(error: ReadError) -> LoadError {
        LoadError::Read(error)
    }
}

impl From<Error> for LoadError {
    fn from(error: Error) -> LoadError {
        LoadError::Failed(error.into())
    }
}

/// The keys of a prepared transaction can be neither read nor replaced.
pub fn refuse_prepared(client: &Client) -> Result<(), Failure> {
    let Some(name) = client.intents().list().next().map(|prepared| quoted(&prepared.name)) else { return Ok(()) };
    Err(Failure::usage(format!("the transaction {name} is prepared; commit or roll back those that TX.PREPARED lists")))
}

pub fn has_keys(client: &Client) -> Result<bool, Error> {
    (0..DATABASES).map(Keyspace).try_fold(false, |found, keyspace| Ok(found || has_keys_in(client, keyspace)?))
}

pub fn has_keys_in(client: &Client, keyspace: Keyspace) -> Result<bool, Error> {
    Ok(block_on(client.scan_once(&client.snapshot()?, ScanRange::all(keyspace)))?.next_key()?.is_some())
}

pub fn count_keys(client: &Client) -> Result<u64, Error> {
    let (snapshot, mut count) = (client.snapshot()?, 0);
    for keyspace in (0..DATABASES).map(Keyspace) {
        let mut scan = block_on(client.scan_once(&snapshot, ScanRange::all(keyspace)))?;
        while scan.next_key()?.is_some() {
            count += 1;
        }
    }
    Ok(count)
}

pub struct Loader {
    shared: Arc<Shared>,
    client: Client,
    replayer: Replayer,
    pub skips_unsupported: bool,
    /// For each kind of unsupported data, its count and where it first occurred.
    unsupported: BTreeMap<String, (u64, String)>,
    /// The database that the source has selected, which this server may lack.
    database: u64,
    /// The old keys are deleted, and further input adds to the new ones.
    pub has_begun: bool,
    pub keys: u64,
    pub libraries: u64,
}

impl Loader {
    pub fn new(shared: &Arc<Shared>) -> Result<Loader, Error> {
        Ok(Loader {
            shared: Arc::clone(shared),
            client: shared.engine.client(),
            replayer: Replayer::start(shared)?,
            skips_unsupported: false,
            unsupported: BTreeMap::new(),
            database: 0,
            has_begun: false,
            keys: 0,
            libraries: 0,
        })
    }

    /// Deletes all keys and functions, unless the load has begun. `created_s` is when the snapshot
    /// was taken.
    pub fn begin(&mut self, created_s: Option<u64>) -> Result<(), LoadError> {
        if self.has_begun {
            return Ok(());
        }
        refuse_prepared(&self.client).map_err(LoadError::Failed)?;
        // Release 0.1.0 would ignore the marker, and serve a part of the keys.
        self.client.raise_format()?;
        self.client.put(METADATA, INCOMPLETE_KEY, b"", SYNCED).wait()?;
        self.shared.replica.is_incomplete.store(true, Ordering::Release);
        (self.has_begun, self.keys, self.libraries, self.unsupported) = (true, 0, 0, BTreeMap::new());
        // The hold comes first, so that the keys which it revives are deleted too.
        self.client
            .hold_clock(Some(created_s.unwrap_or(0).saturating_mul(1000).saturating_sub(CLOCK_MARGIN_MS).max(1)));
        self.delete_all()
    }

    fn delete_all(&mut self) -> Result<(), LoadError> {
        // After the scan of FLUSHALL the memtables stay sorted, which makes each new key much slower.
        if has_keys(&self.client)? {
            self.run(0, &[b"FLUSHALL"])?;
        }
        self.run(0, &[b"FUNCTION", b"FLUSH"])
    }

    /// Makes the keys durable and removes the marker.
    pub fn complete(&mut self) -> Result<(), LoadError> {
        self.client.sync().wait()?;
        self.client.delete(METADATA, INCOMPLETE_KEY, SYNCED).wait()?;
        self.shared.replica.is_incomplete.store(false, Ordering::Release);
        self.shared.services.field_expiry.request_rescan();
        Ok(())
    }

    /// Deletes an incomplete copy.
    pub fn discard(&mut self) -> Result<(), LoadError> {
        self.delete_all()?;
        self.complete()
    }

    /// Loads an RDB file. After unsupported data it only reads on, to name all of it.
    pub fn load_snapshot(&mut self, input: &mut Input<impl Read>) -> Result<(), LoadError> {
        let (mut file, mut importer) = (FileReader::open(input)?, KeyImporter::new(self.client.clone()));
        let mut record = file.next_record()?;
        self.begin(file.created_s)?;
        let held_ms = self.client.clock().wall_ms();
        loop {
            let (offset, part) = (file.input.offset(), &mut file.part);
            match record {
                Record::End => break,
                Record::Unsupported { what, key: Some(key) } => self.note(what, format!("key {}", quoted(&key))),
                Record::Unsupported { what, key: None } => self.note(what, format!("byte {offset}")),
                Record::Library(source) => {
                    self.libraries += 1;
                    self.run(offset, &[b"FUNCTION", b"LOAD", b"REPLACE", &source])?;
                }
                Record::Part if part.expires_at_ms.is_some_and(|at_ms| at_ms <= held_ms) => {}
                Record::Part => match exceeded_limit(part) {
                    Some(what) if part.is_first => self.note(what, format!("key {}", quoted(&part.key))),
                    None if self.check_supported().is_ok() => {
                        self.keys += u64::from(part.is_first);
                        importer.add(Keyspace(part.database as u16), part).map_err(|error| {
                            let is_damage = matches!(error, Error::InvalidArgument { .. });
                            let status = if is_damage { exit::DAMAGED } else { exit::status_of(&error) };
                            let message = format!("at byte {offset}: the key {}: {error}", quoted(&part.key));
                            LoadError::Failed(Failure::new(status, message))
                        })?;
                    }
                    Some(_) | None => {}
                },
            }
            record = file.next_record()?;
        }
        importer.finish()?;
        self.select(file.stream_database)
    }

    pub fn select(&mut self, database: u64) -> Result<(), LoadError> {
        let mut commands = Commands::default();
        commands.push(0, &[b"SELECT", database.to_string().as_bytes()]);
        self.apply(commands)
    }

    pub fn apply(&mut self, commands: Commands) -> Result<(), LoadError> {
        let commands = self.without_unsupported(commands)?;
        self.replay(commands)?;
        self.check_supported()
    }

    /// Rewrites the commands that involve a missing database, or a key that may have been left out.
    fn without_unsupported(&mut self, commands: Commands) -> Result<Commands, LoadError> {
        let is = |request: Request<'_>, name: &str| request.arg(0).eq_ignore_ascii_case(name.as_bytes());
        let selected = |request: Request<'_>| request.get(1).filter(|_| is(request, "select")).and_then(parse_u64);
        let skips = self.skips_unsupported;
        let judge = |request, database| match skipping::judge(request, database) {
            Verdict::Replace(..) if !skips => Verdict::Run,
            verdict => verdict,
        };
        let mut last = self.database;
        let is_plain = commands.iter().all(|(_, request)| {
            last = selected(request).unwrap_or(last);
            judge(request, last) == Verdict::Run
        });
        if is_plain {
            self.database = last;
            return Ok(commands);
        }
        let (mut kept, mut is_in_multi) = (Commands::default(), false);
        for (offset, request) in commands.iter() {
            self.database = selected(request).unwrap_or(self.database);
            is_in_multi = is(request, "multi") || is_in_multi && !is(request, "exec");
            let (own, args) = (self.database, Vec::from_iter(request.iter()));
            let run_in = |kept: &mut Commands, database: u64, args: &[&[u8]]| {
                kept.push(offset, &[b"SELECT", database.to_string().as_bytes()]);
                kept.push(offset, args);
                kept.push(offset, &[b"SELECT", if exists(own) { own } else { 0 }.to_string().as_bytes()]);
            };
            let missing = match judge(request, own) {
                Verdict::Run => {
                    kept.push(offset, &args);
                    continue;
                }
                Verdict::Replace(database, key) => {
                    (!is_in_multi).then(|| kept.push(offset, &[b"MULTI"]));
                    run_in(&mut kept, database, &[b"DEL", key]);
                    kept.push(offset, &args);
                    (!is_in_multi).then(|| kept.push(offset, &[b"EXEC"]));
                    continue;
                }
                Verdict::Skip(_) if is(request, "select") => continue,
                Verdict::Skip(missing) => missing,
                Verdict::MoveOut(key, missing) => {
                    if skips {
                        kept.push(offset, &[b"DEL", key]);
                    }
                    missing
                }
                Verdict::Swap(other, missing) if !exists(other) => {
                    self.note_database(other, offset);
                    missing
                }
                Verdict::Swap(other, missing) if !self.may_have_skipped(missing) => {
                    if skips {
                        run_in(&mut kept, other, &[b"FLUSHDB"]);
                    }
                    missing
                }
                Verdict::Swap(_, missing) | Verdict::Stop(missing) => {
                    let name = request.arg(0).to_ascii_uppercase().escape_ascii().to_string();
                    return Err(cannot_skip(offset, &format!("{name} takes keys from database {missing}")));
                }
            };
            self.note_database(missing, offset);
        }
        Ok(kept)
    }

    fn note_database(&mut self, database: u64, offset: u64) {
        self.note(format!("database {database}"), format!("byte {offset}"));
    }

    fn may_have_skipped(&self, database: u64) -> bool {
        self.unsupported.contains_key(&format!("database {database}")) || self.unsupported.len() >= KINDS_MAX
    }

    fn run(&mut self, offset: u64, args: &[&[u8]]) -> Result<(), LoadError> {
        let mut commands = Commands::default();
        commands.push(offset, args);
        self.replay(commands)
    }

    fn replay(&mut self, commands: Commands) -> Result<(), LoadError> {
        for FailedCommand { offset, name, error } in self.replayer.run(commands)? {
            let what = match error {
                None if skipping::is_of_missing_type(&name) => format!("command {name}"),
                None => {
                    return Err(cannot_skip(offset, &format!("the command {name} is unknown, and may change any key")));
                }
                Some(error) if error.starts_with("ERR Bad data format: RDB type") => "RESTORE of another type".into(),
                Some(error) if error == "ERR no such key" && self.skipped() > 0 => format!("{name} of a skipped key"),
                Some(error) => {
                    return Err(LoadError::Failed(Failure::usage(format!("at byte {offset}: {name} failed: {error}"))));
                }
            };
            self.note(what, format!("byte {offset}"));
        }
        Ok(())
    }

    fn note(&mut self, what: String, place: String) {
        let has_space = self.unsupported.len() < KINDS_MAX || self.unsupported.contains_key(&what);
        let entry = self.unsupported.entry(if has_space { what } else { "other".into() }).or_insert_with_key(|what| {
            tracing::warn!("the source has unsupported data: {what}, at {place}");
            (0, place)
        });
        entry.0 += 1;
    }

    fn check_supported(&self) -> Result<(), LoadError> {
        if self.skips_unsupported || self.unsupported.is_empty() { Ok(()) } else { Err(LoadError::Unsupported) }
    }

    pub fn skipped(&self) -> u64 {
        self.unsupported.values().map(|(count, _)| count).sum()
    }

    /// Describes each kind of unsupported data.
    pub fn unsupported(&self) -> Vec<String> {
        self.unsupported.iter().map(|(what, (count, place))| format!("{what} ({count}, first at {place})")).collect()
    }

    /// `option` is how the user allows skipping.
    pub fn failure(&self, error: LoadError, option: &str) -> Failure {
        match error {
            LoadError::Read(error @ ReadError::Io { .. }) => Failure::new(exit::DISK, error.to_string()),
            LoadError::Read(error) => Failure::new(exit::DAMAGED, error.to_string()),
            LoadError::Unsupported => {
                Failure::usage(format!("unsupported data: {}; {option} leaves it out", self.unsupported().join(", ")))
            }
            LoadError::Failed(failure) => failure,
        }
    }
}

fn cannot_skip(offset: u64, why: &str) -> LoadError {
    LoadError::Failed(Failure::usage(format!("at byte {offset}: unsupported data that cannot be left out: {why}")))
}

fn exceeded_limit(part: &Part) -> Option<String> {
    let len_max = KEY_LEN_MAX - if part.value_type == ValueType::String { 0 } else { PAGE_KEY_TAIL };
    if part.database >= DATABASES.into() {
        return Some(format!("database {}", part.database));
    }
    (part.key.len() > len_max).then(|| format!("key of more than {len_max} bytes"))
}
