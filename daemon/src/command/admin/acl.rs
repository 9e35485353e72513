//! ACL and its subcommands: inspecting and changing users and their permissions (docs/security.md).
//!
//! Guards: a change is acknowledged only when no connection still has wider permissions under the
//! previous rules.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use corering_acl as acl;
use corering_acl::{AclFile, Selector, Users};
use corering_cluster::catalog::{Edits, FileEvent};
use corering_engine::runtime::LocalFuture;
use corering_exec::errors::{CommandError, CommandResult};
use corering_resp::{Reply, Request};
use corering_types::args::integer;

use crate::command::catalog::{self, Scope, change_users};
use crate::command::own_thread::on_own_thread;
use crate::command::spec::{ALL_NODES, Command, CommandGroup, Flags, Handler};
use crate::command::{permissions, table};
use crate::connection::session::Session;

/// Default number of entries that ACL LOG returns.
const LOG_COUNT_DEFAULT: usize = 10;

const BASE: Flags = Flags::NOSCRIPT.or(Flags::LOADING).or(Flags::STALE);
const ADMIN: Flags = Flags::ADMIN.or(BASE);

const fn sub(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, CommandGroup::Server, since, handler).flags(flags)
}

pub const COMMANDS: &[Command] = &[Command::new("acl", -2, CommandGroup::Server, "6.0.0", Handler::Container)
    .complexity("Depends on subcommand.")
    .summary("Groups the subcommands for users and their permissions.")
    .subcommands(SUBCOMMANDS)];

const PER_USER: &str = "O(N) where N is the number of users";

const SUBCOMMANDS: &[Command] = &[
    sub("cat", -2, "6.0.0", BASE, Handler::Immediate(cat))
        .usage("[<category>]")
        .complexity("O(1), because the set of categories and commands is fixed")
        .summary("Returns the command categories, or the commands in one category.").differs("Commands that Redis does not have are in additional categories."),
    sub("deluser", -3, "6.0.0", ADMIN, Handler::Async(deluser))
        .tips(ALL_NODES)
        .usage("<username> [<username> ...]")
        .complexity("O(1) amortized, for a typical user")
        .summary("Deletes users and closes their connections."),
    sub("dryrun", -4, "7.0.0", ADMIN, Handler::Immediate(dryrun))
        .usage("<username> <command> [<arg> ...]")
        .complexity("O(1)")
        .summary("Checks whether a user may run a command, without running it."),
    sub("genpass", -2, "6.0.0", BASE, Handler::Immediate(genpass))
        .usage("[<bits>]")
        .summary("Returns a random password, of 256 bits by default."),
    sub("getuser", 3, "6.0.0", ADMIN, Handler::Immediate(getuser))
        .usage("<username>")
        .complexity("O(N) where N is the number of the user's rules")
        .summary("Returns the permissions of a user."),
    sub("help", 2, "6.0.0", Flags::LOADING.or(Flags::STALE), Handler::Help).summary("Prints this help."),
    sub("list", 2, "6.0.0", ADMIN, Handler::Immediate(list))
        .complexity(PER_USER)
        .summary("Returns all users in the format of an ACL file."),
    sub("load", 2, "6.0.0", ADMIN, Handler::Async(load)).complexity(PER_USER).summary("Reloads the ACL file.")
        .differs("If the file sets no password for the user `default`, `requirepass` still applies; Redis then accepts clients without a password."),
    sub("log", -2, "6.0.0", ADMIN, Handler::Immediate(log))
        .usage("[<count> | RESET]")
        .complexity("O(N) where N is the number of entries returned")
        .summary("Returns the log of recent access denials, or clears it."),
    sub("save", 2, "6.0.0", ADMIN, Handler::Async(save)).tips(ALL_NODES).complexity(PER_USER).summary("Writes all users to the ACL file."),
    sub("setuser", -3, "6.0.0", ADMIN, Handler::Async(setuser))
        .tips(ALL_NODES)
        .usage("<username> [<rule> ...]")
        .complexity("O(N) where N is the number of rules given")
        .summary("Creates a user, or changes its permissions."),
    sub("users", 2, "6.0.0", ADMIN, Handler::Immediate(users)).complexity(PER_USER).summary("Returns the names of all users."),
    sub("whoami", 2, "6.0.0", BASE, Handler::Immediate(whoami)).summary("Returns the user of this connection."),
];

fn error_from_parts(parts: &[&[u8]]) -> CommandError {
    CommandError::bytes(parts.concat())
}

/// Checks the arity of a subcommand that takes one optional argument.
fn check_at_most_one_arg(request: Request<'_>) -> CommandResult {
    if request.len() <= 3 {
        return Ok(());
    }
    Err(CommandError::subcommand(request))
}

fn whoami(session: &mut Session, _: Request<'_>) -> CommandResult {
    let user = session.login().user().clone();
    session.reply().bulk(user.name());
    Ok(())
}

fn users(session: &mut Session, _: Request<'_>) -> CommandResult {
    let users = session.accounts().users();
    let mut reply = session.reply();
    reply.array(users.iter().len());
    users.iter().for_each(|user| reply.bulk(user.name()));
    Ok(())
}

