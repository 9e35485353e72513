//! ACL permission checks: the keys and channels that a command needs, derived from its table row
//! and its arguments.
//!
//! Guards: everything that a command reads or writes by name is reported here, including names that
//! are not keys: locks, watched prefixes and ranges. Commands that only list names, such as KEYS,
//! need no key permission, so a user who may run them sees all names.
//! Keys that depend on options come from the handler's own parser. `key_audit.rs` checks that.

use std::sync::{Arc, LazyLock};

use corering_acl::{Attempt, Catalog, Channel, Context, Need, Reason, Refusal, Refused, Row, User, WaitKind, Wanted};
use corering_exec::errors::{CommandError, Outcome};
use corering_resp::{KeptRequest, Request};
use corering_types::string::options::StringOptions;

use super::admit::Way;
use super::foreign;
use super::lock::guard;
use super::table::{self, Entry};
use crate::command::spec::{Access, Categories, Flags, Keys};
use crate::connection::session::Session;

/// A command with its arguments.
#[derive(Clone, Copy)]
struct Asked<'a> {
    entry: &'a Entry,
    request: Request<'a>,
}

/// All keys, lock names and key prefixes that a request needs permission for.
pub(super) fn wanted<'a>(entry: &Entry, request: Request<'a>) -> impl Iterator<Item = Wanted<'a>> {
    let rows = entry.command.keys.iter().filter(|keys| !keys.access.has(Access::NOT_KEY));
    let keys = rows.flat_map(move |keys| {
        let need = need(access(entry, keys, request));
        keys.positions(request).map(move |place| Wanted::key(place, request.arg(place), need))
    });
    keys.chain(entry.command.extra_keys.into_iter().flat_map(move |extra_keys| extra_keys(request)))
}

impl Attempt for Asked<'_> {
    fn command(&self) -> u32 {
        self.entry.index
    }

    fn first_word(&self) -> Option<&[u8]> {
        self.request.get(1)
    }

    fn keys(&self) -> impl Iterator<Item = Wanted<'_>> {
        wanted(self.entry, self.request)
    }

    fn channels(&self) -> impl Iterator<Item = Channel<'_>> {
        let (places, is_pattern) = match self.entry.command.name {
            "publish" | "spublish" => (1..2, false),
            "subscribe" | "ssubscribe" => (1..self.request.len(), false),
            "psubscribe" => (1..self.request.len(), true),
            _ => (0..0, false),
        };
        places.map(move |place| Channel { place, name: self.request.arg(place), is_pattern })
    }
}

fn need(access: Access) -> Need {
    Need { reads: access.has(Access::ACCESS), writes: access.has(Access::UPDATE.or(Access::INSERT).or(Access::DELETE)) }
}

/// Returns a command's access to the keys of one key spec. For some commands it depends on their
/// options.
pub(super) fn access(entry: &Entry, keys: &Keys, whole: Request<'_>) -> Access {
    if !keys.access.has(Access::VARIABLE) {
        return keys.access;
    }
    let of_set = |request| match StringOptions::parse_set(request) {
        Ok(options) if !options.get && !options.when.compares() => Access::OW.or(Access::UPDATE),
        _ => Access::RW.or(Access::ACCESS).or(Access::UPDATE),
    };
    let is_write = |word: &[u8]| word.eq_ignore_ascii_case(b"set") || word.eq_ignore_ascii_case(b"incrby");
    match entry.command.name {
        "set" => of_set(whole),
        "tx.set" => of_set(whole.skip(1)),
        // Every option of DELEX is a comparison.
        "delex" if whole.len() > 2 => Access::RW.or(Access::ACCESS).or(Access::DELETE),
        "delex" => Access::RM.or(Access::DELETE),
        // All values of BITFIELD are numbers, types or modes, so these words can only be operations.
        "bitfield" if !whole.skip(2).iter().any(is_write) => Access::RO.or(Access::ACCESS),
        // A command without a rule here needs full access.
        _ => Access::RW.or(Access::ACCESS).or(Access::UPDATE),
    }
}

