//! Restricts the users that an EXEC changes, from before its writes until its last command has run
//! (docs/internals/catalog.md).
//!
//! Guards: nobody sees the transaction's writes by a right or a password that it revokes, and a
//! right that it grants begins only after them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use corering_acl::Users;
use corering_cluster::catalog::{Catalog, Edits, Outcome, RestrictionKey, UNKNOWN_OUTCOME};
use corering_exec::errors::{CommandError, CommandResult};
use corering_resp::Request;

use super::multi::{exec_abort, queued_commands};
use crate::command::admin::{acl, client, config};
use crate::command::catalog::{self, Scope};
use crate::command::permissions::authorize;
use crate::command::route::Route;
use crate::command::table::CommandEntry;
use crate::connection::Session;
use crate::connection::multi::MultiQueue;

const NOT_A_MEMBER: CommandError = CommandError::fixed("CLUSTERDOWN this node is not a member yet");
const UNCONFIRMED: CommandError =
    CommandError::fixed("CLUSTERDOWN other nodes do not answer; nothing was written, and no user was changed");

pub enum Restriction {
    /// Named by the client's id.
    Process,
    Cluster(Arc<Catalog>, RestrictionKey),
}

/// Whether the open transaction has two of these: a change of users, a CLIENT KILL, and commands on keys or channels.
pub fn is_needed(session: &Session) -> bool {
    let Some(queue) = session.queue.as_ref().filter(|queue| !queue.refused) else { return false };
    let has = |names: &[&str]| queued_commands(queue).any(|(entry, _)| names.contains(&entry.full_name.as_str()));
    let (changes_users, kills) =
        (has(&["acl|setuser", "acl|deluser", "acl|load", "config|set"]), has(&["client|kill"]));
    session.replayed.is_none()
        && (changes_users || kills)
        && (changes_users && kills || queued_commands(queue).any(|(entry, _)| entry.route != Route::Node))
        && session.cluster().is_none_or(|cluster| cluster.is_upgraded())
}

/// Starts the restriction for the open transaction. An error discards the transaction.
pub async fn begin(session: &mut Session) -> Result<Option<Restriction>, CommandError> {
    let Some(queue) = session.queue.take() else { return Ok(None) };
    let begun = restrict_users(session, &queue).await;
    // Only now can none of these clients log in again with a revoked password.
    for (entry, request) in queued_commands(&queue).filter(|(entry, _)| entry.full_name == "client|kill") {
        if begun.is_ok() && is_allowed(session, entry, request) {
            client::kill_early(session, request).await;
        }
    }
    session.queue = Some(queue);
    begun.map_err(|error| {
        session.end_multi();
        // Such an error is about the restriction, but would read as if the transaction's own changes were stored.
        exec_abort(&if error.code() == b"UNKNOWN" || error == UNKNOWN_OUTCOME { UNCONFIRMED } else { error })
    })
}

async fn restrict_users(session: &mut Session, queue: &MultiQueue) -> Result<Option<Restriction>, CommandError> {
    loop {
        let base = session.cluster().map_or(0, |cluster| cluster.catalog().version());
        let before = Arc::clone(&session.accounts().users());
        let (after, names) = preview(session, queue, &before).await;
        if names.is_empty() {
            return Ok(None);
        }
        let lines = before.restriction(&after, names.iter().map(Vec::as_slice), session.login().user().name());
        let Scope::Cluster(catalog) = catalog::scope(session) else {
            let id = session.info().id.to_le_bytes();
            change_here(session, |users| users.restrict(&id, &lines)).await?;
            return Ok(Some(Restriction::Process));
        };
        let key = catalog.new_restriction_key().ok_or(NOT_A_MEMBER)?;
        let edits = Edits::from([(Arc::clone(&key.key), Some(lines.into()))]);
        if catalog::propose(session, &catalog, base, edits, Instant::now()).await? == Outcome::Applied {
            catalog::await_groups(session).await?;
            let restriction = Some(Restriction::Cluster(catalog, key));
            if session.is_abandoned() {
                lift(session, restriction).await;
                session.close_after_reply();
                return Err(UNCONFIRMED);
            }
            return Ok(restriction);
        }
    }
}

/// The users as the transaction would leave them, and the names of those that it touches.
async fn preview(session: &mut Session, queue: &MultiQueue, before: &Users) -> (Users, BTreeSet<Vec<u8>>) {
    let (mut after, mut names) = (before.clone(), BTreeSet::new());
    session.refresh_user();
    for (entry, request) in queued_commands(queue) {
        if !is_allowed(session, entry, request) {
            continue;
        }
        // A command that fails changes nothing, and reports that when it runs.
        let touched = match entry.full_name.as_str() {
            "config|set" => config::preview(session, request, &mut after),
            name => acl::preview(session, name, request, &mut after).await,
        };
        names.extend(touched.unwrap_or_default());
    }
    (after, names)
}

fn is_allowed(session: &Session, entry: &CommandEntry, request: Request<'_>) -> bool {
    let login = session.login();
    login.is_authenticated() && authorize(login.user(), login.catalog(), entry, request).is_ok()
}

async fn change_here(session: &Session, change: impl FnOnce(&mut Users)) -> CommandResult {
    let change = |users: &mut Users| {
        change(users);
        Ok(())
    };
    catalog::change_local_users(session, change).await
}

/// If this fails in a cluster, the node repeats it in the background.
pub async fn lift(session: &mut Session, restriction: Option<Restriction>) {
    session.early_kills.clear();
    match restriction {
        None => {}
        Some(Restriction::Process) => {
            let own = session.info().id.to_le_bytes();
            let _ = change_here(session, |users| users.lift_restrictions(|id| id == own)).await;
        }
        Some(Restriction::Cluster(catalog, key)) => {
            let edits = Edits::from([(Arc::clone(&key.key), None)]);
            while matches!(catalog.propose(catalog.version(), edits.clone(), || false).await, Ok(Outcome::Outdated)) {}
            let _ = catalog::await_groups(session).await;
        }
    }
}
