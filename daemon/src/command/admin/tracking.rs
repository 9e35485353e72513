//! CLIENT TRACKING and related subcommands: invalidation messages for client-side caching.

use corering_engine::runtime::LocalFuture;
use corering_exec::errors::{CommandError, Outcome};
use corering_resp::Request;
use corering_types::args::integer;

use crate::command::admit::Way;
use crate::command::spec::{Flags, Group};
use crate::command::table::Entry;
use crate::connection::session::Session;
use crate::connection::tracking::Mode;

/// Records the keys that a tracking client's command is about to read.
#[cold]
pub fn note_reads(client: &Session, entry: &Entry, request: Request<'_>, way: Way) {
    let Some(caching) = client.caching() else { return };
    let is_queued = way == Way::Request && client.is_queueing();
    if way == Way::Request && !entry.full_name.starts_with("client|") {
        caching.go_on(is_queued);
    }
    // Interactive transactions read a snapshot from another point in time. A script's reads are
    // tracked command by command.
    let reads = entry.command.flags.has(Flags::READONLY)
        && !matches!(entry.command.group, Group::Transactions | Group::Scripting);
    if is_queued || !reads || !caching.notes() {
        return;
    }
    let tracking = &client.shared().tracking;
    for keys in entry.command.keys {
        for place in keys.positions(request) {
            tracking.remember(client.info().id, client.client(), client.keyspace(), request.arg(place));
        }
    }
}

pub fn tracking<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(async move {
        let mode = mode(session, request)?;
        match request.arg(2).to_ascii_lowercase().as_slice() {
            b"on" => {
                let mode = agreed(session, mode)?;
                session.begin_tracking(mode).await?;
            }
            b"off" => session.end_tracking(),
            _ => return Err(CommandError::SYNTAX),
        }
        session.reply().ok();
        Ok(())
    })
}

fn mode(session: &Session, request: Request<'_>) -> Result<Mode, CommandError> {
    let mut mode = Mode::default();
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
fn agreed(session: &Session, mut mode: Mode) -> Result<Mode, CommandError> {
    let refuse = |text| Err(CommandError::fixed(text));
    let before = session.caching().map(|caching| &caching.tracker.mode);
    if !mode.broadcasts && !mode.prefixes.is_empty() {
        return refuse("ERR PREFIX option requires BCAST mode to be enabled");
    }
    if before.is_some_and(|before| before.broadcasts != mode.broadcasts) {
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
    if before.is_some_and(|before| before.opt_in && mode.opt_out || before.opt_out && mode.opt_in) {
        return refuse(
            "ERR You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and then re-enabling it with \
             a different mode.",
        );
    }
    if mode.broadcasts {
        let earlier = before.map(|before| before.prefixes.clone()).unwrap_or_default();
        apart(&mode.prefixes, &earlier)?;
        if mode.prefixes.is_empty() {
            mode.prefixes.push(Vec::new());
        }
        mode.prefixes.extend(earlier);
        mode.prefixes.sort_unstable();
        mode.prefixes.dedup();
    }
    Ok(mode)
}

/// Checks that no prefix starts with another one, because their keys would be reported twice.
fn apart(new: &[Vec<u8>], earlier: &[Vec<u8>]) -> Outcome {
    let overlaps = |a: &[u8], b: &[u8]| a.starts_with(b) || b.starts_with(a);
    for (at, prefix) in new.iter().enumerate() {
        let of_before = earlier.iter().find(|other| overlaps(prefix, other)).map(|other| (other, "an existing"));
        let given = new[at + 1..].iter().find(|other| overlaps(prefix, other)).map(|other| (other, "another provided"));
        if let Some((other, which)) = of_before.or(given) {
            let (prefix, other) = (String::from_utf8_lossy(prefix), String::from_utf8_lossy(other));
            return Err(CommandError::text(format!(
                "ERR Prefix '{prefix}' overlaps with {which} prefix '{other}'. Prefixes for a single client must not overlap."
            )));
        }
    }
    Ok(())
}

pub fn caching(session: &mut Session, request: Request<'_>) -> Outcome {
    let Some(caching) = session.caching() else {
        return Err(CommandError::fixed(
            "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
        ));
    };
    let (mode, is_in_exec) = (&caching.tracker.mode, session.info().runs("exec"));
    match request.arg(2).to_ascii_lowercase().as_slice() {
        b"yes" if mode.opt_in => caching.say(is_in_exec),
        b"no" if mode.opt_out => caching.say(is_in_exec),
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

fn redirect(session: &Session) -> i64 {
    session.caching().map_or(-1, |caching| caching.tracker.mode.redirect as i64)
}

pub fn getredir(session: &mut Session, _: Request<'_>) -> Outcome {
    let redirect = redirect(session);
    session.reply().integer(redirect);
    Ok(())
}

pub fn trackinginfo(session: &mut Session, _: Request<'_>) -> Outcome {
    let redirect = redirect(session);
    let mut flags = vec!["off"];
    let mut prefixes = Vec::new();
    if let Some(caching) = session.caching() {
        let Mode { broadcasts, opt_in, opt_out, no_loop, .. } = caching.tracker.mode;
        let said = caching.will_hold(session.is_queueing());
        let all = [
            (true, "on"),
            (broadcasts, "bcast"),
            (opt_in, "optin"),
            (opt_in && said, "caching-yes"),
            (opt_out, "optout"),
            (opt_out && said, "caching-no"),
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
