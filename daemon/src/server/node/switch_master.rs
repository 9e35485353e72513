//! Publishes `+switch-master` to this node's clients when the leader changes, as a Sentinel does.

use std::rc::Rc;
use std::time::Duration;

use corering_exec::services::Audience;

use super::thread::NodeThread;
use crate::connection::registry::{ClientFlags, ClientInfo};

const CHECK_INTERVAL: Duration = Duration::from_millis(100);

pub async fn announce(thread: Rc<NodeThread>) {
    let shared = &thread.follower.shared;
    let mut known: Option<String> = None;
    loop {
        if let Some(leader) = thread.node.leader()
            && let Some((host, port)) = leader.info.client_address.rsplit_once(':')
        {
            let current = format!("{} {port}", host.trim_matches(['[', ']']));
            if let Some(former) = known.replace(current.clone()).filter(|former| *former != current) {
                // The other nodes notify their own clients.
                let is_own = |client: &ClientInfo| !client.has(ClientFlags::FORWARDED);
                for name in shared.master_names.with_configured(&shared.services.settings().sentinel_master_names) {
                    let message = format!("{name} {former} {current}");
                    shared.pubsub.publish_to(is_own, Audience::All, b"+switch-master", message.as_bytes(), |_, _| {});
                }
            }
        }
        thread.sleep(CHECK_INTERVAL).await;
    }
}
