//! CONFIG and its subcommands. An accepted SET takes effect at once. Changing an immutable setting
//! is an error.

use std::sync::Arc;

use corering_acl::{DEFAULT_USER, Users, glob};
use corering_cluster::catalog::setting_edits;
use corering_engine::runtime::LocalFuture;
use corering_exec::config;
use corering_exec::config::{ConfigParameter, Settings};
use corering_exec::errors::{CommandError, CommandResult};
use corering_resp::Request;
use corering_tls::Tls;

use crate::command::catalog::{self, Scope};
use crate::command::own_thread::on_own_thread;
use crate::command::spec::{ALL_NODES, Categories, Command, CommandGroup, Flags, Handler};
use crate::connection::session::Session;

const ADMIN: Flags = Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::LOADING).or(Flags::STALE);

const fn sub(name: &'static str, arity: i32, since: &'static str, flags: Flags, handler: Handler) -> Command {
    Command::new(name, arity, CommandGroup::Server, since, handler).flags(flags).categories(Categories::NONE)
}

pub const COMMANDS: &[Command] = &[Command::new("config", -2, CommandGroup::Server, "2.0.0", Handler::Container)
    .complexity("Depends on subcommand.")
    .summary("Groups the subcommands for server settings.")
    .subcommands(SUBCOMMANDS)];

const SUBCOMMANDS: &[Command] = &[
    sub("get", -3, "2.0.0", ADMIN, Handler::Immediate(get))
        .usage("<pattern> [<pattern> ...]")
        .complexity("O(N) where N is the number of patterns")
        .summary("Returns the settings that match a pattern.")
        .differs("`requirepass` is returned as the SHA-256 hash of the password, and `masterauth` and the secret of `join` as `(redacted)`. `CONFIG SET` also accepts those forms."),
    sub("help", 2, "5.0.0", Flags::LOADING.or(Flags::STALE), Handler::Help).summary("Prints this help."),
    sub("resetstat", 2, "2.0.0", ADMIN, Handler::Immediate(resetstat))
        .tips(ALL_NODES)
        .summary("Resets the counters of INFO to zero."),
    sub("rewrite", 2, "2.8.0", ADMIN, Handler::Immediate(rewrite))
        .tips(ALL_NODES)
        .summary("Returns an error: the server does not modify its configuration file.")
        .differs("Not supported; edit the configuration file directly."),
    sub("set", -4, "2.0.0", ADMIN, Handler::Async(set))
        .usage("<setting> <value> [<setting> <value> ...]")
        .tips(ALL_NODES)
        .complexity("O(N) where N is the number of settings")
        .summary("Changes settings: either all of those given, or none.")
        .differs(
            "A `min-replicas-to-write` above 0 is rejected. Setting any \
            `tls-…-file` reloads all three files. Some settings can only be set [at startup](settings.md).",
        ),
];

fn get(session: &mut Session, request: Request<'_>) -> CommandResult {
    let settings = session.settings();
    let mut found: Vec<(&[u8], String)> = Vec::new();
    for name in config::parameter_names() {
        let matching = |pattern: &&[u8]| glob::matches_ignoring_case(pattern, name.as_bytes());
        // A name without wildcards is returned as the client spelled it.
        if let Some(pattern) = request.skip(2).iter().find(matching)
            && let Some(setting) = config::find_parameter(name)
        {
            found.push((if glob::is_literal(pattern) { pattern } else { name.as_bytes() }, setting.show(settings)));
        }
    }
    let mut reply = session.reply();
    reply.map(found.len());
    for (name, value) in found {
        reply.bulk(name);
        reply.bulk(value.as_bytes());
    }
    Ok(())
}

type Changes<'a> = Vec<(ConfigParameter, &'a str)>;

/// Returns the changes of CONFIG SET, and the settings with them.
fn parse_changes<'a>(session: &Session, request: Request<'a>) -> Result<(Changes<'a>, Settings), CommandError> {
    let pairs = request.skip(2);
    if !pairs.len().is_multiple_of(2) {
        return Err(CommandError::SYNTAX);
    }
    let mut changes = Changes::new();
    for (i, name) in pairs.iter().enumerate().step_by(2) {
        let Some(setting) = std::str::from_utf8(name).ok().and_then(config::find_parameter) else {
            let text = b"ERR Unknown option or number of arguments for CONFIG SET - '";
            return Err(CommandError::bytes([&text[..], name, b"'"].concat()));
        };
        if changes.iter().any(|(other, _)| other.name() == setting.name()) {
            return set_failed(name, "duplicate parameter");
        }
        let Ok(value) = std::str::from_utf8(pairs.arg(i + 1)) else {
            return set_failed(name, "argument must be text in UTF-8");
        };
        changes.push((setting, value));
    }
    let mut settings = session.settings().clone();
    for (setting, value) in &changes {
        if let Err(reason) = setting.change(&mut settings, value) {
            return set_failed(setting.name().as_bytes(), &reason.0);
        }
    }
    Ok((changes, settings))
}

