//! ACL and its subcommands: inspecting and changing users and their permissions (docs/security.md).
//!
//! Guards: a change is acknowledged only when no connection still has wider permissions under the
//! previous rules.

use std::path::PathBuf;
use std::sync::Arc;

use corering_acl as acl;
use corering_acl::Selector;
use corering_engine::runtime::LocalFuture;
use corering_exec::errors::{CommandError, Outcome};
use corering_resp::{Reply, Request};
use corering_types::args::integer;

use crate::command::spec::{ALL_NODES, Command, Flags, Group, Handler};
use crate::command::{rights, table};
use crate::connection::session::Session;

/// Default number of entries that ACL LOG returns.
const SHOWN_DEFAULT: usize = 10;

const OWN: Flags = Flags::NOSCRIPT.or(Flags::LOADING).or(Flags::STALE);
const ADMIN: Flags = Flags::ADMIN.or(OWN);

const fn sub(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, Group::Server, since, handler).flags(flags)
}

pub const COMMANDS: &[Command] = &[Command::new("acl", -2, Group::Server, "6.0.0", Handler::Container)
    .complexity("Depends on subcommand.")
    .summary("Groups the subcommands for users and their permissions.")
    .subcommands(SUBCOMMANDS)];

const PER_USER: &str = "O(N) where N is the number of users";

const SUBCOMMANDS: &[Command] = &[
    sub("cat", -2, "6.0.0", OWN, Handler::Now(cat))
        .usage("[<category>]")
        .complexity("O(1), because the set of categories and commands is fixed")
        .summary("Returns the command categories, or the commands in one category.").differs("Commands that Redis does not have are in additional categories."),
    sub("deluser", -3, "6.0.0", ADMIN, Handler::Now(deluser))
        .tips(ALL_NODES)
        .usage("<username> [<username> ...]")
        .complexity("O(1) amortized, for a typical user")
        .summary("Deletes users and closes their connections."),
    sub("dryrun", -4, "7.0.0", ADMIN, Handler::Now(dryrun))
        .usage("<username> <command> [<arg> ...]")
        .complexity("O(1)")
        .summary("Checks whether a user may run a command, without running it."),
    sub("genpass", -2, "6.0.0", OWN, Handler::Now(genpass))
        .usage("[<bits>]")
        .summary("Returns a random password, of 256 bits by default."),
    sub("getuser", 3, "6.0.0", ADMIN, Handler::Now(getuser))
        .usage("<username>")
        .complexity("O(N) where N is the number of the user's rules")
        .summary("Returns the permissions of a user."),
    sub("help", 2, "6.0.0", Flags::LOADING.or(Flags::STALE), Handler::Help).summary("Prints this help."),
    sub("list", 2, "6.0.0", ADMIN, Handler::Now(list))
        .complexity(PER_USER)
        .summary("Returns all users in the format of an ACL file."),
    sub("load", 2, "6.0.0", ADMIN, Handler::Later(load)).complexity(PER_USER).summary("Reloads the ACL file.")
        .differs("If the file sets no password for the user `default`, `requirepass` still applies; Redis then accepts clients without a password."),
    sub("log", -2, "6.0.0", ADMIN, Handler::Now(log))
        .usage("[<count> | RESET]")
        .complexity("O(N) where N is the number of entries returned")
        .summary("Returns the log of recent access denials, or clears it."),
    sub("save", 2, "6.0.0", ADMIN, Handler::Later(save)).tips(ALL_NODES).complexity(PER_USER).summary("Writes all users to the ACL file."),
    sub("setuser", -3, "6.0.0", ADMIN, Handler::Now(setuser))
        .tips(ALL_NODES)
        .usage("<username> [<rule> ...]")
        .complexity("O(N) where N is the number of rules given")
        .summary("Creates a user, or changes its permissions."),
    sub("users", 2, "6.0.0", ADMIN, Handler::Now(users)).complexity(PER_USER).summary("Returns the names of all users."),
    sub("whoami", 2, "6.0.0", OWN, Handler::Now(whoami)).summary("Returns the user of this connection."),
];

fn error(parts: &[&[u8]]) -> CommandError {
    CommandError::bytes(parts.concat())
}

/// Checks the arity of a subcommand that takes one optional argument.
fn at_most_one(request: Request<'_>) -> Outcome {
    if request.len() <= 3 {
        return Ok(());
    }
    Err(CommandError::subcommand(request))
}

