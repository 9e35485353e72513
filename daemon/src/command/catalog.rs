//! Runs a command that changes users, settings, scripts or functions: in this process, or through
//! the cluster's catalog.
//!
//! Guards: a change is applied only if its author is still permitted by the latest catalog.

use std::sync::Arc;

use corering_acl::Users;
use corering_cluster::catalog::{Catalog, Edits, LocalChange, Outcome, user_edits};
use corering_exec::errors::CommandError;
use corering_resp::Request;

use super::{permissions, table};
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
        if catalog.propose(base, edits).await? == Outcome::Applied {
            return Ok(result);
        }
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
        Scope::Process(_permit) => session.shared().change_users(change),
        Scope::Cluster(catalog) => commit(session, request, &catalog, |session| plan_users(session, &change)).await,
    }
}
