//! Runs the commands that another group's leader sends as part of its transaction.
//!
//! Guards: only keys of this group are used (law 18).

use std::ops::ControlFlow;
use std::sync::{Arc, Weak};
use std::time::Duration;

use corering_connect::groups::pieces::{self, Pieces};
use corering_engine::options::BATCH_BYTES_MAX;
use corering_engine::prepared::Prepare;
use corering_engine::runtime::{Executor, LocalFuture};
use corering_engine::{Error, Expiry, Keys, Keyspace, Pending, SessionKey, ShardId};
use corering_exec::attempt::{AttemptResult, ScriptAttempt};
use corering_exec::cell::Response;
use corering_exec::context::CommandContext;
use corering_exec::errors::CommandError;
use corering_exec::events::RelayedEvent;
use corering_exec::watched::WatchedKey;
use corering_groups::{CallError, CallResult, Draft, Footprint, GroupId, Leader, Participant, Transaction};
use corering_resp::{Protocol, Request};

use super::{CONFLICT, is_conflict};
use crate::command::reach::{CROSS_SLOT, Reach, lock_sessions};
use crate::command::{cache_rules, run, table};
use crate::connection::forwarding::batch::Requests;
use crate::connection::forwarding::groups::id_offset;
use crate::connection::forwarding::wire::{Wire, wire_struct};
use crate::connection::shared::Shared;

/// A command waits for the resolve of an earlier transaction on its keys, in pauses that grow by this
/// step: 21 ms in all.
const INTENT_WAIT_STEP: Duration = Duration::from_micros(100);
const INTENT_WAITS: u32 = 20;

/// How a command runs, beyond what its context says.
#[derive(Clone, Default)]
pub struct PartOptions {
    /// The id of a client that tracks with NOLOOP.
    pub(super) writer: Option<u64>,
    /// The command comes from a script that declares `allow-oom`.
    pub allows_oom: bool,
    /// Replace the keyspace events of the command.
    pub(super) events: Option<Vec<RelayedEvent>>,
}

wire_struct!(PartOptions { writer, allows_oom, events });
wire_struct!(RelayedEvent { name, class });

/// Either watched keys, whose reply says whether they are unchanged, or one command and its context.
#[derive(Default)]
pub(super) struct Message {
    watched: Option<Vec<WatchedKey>>,
    command: Requests,
    keyspace: Keyspace,
    is_resp3: bool,
    is_script: bool,
    lock_session: Option<SessionKey>,
    options: PartOptions,
}

wire_struct!(Message { watched, command, keyspace, is_resp3, is_script, lock_session, options });

impl Message {
    pub fn watch(keys: Vec<WatchedKey>) -> Vec<u8> {
        Message { watched: Some(keys), ..Message::default() }.to_bytes()
    }

    /// The attempt's time follows the message, where earlier releases ignore it.
    pub fn command(ctx: &CommandContext, options: &PartOptions, issued_ms: u64, request: Request<'_>) -> Vec<u8> {
        let (CommandContext { keyspace, is_script, lock_session, .. }, mut command) = (ctx, Requests::default());
        command.push(request);
        let is_resp3 = ctx.protocol == Protocol::Resp3;
        let message = Message {
            watched: None,
            command,
            keyspace: *keyspace,
            is_resp3,
            is_script: *is_script,
            lock_session: *lock_session,
            options: options.clone(),
        };
        let mut bytes = message.to_bytes();
        bytes.extend(issued_ms.to_bytes());
        bytes
    }
}

fn check_len(bytes: &[u8]) -> CallResult<()> {
    const TOO_LONG: &str =
        "a value that passes between groups must be below 128 MiB: give the keys the same {hash tag}";
    (bytes.len() <= BATCH_BYTES_MAX).then_some(()).ok_or_else(|| CallError::Failed(TOO_LONG.to_owned()))
}

/// Runs one encoded [`Message`] in each of some groups, all at once.
pub(super) async fn send(txn: &mut Transaction, messages: Vec<(GroupId, Vec<u8>)>) -> CallResult<Vec<Vec<u8>>> {
    messages.iter().try_for_each(|(_, message)| check_len(message))?;
    pieces::run(txn, messages).await
}

