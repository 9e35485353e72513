//! ACL permission checks: the keys and channels that a command needs, derived from its table row
//! and its arguments.
//!
//! Guards: everything that a command reads or writes by name is reported here, including names that
//! are not keys: locks, watched prefixes and ranges. Commands that only list names, such as KEYS,
//! need no key permission, so a user who may run them sees all names.
//! Keys that depend on options come from the handler's own parser. `key_audit.rs` checks that.

use std::sync::{Arc, LazyLock};

use corering_acl::{
    AclDenial, AclRequest, Catalog, CatalogEntry, Channel, DenialContext, DenialReason, Extension, KeyPermission,
    KeyRequirement, PermissionError, User, WaitKind,
};
use corering_exec::errors::{CommandError, CommandResult};
use corering_resp::{OwnedRequest, Request};
use corering_types::string::options::StringOptions;

use super::admit::Origin;
use super::foreign;
use super::lock::guard;
use super::table::{self, CommandEntry};
use crate::command::spec::{Access, Categories, Flags, KeySpec};
use crate::connection::DISCONNECTED;
use crate::connection::session::Session;

/// A command with its arguments.
#[derive(Clone, Copy)]
struct Invocation<'a> {
    entry: &'a CommandEntry,
    request: Request<'a>,
}

/// All keys, lock names and key prefixes that a request needs permission for.
pub fn required_keys<'a>(entry: &CommandEntry, request: Request<'a>) -> impl Iterator<Item = KeyRequirement<'a>> {
    let specs = entry.command.keys.iter().filter(|keys| !keys.access.has(Access::NOT_KEY));
    let keys = specs.flat_map(move |keys| {
        let need = need(key_access(entry, keys, request));
        keys.positions(request).map(move |position| KeyRequirement::key(position, request.arg(position), need))
    });
    keys.chain(entry.command.extra_keys.into_iter().flat_map(move |extra_keys| extra_keys(request)))
}

impl AclRequest for Invocation<'_> {
    fn command(&self) -> u32 {
        self.entry.index
    }

    fn first_arg(&self) -> Option<&[u8]> {
        self.request.get(1)
    }

    fn keys(&self) -> impl Iterator<Item = KeyRequirement<'_>> {
        required_keys(self.entry, self.request)
    }

    fn channels(&self) -> impl Iterator<Item = Channel<'_>> {
        let (positions, is_pattern) = match self.entry.command.name {
            "publish" | "spublish" => (1..2, false),
            "subscribe" | "ssubscribe" => (1..self.request.len(), false),
            "psubscribe" => (1..self.request.len(), true),
            _ => (0..0, false),
        };
        positions.map(move |position| Channel { position, name: self.request.arg(position), is_pattern })
    }
}

fn need(access: Access) -> KeyPermission {
    KeyPermission {
        reads: access.has(Access::ACCESS),
        writes: access.has(Access::UPDATE.or(Access::INSERT).or(Access::DELETE)),
    }
}

/// Returns a command's access to the keys of one key spec. For some commands it depends on their
/// options.
pub(super) fn key_access(entry: &CommandEntry, keys: &KeySpec, request: Request<'_>) -> Access {
    if !keys.access.has(Access::VARIABLE) {
        return keys.access;
    }
    let set_access = |request| match StringOptions::parse_set(request) {
        Ok(options) if !options.get && !options.condition.compares() => Access::OW.or(Access::UPDATE),
        _ => Access::RW.or(Access::ACCESS).or(Access::UPDATE),
    };
    let is_write = |word: &[u8]| word.eq_ignore_ascii_case(b"set") || word.eq_ignore_ascii_case(b"incrby");
    match entry.command.name {
        "set" => set_access(request),
        "tx.set" => set_access(request.skip(1)),
        // Every option of DELEX is a comparison.
        "delex" if request.len() > 2 => Access::RW.or(Access::ACCESS).or(Access::DELETE),
        "delex" => Access::RM.or(Access::DELETE),
        // All values of BITFIELD are numbers, types or modes, so these words can only be
        // operations.
        "bitfield" if !request.skip(2).iter().any(is_write) => Access::RO.or(Access::ACCESS),
        // A command without a rule here needs full access.
        _ => Access::RW.or(Access::ACCESS).or(Access::UPDATE),
    }
}

/// Returns the catalog of commands and categories that ACL rules can name.
pub fn catalog() -> Arc<Catalog> {
    static CATALOG: LazyLock<Arc<Catalog>> = LazyLock::new(|| {
        let row = |index| {
            let name = table::name_at(index).to_owned();
            let command = table::find_by_full_name(name.as_bytes()).map(|entry| entry.command);
            CatalogEntry {
                categories: command.map_or(0, |command| command.all_categories().0),
                is_always_allowed: command.is_some_and(|command| command.flags.has(Flags::NO_AUTH)),
                name,
            }
        };
        let rows = (0..table::name_count() as u32).map(row).chain(foreign::commands()).collect();
        let categories = Categories::all().map(|(name, bit)| (name.trim_start_matches('@'), bit.0));
        let extensions = (0..table::name_count() as u32).filter_map(table::entry_at).filter_map(extension).collect();
        Arc::new(Catalog::new(rows, categories.chain(foreign::categories()).collect()).with_extensions(extensions))
    });
    Arc::clone(&CATALOG)
}

