//! CLIENT TRACKING and related subcommands: invalidation messages for client-side caching.

use corering_engine::runtime::LocalFuture;
use corering_exec::errors::{CommandError, CommandResult};
use corering_resp::Request;
use corering_types::args::integer;

use crate::command::admit::Origin;
use crate::command::spec::{CommandGroup, Flags};
use crate::command::table::CommandEntry;
use crate::connection::session::Session;
use crate::connection::tracking::TrackingOptions;

/// Records the keys that a tracking client's command is about to read.
#[cold]
pub fn track_reads(session: &Session, entry: &CommandEntry, request: Request<'_>, origin: Origin) {
    let Some(caching) = session.caching() else { return };
    let is_queued = origin == Origin::Request && session.is_queueing();
    // The command inside READ is admitted too, and counts in its place.
    let is_wrapper = entry.full_name == "read" && super::read_levels::unwrap_read(request).is_ok();
    if origin == Origin::Request && !is_wrapper && !entry.full_name.starts_with("client|") {
        caching.advance(is_queued);
    }
    // Interactive transactions read a snapshot from another point in time. A script's reads are
    // tracked command by command. Queues and sagas are not keys of the database.
    let reads = (entry.command.flags.has(Flags::READONLY) || entry.command.name == "cache.get")
        && !matches!(
            entry.command.group,
            CommandGroup::Transactions | CommandGroup::Scripting | CommandGroup::Queue | CommandGroup::Saga
        );
    if is_queued || !reads || !caching.tracks_reads() {
        return;
    }
    let tracking = &session.shared().tracking;
    for keys in entry.command.keys {
        for position in keys.positions(request) {
            match request.arg(position) {
                key if session.client().owns(key) => {
                    tracking.record_read(session.info().id, session.client(), session.keyspace(), key)
                }
                // This leader will not see it change, so the client must not keep it.
                key => tracking.invalidate(&caching.tracker, None, &[key]),
            }
        }
    }
}

pub fn tracking<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let mode = parse_tracking_options(session, request)?;
        match request.arg(2).to_ascii_lowercase().as_slice() {
            b"on" => {
                let mode = validate_options(session, mode)?;
                session.start_tracking(mode).await?;
            }
            b"off" => session.stop_tracking(),
            _ => return Err(CommandError::SYNTAX),
        }
        session.reply().ok();
        Ok(())
    })
}

fn parse_tracking_options(session: &Session, request: Request<'_>) -> Result<TrackingOptions, CommandError> {
    let mut mode = TrackingOptions::default();
    let mut words = request.skip(3).iter();
    while let Some(word) = words.next() {
        match word.to_ascii_lowercase().as_slice() {
            b"bcast" => mode.broadcasts = true,
            b"optin" => mode.opt_in = true,
            b"optout" => mode.opt_out = true,
            b"noloop" => mode.no_loop = true,
            b"prefix" => mode.prefixes.push(words.next().ok_or(CommandError::SYNTAX)?.to_vec()),
            b"redirect" => {
                let id = words.next().ok_or(CommandError::SYNTAX)?;
                if mode.redirect != 0 {
                    return Err(CommandError::fixed("ERR A client can only redirect to a single other client"));
                }
                let id = integer(id)?;
                let found = u64::try_from(id).ok().and_then(|id| session.registry().find(id));
                let missing = CommandError::fixed("ERR The client ID you want redirect to does not exist");
                mode.redirect = found.ok_or(missing)?.id;
            }
            _ => return Err(CommandError::SYNTAX),
        }
    }
    Ok(mode)
}