/// Applies the settings that concern users.
fn apply_to_users(users: &mut Users, changes: &[(ConfigParameter, &str)], wanted: &Settings) {
    // Apply even if the password is unchanged, because ACL rules may have changed it in the meantime.
    if sets(changes, "requirepass") {
        users.set_default_password(wanted.default_password());
    }
    if sets(changes, "acl-pubsub-default") {
        users.set_default_channels(wanted.default_channels);
    }
}

fn sets(changes: &[(ConfigParameter, &str)], name: &str) -> bool {
    changes.iter().any(|(setting, _)| setting.name() == name)
}

/// Applies CONFIG SET to a copy of the users. Returns the names of those that it may have changed.
pub fn preview(session: &Session, request: Request<'_>, users: &mut Users) -> Result<Vec<Vec<u8>>, CommandError> {
    let (changes, wanted) = parse_changes(session, request)?;
    apply_to_users(users, &changes, &wanted);
    Ok(Vec::from_iter(sets(&changes, "requirepass").then(|| DEFAULT_USER.to_vec())))
}

fn set<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let (changes, settings) = parse_changes(session, request)?;
        // Reload even if the path is unchanged, because the file may hold a new certificate.
        let is_tls_setting = |setting: &ConfigParameter| matches!(setting, ConfigParameter::Native(setting) if setting.name.starts_with("tls"));
        let tls = match changes.iter().find(|(setting, _)| is_tls_setting(setting)) {
            None => None,
            Some((setting, _)) => match on_own_thread(move || Tls::load(&settings)).await {
                Ok(Ok(tls)) => Some(tls),
                Err(error) => return set_failed(setting.name().as_bytes(), &error.to_string()),
                Ok(Err(reason)) => return set_failed(setting.name().as_bytes(), &reason),
            },
        };
        let (cluster_wide, local): (Vec<_>, Vec<_>) =
            changes.into_iter().partition(|(setting, _)| setting.is_cluster_wide());
        let is_committed = !cluster_wide.is_empty() && set_cluster_wide(session, request, &cluster_wide).await?;
        let shared = session.shared();
        if let Some(tls) = tls {
            shared.tls.store(tls.map(Arc::new));
        }
        shared.change_settings(|current| with_changes(current, &local));
        shared.levels.set(shared.services.settings().log_level);
        session.refresh_settings();
        if is_committed {
            catalog::await_groups(session).await?;
        }
        session.reply().ok();
        Ok(())
    })
}

fn with_changes(current: &Settings, validated: &[(ConfigParameter, &str)]) -> Settings {
    let mut settings = current.clone();
    for (setting, value) in validated {
        let changed = setting.change(&mut settings, value);
        debug_assert!(changed.is_ok());
    }
    settings
}

/// Returns whether the change went through the catalog.
async fn set_cluster_wide(
    session: &mut Session,
    request: Request<'_>,
    changes: &[(ConfigParameter, &str)],
) -> Result<bool, CommandError> {
    let wanted = with_changes(session.settings(), changes);
    let change_users = |users: &mut Users| {
        apply_to_users(users, changes, &wanted);
        Ok(())
    };
    match catalog::scope(session) {
        Scope::Process(_permit) => {
            if sets(changes, "requirepass") || sets(changes, "acl-pubsub-default") {
                session.shared().change_users(change_users)?;
            }
            session.shared().change_settings(|current| with_changes(current, changes));
            Ok(false)
        }
        Scope::Cluster(catalog) => {
            let build = |session: &Session| {
                let (mut edits, ()) = catalog::plan_users(session, change_users)?;
                edits.extend(setting_edits(session.settings(), &with_changes(session.settings(), changes)));
                Ok((edits, ()))
            };
            catalog::commit_in_root(session, request, &catalog, build).await.map(|()| true)
        }
    }
}

fn set_failed<T>(name: &[u8], reason: &str) -> Result<T, CommandError> {
    let head = b"ERR CONFIG SET failed (possibly related to argument '";
    Err(CommandError::bytes([&head[..], name, b"') - ", reason.as_bytes()].concat()))
}

fn resetstat(session: &mut Session, _: Request<'_>) -> CommandResult {
    session.stats().reset();
    let led = Vec::from_iter(session.shared().led_groups.lock().values().filter_map(std::sync::Weak::upgrade));
    for shared in led.iter().chain([&session.thread().shared]) {
        shared.engine_stats.reset(&shared.engine);
    }
    session.reply().ok();
    Ok(())
}

fn rewrite(_: &mut Session, _: Request<'_>) -> CommandResult {
    Err(CommandError::fixed("ERR CONFIG REWRITE is not supported: edit the configuration file directly"))
}
