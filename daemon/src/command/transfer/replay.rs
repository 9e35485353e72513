//! Runs another server's commands in a session that has no socket.
//!
//! Guards: only commands that change data or publish can run, whatever the input says. Every error
//! reply is reported, because the command has succeeded on the other server.
//! Does not: wait for the disk.

use std::ops::Range;
use std::rc::Rc;
use std::sync::{Arc, mpsc};
use std::time::{SystemTime, UNIX_EPOCH};

use corering_engine::{Durability, Error, Local, ShardId, VALUE_LEN_MAX};
use corering_exec::errors::{CommandError, CommandResult};
use corering_rdb::aof::Commands;
use corering_resp::{OwnedRequest, ReplyReader, Request, Value, parse_i64};
use futures_channel::mpsc::{UnboundedSender, unbounded};
use futures_lite::StreamExt as _;

use crate::command::dispatch::{Resolved, resolve};
use crate::command::route::{Route, route};
use crate::command::run::{self, Started};
use crate::command::script::runs_script;
use crate::command::spec::Flags;
use crate::command::table::{self, CommandEntry, LastCommand};
use crate::command::tx::multi;
use crate::connection::Session;
use crate::connection::handle::Connection;
use crate::connection::shared::Shared;
use crate::connection::thread::ServerThread;
use crate::connection::transport::Transport;

const COMMANDS_PER_YIELD: usize = 128;
/// These change no data that this server keeps.
const IGNORED: [&[u8]; 3] = [b"ping", b"replconf", b"xidmprecord"];

pub struct FailedCommand {
    pub offset: u64,
    pub name: String,
    /// `None` if this server lacks the command.
    pub error: Option<String>,
}

pub struct Replayer {
    batches: UnboundedSender<Commands>,
    failures: mpsc::Receiver<Vec<FailedCommand>>,
}

impl Replayer {
    pub fn start(shared: &Arc<Shared>) -> Result<Replayer, Error> {
        let ((batches, mut incoming), (outgoing, failures)) = (unbounded(), mpsc::channel());
        let own = Arc::clone(shared);
        shared.engine.spawn_on(ShardId(0), move |local| {
            Box::pin(async move {
                let mut session = new_session(own, local);
                while let Some(commands) = incoming.next().await {
                    let _ = outgoing.send(replay(&mut session, &commands).await);
                }
            })
        })?;
        Ok(Replayer { batches, failures })
    }

    /// Blocks until all commands have run.
    pub fn run(&self, commands: Commands) -> Result<Vec<FailedCommand>, Error> {
        self.batches.unbounded_send(commands).map_err(|_| Error::Closed)?;
        self.failures.recv().map_err(|_| Error::Closed)
    }
}

fn system_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_millis() as u64)
}

fn new_session(shared: Arc<Shared>, local: Local) -> Session {
    let info = shared.registry.new_client(0, local.shard, "source:0".into(), String::new(), 0);
    let connection = Connection::new(info, Transport::without_socket());
    let mut session = Session::new(Rc::new(ServerThread::new(shared, local)), Rc::new(connection));
    session.replayed = Some(Box::new(ReplyReader::new()));
    session
}

async fn replay(session: &mut Session, commands: &Commands) -> Vec<FailedCommand> {
    session.refresh_settings();
    let settings = Arc::make_mut(&mut session.executor.ctx.settings);
    settings.durability = Durability::None;
    // The source has applied its own limits for clients.
    (settings.proto_max_bulk_len, settings.client_output_buffer_limit.hard_bytes) = (VALUE_LEN_MAX as u64, 0);
    settings.reply_memory_max = u64::MAX;
    session.executor.pipelined = true;
    let (last, lag_ms) = (LastCommand::default(), system_ms().saturating_sub(session.wall_ms()));
    let (mut failures, mut started) = (Vec::new(), Vec::new());
    let mut fail = |offset, name: &[u8], error| {
        let name = name[..name.len().min(64)].to_ascii_uppercase().escape_ascii().to_string();
        failures.push(FailedCommand { offset, name, error });
    };
    for (offset, request) in commands.iter() {
        let name = request.arg(0);
        // Only the state of a slot migration. Its keys are moved by other commands.
        let is_sync_slots = name.eq_ignore_ascii_case(b"cluster")
            && request.get(1).is_some_and(|it| it.eq_ignore_ascii_case(b"syncslots"));
        if is_sync_slots || IGNORED.iter().any(|ignored| name.eq_ignore_ascii_case(ignored)) {
            continue;
        }
        let outcome = match resolve(&last, request) {
            Ok(Resolved::Run(entry)) => {
                let adjusted = match entry.command.name {
                    "xadd" | "xtrim" => match AppliedOptions::of(request) {
                        // Redis also logs the duplicates that it has dropped, but gives them no ID.
                        AppliedOptions { producer: Some(_), next: Some(b"*"), .. } => continue,
                        applied => applied.remove_from(request),
                    },
                    _ => add_to_relative_expiry(entry, request, lag_ms),
                };
                run_one(session, entry, adjusted.as_ref().map_or(request, OwnedRequest::request)).await
            }
            Err(error) if table::find(name).is_some() => Err(error),
            Ok(Resolved::CloseConnection) | Err(_) => {
                fail(offset, name, None);
                continue;
            }
        };
        if let Err(error) = outcome {
            multi::mark_failed(session);
            session.fail(&error);
        }
        started.push((offset, name));
        if session.output().must_settle() {
            session.settle().await;
        }
        if started.len() % COMMANDS_PER_YIELD == 0 {
            session.yield_now().await;
        }
    }
    session.settle().await;
    session.send().await;
    for (offset, name) in started {
        let reply = session.replayed.as_mut().and_then(|replies| replies.next_value().ok().flatten());
        let reply = reply.unwrap_or_else(|| Value::Error(b"ERR it gave no reply".to_vec()));
        for error in reply.as_array().unwrap_or(std::slice::from_ref(&reply)).iter().filter(|it| it.is_error()) {
            fail(offset, name, error.as_bytes().map(|text| String::from_utf8_lossy(text).into_owned()));
        }
    }
    failures
}