/// The content, followed by a byte for the kind.
fn encode_response(response: Response) -> Vec<u8> {
    let (mut bytes, kind) = match response {
        Response::Ok => (Vec::new(), b'+'),
        Response::Null => (Vec::new(), b'_'),
        Response::Integer(number) => (number.to_le_bytes().to_vec(), b':'),
        Response::Bulk(bytes) => (bytes, b'$'),
        Response::Raw(bytes) => (bytes, b'*'),
        Response::Failed(error) => (error.as_bytes().to_vec(), b'-'),
    };
    bytes.push(kind);
    bytes
}

pub(super) fn decode_response(mut bytes: Vec<u8>) -> Option<Response> {
    Some(match bytes.pop()? {
        b'+' => Response::Ok,
        b'_' => Response::Null,
        b':' => Response::Integer(i64::from_le_bytes(bytes.try_into().ok()?)),
        b'$' => Response::Bulk(bytes),
        b'*' => Response::Raw(bytes),
        b'-' => Response::Failed(CommandError::bytes(bytes)),
        _ => return None,
    })
}

/// Runs a command against this group's draft. An `Err` ends the attempt, unlike an error reply.
pub(super) async fn run_here(
    ctx: &CommandContext,
    attempt: &mut ScriptAttempt,
    request: Request<'_>,
) -> Result<Response, CommandError> {
    run_with_events(ctx, attempt, request, None).await
}

pub(super) async fn run_with_events(
    ctx: &CommandContext,
    attempt: &mut ScriptAttempt,
    request: Request<'_>,
    events: Option<Vec<RelayedEvent>>,
) -> Result<Response, CommandError> {
    let entry = table::find_for_request(request).ok_or(CROSS_SLOT)?;
    let mut command =
        match entry.command.handler.key_handler().ok_or(CROSS_SLOT).and_then(|handler| handler(ctx, request)) {
            Ok(work) => work.prepare(ctx),
            Err(error) => return Ok(Response::Failed(error)),
        };
    // The commit checks them again. A stale holder must learn that first, if its command fails too.
    if let Some(guard) = command.guards.first() {
        let options = ctx.write_options(Expiry::NEVER);
        ctx.client.run_over(Keys::Of(&[&guard.name]), command.guards.clone(), options, |_| Ok(())).await?;
    }
    command.destination = run::destination_of(entry, request);
    if let Some(events) = events {
        command.replace_events(events);
    }
    match ctx.try_command_response(attempt, command).await {
        AttemptResult::Done(response) => Ok(response),
        AttemptResult::Retry(capacity) => Err(capacity.await.map_or_else(CommandError::from, |()| CONFLICT)),
        AttemptResult::Failed(error) => Err(error),
    }
}

fn call_error(error: impl Into<CommandError>) -> CallError {
    match error.into() {
        error if matches!(error.cause(), Some(Error::Closed | Error::Poisoned(_))) => CallError::Unavailable,
        error if is_conflict(&error) => CallError::Conflict,
        error => CallError::Failed(String::from_utf8_lossy(error.as_bytes()).into_owned()),
    }
}

pub struct Commands {
    leader: Weak<Leader>,
    pub(super) ctx: CommandContext,
}

impl Commands {
    pub fn new(leader: &Arc<Leader>, shared: &Shared) -> Commands {
        let services = &shared.services;
        let ctx = CommandContext {
            client: leader.client.clone(),
            services: Arc::clone(services),
            lookups: shared.stats.lookups(ShardId(0)),
            settings: Arc::clone(&services.settings()),
            keyspace: Keyspace::DEFAULT,
            protocol: Protocol::Resp2,
            is_script: false,
            lock_session: None,
            receipt: None,
        };
        Commands { leader: Arc::downgrade(leader), ctx }
    }
}

impl Participant for Commands {
    fn new_draft(&self) -> Box<dyn Draft> {
        let ctx = CommandContext { settings: Arc::clone(&self.ctx.services.settings()), ..self.ctx.clone() };
        Box::new(CommandDraft {
            leader: self.leader.clone(),
            ctx,
            attempt: ScriptAttempt::default(),
            pieces: Default::default(),
        })
    }
}

