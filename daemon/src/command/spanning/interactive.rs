//! `TX.*` over groups. The root group has the transaction's id, timeout and outcome, and its commit
//! holds only the decision. Reads and writes go to the drafts of the data groups.
//!
//! Guards: all reads are checked again after each one, so a transaction never sees a mixed state.

use corering_engine::services::Call;
use corering_exec::attempt::ScriptAttempt;
use corering_exec::cell::Response;
use corering_exec::errors::{CommandError, CommandResult};
use corering_groups::DecisionRecord;
use corering_resp::{OwnedRequest, Request};

use super::{Spanning, UNAVAILABLE, command_error, is_conflict};
use crate::command::run::run_on_connection;
use crate::command::spec::Flags;
use crate::command::table::CommandEntry;
use crate::command::tx::interactive::parse_transaction_id;
use crate::connection::Session;
use crate::connection::transactions::InteractiveTx;

const LOST_RACE: CommandError = CommandError::fixed(
    "CONFLICT another client or a failover has changed what the transaction used; nothing was written",
);

pub async fn run(session: &mut Session, entry: &CommandEntry, request: Request<'_>) -> CommandResult {
    let name = entry.full_name.trim_start_matches("tx.");
    let id = parse_transaction_id(request.arg(1)).ok().filter(|id| session.transactions().has_open(*id));
    let Some(id) = id.filter(|_| !matches!(name, "begin" | "fate" | "rollback")) else {
        // Without an open transaction, the other handlers only report why it has ended.
        return run_on_connection(session, entry, request).await;
    };
    let (is_read_only, stored) = session.transactions().with(id, |tx| {
        tx.check_open()?;
        Ok((tx.read_only, tx.spanning.take()))
    })?;
    let mut spanning = match stored.and_then(|stored| stored.downcast().ok()) {
        Some(spanning) => spanning,
        None => Box::new(Spanning::new(session)?),
    };
    let abort = |session: &Session, error: CommandError| {
        // It may have timed out meanwhile.
        let _ = session.transactions().with(id, InteractiveTx::rollback);
        if is_conflict(&error) || error == UNAVAILABLE { LOST_RACE } else { error }
    };
    if name == "commit" {
        if spanning.writes
            && let Some(decision) =
                spanning.txn.prepare().await.map_err(|error| abort(session, command_error(error)))?
        {
            let key = (DecisionRecord::KEYSPACE, decision.key[..].into());
            let write =
                Call::new(key, decision.value.len(), move |tx| decision.write(tx).map(|()| (Response::Ok, Vec::new())));
            session.transactions().with(id, |tx| tx.call(write))?;
        }
        return run_on_connection(session, entry, request).await;
    }
    let mut command = OwnedRequest::default();
    command.push(if name == "getforupdate" { b"get" } else { name.as_bytes() });
    command.append(request.skip(2));
    let outcome = async {
        if is_read_only && entry.command.flags.has(Flags::WRITE) {
            return Ok(Response::Failed(CommandError::fixed("ERR the transaction is read-only")));
        }
        let response = spanning.run(session.ctx(), &mut ScriptAttempt::default(), command.request()).await?;
        spanning.txn.validate().await.map(|()| response).map_err(command_error)
    };
    let response = outcome.await.map_err(|error| abort(session, error))?;
    session.transactions().with(id, |tx| {
        tx.check_open()?;
        tx.spanning = Some(spanning);
        Ok(())
    })?;
    super::reply(session, response)
}
