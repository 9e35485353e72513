//! Follows a Redis or Valkey server as its replica, on a thread of its own.
//!
//! Guards: the offset advances only over whole transactions that were applied, so a resumed link
//! neither repeats nor omits a command. An acknowledged offset is on disk.
//! Crash leaves: the source's address. The next start copies a new snapshot.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use corering_engine::check::has_import_marker;
use corering_engine::{Engine, Error};
use corering_exec::METADATA;
use corering_exec::exit::Failure;
use corering_rdb::ReadError;
use corering_rdb::aof::Commands;

use super::link::{HEARTBEAT_INTERVAL, Link, POLL_INTERVAL, link_error};
use super::loader::{self, CLOCK_MARGIN_MS, LoadError, Loader, SYNCED};
use crate::connection::registry::ClientFlags;
use crate::connection::replica::{LinkState, LinkStatus};
use crate::connection::shared::Shared;

const SKIP_OPTION: &str = "`replica-skip-unsupported yes`";
const INFO_BYTES_MAX: usize = 1 << 20;
/// Replication pauses while the clock's connection is opened, so attempts must be rare.
const CLOCK_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// A restored backup has another id, so it does not follow the source, which would replace its keys.
fn source_key(engine: &Engine) -> Vec<u8> {
    format!("transfer source {}", engine.report().db_id).into_bytes()
}

/// Holds why replication has stopped, until a new snapshot is loaded.
fn stop_cause_key(engine: &Engine) -> Vec<u8> {
    format!("transfer stopped {}", engine.report().db_id).into_bytes()
}

/// The host and port that this database follows.
pub fn stored_source(engine: &Engine) -> Result<Option<(String, u16)>, Error> {
    Ok(engine.client().get_record(METADATA, &source_key(engine))?.and_then(|found| {
        let (host, port) = str::from_utf8(&found.bytes).ok()?.rsplit_once(' ')?;
        Some((host.to_owned(), port.parse().ok()?))
    }))
}

/// Continues what an earlier run has left. Called before any client is served.
pub fn resume(shared: &Arc<Shared>) -> Result<(), Failure> {
    let client = shared.engine.client();
    shared.replica.is_incomplete.store(has_import_marker(&client).map_err(Error::of_lost_records)?, Ordering::Release);
    match stored_source(&shared.engine).map_err(Error::of_lost_records)? {
        Some((host, port)) => spawn(shared, &mut shared.replica.thread.lock(), host, port),
        None if shared.replica.is_incomplete() => {
            Err(Failure::usage("an import into this directory was interrupted; run `corering import` again"))
        }
        None => Ok(()),
    }
}

/// Starts following a source. Returns false if the server follows it already. Blocks.
pub fn start(shared: &Arc<Shared>, host: String, port: u16) -> Result<bool, Failure> {
    let mut thread = shared.replica.thread.lock();
    let is_same = |it: &LinkStatus| it.host == host && it.port == port && it.state != LinkState::Failed;
    if shared.replica.status.lock().as_ref().is_some_and(is_same) {
        return Ok(false);
    }
    let client = shared.engine.client();
    loader::refuse_prepared(&client)?;
    client.put(METADATA, &source_key(&shared.engine), format!("{host} {port}").as_bytes(), SYNCED).wait()?;
    shared.replica.join(&mut thread);
    spawn(shared, &mut thread, host, port).map(|()| true)
}

/// Stops following, and accepts writes once the data is on disk. Blocks.
pub fn promote(shared: &Arc<Shared>) -> Result<(), Failure> {
    let (replica, client) = (&shared.replica, shared.engine.client());
    let mut thread = replica.thread.lock();
    let stored = client.get_record(METADATA, &stop_cause_key(&shared.engine))?;
    if let Some(cause) = replica.stop_cause().or(stored.map(|it| String::from_utf8_lossy(&it.bytes).into_owned()))
        && !replica.is_incomplete()
        && !shared.services.settings().source.allows_incomplete
    {
        return Err(Failure::usage(format!(
            "replication has stopped, so the source's later writes are missing ({cause}); repeat REPLICAOF to start \
             over, or set `replica-allow-incomplete yes` to keep the data as it is"
        )));
    }
    replica.join(&mut thread);
    if replica.status.lock().as_ref().is_some_and(|status| status.state == LinkState::Connecting) {
        tracing::warn!("replication ends without a link to the source: some or all of its data may be missing");
    }
    replica.update(|status| status.state = LinkState::Failed);
    let was_incomplete = replica.is_incomplete();
    if was_incomplete {
        let mut loader = Loader::new(shared)?;
        loader.discard().map_err(|error| loader.failure(error, SKIP_OPTION))?;
    }
    client.sync().wait()?;
    client.delete(METADATA, &source_key(&shared.engine), SYNCED).wait()?;
    client.delete(METADATA, &stop_cause_key(&shared.engine), SYNCED).wait()?;
    client.hold_clock(None);
    *replica.status.lock() = None;
    replica.is_active.store(false, Ordering::Release);
    shared.services.set_following(&client, false);
    tracing::info!("replication has ended; this server accepts writes");
    if was_incomplete {
        return Err(Failure::usage("replication ended before the snapshot was loaded; this server is now empty"));
    }
    Ok(())
}

