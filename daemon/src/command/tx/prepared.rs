//! The commands of two-phase commit with an outside coordinator (docs/two-phase-commit.md).
//!
//! Guards: each can be repeated after a failover. A prepared transaction has no owner, so preparing
//! and resolving need the permission to write all keys.

use corering_acl::{KeyPermission, KeyRequirement};
use corering_engine::prepared::{Decision, PreparedInfo, check_name};
use corering_engine::runtime::LocalFuture;
use corering_engine::{Error, Tx};
use corering_exec::config::DATABASES;
use corering_exec::errors::CommandResult;
use corering_exec::events::{Event, KeyEvents};
use corering_exec::operation::Notification;
use corering_resp::Request;

use super::interactive::{BASE, parse_transaction_id, row};
use crate::command::spec::{Command, Flags, Handler};
use crate::connection::session::Session;
use crate::connection::transactions::LOST;

const WRITES: Flags = BASE.or(Flags::WRITE);

pub const COMMANDS: &[Command] = &[
    row("tx.prepare", 3, WRITES, Handler::Async(prepare))
        .equivalents(&["set"])
        .extra_keys(all_keys)
        .usage("<id> <name>")
        .complexity("O(N) where N is the number of keys read and written")
        .summary("Validates the transaction, stores it durably under a name, and ends it. Its keys are held until it is committed or rolled back by that name.")
        .details("It fails as `TX.COMMIT` does. `WRONGSTATE`: the name is prepared, or was resolved in the last 10 minutes."),
    row("tx.prepared", 1, BASE, Handler::Async(list))
        .complexity("O(N) where N is the number of prepared transactions")
        .summary("Lists the prepared transactions, oldest first, each with its name, age and number of writes."),
    row("tx.commitprepared", 2, WRITES, Handler::Async(commit))
        .equivalents(&["set"])
        .extra_keys(all_keys)
        .usage("<name>")
        .complexity("O(N) where N is the number of keys written")
        .summary("Commits a prepared transaction, and returns the commit number.")
        .details("It works on any connection, and can be repeated. `NOTFOUND`: the name is unknown. `WRONGSTATE`: it was rolled back."),
    row("tx.rollbackprepared", 2, WRITES, Handler::Async(rollback))
        .equivalents(&["set"])
        .extra_keys(all_keys)
        .usage("<name>")
        .summary("Rolls a prepared transaction back. Returns 1, or 0 if the name is unknown.")
        .details("It works on any connection, and can be repeated. `WRONGSTATE`: it was committed."),
];

fn all_keys(_: Request<'_>) -> Vec<KeyRequirement<'_>> {
    vec![KeyRequirement::prefix(0, b"", KeyPermission { reads: false, writes: true })]
}

fn prepare<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let (id, name) = (parse_transaction_id(request.arg(1))?, request.arg(2));
        check_name(name)?;
        if session.transactions().is_lost(id) {
            // An earlier attempt of this command may have prepared it.
            let prepared = session.client().prepared().await?;
            prepared.iter().find(|info| info.name == name && info.transaction == Some(id)).ok_or(LOST)?;
        } else {
            let mut tx = session.transactions().take(id)?;
            let result = tx.prepare(name).await;
            session.transactions().put_back(tx);
            result?;
        }
        session.reply().ok();
        Ok(())
    })
}

fn list<'a>(session: &'a mut Session, _: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let mut prepared = session.client().prepared().await?;
        prepared.retain(|info| info.coordinator.is_empty());
        reply_prepared(session, prepared);
        Ok(())
    })
}

pub fn reply_prepared(session: &mut Session, prepared: Vec<PreparedInfo>) {
    let now_ms = session.wall_ms();
    let mut reply = session.reply();
    reply.array(prepared.len());
    for info in prepared {
        reply.map(3);
        reply.bulk(b"name");
        reply.bulk(&info.name);
        reply.bulk(b"age-ms");
        reply.integer(now_ms.saturating_sub(info.prepared_ms).cast_signed());
        reply.bulk(b"writes");
        reply.integer(info.writes.cast_signed());
    }
}

fn commit<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let (name, notifies) = (request.arg(1).to_vec(), session.ctx().notifies());
        let resolved = session.client().resolve(request.arg(1), Decision::Commit, move |tx| {
            tx.check_outside_coordinator(&name)?;
            if notifies { notifications_of(tx) } else { Ok(Vec::new()) }
        });
        let (resolved, services) = (resolved.await?, &session.shared().services);
        resolved.value.into_iter().flatten().for_each(|notification| notification.publish(services));
        services.blocked_clients.wake_all_consumers();
        session.reply().integer(resolved.version.unwrap_or_default().0.cast_signed());
        Ok(())
    })
}

/// The commands of the transaction may have run in another process, so its events come from its writes.
pub fn notifications_of(tx: &Tx<'_>) -> Result<Vec<Notification>, Error> {
    let mut all = Vec::new();
    tx.each_written(&mut Vec::new(), |keyspace, key| {
        if keyspace.0 < DATABASES {
            all.push(tx.stored(keyspace, key).map(|value| match value.map(|value| value.expiry) {
                None => Notification::single_event(keyspace, key, Event::Del),
                Some(expiry) => {
                    let events = if expiry.is_never() { vec![Event::Set] } else { vec![Event::Set, Event::Expire] };
                    Notification::Changed(keyspace, key.into(), KeyEvents { events, expiry })
                }
            }));
        }
    });
    all.into_iter().collect()
}

fn rollback<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let was_prepared = session.client().rollback_prepared(request.arg(1)).await?;
        session.reply().integer(was_prepared.into());
        Ok(())
    })
}
