//! TX.CALL: a queue, saga or cache command as part of an interactive transaction.

use corering_engine::services::barrier::Verdict;
use corering_exec::cell::Response;
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::service_call::{CallKind, ServiceCall};
use corering_exec::work::WorkKind;
use corering_resp::Request;

use super::replies::integer;
use super::{ALONE, WRITES};
use crate::command::admit::Origin;
use crate::command::spec::{Categories, Command, CommandGroup, Flags, Handler};
use crate::command::tx::interactive::parse_transaction_id;
use crate::command::{permissions, table};
use crate::connection::session::Session;

pub const COMMANDS: &[Command] = &[Command::new(
    "tx.call",
    -4,
    CommandGroup::Transactions,
    "0.2.0",
    Handler::Immediate(call),
)
.flags(WRITES.or(ALONE))
.categories(Categories::TRANSACTION)
.usage("<id> <command> <argument> [<argument> ...]")
.complexity("Depends on the command.")
.summary(
    "Runs a queue or saga write, such as `MQ.SEND` or `MQ.ACK`, or `CACHE.INVALIDATE`, when the transaction commits.",
)
.details(
    "The reply is `OK`. If the command fails at the commit, `TX.COMMIT` replies with its error and writes nothing. \
        `SAGA.BARRIER` replies at once, with 1 or 0. The user needs the permissions for the command too.",
)];

pub const NOT_DEFERRABLE: CommandError =
    CommandError::fixed("ERR TX.CALL takes a write such as MQ.SEND, MQ.ACK, SAGA.COMPLETE or CACHE.INVALIDATE");

/// Also checks the permissions.
pub fn parse_call(session: &mut Session, inner: Request<'_>) -> Result<ServiceCall, CommandError> {
    let entry = table::find(inner.arg(0)).ok_or(NOT_DEFERRABLE)?;
    let is_service = entry.command.categories.has(Categories::QUEUE.or(Categories::SAGA).or(Categories::CACHE));
    let handler =
        entry.command.handler.key_handler().filter(|_| is_service && !entry.command.flags.has(Flags::NO_MULTI));
    let handler = handler.ok_or(NOT_DEFERRABLE)?;
    if !entry.command.accepts_argc(inner.len()) {
        return Err(CommandError::arity(&entry.full_name));
    }
    permissions::admit(session, entry, inner, Origin::Request)?;
    let WorkKind::Call(service) = handler(session.ctx(), inner)?.kind else { return Err(NOT_DEFERRABLE) };
    Ok(*service)
}

fn call(session: &mut Session, request: Request<'_>) -> CommandResult {
    let id = parse_transaction_id(request.arg(1))?;
    let ServiceCall { call, kind } = parse_call(session, request.skip(2))?;
    let response = session.transactions().with(id, |tx| match kind {
        CallKind::Write => tx.call(call).map(|()| Response::Ok),
        CallKind::Barrier(barrier) => Ok(integer(tx.check_open()?.barrier(&barrier)? == Verdict::Proceed)),
        CallKind::Fetch | CallKind::Wait(..) => Err(NOT_DEFERRABLE),
    })?;
    response.write(&mut session.reply())
}