/// Checks that the options are consistent with each other and with the current ones, and merges the
/// prefixes.
fn validate_options(session: &Session, mut mode: TrackingOptions) -> Result<TrackingOptions, CommandError> {
    let refuse = |text| Err(CommandError::fixed(text));
    let current = session.caching().map(|caching| &caching.tracker.mode);
    if !mode.broadcasts && !mode.prefixes.is_empty() {
        return refuse("ERR PREFIX option requires BCAST mode to be enabled");
    }
    if current.is_some_and(|before| before.broadcasts != mode.broadcasts) {
        return refuse(
            "ERR You can't switch BCAST mode on/off before disabling tracking for this client, and then re-enabling it with \
             a different mode.",
        );
    }
    if mode.broadcasts && (mode.opt_in || mode.opt_out) {
        return refuse("ERR OPTIN and OPTOUT are not compatible with BCAST");
    }
    if mode.opt_in && mode.opt_out {
        return refuse("ERR You can't specify both OPTIN mode and OPTOUT mode");
    }
    if current.is_some_and(|before| before.opt_in && mode.opt_out || before.opt_out && mode.opt_in) {
        return refuse(
            "ERR You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and then re-enabling it with \
             a different mode.",
        );
    }
    if mode.broadcasts {
        let existing = current.map(|before| before.prefixes.clone()).unwrap_or_default();
        check_no_overlap(&mode.prefixes, &existing)?;
        if mode.prefixes.is_empty() {
            mode.prefixes.push(Vec::new());
        }
        mode.prefixes.extend(existing);
        mode.prefixes.sort_unstable();
        mode.prefixes.dedup();
    }
    Ok(mode)
}

/// Checks that no prefix starts with another one, because their keys would be reported twice.
fn check_no_overlap(new: &[Vec<u8>], existing: &[Vec<u8>]) -> CommandResult {
    let overlaps = |a: &[u8], b: &[u8]| a.starts_with(b) || b.starts_with(a);
    for (index, prefix) in new.iter().enumerate() {
        let with_existing = existing.iter().find(|other| overlaps(prefix, other)).map(|other| (other, "an existing"));
        let with_new =
            new[index + 1..].iter().find(|other| overlaps(prefix, other)).map(|other| (other, "another provided"));
        if let Some((other, which)) = with_existing.or(with_new) {
            let (prefix, other) = (String::from_utf8_lossy(prefix), String::from_utf8_lossy(other));
            return Err(CommandError::text(format!(
                "ERR Prefix '{prefix}' overlaps with {which} prefix '{other}'. Prefixes for a single client must not overlap."
            )));
        }
    }
    Ok(())
}

pub fn caching(session: &mut Session, request: Request<'_>) -> CommandResult {
    let Some(caching) = session.caching() else {
        return Err(CommandError::fixed(
            "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
        ));
    };
    let (mode, is_in_exec) = (&caching.tracker.mode, session.info().is_running("exec"));
    match request.arg(2).to_ascii_lowercase().as_slice() {
        b"yes" if mode.opt_in => caching.set_override(is_in_exec),
        b"no" if mode.opt_out => caching.set_override(is_in_exec),
        b"yes" => {
            return Err(CommandError::fixed(
                "ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.",
            ));
        }
        b"no" => {
            return Err(CommandError::fixed(
                "ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.",
            ));
        }
        _ => return Err(CommandError::SYNTAX),
    }
    session.reply().ok();
    Ok(())
}

fn redirect_id(session: &Session) -> i64 {
    session.caching().map_or(-1, |caching| caching.tracker.mode.redirect as i64)
}

pub fn getredir(session: &mut Session, _: Request<'_>) -> CommandResult {
    let redirect = redirect_id(session);
    session.reply().integer(redirect);
    Ok(())
}

pub fn trackinginfo(session: &mut Session, _: Request<'_>) -> CommandResult {
    let redirect = redirect_id(session);
    let mut flags = vec!["off"];
    let mut prefixes = Vec::new();
    if let Some(caching) = session.caching() {
        let TrackingOptions { broadcasts, opt_in, opt_out, no_loop, .. } = caching.tracker.mode;
        let has_override = caching.override_applies_next(session.is_queueing());
        let all = [
            (true, "on"),
            (broadcasts, "bcast"),
            (opt_in, "optin"),
            (opt_in && has_override, "caching-yes"),
            (opt_out, "optout"),
            (opt_out && has_override, "caching-no"),
            (no_loop, "noloop"),
            (caching.tracker.is_broken(), "broken_redirect"),
        ];
        flags = all.into_iter().filter(|(is_set, _)| *is_set).map(|(_, name)| name).collect();
        prefixes.clone_from(&caching.tracker.mode.prefixes);
    }
    let mut reply = session.reply();
    reply.map(3);
    reply.bulk(b"flags");
    reply.set(flags.len());
    flags.iter().for_each(|flag| reply.bulk(flag.as_bytes()));
    reply.bulk(b"redirect");
    reply.integer(redirect);
    reply.bulk(b"prefixes");
    reply.array(prefixes.len());
    prefixes.iter().for_each(|prefix| reply.bulk(prefix));
    Ok(())
}