fn extension(entry: &'static CommandEntry) -> Option<Extension> {
    let index_of = |name: &&str| table::find_by_full_name(name.as_bytes()).expect("an equivalent is a command").index;
    let equivalents = Vec::from_iter(entry.command.equivalents.iter().map(index_of));
    let prefix_equivalent = (entry.full_name == "key.watch").then(|| index_of(&"scan"));
    // Redis has no such category, so a rule that names it was written for Corering.
    let category = entry.command.categories.has(Categories::CACHE).then_some("@cache");
    let own_names = [entry.full_name.as_str()].into_iter().chain(category).collect();
    (!equivalents.is_empty()).then_some(Extension { command: entry.index, equivalents, prefix_equivalent, own_names })
}

/// A command that the user may not run: the requested one, or the one wrapped in GUARD.
pub struct Denied<'a> {
    pub entry: &'a CommandEntry,
    request: Request<'a>,
    pub refused: PermissionError,
}

impl<'a> Denied<'a> {
    /// Returns the command, key or channel that was denied.
    pub fn object(&self) -> &'a [u8] {
        match self.refused {
            PermissionError::Command => self.entry.full_name.as_bytes(),
            PermissionError::Key(position) | PermissionError::Channel(position) => self.request.arg(position),
        }
    }

    /// Returns the error message, which names the user and the denied object.
    pub fn explain(&self, user: &[u8]) -> Vec<u8> {
        let (verb, kind): (&[u8], &[u8]) = match self.refused {
            PermissionError::Command => (b"run", b"command"),
            PermissionError::Key(_) => (b"access", b"key"),
            PermissionError::Channel(_) => (b"access", b"channel"),
        };
        [b"User ", user, b" has no permissions to ", verb, b" the '", self.object(), b"' ", kind].concat()
    }
}

fn authorize_one<'a>(
    user: &User,
    catalog: &Catalog,
    entry: &'a CommandEntry,
    request: Request<'a>,
) -> Result<(), Denied<'a>> {
    user.check_permission(catalog, &Invocation { entry, request }).map_err(|refused| Denied { entry, request, refused })
}

/// Checks whether a user may run a command, including a command wrapped in GUARD.
pub fn authorize<'a>(
    user: &User,
    catalog: &Catalog,
    entry: &'a CommandEntry,
    request: Request<'a>,
) -> Result<(), Denied<'a>> {
    authorize_one(user, catalog, entry, request)?;
    guard::inner_command(entry, request).map_or(Ok(()), |(inner, rest)| authorize_one(user, catalog, inner, rest))
}

/// Checks the client's permission for one command, without a wrapped command. A denial is recorded
/// in ACL LOG.
#[cold]
pub fn admit(session: &Session, entry: &CommandEntry, request: Request<'_>, origin: Origin) -> CommandResult {
    let login = session.login();
    authorize_one(login.user(), login.catalog(), entry, request).map_err(|denied| deny(session, &denied, origin))
}

/// Rechecks a request that was admitted and then delayed, for example by CLIENT PAUSE.
pub fn admit_again(session: &Session, entry: &CommandEntry, request: Request<'_>) -> CommandResult {
    let login = session.login();
    authorize(login.user(), login.catalog(), entry, request).map_err(|denied| deny(session, &denied, Origin::Request))
}

/// The rules under which a request was admitted. A request that waits or runs long must neither read
/// nor write under rules that have changed since.
pub struct Admission(Option<u32>);

impl Admission {
    #[inline]
    pub fn of(session: &Session) -> Admission {
        Admission(session.login().revision())
    }

    /// Applies the current rules, and returns whether they are still the same. Fails if the connection must close.
    #[inline]
    pub fn is_current(&mut self, session: &mut Session) -> Result<bool, CommandError> {
        // The source has checked its own users' permissions.
        if session.replayed.is_some() {
            return Ok(true);
        }
        let revision = session.refresh_user().then(|| session.login().revision()).flatten().ok_or(DISCONNECTED)?;
        Ok(self.0.replace(revision) == Some(revision))
    }

    /// Checks the request again if the rules have changed.
    #[inline]
    pub fn renew(&mut self, session: &mut Session, entry: &CommandEntry, request: Request<'_>) -> CommandResult {
        if self.is_current(session)? { Ok(()) } else { admit_again(session, entry, request) }
    }
}

/// Whether the user's permissions differ from those that the session has last applied.
pub fn have_changed(session: &Session) -> bool {
    let (login, rights) = (session.login(), &session.info().rights);
    login.is_outdated(session.accounts()) && rights.user().is_none_or(|user| !user.has_same_permissions(login.user()))
}