fn spawn(shared: &Arc<Shared>, thread: &mut Option<JoinHandle<()>>, host: String, port: u16) -> Result<(), Failure> {
    tracing::info!("replicating {host} port {port}");
    *shared.replica.status.lock() = Some(LinkStatus { host: host.clone(), port, ..LinkStatus::default() });
    shared.replica.is_active.store(true, Ordering::Release);
    shared.services.set_following(&shared.engine.client(), true);
    // These were admitted earlier, and could still write.
    let clients = shared.registry.all();
    let writers = clients.iter().filter(|client| client.has(ClientFlags::BLOCKED) || client.is_running("calls"));
    writers.for_each(|client| shared.registry.kill(client));
    let (loader, shared) = (Loader::new(shared)?, Arc::clone(shared));
    let run = move || Follower { shared: &shared, host, port, loader, history: None, offset: 0 }.run();
    *thread = Some(std::thread::Builder::new().name("replicaof".into()).spawn(run).map_err(Failure::usage)?);
    Ok(())
}

struct Follower<'a> {
    shared: &'a Shared,
    host: String,
    port: u16,
    loader: Loader,
    /// The source's replication ID, once a snapshot of it is loaded.
    history: Option<String>,
    offset: u64,
}

impl<'a> Follower<'a> {
    fn run(mut self) {
        let replica = &self.shared.replica;
        let must_stop = || replica.must_stop.load(Ordering::Acquire);
        while !must_stop() {
            let started = Instant::now();
            match self.follow() {
                _ if must_stop() => return,
                Err(LoadError::Read(ReadError::Io { error, .. })) => {
                    tracing::warn!("no link to the source; retrying: {error}");
                    self.report(LinkState::Connecting, error.to_string());
                }
                Err(error) => {
                    let failure = self.loader.failure(error, SKIP_OPTION);
                    tracing::error!("replication has stopped until the next REPLICAOF: {failure}");
                    self.report(LinkState::Failed, failure.message);
                    return self.store_stop_cause();
                }
            }
            while started.elapsed() < HEARTBEAT_INTERVAL && !must_stop() {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
    }

    fn store_stop_cause(&self) {
        let (engine, Some(cause)) = (&self.shared.engine, self.shared.replica.stop_cause()) else { return };
        if let Err(error) = engine.client().put(METADATA, &stop_cause_key(engine), cause.as_bytes(), SYNCED).wait() {
            tracing::warn!(%error, "cannot record that replication has stopped");
        }
    }

    fn report(&self, state: LinkState, error: String) {
        self.shared.replica.update(|status| {
            (status.state, status.last_error) = (state, error);
            (status.offset, status.skipped) = (self.offset, self.loader.skipped());
        });
    }

    fn follow(&mut self) -> Result<!, LoadError> {
        let mut link = self.synchronize()?;
        let (shared, host, port) = (self.shared, self.host.clone(), self.port);
        let mut clock = SourceClock::new(Box::new(move || Link::open(shared, &host, port).ok()));
        let client = self.shared.engine.client();
        client.delete(METADATA, &stop_cause_key(&shared.engine), SYNCED).wait()?;
        let (mut acknowledged, mut must_acknowledge, mut sampled) = (Instant::now(), true, Instant::now());
        loop {
            self.report(LinkState::Connected, String::new());
            if must_acknowledge || acknowledged.elapsed() >= HEARTBEAT_INTERVAL {
                client.sync().wait()?;
                let offset = self.offset.to_string();
                link.send(&["REPLCONF", "ACK", &offset, "FACK", &offset])?;
                (acknowledged, must_acknowledge) = (Instant::now(), false);
            }
            if sampled.elapsed() >= HEARTBEAT_INTERVAL {
                sampled = Instant::now();
                if let Some(unix_ms) = clock.time_at(self.offset, self.history.as_deref()) {
                    client.hold_clock(Some(unix_ms.saturating_sub(CLOCK_MARGIN_MS).max(client.clock().wall_ms())));
                }
            }
            link.poll()?;
            let (mut commands, from) = (Commands::default(), link.input.offset());
            while link.input.has_buffered() && !commands.is_full() {
                commands.read(&mut link.input)?;
            }
            if link.input.offset() > from {
                // The only REPLCONF in the stream is GETACK, which WAIT sends.
                must_acknowledge = commands.iter().any(|(_, request)| request.arg(0).eq_ignore_ascii_case(b"replconf"));
                self.loader.skips_unsupported = self.shared.services.settings().source.skips_unsupported;
                self.loader.apply(commands)?;
                self.offset += link.input.offset() - from;
            }
        }
    }

    /// Returns a link whose next byte follows `self.offset`.
    fn synchronize(&mut self) -> Result<Link<'a>, LoadError> {
        let mut link = Link::open(self.shared, &self.host, self.port)?;
        // No `listening-port` is sent. A Sentinel would connect to it, and could promote this server,
        // or make it follow the source again after the move.
        // A server rejects the options that it does not know. Valkey picks its RDB format by the version.
        link.call(&["REPLCONF", "capa", "eof", "capa", "psync2"])?;
        link.call(&["REPLCONF", "version", "9.1.0"])?;
        let reply = match &self.history {
            Some(id) => link.call(&["PSYNC", id, &(self.offset + 1).to_string()])?,
            None => link.call(&["PSYNC", "?", "-1"])?,
        };
        let mut words = reply.split(' ');
        match (words.next(), words.next(), words.next().and_then(|offset| offset.parse::<i64>().ok())) {
            (Some("+CONTINUE"), id, _) if self.history.is_some() => {
                self.history = id.map(str::to_owned).or(self.history.take());
                tracing::info!("replication resumes at offset {}", self.offset);
            }
            (Some("+FULLRESYNC"), Some(id), Some(offset @ 0..)) => {
                (self.history, self.offset) = (None, 0);
                self.load_snapshot(&mut link)?;
                (self.history, self.offset) = (Some(id.to_owned()), offset as u64);
            }
            _ => return Err(link_error(format!("the source answered PSYNC with {reply}")).into()),
        }
        Ok(link)
    }

    /// The snapshot follows `$LENGTH`, or stands between `$EOF:MARK` and the mark.
    fn load_snapshot(&mut self, link: &mut Link<'_>) -> Result<(), LoadError> {
        self.report(LinkState::Loading, String::new());
        let header = link.line()?;
        let Some(size) = header.strip_prefix('$') else {
            return Err(link_error(format!("the source sent no snapshot: {header}")).into());
        };
        self.shared.replica.update(|status| status.snapshot_bytes = 0);
        link.input.source.loading_heartbeat = Some(Instant::now());
        self.loader.skips_unsupported = self.shared.services.settings().source.skips_unsupported;
        self.loader.has_begun = false;
        let from = link.input.offset();
        self.loader.load_snapshot(&mut link.input)?;
        let is_whole = match size.strip_prefix("EOF:") {
            Some(mark) => link.input.bytes(mark.len())? == mark.as_bytes(),
            None => size.parse() == Ok(link.input.offset() - from),
        };
        if !is_whole {
            return Err(link.input.error("the snapshot does not end as the source announced").into());
        }
        link.input.source.loading_heartbeat = None;
        tracing::info!("loaded {} keys from the source", self.loader.keys);
        self.loader.complete()
    }
}

/// Reads the source's time together with its offset, on a second connection. If the source does not
/// allow that, the held clock stands still.
struct SourceClock<'a> {
    open: Box<dyn Fn() -> Option<Link<'a>> + 'a>,
    link: Option<Link<'a>>,
    /// When the last attempt to connect has ended.
    opened_at: Instant,
    /// The source has accepted the first connection and not answered on it. It then gets no other.
    is_mute: bool,
    /// An offset, and a time in Unix milliseconds before which no later command ran.
    sample: Option<(u64, u64)>,
}

