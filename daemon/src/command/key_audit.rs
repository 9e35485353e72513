//! In debug builds, compares the keys that a handler is about to use with those that the permission
//! check saw.
//!
//! Guards: a command whose table row omits a key fails in every test that runs it, for every user.
//! Does not: cover handlers that return no [`Work`]. `tests/all/permissions/generated.rs` tests
//! those too.

use std::collections::HashSet;

use corering_acl::KeyTarget;
use corering_exec::errors::CommandError;
use corering_exec::work::{Work, WorkKeys, WorkResult};
use corering_resp::Request;

use super::lock::guard;
use super::permissions;
use super::table::CommandEntry;

/// Commands on whole databases. As in Redis, the permission to run them is enough.
const WHOLE_DATABASE: [&str; 7] = ["keys", "scan", "randomkey", "dbsize", "flushdb", "flushall", "swapdb"];

/// Replaces the work with an error if it uses a key that was not checked.
#[inline(always)]
pub fn audit(entry: &CommandEntry, request: Request<'_>, result: &mut WorkResult<'_>) {
    if cfg!(debug_assertions) && result.as_ref().is_ok_and(|work| !is_covered(entry, request, work)) {
        let name = &entry.full_name;
        *result =
            Err(CommandError::text(format!("ERR internal: '{name}' uses a key that the permission check did not see")));
    }
}

fn is_covered(entry: &CommandEntry, request: Request<'_>, work: &Work<'_>) -> bool {
    let inner = guard::inner_command(entry, request)
        .into_iter()
        .flat_map(|(inner, rest)| permissions::required_keys(inner, rest));
    let (mut keys, mut all_keys) = (HashSet::new(), false);
    for required in permissions::required_keys(entry, request).chain(inner) {
        match required.target {
            KeyTarget::Key(key) => _ = keys.insert(key),
            KeyTarget::Prefix(prefix) => all_keys |= prefix.is_empty(),
        }
    }
    let are_keys_covered = match &work.keys {
        WorkKeys::All => all_keys || WHOLE_DATABASE.contains(&entry.full_name.as_str()),
        named => named.all().iter().all(|key| keys.contains(key)),
    };
    are_keys_covered && work.guards.iter().all(|guard| keys.contains(guard.name.as_slice()))
}

#[cfg(test)]
mod tests {
    use corering_resp::OwnedRequest;

    use super::*;
    use crate::command::table;

    #[test]
    fn work_on_an_unchecked_key_is_detected() {
        let owned = OwnedRequest::from_args(&["set", "key", "value"].map(|word| word.as_bytes().to_vec()));
        let (entry, request) = (table::find(b"set").unwrap(), owned.request());
        assert!(is_covered(entry, request, &Work::delete(request.arg(1)).unwrap()));
        assert!(!is_covered(entry, request, &Work::delete(request.arg(2)).unwrap()));
        assert!(!is_covered(entry, request, &Work::flush(None).unwrap()));
    }
}
