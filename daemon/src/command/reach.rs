//! Which groups a command needs, in a cluster that has several (docs/groups.md).
//!
//! Guards: a command's names are those that its permissions are checked for. The client's node routes
//! by them, and the leader checks the same (law 18).

use corering_acl::KeyTarget;
use corering_engine::ring::hash_tag;
use corering_engine::slots::{SLOTS, SlotRange, slot_of};
use corering_engine::{Client, SessionKey};
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::watched::WatchedKey;
use corering_resp::Request;

use super::admin::read_levels::unwrap_read;
use super::admin::slots::parse_slot;
use super::lock::{guard, sessions};
use super::permissions::required_keys;
use super::route::Route;
use super::script::runs_script;
use super::table::{self, CommandEntry};

pub const CROSS_SLOT: CommandError =
    CommandError::fixed("CROSSSLOT this request needs its keys in one group: give them the same {hash tag}");
pub const UNSUPPORTED: CommandError =
    CommandError::fixed("ERR this request is not supported in a cluster with several groups");

/// The slots of a command's keys. A group has them all if it has both ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Span {
    /// That of the first key. Its group coordinates.
    pub first: u16,
    pub lowest: u16,
    pub highest: u16,
}

impl Span {
    pub fn is_within(self, slots: SlotRange) -> bool {
        slots.contains(self.lowest) && slots.contains(self.highest)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reach {
    /// It names no key, and runs in the root group.
    Keyless,
    Keys(Span),
    /// It runs in one group after another.
    EachGroup,
    Unsupported,
}

impl Reach {
    fn of_key(key: &[u8]) -> Reach {
        Reach::of_slot(slot_of(key))
    }

    fn of_slot(slot: u16) -> Reach {
        Reach::Keys(Span { first: slot, lowest: slot, highest: slot })
    }

    /// The reach of both in one atomic operation.
    fn and(self, other: Reach) -> Reach {
        match (self, other) {
            (Reach::Unsupported | Reach::EachGroup, _) | (_, Reach::Unsupported | Reach::EachGroup) => {
                Reach::Unsupported
            }
            (Reach::Keyless, only) | (only, Reach::Keyless) => only,
            (Reach::Keys(one), Reach::Keys(other)) => Reach::Keys(Span {
                lowest: one.lowest.min(other.lowest),
                highest: one.highest.max(other.highest),
                ..one
            }),
        }
    }

    pub fn of(entry: &CommandEntry, request: Request<'_>) -> Reach {
        let name = entry.full_name.as_str();
        match name {
            "scan" | "keys" | "dbsize" | "randomkey" | "flushdb" | "flushall" | "lock.list" | "lock.scan"
            | "mq.list" | "saga.list" | "saga.barriers" | "cache.stats" => return Reach::EachGroup,
            "swapdb" | "sync" => return Reach::Unsupported,
            "cluster|countkeysinslot" | "cluster|getkeysinslot" => {
                return parse_slot(request.arg(2)).map_or(Reach::Keyless, Reach::of_slot);
            }
            "key.watch" if required_keys(entry, request).any(|it| is_spread(&it.target)) => return Reach::EachGroup,
            // The engine picks a number that puts the key into the prefix's group.
            "key.seq" => return Reach::of_key(request.arg(1)),
            "read" => return unwrap_read(request).map_or(Reach::Keyless, |(_, entry, inner)| Reach::of(entry, inner)),
            // The root group coordinates these.
            _ if name.starts_with("tx.") => return Reach::Keyless,
            _ if name.starts_with("debug") => return Reach::Unsupported,
            _ => {}
        }
        let guarded =
            guard::inner_command(entry, request).map_or(Reach::Keyless, |(entry, inner)| Reach::of(entry, inner));
        required_keys(entry, request).fold(guarded, |reach, required| {
            reach.and(match required.target {
                _ if is_spread(&required.target) => Reach::Keys(Span { first: 0, lowest: 0, highest: SLOTS - 1 }),
                KeyTarget::Key(name) | KeyTarget::Prefix(name) => Reach::of_key(name),
            })
        })
    }

    pub fn of_request(request: Request<'_>) -> Reach {
        table::find_for_request(request).map_or(Reach::Keyless, |entry| Reach::of(entry, request))
    }

    pub fn of_exec<'a>(queued: impl Iterator<Item = Request<'a>>, watched: &[WatchedKey]) -> Reach {
        let mut reach = watched.iter().fold(Reach::Keyless, |reach, watched| reach.and(Reach::of_key(watched.key())));
        let mut needs_root = false;
        for (entry, request) in queued.filter_map(|request| Some((table::find_for_request(request)?, request))) {
            if matches!(entry.full_name.as_str(), "client|pause" | "client|unpause" | "client|unblock") {
                return Reach::Unsupported;
            }
            needs_root |= runs_without_keys(entry);
            reach = reach.and(Reach::of(entry, request));
        }
        if needs_root && reach != Reach::Keyless { Reach::Unsupported } else { reach }
    }

    /// The part that a leader must own in order to coordinate the request.
    pub fn of_coordinator(self, request: Request<'_>) -> Reach {
        let may_span = |entry: &CommandEntry| {
            entry.command.handler.key_handler().is_some() || runs_script(entry) || entry.full_name == "exec"
        };
        match self {
            Reach::Keys(Span { first, lowest, highest })
                if lowest < highest && table::find_for_request(request).is_some_and(may_span) =>
            {
                Reach::Keys(Span { first, lowest: first, highest: first })
            }
            reach => reach,
        }
    }

    /// Whether a group with these slots can run it alone.
    pub fn fits(self, slots: SlotRange) -> bool {
        match self {
            Reach::Keyless => true,
            Reach::Keys(span) => span.is_within(slots),
            Reach::EachGroup => !slots.is_empty(),
            Reach::Unsupported => false,
        }
    }
}

/// Whether the keys may be in any slot.
fn is_spread(target: &KeyTarget<'_>) -> bool {
    matches!(target, KeyTarget::Prefix(prefix) if hash_tag(prefix).len() == prefix.len())
}

fn runs_without_keys(entry: &CommandEntry) -> bool {
    entry.route == Route::Alone
        && entry.command.handler.key_handler().is_none()
        && !runs_script(entry)
        && entry.full_name != "client|caching"
}

/// Names the command that keeps these from running as one atomic operation, and the reason.
pub fn refusal<'a>(mut requests: impl Iterator<Item = Request<'a>>) -> CommandError {
    let explain = |request| {
        let entry = table::find_for_request(request)?;
        let reason = match Reach::of(entry, request) {
            Reach::EachGroup => "goes from group to group, so it cannot be part of MULTI or a script",
            Reach::Unsupported => "needs all data in one group",
            _ if runs_without_keys(entry) => "runs in other groups than this transaction; send it outside MULTI",
            Reach::Keyless | Reach::Keys(_) => return None,
        };
        Some(CommandError::bytes(
            [UNSUPPORTED.as_bytes(), format!(": '{}' {reason}", entry.full_name).as_bytes()].concat(),
        ))
    };
    requests.find_map(explain).unwrap_or(UNSUPPORTED)
}

