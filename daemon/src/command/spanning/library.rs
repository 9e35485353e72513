//! Connects a group's leader to `corering_connect::groups`, which runs the library's calls and `TX.*`
//! over groups.

use std::sync::Arc;

use corering_connect::groups::{self, Drafts, Group};
use corering_engine::services::Call;
use corering_engine::wire::Wire;
use corering_engine::{Client, Error, Keyspace, Tx};
use corering_exec::context::CommandContext;
use corering_exec::services::KeyspaceServices;
use corering_exec::work::WorkKind;
use corering_groups::Participant;
use corering_resp::{OwnedRequest, Protocol, Request};

use crate::command::table;
use crate::command::tx::prepared::notifications_of;
use crate::connection::shared::Shared;

/// `None` unless the engine leads one of several groups, the root group included.
pub fn group_of(shared: &Shared) -> Option<Group> {
    let (groups, client) = (Arc::clone(shared.cluster.as_ref()?.groups()), shared.engine.client());
    client.slots()?;
    // If it has not stopped by now, the root group's leader was this engine's.
    let leader = shared.group.clone().or_else(|| groups.root_leader().filter(|_| !shared.services.is_stopping()))?;
    let commands = Arc::new(Commands { client, services: Arc::clone(&shared.services) });
    Some(Group { groups, leader, commands, transactions: Arc::clone(&shared.transactions) })
}

/// Opens a data group's leader to the library. Returns its participant, which includes `commands`.
pub fn start(shared: &Arc<Shared>, commands: impl Participant + 'static) -> Box<dyn Participant> {
    let group = group_of(shared).expect("the engine leads a data group");
    shared.led_groups.lock().insert(group.leader.group, Arc::downgrade(shared));
    let groups = Arc::downgrade(&group.groups);
    group.leader.client.on_lock_lost(move |lost| _ = groups.upgrade().inspect(|groups| groups.report_lock_lost(lost)));
    Box::new(Drafts::new(group, commands))
}

/// The argument of [`groups::Commands::call`].
pub(super) fn encode_call(keyspace: Keyspace, request: Request<'_>) -> Vec<u8> {
    (keyspace, Vec::from_iter(request.iter())).to_wire()
}

struct Commands {
    client: Client,
    services: Arc<KeyspaceServices>,
}

impl groups::Commands for Commands {
    fn call(&self, command: &[u8]) -> Option<Call<()>> {
        let (keyspace, args) = <(Keyspace, Vec<Vec<u8>>)>::from_wire(command)?;
        let ctx = CommandContext {
            client: self.client.clone(),
            services: Arc::clone(&self.services),
            lookups: Arc::default(),
            settings: Arc::clone(&self.services.settings()),
            keyspace,
            protocol: Protocol::Resp2,
            is_script: false,
            lock_session: None,
            receipt: None,
        };
        let entry = table::find(args.first()?).filter(|entry| entry.command.accepts_argc(args.len()))?;
        let (handler, request) = (entry.command.handler.key_handler()?, OwnedRequest::from_args(&args));
        let WorkKind::Call(service) = handler(&ctx, request.request()).ok()?.kind else { return None };
        Some(service.call.map(drop))
    }

    fn events(&self, tx: &Tx<'_>) -> Result<Box<dyn FnOnce() + Send>, Error> {
        let (notifications, services) = (notifications_of(tx)?, Arc::clone(&self.services));
        Ok(Box::new(move || {
            notifications.iter().for_each(|notification| notification.publish(&services));
            services.blocked_clients.wake_all_consumers();
        }))
    }
}
