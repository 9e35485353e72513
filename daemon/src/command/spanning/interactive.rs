//! `TX.*` over groups, coordinated by the root group. The commands become calls of the [`Span`] that
//! also serves the library. The connection's own transaction stays empty, and ends with the span.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use corering_connect::groups::{Group, MergedCursor, Span, is_unavailable};
use corering_connect::protocol::TxOp;
use corering_connect::status::corering_status::*;
use corering_connect::{PageRequest, Position, Write};
use corering_engine::services::barrier::Verdict;
use corering_engine::{Error, Expiry, Fate, Guard, Keyspace};
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::service_call::CallKind;
use corering_resp::Request;
use corering_types::string::options::StringOptions;

use super::library::{encode_call, group_of};
use crate::command::lock::locks::parse_token;
use crate::command::run::run_on_connection;
use crate::command::services::deferred::{NOT_DEFERRABLE, parse_call};
use crate::command::table::CommandEntry;
use crate::command::tx::interactive::*;
use crate::command::tx::prepared::reply_prepared;
use crate::connection::transactions::InteractiveTx;
use crate::connection::{DISCONNECTED, Session};

/// The error of a command, or of the span that ran it.
enum Failure {
    Command(CommandError),
    Span(corering_connect::Error),
}

impl From<CommandError> for Failure {
    fn from(error: CommandError) -> Failure {
        Failure::Command(error)
    }
}

impl From<corering_connect::Error> for Failure {
    fn from(error: corering_connect::Error) -> Failure {
        Failure::Span(error)
    }
}

impl Failure {
    fn into_reply(self, is_in_transaction: bool) -> CommandError {
        let error = match self {
            Failure::Command(error) => return error,
            Failure::Span(error) => error,
        };
        let refusal = Some(Error::invalid(error.to_string())).filter(|error| error.refusal().is_some());
        if let Some(failure) = error.engine_failure().or(refusal) {
            return failure.into();
        }
        let code = match error.status {
            status if is_in_transaction && (status.is_lost_race() || is_unavailable(&error)) => "CONFLICT",
            CORERING_ERROR_BUSY | CORERING_ERROR_CONFLICT => "TRYAGAIN",
            CORERING_ERROR_DISCONNECTED => "CLUSTERDOWN",
            CORERING_ERROR_OUTCOME_UNKNOWN => "UNKNOWN",
            CORERING_ERROR_TRANSACTION_ENDED => "NOTX",
            CORERING_ERROR_TRANSACTION_TOO_OLD => "TXTOOOLD",
            CORERING_ERROR_TRANSACTION_TOO_LARGE => "TXTOOLARGE",
            CORERING_ERROR_NO_SAVEPOINT => "NOSAVEPOINT",
            CORERING_ERROR_READ_ONLY => "READONLYTX",
            CORERING_ERROR_FENCED => "FENCED",
            CORERING_ERROR_STALE => "STALE",
            CORERING_ERROR_UNKNOWN_ID => "NOTFOUND",
            CORERING_ERROR_WRONG_STATE => "WRONGSTATE",
            CORERING_ERROR_NO_SPACE => "MISCONF",
            CORERING_ERROR_CACHE_FULL => "OOM",
            _ => "ERR",
        };
        CommandError::text(format!("{code} {error}"))
    }
}

/// The reply to a failed call over groups that is not part of a client's transaction.
pub fn reply_to_failure(error: corering_connect::Error) -> CommandError {
    Failure::Span(error).into_reply(false)
}

pub async fn run(session: &mut Session, entry: &CommandEntry, request: Request<'_>) -> CommandResult {
    let (name, group) = (entry.full_name.trim_start_matches("tx."), group_of(session.shared()).ok_or(Error::Closed)?);
    if name == "fate" || name.ends_with("prepared") {
        return ask_all_groups(session, &group, name, request).await.map_err(|failure| failure.into_reply(false));
    }
    let id = parse_transaction_id(request.arg(1)).ok().filter(|id| session.transactions().has_open(*id));
    let Some(id) = id.filter(|_| !matches!(name, "begin" | "rollback")) else {
        // Without an open transaction, the other handlers only report why it has ended.
        return run_on_connection(session, entry, request).await;
    };
    let mut span = session.transactions().with(id, |tx| {
        let age = Duration::from_millis(tx.check_open()?.usage().age_ms);
        tx.span.take().map(Ok).unwrap_or_else(|| {
            let begun = Span::begin(&group, &session.thread().executor, tx.options.clone());
            let mut span = Box::new(begun.map_err(|error| Failure::Span(error).into_reply(true))?);
            span.own_part().adopt(id, age);
            span.publishes_events = true;
            Ok(span)
        })
    })?;
    let result = step(session, &mut span, name, request).await.map_err(|failure| failure.into_reply(true));
    // Fails if it has timed out meanwhile, which its next command reports.
    let _ = session.transactions().with(id, |tx| {
        match span.own_part() {
            part if part.is_open() => tx.span = Some(span),
            part if part.was_committed() => drop(tx.check_open()?.commit()),
            _ => tx.rollback()?,
        }
        Ok(())
    });
    result
}

async fn ask_all_groups(session: &mut Session, group: &Group, name: &str, request: Request<'_>) -> Result<(), Failure> {
    let executor = &Rc::clone(&session.thread().executor);
    let number = match name {
        "prepared" => return Ok(group.prepared(executor).await.map(|all| reply_prepared(session, all))?),
        "commitprepared" => Some(group.commit_prepared(request.arg(1), true, executor).await?.0),
        "rollbackprepared" => Some(group.rollback_prepared(request.arg(1), executor).await?.into()),
        _ => match group.fate(finalize_outcome(session, request)?, executor).await? {
            Fate::Committed(version) => Some(version.0),
            Fate::NotCommitted => None,
        },
    };
    match number {
        Some(number) => session.reply().integer(number.cast_signed()),
        None => session.reply().null(),
    }
    Ok(())
}