/// A script may use keys that it has not declared.
pub fn admit_to_script(client: &Client, entry: &CommandEntry, request: Request<'_>) -> CommandResult {
    match client.slots().map_or(Reach::Keyless, |_| Reach::of(entry, request)) {
        Reach::EachGroup | Reach::Unsupported => Err(refusal([request].into_iter())),
        Reach::Keyless | Reach::Keys(_) => Ok(()),
    }
}

/// The lock sessions that a command may act for: those that it names, or else the connection's.
/// A group stores each, which a full disk refuses.
pub fn lock_sessions(entry: &CommandEntry, request: Request<'_>, current: Option<SessionKey>) -> Vec<SessionKey> {
    let (entry, request) = guard::inner_command(entry, request).unwrap_or((entry, request));
    if !matches!(
        entry.command.name,
        "lock.acquire" | "lock.release" | "lock.renew" | "lock.downgrade" | "key.put" | "key.seq"
    ) {
        return Vec::new();
    }
    let options = (2..request.len()).filter(|at| request.arg(*at).eq_ignore_ascii_case(b"session"));
    let named = options.filter_map(|at| sessions::parse_session_key(request.get(at + 1)?, request.get(at + 2)?).ok());
    let mut keys = Vec::from_iter(named);
    // A group can tell a wrong secret from an ended session only once it has the right one.
    keys.extend(current.filter(|current| keys.iter().all(|key| key.id == current.id)));
    keys
}