struct CommandDraft {
    leader: Weak<Leader>,
    ctx: CommandContext,
    attempt: ScriptAttempt,
    pieces: Pieces,
}

impl CommandDraft {
    async fn run_command(&mut self, request: Request<'_>, options: PartOptions, executor: &dyn Executor) -> CallResult {
        let (leader, entry) =
            self.leader.upgrade().zip(table::find_for_request(request)).ok_or(CallError::Unavailable)?;
        if !leader.client.slots().is_some_and(|slots| Reach::of(entry, request).fits(slots)) {
            return Err(CallError::Unavailable);
        }
        if !options.allows_oom {
            cache_rules::check_space_for_part(&leader.client, self.ctx.keyspace, entry, request).map_err(call_error)?;
        }
        cache_rules::touch_for_part(&leader.client, self.ctx.keyspace, entry, request);
        self.ctx.client = leader.client.marked(options.writer.map_or(0, |id| id.wrapping_add(id_offset(leader.group))));
        for key in lock_sessions(entry, request, self.ctx.lock_session) {
            leader.admit_session(key).await?;
        }
        for round in 1..=INTENT_WAITS {
            let mut keys = entry.command.keys.iter().flat_map(|keys| keys.positions(request));
            let (intents, clock) = (leader.client.intents(), &**leader.client.clock());
            if !keys.any(|at| intents.blocks_read(self.ctx.keyspace, request.arg(at), clock)) {
                break;
            }
            executor.sleep(round * INTENT_WAIT_STEP).await;
        }
        let response = run_with_events(&self.ctx, &mut self.attempt, request, options.events).await;
        response.map(encode_response).map_err(call_error)
    }
}

impl Draft for CommandDraft {
    fn run<'a>(&'a mut self, bytes: &'a [u8], executor: &'a dyn Executor) -> LocalFuture<'a, CallResult> {
        Box::pin(async move {
            let bytes = match self.pieces.receive(bytes) {
                ControlFlow::Continue(whole) => whole,
                ControlFlow::Break(reply) => return Ok(reply),
            };
            let malformed = || CallError::Failed("a group has sent a malformed command".to_owned());
            let mut input = &*bytes;
            let (message, ctx) = (Message::take(&mut input).ok_or_else(malformed)?, &mut self.ctx);
            self.attempt.issued_ms = u64::take(&mut input).or(self.attempt.issued_ms);
            if let Some(watched) = message.watched {
                for key in watched {
                    ctx.client.owns(key.key()).then_some(()).ok_or(CallError::Unavailable)?;
                    ctx.add_watched(&mut self.attempt, key);
                }
                return Ok(vec![self.validate().await?.into()]);
            }
            (ctx.keyspace, ctx.is_script, ctx.lock_session) =
                (message.keyspace, message.is_script, message.lock_session);
            ctx.protocol = if message.is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 };
            let request = message.command.iter().next().ok_or_else(malformed)?;
            self.run_command(request, message.options, executor)
                .await
                .and_then(|reply| check_len(&reply).map(|()| self.pieces.send(reply)))
        })
    }

    fn validate(&self) -> Pending<bool> {
        self.ctx.validate_attempt(&self.attempt)
    }

    fn take_footprint(&mut self) -> Footprint {
        let mut footprint = Footprint::default();
        self.attempt.keys().for_each(|key| footprint.add_key(key));
        footprint
    }

    fn prepare(&mut self, prepare: Prepare) -> LocalFuture<'_, CallResult<()>> {
        Box::pin(async move { self.ctx.prepare_attempt(&mut self.attempt, prepare).await.map_err(call_error) })
    }

    fn commit(self: Box<Self>, name: Vec<u8>) -> LocalFuture<'static, Result<(), Error>> {
        let CommandDraft { ctx, attempt, .. } = *self;
        Box::pin(async move { ctx.resolve_attempt(attempt, name).await })
    }
}