/// A failed read must come before any delete, and half of the deletes must not commit.
async fn delete(span: &mut Span, keyspace: Keyspace, keys: Request<'_>) -> Result<u64, Failure> {
    let mut existing = BTreeSet::new();
    for key in keys.iter() {
        match span.get(keyspace, key).await? {
            Some(_) => _ = existing.insert(key),
            None => span.revoke_refill(keyspace, key).await?,
        }
    }
    for (deleted, key) in existing.iter().enumerate() {
        let written = span.write(vec![Write::Delete { keyspace, key }]).await;
        written.map_err(|error| if deleted > 0 { span.abort(error) } else { error })?;
    }
    Ok(existing.len() as u64)
}

async fn step(session: &mut Session, span: &mut Span, name: &str, request: Request<'_>) -> Result<(), Failure> {
    let (id, keyspace, argument) = (span.own_part().id(), session.keyspace(), request.get(2).unwrap_or_default());
    let number = match name {
        "get" => {
            let found = span.get(keyspace, argument).await?;
            require_open(session, span)?;
            session.count_lookup(argument, found.is_some());
            return Ok(reply_value(&mut session.reply(), found.as_ref())?);
        }
        "getforupdate" => return get_for_update(session, span, argument).await,
        "scan" => return scan(session, span, request).await,
        "set" => return set(session, span, request.skip(1)).await,
        "info" => return Ok(reply_info(session, id, Some(span.usage().await?))?),
        "del" => Some(delete(span, keyspace, request.skip(2)).await?),
        "guard" => {
            span.guard(Guard { name: argument.to_vec(), token: parse_token(request.arg(3))? }).await.map(|()| None)?
        }
        "savepoint" => Some(span.savepoint()?.0),
        "rollbackto" => span.rollback_to(parse_savepoint(argument)?).await.map(|()| None)?,
        "release" => span.release(parse_savepoint(argument)?).await.map(|()| None)?,
        "call" => match parse_call(session, request.skip(2))?.kind {
            CallKind::Write => {
                span.call_command(request.arg(3), &encode_call(keyspace, request.skip(2))).await.map(|()| None)?
            }
            CallKind::Barrier(barrier) => {
                let (id, phase, retention) = barrier.arguments();
                Some((span.check::<Verdict>(TxOp::Barrier { id, phase, retention }).await? == Verdict::Proceed).into())
            }
            CallKind::Fetch | CallKind::Wait(..) => Err(NOT_DEFERRABLE)?,
        },
        "commit" | "prepare" => {
            let name = request.get(2);
            name.map_or(Ok(()), corering_engine::prepared::check_name).map_err(CommandError::from)?;
            session.transactions().with(id, InteractiveTx::start_commit)?;
            // Taken out, so that its timeout cannot end its registration during the commit.
            let tx = session.transactions().take(id)?;
            let finished = span.finish(name, None).await;
            session.transactions().put_back(tx);
            name.is_none().then_some(finished?.version.0)
        }
        _ => Err(crate::command::reach::UNSUPPORTED)?,
    };
    match number {
        Some(number) => session.reply().integer(number.cast_signed()),
        None => session.reply().ok(),
    }
    Ok(())
}

/// A read may have waited for its group. A user who has lost permissions meanwhile has lost the transaction too.
fn require_open(session: &mut Session, span: &mut Span) -> CommandResult {
    if !session.refresh_user() {
        return Err(DISCONNECTED);
    }
    session.transactions().with(span.own_part().id(), |_| Ok(()))
}

async fn get_for_update(session: &mut Session, span: &mut Span, key: &[u8]) -> Result<(), Failure> {
    let keyspace = session.keyspace();
    let mut locked = span.try_lock(keyspace, key).await?;
    while locked.is_none() {
        // If the client has disconnected, the transaction ends with its connection.
        let Some(result) = session.wait_blocked(&mut Box::pin(span.try_lock(keyspace, key))).await else {
            return Ok(());
        };
        locked = result?;
    }
    require_open(session, span)?;
    let found = locked.flatten();
    session.count_lookup(key, found.is_some());
    Ok(reply_value(&mut session.reply(), found.as_ref())?)
}

async fn scan(session: &mut Session, span: &mut Span, request: Request<'_>) -> Result<(), Failure> {
    let ScanOptions { range, limit, .. } = parse_scan_options(session.keyspace(), request)?;
    let (mut cursor, mut found, mut count) = (MergedCursor::new(range.into()), Vec::new(), 0);
    loop {
        let page = PageRequest { from: Position::Current, is_backward: false, len: limit - count };
        let (entries, is_last) = cursor.page(span, page).await?;
        encode_entries(session, &entries, &mut found)?;
        count += entries.len();
        if is_last || count == limit {
            require_open(session, span)?;
            return Ok(reply_entries(session, &found, count).await?);
        }
    }
}

async fn set(session: &mut Session, span: &mut Span, request: Request<'_>) -> Result<(), Failure> {
    let (keyspace, key, options) = (session.keyspace(), request.arg(1), StringOptions::parse_set(request)?);
    let expiry = options.expiry(session.wall_ms(), "tx.set")?;
    let found = if options.is_plain() { None } else { span.get(keyspace, key).await? };
    require_open(session, span)?;
    let written: Option<Expiry> = expiry_if_allowed(&options, expiry, found.as_ref())?;
    if let Some(expiry) = written {
        span.write(vec![Write::Put { keyspace, key, value: request.arg(2), expiry, session: None }]).await?;
    }
    Ok(reply_to_set(session, &options, written.is_some(), found.as_ref())?)
}
