//! What a process keeps while engines come and go: most have one engine, and a node of a cluster has one for each time that it leads.

use std::sync::mpsc;

use super::{metrics, users};
use crate::acl::Accounts;
use crate::client::control::{Control, Event};
use crate::client::shared::{Identity, Shared};
use crate::config::Settings;
use crate::exit::Failure;
use crate::logging::LevelHandle;

pub struct Program {
    /// As they were changed while clients were served.
    pub settings: Settings,
    /// Users that were changed while clients were served; `None`: those of the settings.
    accounts: Option<Accounts>,
    pub control: Control,
    pub events: mpsc::Receiver<Event>,
    pub levels: LevelHandle,
    pub identity: Identity,
    /// Bound and answered once the first engine is open.
    metrics: Option<metrics::Current>,
}

impl Program {
    pub fn new(
        settings: Settings,
        levels: LevelHandle,
        config_file: String,
        control: Control,
        events: mpsc::Receiver<Event>,
    ) -> Program {
        let run_id = (0..5).map(|_| format!("{:08x}", fastrand::u32(..))).collect();
        let identity = Identity { run_id, port: settings.port, config_file };
        Program { settings, accounts: None, control, events, levels, identity, metrics: None }
    }

    pub fn accounts(&mut self) -> Result<Accounts, Failure> {
        self.accounts.take().map_or_else(|| users::at_start(&self.settings).map_err(Failure::usage), Ok)
    }

    /// Keep what clients have changed.
    pub fn learn(&mut self, shared: &Shared) {
        self.settings = shared.hub.settings().as_ref().clone();
        self.accounts = Some(Accounts::new(shared.accounts.users().as_ref().clone()));
    }

    /// Whose metrics are answered from now on, if the settings want that.
    pub fn metrics(&mut self) -> Result<metrics::Current, Failure> {
        if let Some(current) = &self.metrics {
            return Ok(current.clone());
        }
        let current = metrics::Current::default();
        if let Some(address) = self.settings.metrics {
            metrics::serve(metrics::bind(address)?, current.clone());
        }
        self.metrics = Some(current.clone());
        Ok(current)
    }
}