fn list(session: &mut Session, _: Request<'_>) -> CommandResult {
    let users = session.accounts().users();
    let mut reply = session.reply();
    reply.array(users.iter().len());
    users.iter().for_each(|user| reply.bulk(&user.describe()));
    Ok(())
}

fn getuser(session: &mut Session, request: Request<'_>) -> CommandResult {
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
    selectors.next().into_iter().for_each(|root| write_selector(&mut reply, root));
    let others: Vec<&Selector> = selectors.collect();
    reply.bulk(b"selectors");
    reply.array(others.len());
    for selector in others {
        reply.map(3);
        write_selector(&mut reply, selector);
    }
    Ok(())
}

fn write_selector(reply: &mut Reply<'_>, selector: &Selector) {
    for (name, rules) in selector.parts() {
        reply.bulk(name.as_bytes());
        reply.bulk(&rules);
    }
}

/// Cuts a selector off before a password that was put into it by mistake. Clients log their errors.
fn without_password(rule: &[u8]) -> &[u8] {
    let sign = rule.windows(2).position(|pair| matches!(pair, [b'(' | b' ', b'>' | b'<']));
    sign.map_or(rule, |at| &rule[..at + 2])
}

fn set_user(users: &mut Users, request: Request<'_>) -> CommandResult {
    let name = request.arg(2);
    if !acl::is_valid_user_name(name) {
        return Err(CommandError::fixed("ERR Usernames can't contain spaces or null characters"));
    }
    let rules = acl::merge_selectors(request.skip(3).iter()).map_err(|open| {
        error_from_parts(&[b"ERR Unmatched parenthesis in acl selector starting at '", without_password(open), b"'."])
    })?;
    users.set(name, &rules).map_err(|bad| {
        let (rule, reason) = (without_password(&bad.rule), bad.error.to_string());
        error_from_parts(&[b"ERR Error in ACL SETUSER modifier '", rule, b"': ", reason.as_bytes()])
    })
}

fn setuser<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        change_users(session, request, |users| set_user(users, request)).await?;
        session.reply().ok();
        Ok(())
    })
}

fn delete_users(users: &mut Users, request: Request<'_>) -> Result<usize, CommandError> {
    let names = request.skip(2);
    if names.iter().any(|name| name == acl::DEFAULT_USER) {
        return Err(CommandError::fixed("ERR The 'default' user cannot be removed"));
    }
    Ok(names.iter().filter(|name| users.delete(name)).count())
}

fn deluser<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let count = change_users(session, request, |users| delete_users(users, request)).await?;
        session.reply().integer(count as i64);
        Ok(())
    })
}

/// Applies a command to a copy of the users. Returns the names of those that it may have changed.
pub async fn preview(
    session: &Session,
    name: &str,
    request: Request<'_>,
    users: &mut Users,
) -> Result<Vec<Vec<u8>>, CommandError> {
    let valid_names = || request.skip(2).iter().filter(|name| acl::is_valid_user_name(name)).map(<[u8]>::to_vec);
    match name {
        "acl|setuser" => set_user(users, request).map(|()| vec![request.arg(2).to_vec()]),
        "acl|deluser" => delete_users(users, request).map(|_| valid_names().collect()),
        "acl|load" => {
            let loaded = users.read_file(&read_acl_file(acl_file(session)?).await?).map_err(load_error)?;
            let replaced = std::mem::replace(users, loaded);
            Ok(replaced.iter().chain(users.iter()).map(|user| user.name().to_vec()).collect())
        }
        _ => Ok(Vec::new()),
    }
}

fn cat(session: &mut Session, request: Request<'_>) -> CommandResult {
    check_at_most_one_arg(request)?;
    let catalog = session.accounts().users().catalog().clone();
    let names: Vec<&str> = match request.get(2) {
        None => catalog.category_names().collect(),
        Some(name) => {
            let category = std::str::from_utf8(name).ok().and_then(|name| catalog.category(name));
            let name = name.get(..name.len().min(128)).unwrap_or_default();
            let category = category.ok_or_else(|| error_from_parts(&[b"ERR Unknown category '", name, b"'"]))?;
            catalog.members(category).collect()
        }
    };
    let mut reply = session.reply();
    reply.array(names.len());
    names.iter().for_each(|name| reply.bulk(name.as_bytes()));
    Ok(())
}

fn genpass(session: &mut Session, request: Request<'_>) -> CommandResult {
    const INVALID_BITS: CommandError = CommandError::fixed(
        "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to 4096",
    );
    const NO_RANDOMNESS: CommandError = CommandError::fixed("ERR cannot read random bytes from the operating system");
    check_at_most_one_arg(request)?;
    let bits = request.get(2).map(integer).transpose()?.unwrap_or(acl::PASSWORD_BITS_DEFAULT as i64);
    let bits =
        usize::try_from(bits).ok().filter(|bits| (1..=acl::PASSWORD_BITS_MAX).contains(bits)).ok_or(INVALID_BITS)?;
    let password = acl::generate(bits).ok_or(NO_RANDOMNESS)?;
    session.reply().bulk(password.as_bytes());
    Ok(())
}

