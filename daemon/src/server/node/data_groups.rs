//! Serves the engines of the data groups that this node leads, on the node's threads.
//!
//! Guards: their messages and keyspace events reach the subscribers, at the root group's leader, at
//! most once. An engine that fails while it leads stops the node.

use std::collections::HashMap;
use std::sync::{Arc, Once, Weak};
use std::time::Duration;

use corering_cluster::control::{ControlEvent, ControlSender};
use corering_cluster::groups::GroupService;
use corering_engine::wire::Wire;
use corering_engine::{Error, Pending};
use corering_exec::flush;
use corering_exec::services::{Audience, Host};
use corering_groups::{GroupId, Groups, Leader, SplitCheck};
use parking_lot::Mutex;

use super::split_check::{self, Measurement};
use super::thread::NodeThreads;
use crate::command::admin::group_info;
use crate::command::spanning::blocking::Polls;
use crate::command::spanning::participant::Commands;
use crate::command::spanning::{library, receivers};
use crate::connection::shared::Shared;
use crate::server::descriptors;

/// A deposed leader's engine fails shortly before the loss of leadership is reported.
const STEP_DOWN_NOTICE_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether the message is for shard channels, its channel, and its text.
type Notice<'a> = (bool, (&'a [u8], &'a [u8]));

pub struct DataGroups {
    threads: NodeThreads,
    serving: Mutex<HashMap<GroupId, Arc<Shared>>>,
    measurements: Mutex<HashMap<GroupId, Option<Measurement>>>,
}

impl DataGroups {
    pub fn new(threads: NodeThreads) -> DataGroups {
        DataGroups { threads, serving: Mutex::default(), measurements: Mutex::default() }
    }
}

impl GroupService for DataGroups {
    fn start(&self, leader: &Arc<Leader>) {
        let (groups, control) = (Arc::clone(&self.threads.node.groups), self.threads.shared.control.clone());
        let host = Arc::new(GroupHost { groups, control, leader: Arc::downgrade(leader), failure: Once::new() });
        if let Err(error) = flush::finish_interrupted(&leader.client) {
            return host.fail(&error);
        }
        let shared = Arc::new(self.threads.shared.for_group(leader, host));
        shared.services.configure_eviction(&leader.client);
        leader.participant.get_or_init(|| library::start(&shared, Commands::new(leader, &shared)));
        leader.key_waits.get_or_init(|| Box::new(Polls::new(&Commands::new(leader, &shared))));
        let lock_sessions = Arc::clone(&shared.lock_sessions);
        leader.client.on_lock_lost(move |lost| lock_sessions.notify_lock_lost(lost));
        self.threads.set_group_role(leader.group, Some(&shared));
        self.serving.lock().insert(leader.group, shared);
    }

    fn stop(&self, leader: &Arc<Leader>) {
        self.measurements.lock().remove(&leader.group);
        let shared = self.serving.lock().remove(&leader.group);
        // The commands that do not finish are repeated at the next leader.
        shared.inspect(|shared| _ = self.threads.stop_leading(shared, self.threads.node.failover));
    }

    fn describe(&self, leader: &Leader, request: String) -> Pending<String> {
        if leader.group.is_root() {
            return Pending::ready(Ok(receivers::answer(&self.threads.shared.services, &request)));
        }
        group_info::describe(self.serving.lock().get(&leader.group).cloned(), request)
    }

    fn free_descriptors(&self) {
        descriptors::disconnect_excess_clients(&self.threads.shared);
    }

    fn check_split(&self, leader: &Leader) -> SplitCheck {
        let replicas = self.threads.node.groups.data_replicas().len() + 1;
        if !descriptors::suffice_for_split(&self.threads.shared, replicas) {
            let advice = "its leader needs a higher limit of open files (ulimit -n, LimitNOFILE=)";
            return SplitCheck::Refused(format!("group {} cannot split: {advice}", leader.group));
        }
        split_check::check(&leader.client, self.measurements.lock().entry(leader.group).or_default())
    }

    fn on_notice(&self, bytes: &[u8]) {
        if let Some((is_sharded, (channel, message))) = Notice::from_wire(bytes) {
            self.threads.shared.services.publish(
                if is_sharded { Audience::Shard } else { Audience::All },
                channel,
                message,
            );
        }
    }
}

struct GroupHost {
    groups: Arc<Groups>,
    control: ControlSender,
    leader: Weak<Leader>,
    failure: Once,
}

impl GroupHost {
    /// Stops the node, unless the error turns out to be the end of this leadership.
    fn fail(&self, error: &Error) {
        self.failure.call_once(|| {
            let (groups, control, leader, error) =
                (Arc::clone(&self.groups), self.control.clone(), self.leader.clone(), error.clone());
            let check = move || {
                std::thread::sleep(STEP_DOWN_NOTICE_TIMEOUT);
                let still_leads = |leader: Arc<Leader>| {
                    groups.local_leader(leader.group).is_some_and(|now| Arc::ptr_eq(&now, &leader))
                };
                if leader.upgrade().is_some_and(still_leads) {
                    control.send(ControlEvent::NodeFailed(error));
                }
            };
            if let Err(error) = std::thread::Builder::new().name("corering-failed".to_owned()).spawn(check) {
                tracing::error!(%error, "cannot check whether the engine of a group has failed");
            }
        });
    }
}

impl Host for GroupHost {
    fn has_no_subscribers(&self) -> bool {
        false
    }

    /// Commands ask the root group instead: see [`receivers`].
    fn receivers(&self, _: Audience, _: &[u8]) -> usize {
        0
    }

    fn publish(&self, audience: Audience, channel: &[u8], message: &[u8], _: u64) -> usize {
        let notice: Notice<'_> = (audience == Audience::Shard, (channel, message));
        self.groups.notify_root(notice.to_wire());
        0
    }

    fn report_error(&self, error: &Error) {
        if matches!(error, Error::Poisoned(_)) {
            self.fail(error);
        }
    }
}