/// Returns the catalog of commands and categories that ACL rules can name.
pub fn catalog() -> Arc<Catalog> {
    static CATALOG: LazyLock<Arc<Catalog>> = LazyLock::new(|| {
        let row = |index| {
            let name = table::name_at(index).to_owned();
            let command = table::find_full(name.as_bytes()).map(|entry| entry.command);
            Row {
                categories: command.map_or(0, |command| command.all_categories().0),
                is_free: command.is_some_and(|command| command.flags.has(Flags::NO_AUTH)),
                name,
            }
        };
        let rows = (0..table::name_count() as u32).map(row).chain(foreign::commands()).collect();
        let categories = Categories::all().map(|(name, bit)| (name.trim_start_matches('@'), bit.0));
        Arc::new(Catalog::new(rows, categories.chain(foreign::categories()).collect()))
    });
    Arc::clone(&CATALOG)
}

/// A command that the user may not run: the requested one, or the one wrapped in GUARD.
pub struct Denied<'a> {
    pub entry: &'a Entry,
    request: Request<'a>,
    pub refused: Refused,
}

impl<'a> Denied<'a> {
    /// Returns the command, key or channel that was denied.
    pub fn object(&self) -> &'a [u8] {
        match self.refused {
            Refused::Command => self.entry.full_name.as_bytes(),
            Refused::Key(at) | Refused::Channel(at) => self.request.arg(at),
        }
    }

    /// Returns the error message, which names the user and the denied object.
    pub fn explain(&self, user: &[u8]) -> Vec<u8> {
        let (verb, kind): (&[u8], &[u8]) = match self.refused {
            Refused::Command => (b"run", b"command"),
            Refused::Key(_) => (b"access", b"key"),
            Refused::Channel(_) => (b"access", b"channel"),
        };
        [b"User ", user, b" has no permissions to ", verb, b" the '", self.object(), b"' ", kind].concat()
    }
}

fn judge_one<'a>(user: &User, catalog: &Catalog, entry: &'a Entry, request: Request<'a>) -> Result<(), Denied<'a>> {
    user.may(catalog, &Asked { entry, request }).map_err(|refused| Denied { entry, request, refused })
}

/// Checks whether a user may run a command, including a command wrapped in GUARD.
pub fn judge<'a>(user: &User, catalog: &Catalog, entry: &'a Entry, request: Request<'a>) -> Result<(), Denied<'a>> {
    judge_one(user, catalog, entry, request)?;
    guard::guarded_by(entry, request).map_or(Ok(()), |(inner, rest)| judge_one(user, catalog, inner, rest))
}

/// Checks the client's permission for one command, without a wrapped command. A denial is recorded
/// in ACL LOG.
#[cold]
pub fn admit(client: &Session, entry: &Entry, request: Request<'_>, way: Way) -> Outcome {
    let login = client.login();
    judge_one(login.user(), login.catalog(), entry, request).map_err(|denied| refuse(client, &denied, way))
}

/// Rechecks a request that was admitted and then delayed, for example by CLIENT PAUSE.
pub fn admit_again(client: &Session, entry: &Entry, request: Request<'_>) -> Outcome {
    let login = client.login();
    judge(login.user(), login.catalog(), entry, request).map_err(|denied| refuse(client, &denied, Way::Request))
}

/// Registers a request that may block, so that a change of its user is checked against it. Returns false for other requests.
pub fn begin_wait(client: &Session, entry: &Entry, request: Request<'_>) -> bool {
    let kind = match entry.command.name {
        "lock.acquire" | "tx.getforupdate" | "migrate" => WaitKind::Other,
        _ if entry.command.flags.has(Flags::BLOCKING) && entry.command.handler.wants().is_some() => WaitKind::Element,
        _ => return false,
    };
    let Some(entry) = table::find_whole(request) else { return false };
    let kept = KeptRequest::new(request);
    let check = move |user: &User, catalog: &Catalog| user.may(catalog, &Asked { entry, request: kept.request() });
    client.info().rights.begin_wait(client.accounts(), kind, Box::new(check));
    true
}