fn whoami(session: &mut Session, _: Request<'_>) -> Outcome {
    let user = session.login().user().clone();
    session.reply().bulk(user.name());
    Ok(())
}

fn users(session: &mut Session, _: Request<'_>) -> Outcome {
    let users = session.accounts().users();
    let mut reply = session.reply();
    reply.array(users.iter().len());
    users.iter().for_each(|user| reply.bulk(user.name()));
    Ok(())
}

fn list(session: &mut Session, _: Request<'_>) -> Outcome {
    let users = session.accounts().users();
    let mut reply = session.reply();
    reply.array(users.iter().len());
    users.iter().for_each(|user| reply.bulk(&user.describe()));
    Ok(())
}

fn getuser(session: &mut Session, request: Request<'_>) -> Outcome {
    let Some(user) = session.accounts().users().get(request.arg(2)).cloned() else {
        session.reply().null();
        return Ok(());
    };
    let mut reply = session.reply();
    reply.map(6);
    reply.bulk(b"flags");
    let flags = user.flags();
    reply.set(flags.len());
    flags.iter().for_each(|flag| reply.bulk(flag.as_bytes()));
    reply.bulk(b"passwords");
    let hashes = user.password_hashes();
    reply.array(hashes.len());
    hashes.for_each(|hash| reply.bulk(hash.as_bytes()));
    let mut selectors = user.selectors();
    selectors.next().into_iter().for_each(|root| tell_selector(&mut reply, root));
    let others: Vec<&Selector> = selectors.collect();
    reply.bulk(b"selectors");
    reply.array(others.len());
    for selector in others {
        reply.map(3);
        tell_selector(&mut reply, selector);
    }
    Ok(())
}

fn tell_selector(reply: &mut Reply<'_>, selector: &Selector) {
    for (name, rules) in selector.parts() {
        reply.bulk(name.as_bytes());
        reply.bulk(&rules);
    }
}

fn setuser(session: &mut Session, request: Request<'_>) -> Outcome {
    let name = request.arg(2);
    if !acl::is_name(name) {
        return Err(CommandError::fixed("ERR Usernames can't contain spaces or null characters"));
    }
    let rules = acl::merge_selectors(request.skip(3).iter())
        .map_err(|open| error(&[b"ERR Unmatched parenthesis in acl selector starting at '", open, b"'."]))?;
    session.change_users(|users| {
        users.set(name, &rules).map_err(|bad| {
            let why = bad.why.to_string();
            error(&[b"ERR Error in ACL SETUSER modifier '", &bad.rule, b"': ", why.as_bytes()])
        })
    })?;
    session.reply().ok();
    Ok(())
}

fn deluser(session: &mut Session, request: Request<'_>) -> Outcome {
    let names = request.skip(2);
    if names.iter().any(|name| name == acl::DEFAULT_USER) {
        return Err(CommandError::fixed("ERR The 'default' user cannot be removed"));
    }
    let count = session.change_users(|users| Ok(names.iter().filter(|name| users.delete(name)).count()))?;
    session.reply().integer(count as i64);
    Ok(())
}

fn cat(session: &mut Session, request: Request<'_>) -> Outcome {
    at_most_one(request)?;
    let catalog = session.accounts().users().catalog().clone();
    let names: Vec<&str> = match request.get(2) {
        None => catalog.category_names().collect(),
        Some(name) => {
            let category = std::str::from_utf8(name).ok().and_then(|name| catalog.category(name));
            let name = name.get(..name.len().min(128)).unwrap_or_default();
            let category = category.ok_or_else(|| error(&[b"ERR Unknown category '", name, b"'"]))?;
            catalog.members(category).collect()
        }
    };
    let mut reply = session.reply();
    reply.array(names.len());
    names.iter().for_each(|name| reply.bulk(name.as_bytes()));
    Ok(())
}

fn genpass(session: &mut Session, request: Request<'_>) -> Outcome {
    const WRONG: CommandError = CommandError::fixed(
        "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to 4096",
    );
    const NO_CHANCE: CommandError = CommandError::fixed("ERR cannot read random bytes from the operating system");
    at_most_one(request)?;
    let bits = request.get(2).map(integer).transpose()?.unwrap_or(acl::PASSWORD_BITS_DEFAULT as i64);
    let bits = usize::try_from(bits).ok().filter(|bits| (1..=acl::PASSWORD_BITS_MAX).contains(bits)).ok_or(WRONG)?;
    let password = acl::generate(bits).ok_or(NO_CHANCE)?;
    session.reply().bulk(password.as_bytes());
    Ok(())
}

