//! `corering serve`, from its settings to its exit status.

use std::path::Path;
use std::time::Instant;

use corering_cluster::control::ControlSender;
use corering_cluster::groups::share;
use corering_cluster::node_dir::NodeDir;
use corering_cluster::{chaos, join};
use corering_engine::Engine;
use corering_exec::config::Settings;
use corering_exec::exit;
use corering_exec::exit::Failure;
use corering_tls::Tls;

use super::descriptors::fit_maxclients;
use super::process_state::ProcessState;
use super::service::{Service, StopReason, close_after};
use super::sockets::{Sockets, check_free, is_loopback_name};
use super::{cluster_node, joining, notify, signals, users};
use crate::directories;
use crate::logging::LevelHandle;

/// Validates the settings as far as possible without opening the database or any socket.
pub fn check(settings: &Settings) -> Result<(), Failure> {
    Tls::load(settings).map(drop).map_err(Failure::usage)?;
    let shared_secret = cluster_node::shared_secret(settings)?;
    directories::refuse_backup(&settings.dir)?;
    corering_engine::check::refuse_part_of_node(&settings.dir)?;
    corering_engine::encryption::check_keyring(&settings.dir, settings.encryption_key.as_ref())?;
    // A directory that is already a node needs no invitation.
    let dir = NodeDir::of(settings);
    let is_node = join::is_node(&dir).ok();
    if is_node == Some(true) || settings.join.is_some() {
        cluster_node::refuse_log_archive(settings)?;
    }
    if is_node == Some(false) {
        share::check(&dir, settings.join.as_deref())?;
        if let Some(setting) = &settings.join {
            join::check_directory(&dir)?;
            join::check_setting(setting, shared_secret.as_ref())?;
        }
    }
    users::load(settings).map(drop).map_err(Failure::usage)
}

/// Serves until the process must stop.
pub fn serve(mut settings: Settings, levels: LevelHandle, config_file: Option<&Path>) -> Result<(), Failure> {
    chaos::process::restore_name();
    let (control, events) = ControlSender::new();
    signals::listen(control.clone())
        .map_err(|error| Failure::new(exit::UNSUPPORTED, format!("cannot handle signals: {error}")))?;
    users::warn_of_ignored_password(&settings);
    settings.maxclients = fit_maxclients(settings.maxclients);
    check(&settings)?;
    let is_node = join::is_node(&NodeDir::of(&settings))? || settings.join.is_some();
    let config_file = config_file.map(|path| path.display().to_string()).unwrap_or_default();
    let mut program = ProcessState::new(settings, levels, config_file, control, events)?;
    let first =
        if joining::must_wait_for_start(&program.settings)? { joining::wait_for_start } else { serve_standalone };
    if is_node || first(&mut program)? { cluster_node::run(&mut program) } else { Ok(()) }
}

/// Serves a standalone database. Returns true if it has become the first replica of a cluster.
fn serve_standalone(program: &mut ProcessState) -> Result<bool, Failure> {
    // Detect an address conflict before recovery, which may take long.
    check_free(&program.listen_settings())?;
    let started_at = Instant::now();
    let engine = Engine::open(&program.settings.dir, program.settings.engine_options())?;
    let sockets = Sockets::bind(&program.listen_settings(), engine.shard_count());
    tracing::info!(
        took_ms = started_at.elapsed().as_millis() as u64,
        "opened {}: {}",
        program.settings.dir.display(),
        engine.report()
    );
    let sockets = sockets.map_err(|failure| close_after(&engine, failure))?;
    let addresses = sockets.addresses.join(", ");
    let service = Service::start(program, &engine, sockets)?;
    program.settings.port = program.identity.port;
    let mut stop_reason = announce(program, &addresses, &format!("{} shards", engine.shard_count()))
        .map(|()| service.run(&program.events));
    while let Ok(StopReason::CreateCluster(reply, local_address, algorithm)) = stop_reason {
        program.save_runtime_config(&service.shared);
        program.settings.port = program.identity.port;
        if let Some(addresses) = cluster_node::handle_cluster_start(program, reply, &local_address) {
            drop(engine);
            service.shutdown(Ok(StopReason::Requested { save: true }))?;
            join::bootstrap_cluster(&NodeDir::of(&program.settings), &addresses, algorithm)?;
            return Ok(true);
        }
        stop_reason = Ok(service.run(&program.events));
    }
    notify::stopping();
    if let Ok(StopReason::Failed(error)) = &stop_reason {
        tracing::error!(error.message = %error, "stopping: the engine has failed");
    }
    service.shutdown(stop_reason).map(|()| false)
}

/// Announces readiness in the port file, in the log and to the service manager.
pub fn announce(program: &ProcessState, addresses: &str, description: &str) -> Result<(), Failure> {
    let (settings, port) = (&program.settings, program.settings.port);
    if let Some(path) = &settings.port_file {
        write_port_file(path, port)?;
    }
    let data = if settings.encryption_key.is_some() { "encrypted data" } else { "data" };
    let (dir, durability) = (settings.dir.display(), settings.durability);
    tracing::info!(
        server.address = %addresses,
        server.port = port,
        "ready on {addresses}: {data} in {dir}, {description}, durability {durability}"
    );
    let protection = program.access.get().protection();
    users::warn_of_ineffective_certificates(settings, protection);
    if protection.is_local_only() && settings.bind.iter().any(|name| !is_loopback_name(name)) {
        tracing::warn!("only clients on this host are served: no password is set (see requirepass and protected-mode)");
    }
    notify::ready(&format!("ready on {addresses}"));
    Ok(())
}

/// Writes the file atomically, because a script may read it at any time.
fn write_port_file(path: &Path, port: u16) -> Result<(), Failure> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".new");
    std::fs::write(&temporary, format!("{port}\n"))
        .and_then(|()| std::fs::rename(&temporary, path))
        .map_err(|error| Failure::usage(format!("cannot write the port to {}: {error}", path.display())))
}
