//! Process state that outlives engines. A standalone server has one engine. A cluster node has one
//! for each term as leader.

use std::sync::{Arc, mpsc};

use corering_acl::Accounts;
use corering_cluster::access::{Access, LiveAccess};
use corering_cluster::control::{ControlEvent, ControlSender};
use corering_cluster::status::Cluster;
use corering_engine::Engine;
use corering_exec::config::Settings;
use corering_exec::exit::Failure;
use corering_lua::Sha;
use corering_tls::Tls;

use super::console::Console;
use super::{http, metrics, sockets, users};
use crate::command::table;
use crate::connection::names::CommandNames;
use crate::connection::shared::{Identity, Shared, SharedInit};
use crate::logging::LevelHandle;

pub struct ProcessState {
    /// The settings, including changes made at runtime.
    pub settings: Settings,
    /// The users, including changes made at runtime. If `None`, they come from the settings.
    accounts: Option<Accounts>,
    /// The scripts that clients of the standalone server have loaded, for the first node.
    scripts: Vec<(Sha, Arc<[u8]>)>,
    pub access: Arc<LiveAccess>,
    /// The setting `bind`, as resolved at startup.
    bind: Vec<String>,
    reserved: sockets::ReservedPort,
    pub control: ControlSender,
    pub events: mpsc::Receiver<ControlEvent>,
    pub levels: LevelHandle,
    pub identity: Identity,
    pub console: Option<Arc<Console>>,
    /// The metrics endpoint, started on first use.
    metrics: Option<metrics::MetricsHandle>,
}

impl ProcessState {
    pub fn new(
        settings: Settings,
        levels: LevelHandle,
        config_file: String,
        control: ControlSender,
        events: mpsc::Receiver<ControlEvent>,
    ) -> Result<ProcessState, Failure> {
        let run_id = (0..5).map(|_| format!("{:08x}", fastrand::u32(..))).collect();
        let identity = Identity { run_id, port: settings.port, config_file };
        let access = Arc::new(LiveAccess::new(Access {
            tls: Tls::load(&settings).map_err(Failure::usage)?.map(Arc::new),
            users: Arc::clone(&users::load(&settings).map_err(Failure::usage)?.users()),
            settings: Arc::new(settings.clone()),
        }));
        let bind = sockets::resolved_bind(&settings)?;
        let reserved = sockets::ReservedPort::new(&settings)?;
        let console = settings.console.map(|address| Console::start(address, Arc::clone(&access))).transpose()?;
        Ok(ProcessState {
            settings,
            accounts: None,
            scripts: Vec::new(),
            access,
            bind,
            reserved,
            control,
            events,
            levels,
            identity,
            console,
            metrics: None,
        })
    }

    /// The settings for binding sockets.
    pub fn listen_settings(&self) -> Settings {
        Settings { bind: self.bind.clone(), port: self.reserved.port, ..self.settings.clone() }
    }

    /// Creates the state of a standalone server, or of a node if `cluster` is set.
    pub fn new_server(&mut self, engine: Engine, threads: u16, cluster: Option<Arc<dyn Cluster>>) -> Arc<Shared> {
        let init = SharedInit {
            tls: self.tls(),
            accounts: self.accounts(),
            access: Arc::clone(&self.access),
            settings: self.settings.clone(),
            control: self.control.clone(),
            levels: self.levels.clone(),
            identity: self.identity.clone(),
            names: CommandNames { count: table::name_count(), name_at: table::name_at },
            cluster,
        };
        let shared = Arc::new(Shared::new(engine, threads, init));
        for (sha, source) in std::mem::take(&mut self.scripts) {
            shared.scripts.load(&sha, &source);
        }
        shared.attach_catalog();
        self.access.attach_service(&shared);
        shared
    }

    /// The users for a new server. A file that has become invalid since the start must not stop it.
    fn accounts(&mut self) -> Accounts {
        self.accounts.take().map_or_else(|| users::load(&self.settings), Ok).unwrap_or_else(|reason| {
            tracing::warn!("cannot reload the users; keeping those read at startup: {reason}");
            Accounts::new(self.access.get().users.as_ref().clone())
        })
    }

    /// As [`ProcessState::accounts`], for the certificate, which may have been renewed.
    fn tls(&self) -> Option<Tls> {
        Tls::load(&self.settings).unwrap_or_else(|reason| {
            tracing::warn!("cannot reload the TLS certificate; keeping the previous one: {reason}");
            self.access.get().tls.as_deref().cloned()
        })
    }

    /// Saves the settings and users that clients have changed.
    pub fn save_runtime_config(&mut self, shared: &Shared) {
        self.settings = shared.services.settings().as_ref().clone();
        self.access.remember(shared);
        self.accounts = Some(Accounts::new(shared.accounts.users().as_ref().clone()));
        self.scripts = shared.scripts.loaded().into_iter().collect();
    }

    /// Returns the metrics handle. The first call starts the endpoint, if one is configured.
    pub fn metrics(&mut self) -> Result<metrics::MetricsHandle, Failure> {
        if let Some(handle) = &self.metrics {
            return Ok(handle.clone());
        }
        let handle = metrics::MetricsHandle::default();
        if let Some(address) = self.settings.metrics {
            metrics::serve(http::bind(address, "metrics")?, handle.clone());
        }
        self.metrics = Some(handle.clone());
        Ok(handle)
    }
}
