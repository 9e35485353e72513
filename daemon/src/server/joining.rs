//! Startup before the process is a cluster node: it receives a snapshot, or waits for
//! `corering cluster start`.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use corering_cluster::control::ControlEvent;
use corering_cluster::groups::share::Share;
use corering_cluster::join;
use corering_cluster::join::AdvertisedAddresses;
use corering_cluster::node_dir::NodeDir;
use corering_cluster::shared_secret::SharedSecret;
use corering_cluster::transfer::{SnapshotTransfer, describe};
use corering_engine::layout::SUPERBLOCK_FILE;
use corering_exec::config::Settings;
use corering_exec::exit::Failure;

use super::admin::AdminService;
use super::process_state::ProcessState;
use super::relay::Relay;
use super::service::SAMPLE_INTERVAL;
use super::sockets::Sockets;
use super::start::announce;
use super::{cluster_node, notify};

const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// A transfer without progress for this long counts as hung, and the service manager may kill the
/// process.
const STALL_MAX: Duration = Duration::from_secs(15 * 60);

/// Joins the cluster, or rebuilds the replica from it. Returns false if the process must stop.
pub fn receive_snapshot(
    program: &mut ProcessState,
    addresses: &AdvertisedAddresses,
    shared_secret: Option<&SharedSecret>,
) -> Result<bool, Failure> {
    let (transfer, metrics) = (Arc::<SnapshotTransfer>::default(), program.metrics()?);
    let (settings, protection) = (&program.settings, program.access.get().protection());
    metrics.set_transfer(&transfer);
    metrics.set_node(Weak::new(), settings.dir.clone());
    let should_stop = || program.events.try_iter().any(|event| matches!(event, ControlEvent::Stop { .. }));
    let waiting = match Share::read(&NodeDir::of(settings))? {
        Some(_) => "joining: waiting for all shares of the restore; see `corering cluster` at the first node",
        None => "joining: no snapshot has started yet; `join` must name a node's cluster port",
    };
    std::thread::scope(|scope| {
        let ((_running, ended), watched) = (mpsc::channel::<()>(), &*transfer);
        let reporter = std::thread::Builder::new().name("corering-progress".to_owned());
        if let Err(error) = reporter.spawn_scoped(scope, move || report_progress(watched, waiting, &ended)) {
            tracing::warn!(%error, "cannot start the thread that reports snapshot transfer progress");
        }
        let join = settings.join.as_deref().unwrap_or_default();
        join::join(&NodeDir::of(settings), addresses, join, shared_secret, protection, &transfer, should_stop)
    })
}

/// Reports progress to the log and the service manager until the sender of `ended` is dropped.
fn report_progress(transfer: &SnapshotTransfer, waiting: &str, ended: &mpsc::Receiver<()>) {
    let interval = notify::watchdog_interval().map_or(SAMPLE_INTERVAL, |interval| interval.min(SAMPLE_INTERVAL));
    let (mut logged_at, mut progressed_at, mut before) = (Instant::now(), Instant::now(), transfer.progress());
    loop {
        let progress = transfer.progress();
        if std::mem::replace(&mut before, progress) != progress {
            progressed_at = Instant::now();
        }
        let status = match progress.bytes_total {
            0 => waiting.to_owned(),
            _ => format!("receiving a snapshot from the leader: {}", describe(progress)),
        };
        if progressed_at.elapsed() < STALL_MAX {
            notify::still_starting(&status);
        }
        if logged_at.elapsed() >= LOG_INTERVAL {
            tracing::info!("{status}");
            logged_at = Instant::now();
        }
        if ended.recv_timeout(interval) != Err(RecvTimeoutError::Timeout) {
            return;
        }
    }
}

/// A server that is configured for a cluster and has no data may be the first node, or one that
/// lost its disk. In the second case an empty database at its address would accept writes that the
/// cluster never sees. The first share of a restore waits too.
pub fn must_wait_for_start(settings: &Settings) -> Result<bool, Failure> {
    Ok(settings.cluster_secret_file.is_some() && !settings.dir.join(SUPERBLOCK_FILE).exists()
        || Share::read(&NodeDir::of(settings))?.is_some())
}

/// Serves no data until `corering cluster start`. Returns true if the directory is now the first
/// node of a cluster.
pub fn wait_for_start(program: &mut ProcessState) -> Result<bool, Failure> {
    let sockets = Sockets::bind(&program.listen_settings(), 1)?;
    program.settings.port = sockets.port;
    let dir = program.settings.dir.clone();
    std::fs::create_dir_all(&dir).map_err(|error| corering_engine::Error::io("create", &dir, error))?;
    program.metrics()?;
    let admin = AdminService { node: None, access: Arc::clone(&program.access), control: program.control.clone() };
    let relay = Relay::start(admin)?;
    relay.listen(sockets.shards.into_iter().flatten().collect())?;
    if Share::read(&NodeDir::of(&program.settings))?.is_none() {
        tracing::warn!(
            "not serving data: {} is empty and cluster-secret-file is set. For a new cluster run `corering cluster \
             start`. If this node has lost its data, restart it with `join` set to another node's cluster address",
            dir.display()
        );
    }
    announce(program, &sockets.addresses.join(", "), "waiting for `corering cluster start`")?;
    let interval = notify::watchdog_interval().map_or(SAMPLE_INTERVAL, |interval| interval.min(SAMPLE_INTERVAL));
    let first_node = loop {
        match program.events.recv_timeout(interval) {
            Ok(ControlEvent::CreateCluster(reply, local_address, algorithm)) => {
                if let Some(addresses) = cluster_node::handle_cluster_start(program, reply, &local_address) {
                    break Some((addresses, algorithm));
                }
            }
            Ok(ControlEvent::Stop { reason, .. }) => {
                tracing::info!("stopping: {reason}");
                notify::stopping();
                break None;
            }
            Ok(_) | Err(_) => notify::alive(),
        }
    };
    relay.finish(SAMPLE_INTERVAL);
    relay.stop();
    first_node.map_or(Ok(false), |(addresses, algorithm)| {
        join::bootstrap_cluster(&NodeDir::of(&program.settings), &addresses, algorithm).map(|()| true)
    })
}