/// Ends the registration made by [`begin_wait`]. Fails if the wait was interrupted because the user
/// lost the permission.
pub fn end_wait(client: &Session, entry: &Entry, request: Request<'_>) -> Outcome {
    let refused = client.info().rights.end_wait();
    refused.map_or(Ok(()), |refused| Err(refuse(client, &Denied { entry, request, refused }, Way::Request)))
}

/// Records a denial in ACL LOG and returns Redis's error for it.
fn refuse(client: &Session, denied: &Denied<'_>, way: Way) -> CommandError {
    let reason = match denied.refused {
        Refused::Command => Reason::Command,
        Refused::Key(_) => Reason::Key,
        Refused::Channel(_) => Reason::Channel,
    };
    let context = match way {
        Way::Request => context(client),
        Way::Queued => Context::Multi,
        Way::Script { .. } => Context::Lua,
    };
    let user = client.login().user().name();
    note(client, reason, context, denied.object(), user);
    let why = match denied.refused {
        Refused::Command => denied.explain(user),
        Refused::Key(_) => b"No permissions to access a key".to_vec(),
        Refused::Channel(_) => b"No permissions to access a channel".to_vec(),
    };
    match way {
        Way::Request => CommandError::bytes([b"NOPERM ", why.as_slice()].concat()),
        Way::Queued => refusal_in_exec(denied),
        Way::Script { .. } => CommandError::bytes([b"ERR ACL failure in script: ", why.as_slice()].concat()),
    }
}

/// Records a denial in ACL LOG.
pub fn note(session: &Session, reason: Reason, context: Context, object: &[u8], user: &[u8]) {
    let refusal = Refusal { reason, context, object: object.to_vec(), user: user.to_vec() };
    let client = session.info().line(session.monotonic_ms());
    let len_max = usize::try_from(session.settings().acllog_max_len).unwrap_or(usize::MAX);
    session.accounts().log().note(refusal, client, session.wall_ms(), len_max);
}

/// Returns the ACL LOG context of a request: inside MULTI, or top level.
pub fn context(session: &Session) -> Context {
    if session.is_queueing() { Context::Multi } else { Context::TopLevel }
}

/// Returns the error that EXEC gives for a command that was allowed when it was queued.
fn refusal_in_exec(denied: &Denied<'_>) -> CommandError {
    let why = match denied.refused {
        Refused::Command => "no permission to execute the command or subcommand",
        Refused::Key(_) => "no permission to touch the specified keys",
        Refused::Channel(_) => "no permission to access one of the channels used as arguments",
    };
    CommandError::text(format!(
        "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC call. \
         This command is no longer allowed for the following reason: {why}"
    ))
}

#[cfg(test)]
mod tests {
    use corering_acl::Users;

    use super::*;

    #[test]
    fn users_of_redis_are_taken_with_all_of_its_commands() {
        let users = Users::new(catalog());
        let text = "user replica on >word +psync +replconf +ping\nuser app on nopass ~* +@all -cluster|setslot -debug -migrate\n";
        let read = users.read(text.as_bytes(), "users.acl").unwrap();
        assert!(read.get(b"app").unwrap().describe().ends_with(b"+@all -cluster|setslot -debug -migrate"));
        assert!(users.read(b"user typo +pingg", "users.acl").is_err());
    }

    #[test]
    fn each_command_has_its_own_place() {
        for index in 0..table::name_count() as u32 {
            let name = table::name_at(index);
            assert_eq!(catalog().find(name), Some(index), "{name}");
        }
    }
}