impl<'a> SourceClock<'a> {
    fn new(open: Box<dyn Fn() -> Option<Link<'a>> + 'a>) -> SourceClock<'a> {
        let link = open();
        SourceClock { open, is_mute: link.is_some(), link, opened_at: Instant::now(), sample: None }
    }

    fn time_at(&mut self, applied: u64, history: Option<&str>) -> Option<u64> {
        self.sample = self.sample.or_else(|| self.take_sample(history));
        self.sample.take_if(|(offset, _)| *offset <= applied).map(|(_, unix_ms)| unix_ms)
    }

    fn take_sample(&mut self, history: Option<&str>) -> Option<(u64, u64)> {
        if self.link.is_none() && !self.is_mute && self.opened_at.elapsed() >= CLOCK_RETRY_INTERVAL {
            (self.link, self.opened_at) = ((self.open)(), Instant::now());
        }
        let mut link = self.link.take()?;
        let reply = link.call(&["INFO"]).ok()?;
        self.is_mute = false;
        if reply.starts_with("-BUSY") || reply.starts_with("-LOADING") || reply.starts_with("-NOPERM") {
            self.link = Some(link);
            return None;
        }
        let len = reply.strip_prefix('$')?.parse().ok().filter(|len| *len < INFO_BYTES_MAX)?;
        let info = String::from_utf8_lossy(link.input.bytes(len).ok()?).into_owned();
        self.link = Some(link);
        let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name));
        let number = |name: &str| field(name)?.parse::<u64>().ok();
        let sample = (number("master_repl_offset:")?, number("server_time_usec:")? / 1000);
        // The commands of a source that is itself a replica ran at an unknown earlier time.
        (field("role:") == Some("master") && field("master_replid:") == history).then_some(sample)
    }
}