/// Registers a request that may block, so that a change of its user is checked against it. Returns
/// false for other requests.
pub fn begin_wait(session: &Session, entry: &CommandEntry, request: Request<'_>) -> bool {
    let kind = match entry.command.name {
        "lock.acquire" | "tx.getforupdate" | "migrate" => WaitKind::Other,
        "mq.receive" | "mq.check" | "saga.claim" | "saga.status" | "cache.get" => WaitKind::Other,
        _ if entry.command.flags.has(Flags::BLOCKING) && entry.command.handler.key_handler().is_some() => {
            WaitKind::Element
        }
        _ => return false,
    };
    let Some(entry) = table::find_for_request(request) else { return false };
    let owned = OwnedRequest::new(request);
    let check = move |user: &User, catalog: &Catalog| {
        user.check_permission(catalog, &Invocation { entry, request: owned.request() })
    };
    session.info().rights.begin_wait(session.accounts(), kind, Box::new(check));
    true
}

/// Ends the registration made by [`begin_wait`]. Fails if the wait was interrupted because the user
/// lost the permission.
pub fn end_wait(session: &Session, entry: &CommandEntry, request: Request<'_>) -> CommandResult {
    let refused = session.info().rights.end_wait();
    refused.map_or(Ok(()), |refused| Err(deny(session, &Denied { entry, request, refused }, Origin::Request)))
}

/// Whether the user's own rules, which `ACL LIST` and `ACL DRYRUN` show, allow the request.
fn is_only_restricted(session: &Session, denied: &Denied<'_>) -> bool {
    let (user, catalog) = (session.login().user(), session.login().catalog());
    user.has_pending_rules()
        && authorize_one(&user.without_pending_rules(), catalog, denied.entry, denied.request).is_ok()
}

/// Records a denial in ACL LOG and returns Redis's error for it.
fn deny(session: &Session, denied: &Denied<'_>, origin: Origin) -> CommandError {
    let reason = match denied.refused {
        PermissionError::Command => DenialReason::Command,
        PermissionError::Key(_) => DenialReason::Key,
        PermissionError::Channel(_) => DenialReason::Channel,
    };
    let context = match origin {
        Origin::Request => log_context(session),
        Origin::Queued => DenialContext::Multi,
        Origin::Script { .. } => DenialContext::Lua,
    };
    let user = session.login().user().name();
    log_denial(session, reason, context, denied.object(), user);
    let mut message = match denied.refused {
        PermissionError::Command => denied.explain(user),
        PermissionError::Key(_) => b"No permissions to access a key".to_vec(),
        PermissionError::Channel(_) => b"No permissions to access a channel".to_vec(),
    };
    if is_only_restricted(session, denied) {
        message.extend(b", while an EXEC that changes this user runs, or its node is unreachable");
    }
    match origin {
        Origin::Request => CommandError::bytes([b"NOPERM ", message.as_slice()].concat()),
        Origin::Queued => denial_in_exec(denied),
        Origin::Script { .. } => CommandError::bytes([b"ERR ACL failure in script: ", message.as_slice()].concat()),
    }
}

/// Records a denial in ACL LOG.
pub fn log_denial(session: &Session, reason: DenialReason, context: DenialContext, object: &[u8], user: &[u8]) {
    let refusal = AclDenial { reason, context, object: object.to_vec(), user: user.to_vec() };
    let client_info = session.info().list_line(session.monotonic_ms());
    let len_max = usize::try_from(session.settings().acllog_max_len).unwrap_or(usize::MAX);
    session.accounts().log().record(refusal, client_info, session.wall_ms(), len_max);
}

/// Returns the ACL LOG context of a request: inside MULTI, or top level.
pub fn log_context(session: &Session) -> DenialContext {
    if session.is_queueing() { DenialContext::Multi } else { DenialContext::TopLevel }
}

/// Returns the error that EXEC gives for a command that was allowed when it was queued.
fn denial_in_exec(denied: &Denied<'_>) -> CommandError {
    let reason = match denied.refused {
        PermissionError::Command => "no permission to execute the command or subcommand",
        PermissionError::Key(_) => "no permission to touch the specified keys",
        PermissionError::Channel(_) => "no permission to access one of the channels used as arguments",
    };
    CommandError::text(format!(
        "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC call. \
         This command is no longer allowed for the following reason: {reason}"
    ))
}

#[cfg(test)]
mod tests {
    use corering_acl::Users;

    use super::*;

    #[test]
    fn acl_files_from_redis_may_name_any_redis_command() {
        let users = Users::new(catalog());
        let text = "user replica on >word +psync +replconf +ping\nuser app on nopass ~* +@all -cluster|setslot -debug -migrate\n";
        let read = users.read(text.as_bytes(), "users.acl").unwrap();
        assert!(read.get(b"app").unwrap().describe().ends_with(b"+@all -cluster|setslot -debug -migrate"));
        assert!(users.read(b"user typo +pingg", "users.acl").is_err());
    }

    #[test]
    fn catalog_indexes_match_the_command_table() {
        for index in 0..table::name_count() as u32 {
            let name = table::name_at(index);
            assert_eq!(catalog().find(name), Some(index), "{name}");
        }
    }
}