fn dryrun(session: &mut Session, request: Request<'_>) -> Outcome {
    let users = session.accounts().users();
    let name = request.arg(2);
    let user = users.get(name).ok_or_else(|| error(&[b"ERR User '", name, b"' not found"]))?;
    let whole = request.skip(3);
    let entry = table::find_whole(whole).ok_or_else(|| error(&[b"ERR Command '", whole.arg(0), b"' not found"]))?;
    if !entry.command.takes(whole.len()) {
        return Err(CommandError::arity(&entry.full_name));
    }
    match rights::judge(user, users.catalog(), entry, whole) {
        Ok(()) => session.reply().ok(),
        Err(denied) => session.reply().bulk(&denied.explain(name)),
    }
    Ok(())
}

fn log(session: &mut Session, request: Request<'_>) -> Outcome {
    at_most_one(request)?;
    let count = match request.get(2) {
        Some(word) if word.eq_ignore_ascii_case(b"reset") => {
            session.accounts().log().clear();
            session.reply().ok();
            return Ok(());
        }
        Some(count) => usize::try_from(integer(count)?).unwrap_or(0),
        None => SHOWN_DEFAULT,
    };
    let now_ms = session.wall_ms();
    let records: Vec<_> = session.accounts().log().records().take(count).cloned().collect();
    let mut reply = session.reply();
    reply.array(records.len());
    for record in records {
        reply.map(10);
        reply.bulk(b"count");
        reply.integer(record.count as i64);
        for (name, value) in [
            ("reason", record.refusal.reason.name().as_bytes()),
            ("context", record.refusal.context.name().as_bytes()),
            ("object", &record.refusal.object),
            ("username", &record.refusal.user),
        ] {
            reply.bulk(name.as_bytes());
            reply.bulk(value);
        }
        reply.bulk(b"age-seconds");
        reply.double(now_ms.saturating_sub(record.last_ms) as f64 / 1000.0);
        reply.bulk(b"client-info");
        reply.bulk(record.client.as_bytes());
        for (name, number) in [
            ("entry-id", record.id),
            ("timestamp-created", record.first_ms),
            ("timestamp-last-updated", record.last_ms),
        ] {
            reply.bulk(name.as_bytes());
            reply.integer(number as i64);
        }
    }
    Ok(())
}

/// Returns the path of the ACL file, or an error if none is configured.
fn file(session: &Session) -> Result<PathBuf, CommandError> {
    const NO_FILE: CommandError = CommandError::fixed(
        "ERR This Redis instance is not configured to use an ACL file. You may want to specify users via the ACL SETUSER \
         command and then issue a CONFIG REWRITE (assuming you have a Redis configuration file set) in order to store \
         users in the Redis configuration.",
    );
    session.settings().aclfile.clone().ok_or(NO_FILE)
}

fn load<'a>(session: &'a mut Session, _: Request<'a>) -> LocalFuture<'a, Outcome> {
    Box::pin(async move {
        let (path, known) = (file(session)?, Arc::clone(&session.accounts().users()));
        let read = session.off_core(move || known.read_file(&path)).await;
        let read = read.map_err(|why| error(&[b"ERR ", why.trim_end().as_bytes()]))?;
        session.change_users(|users| {
            users.replace(read);
            Ok(())
        })?;
        session.reply().ok();
        Ok(())
    })
}

fn save<'a>(session: &'a mut Session, _: Request<'a>) -> LocalFuture<'a, Outcome> {
    const FAILED: CommandError = CommandError::fixed(
        "ERR There was an error trying to save the ACLs. Please check the server logs for more information",
    );
    Box::pin(async move {
        let (path, users) = (file(session)?, Arc::clone(&session.accounts().users()));
        let shown = path.display().to_string();
        if let Err(why) = session.off_core(move || users.write_file(&path)).await {
            tracing::warn!(error.message = %why, "cannot write the ACL file {shown}");
            return Err(FAILED);
        }
        session.reply().ok();
        Ok(())
    })
}
