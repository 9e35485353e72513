//! Runs a command that changes users, settings, scripts or functions: in this process, or through
//! the cluster's catalog.
//!
//! Guards: a change is applied only if its author is still permitted by the latest catalog.

use std::sync::Arc;
use std::time::{Duration, Instant};

use corering_acl::Users;
use corering_cluster::catalog::{Catalog, Edits, LEADER_TIMEOUT, LocalChange, Outcome, only_adds_scripts, user_edits};
use corering_exec::errors::CommandError;
use corering_lua::functions::Functions;
use corering_resp::Request;

use super::own_thread::on_own_thread;
use super::{permissions, table};
use crate::connection::forwarding::execution::STALL_MIN;
use crate::connection::registry::ClientFlags;
use crate::connection::session::Session;

/// Where a change takes effect.
pub enum Scope {
    /// The permit must be held until the change is complete.
    Process(LocalChange),
    Cluster(Arc<Catalog>),
}

pub fn scope(session: &Session) -> Scope {
    match session.cluster().map(|cluster| cluster.catalog()) {
        None => Scope::Process(LocalChange::default()),
        Some(catalog) => catalog.local_change().map_or_else(|| Scope::Cluster(Arc::clone(catalog)), Scope::Process),
    }
}

/// Commits the edits that `build` derives from the server's state. Calls it again if another change
/// comes first.
pub async fn commit<T>(
    session: &mut Session,
    request: Request<'_>,
    catalog: &Catalog,
    build: impl Fn(&Session) -> Result<(Edits, T), CommandError>,
) -> Result<T, CommandError> {
    let build = |session: &Session| {
        let (edits, result) = build(session)?;
        let adds_script = only_adds_scripts(&edits);
        Ok((edits, (result, adds_script)))
    };
    let (result, adds_script) = commit_in_root(session, request, catalog, build).await?;
    if !adds_script {
        await_groups(session).await?;
    }
    Ok(result)
}

/// As [`commit`], without waiting for the data groups.
pub async fn commit_in_root<T>(
    session: &mut Session,
    request: Request<'_>,
    catalog: &Catalog,
    build: impl Fn(&Session) -> Result<(Edits, T), CommandError>,
) -> Result<T, CommandError> {
    // An EXEC may have committed its writes, so its changes get a moment even if its client has given up.
    let is_due = session.info().is_running("exec") && !session.is_closing();
    let tries_until = Instant::now() + if is_due { STALL_MIN } else { Duration::ZERO };
    loop {
        let base = catalog.version();
        if !session.refresh_user() || !session.is_authenticated() {
            return Err(CommandError::NO_AUTH);
        }
        if let Some(entry) = table::find_for_request(request) {
            permissions::admit_again(session, entry, request)?;
        }
        session.refresh_settings();
        let (edits, result) = build(session)?;
        if propose(session, catalog, base, edits, tries_until).await? == Outcome::Applied {
            return Ok(result);
        }
    }
}

/// After `tries_until`, it stops trying if the client has given up.
pub async fn propose(
    session: &mut Session,
    catalog: &Catalog,
    base: u64,
    edits: Edits,
    tries_until: Instant,
) -> Result<Outcome, CommandError> {
    let client = Arc::clone(&session.connection().info);
    let is_given_up = move || client.has(ClientFlags::ABANDONED) && Instant::now() >= tries_until;
    let outcome = catalog.propose(base, edits, is_given_up).await;
    if outcome.is_err() && session.is_abandoned() {
        session.close_after_reply();
    }
    outcome
}

fn lacks_functions(session: &Session) -> bool {
    session.cluster().is_some_and(|cluster| cluster.catalog().is_partial())
}

/// Reads the functions, unless this node lacks them.
pub fn read_functions<T>(session: &Session, read: impl FnOnce(&Functions) -> T) -> Result<T, CommandError> {
    const LACKS_FUNCTIONS: CommandError =
        CommandError::fixed("CLUSTERDOWN this node has not received the cluster's functions from the leader yet");
    let found = (!lacks_functions(session)).then(|| read(&session.scripts().functions));
    found.filter(|_| !lacks_functions(session)).ok_or(LACKS_FUNCTIONS)
}

/// Gives a restarted node the time to receive the functions.
pub async fn await_functions(session: &Session) {
    let deadline_ms = session.monotonic_ms() + LEADER_TIMEOUT.as_millis() as u64;
    while lacks_functions(session) && session.monotonic_ms() < deadline_ms {
        session.thread().executor.sleep(Duration::from_millis(10)).await;
    }
}

/// The edits that `change` would make to the users, and its result.
pub fn plan_users<T>(
    session: &Session,
    change: impl FnOnce(&mut Users) -> Result<T, CommandError>,
) -> Result<(Edits, T), CommandError> {
    let before = session.accounts().users();
    let mut after = Users::clone(&before);
    let result = change(&mut after)?;
    Ok((user_edits(&before, &after), result))
}

pub async fn change_users<T>(
    session: &mut Session,
    request: Request<'_>,
    change: impl Fn(&mut Users) -> Result<T, CommandError>,
) -> Result<T, CommandError> {
    match scope(session) {
        Scope::Process(_permit) => change_local_users(session, change).await,
        Scope::Cluster(catalog) => commit(session, request, &catalog, |session| plan_users(session, &change)).await,
    }
}

pub async fn change_local_users<T>(
    session: &Session,
    change: impl FnOnce(&mut Users) -> Result<T, CommandError>,
) -> Result<T, CommandError> {
    let changed = session.shared().change_users(change)?;
    session.sleep_each(session.shared().pauses_for_earlier_requests()).await;
    Ok(changed)
}

/// The root group's quorum does not speak for the leaders of other groups.
pub async fn await_groups(session: &Session) -> Result<(), CommandError> {
    let Some(cluster) = session.cluster().filter(|cluster| cluster.groups().is_grown()).cloned() else { return Ok(()) };
    let unconfirmed =
        |error| CommandError::text(format!("UNKNOWN the change is stored, but is not confirmed: {error}"));
    on_own_thread(move || cluster.await_catalog_in_groups()).await.map_err(unconfirmed)?
}