async fn run_one(session: &mut Session, entry: &'static CommandEntry, request: Request<'_>) -> CommandResult {
    let flags = entry.command.flags;
    let may_block = flags.has(Flags::BLOCKING) && route(entry, request) == Route::Alone;
    let is_atomic = match entry.full_name.as_str() {
        "select" | "publish" | "spublish" | "pfcount" => true,
        "multi" | "exec" | "script|load" | "script|flush" => false,
        "function|load" | "function|delete" | "function|flush" | "function|restore" => false,
        _ if runs_script(entry) => true,
        _ if flags.has(Flags::WRITE) && entry.command.handler.key_handler().is_some() && !may_block => true,
        _ => return Err(CommandError::fixed("ERR Redis does not log this command")),
    };
    session.info().set_command(entry.index);
    session.executor.output.command = entry.index;
    if is_atomic && session.is_queueing() {
        return multi::enqueue(session, entry, request);
    }
    match run::start(session, entry, request) {
        Started::Finished(outcome) => outcome,
        Started::Pending(remaining) => run::finish(session, entry, request, remaining).await,
    }
}

/// Redis before 7.0 sends relative expiry times. They count from now, not from the held clock.
fn add_to_relative_expiry(entry: &CommandEntry, request: Request<'_>, lag_ms: u64) -> Option<OwnedRequest> {
    let after = |word: &[u8]| (4..=request.len()).find(|at| request.arg(at - 1).eq_ignore_ascii_case(word));
    let (position, unit_ms) = match entry.full_name.as_str() {
        "expire" | "setex" => (2, 1000),
        "pexpire" | "psetex" => (2, 1),
        "restore" | "restore-asking" if after(b"absttl").is_none() => (2, 1),
        "set" => after(b"ex").map(|at| (at, 1000)).or_else(|| Some((after(b"px")?, 1)))?,
        _ => return None,
    };
    let time = parse_i64(request.get(position)?).filter(|time| *time > 0)?;
    let mut args: Vec<_> = request.iter().map(<[u8]>::to_vec).collect();
    args[position] = time.saturating_add_unsigned(lag_ms.div_ceil(unit_ms)).to_string().into_bytes();
    Some(OwnedRequest::from_args(&args))
}

/// The options of an XADD or XTRIM that the source has already applied, and still logs.
#[derive(Default)]
struct AppliedOptions<'a> {
    /// `IDMP` or `IDMPAUTO`.
    producer: Option<Range<usize>>,
    /// The source has replaced `~` by an exact threshold, beside which a client may not give `LIMIT`.
    limit: Option<Range<usize>>,
    /// The argument after all options: the ID of an XADD.
    next: Option<&'a [u8]>,
}

impl<'a> AppliedOptions<'a> {
    fn of(request: Request<'a>) -> AppliedOptions<'a> {
        let (mut at, mut found, mut is_approximate) = (2, AppliedOptions::default(), false);
        while let Some(word) = request.get(at) {
            at += match word.to_ascii_lowercase().as_slice() {
                b"idmp" => found.producer.insert(at..at + 3).len(),
                b"idmpauto" => found.producer.insert(at..at + 2).len(),
                b"limit" => found.limit.insert(at..at + 2).len(),
                b"nomkstream" | b"keepref" | b"delref" | b"acked" => 1,
                b"maxlen" | b"minid" => {
                    is_approximate = matches!(request.get(at + 1), Some(b"~"));
                    2 + usize::from(matches!(request.get(at + 1), Some(b"=" | b"~")))
                }
                _ => break,
            };
        }
        let producer = found.producer.filter(|_| request.len() > at + 2);
        AppliedOptions { producer, limit: found.limit.filter(|_| !is_approximate), next: request.get(at) }
    }

    fn remove_from(&self, request: Request<'_>) -> Option<OwnedRequest> {
        self.producer.as_ref().or(self.limit.as_ref())?;
        let is_applied = |at: &usize| self.producer.iter().chain(&self.limit).any(|option| option.contains(at));
        let kept = request.iter().enumerate().filter(|(at, _)| !is_applied(at)).map(|(_, arg)| arg.to_vec());
        Some(OwnedRequest::from_args(&kept.collect::<Vec<_>>()))
    }
}