fn dryrun(session: &mut Session, request: Request<'_>) -> CommandResult {
    let users = session.accounts().users();
    let name = request.arg(2);
    let user = users.get(name).ok_or_else(|| error_from_parts(&[b"ERR User '", name, b"' not found"]))?;
    let inner = request.skip(3);
    let entry = table::find_for_request(inner)
        .ok_or_else(|| error_from_parts(&[b"ERR Command '", inner.arg(0), b"' not found"]))?;
    if !entry.command.accepts_argc(inner.len()) {
        return Err(CommandError::arity(&entry.full_name));
    }
    match permissions::authorize(&user.without_pending_rules(), users.catalog(), entry, inner) {
        Ok(()) => session.reply().ok(),
        Err(denied) => session.reply().bulk(&denied.explain(name)),
    }
    Ok(())
}

fn log(session: &mut Session, request: Request<'_>) -> CommandResult {
    check_at_most_one_arg(request)?;
    let count = match request.get(2) {
        Some(word) if word.eq_ignore_ascii_case(b"reset") => {
            session.accounts().log().clear();
            session.reply().ok();
            return Ok(());
        }
        Some(count) => usize::try_from(integer(count)?).unwrap_or(0),
        None => LOG_COUNT_DEFAULT,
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
            ("reason", record.denial.reason.name().as_bytes()),
            ("context", record.denial.context.name().as_bytes()),
            ("object", &record.denial.object),
            ("username", &record.denial.user),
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
fn acl_file(session: &Session) -> Result<PathBuf, CommandError> {
    const NO_FILE: CommandError = CommandError::fixed(
        "ERR This Redis instance is not configured to use an ACL file. You may want to specify users via the ACL SETUSER \
         command and then issue a CONFIG REWRITE (assuming you have a Redis configuration file set) in order to store \
         users in the Redis configuration.",
    );
    session.settings().aclfile.clone().ok_or(NO_FILE)
}

/// Otherwise a slow save or load could overwrite the result of a later one.
async fn lock_acl_file(session: &Session) -> Arc<()> {
    loop {
        match session.shared().access.try_lock_acl_file() {
            Some(lock) => return lock,
            None => session.thread().executor.sleep(Duration::from_millis(2)).await,
        }
    }
}

fn load_error(reason: String) -> CommandError {
    error_from_parts(&[b"ERR ", reason.trim_end().as_bytes()])
}

async fn read_acl_file(path: PathBuf) -> Result<AclFile, CommandError> {
    let file = on_own_thread(move || AclFile::read(&path)).await.unwrap_or_else(|error| Err(error.to_string()));
    file.map_err(load_error)
}

fn load<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let (path, _lock) = (acl_file(session)?, lock_acl_file(session).await);
        let file = read_acl_file(path).await?;
        // `requirepass` may change until the users are replaced, so the file is parsed only then.
        let replace = |users: &mut Users| {
            *users = users.read_file(&file).map_err(load_error)?;
            Ok(())
        };
        match catalog::scope(session) {
            Scope::Process(_permit) => {
                catalog::change_local_users(session, replace).await?;
                session.shared().access.remember_acl_file(file);
            }
            Scope::Cluster(catalog) => {
                let build = |session: &Session| {
                    Ok((catalog.acl_load_edits(&file, catalog::plan_users(session, replace)?.0), ()))
                };
                catalog::commit(session, request, &catalog, build).await?;
            }
        }
        session.reply().ok();
        Ok(())
    })
}

fn save<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    const FAILED: CommandError = CommandError::fixed(
        "ERR There was an error trying to save the ACLs. Please check the server logs for more information",
    );
    Box::pin(async move {
        let (path, lock) = (acl_file(session)?, lock_acl_file(session).await);
        if let Scope::Cluster(catalog) = catalog::scope(session) {
            // An empty change succeeds only once this node has the latest users.
            catalog::commit_in_root(session, request, &catalog, |_| Ok((Edits::new(), ()))).await?;
        }
        let users = Arc::clone(&session.accounts().users());
        let path_text = path.display().to_string();
        let saved = AclFile::new(path_text.clone(), users.to_text());
        // The write may outlive this connection.
        let held = Arc::clone(&lock);
        if let Err(error) = on_own_thread(move || users.write_file(&path).map(|()| drop(held))).await.flatten() {
            tracing::warn!(error.message = %error, "cannot write the ACL file {path_text}");
            return Err(FAILED);
        }
        match catalog::scope(session) {
            Scope::Process(_permit) => session.shared().access.remember_acl_file(saved),
            Scope::Cluster(catalog) => {
                let build = |_: &Session| Ok((catalog.acl_file_edits(&saved, FileEvent::Saved), ()));
                catalog::commit_in_root(session, request, &catalog, build)
                    .await
                    .map_err(|error| error_from_parts(&[error.as_bytes(), b" (but the ACL file was written)"]))?;
            }
        }
        session.reply().ok();
        Ok(())
    })
}
