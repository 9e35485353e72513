//! The command context: the connection state that key commands may use.

use std::sync::Arc;

use corering_engine::{Client, Expiry, Keyspace, SessionKey, ShardId, WriteOptions};
use corering_resp::{Protocol, ReplyFormat};

use super::cursors::Cursors;
use super::lookups::Lookups;
use super::receipts::ReceiptOrder;
use super::reply_limits::ReplyLimits;
use super::services::KeyspaceServices;
use crate::config::Settings;

/// The connection state that key commands depend on.
#[derive(Clone)]
pub struct CommandContext {
    pub client: Client,
    pub services: Arc<KeyspaceServices>,
    pub lookups: Arc<Lookups>,
    /// The settings as of the connection's latest requests.
    pub settings: Arc<Settings>,
    pub keyspace: Keyspace,
    pub protocol: Protocol,
    /// The caller is a script, which reads replies in this process.
    pub is_script: bool,
    /// The lock session that commands use unless they name another.
    pub lock_session: Option<SessionKey>,
    /// Set if the current command may be sent again after a failover.
    pub receipt: Option<ReceiptOrder>,
}

impl CommandContext {
    pub fn client(&self) -> &Client {
        &self.client
    }

    pub fn services(&self) -> &Arc<KeyspaceServices> {
        &self.services
    }

    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    pub fn keyspace(&self) -> Keyspace {
        self.keyspace
    }

    /// The encoding of replies.
    pub fn form(&self) -> ReplyFormat {
        ReplyFormat { protocol: self.protocol, is_direct: self.is_script }
    }

    pub fn cursors(&self) -> &Cursors {
        &self.services.cursors
    }

    /// Whether keyspace notifications are enabled.
    pub fn notifies(&self) -> bool {
        self.settings.notify_keyspace_events.notifies()
    }

    pub fn write_options(&self, expiry: Expiry) -> WriteOptions {
        WriteOptions { durability: Some(self.settings.durability), expiry, session: None }
    }

    #[inline]
    pub fn reply_limits(&self) -> ReplyLimits {
        ReplyLimits::of(&self.settings)
    }

    pub fn wall_ms(&self) -> u64 {
        self.client.clock().wall_ms()
    }

    pub fn monotonic_ms(&self) -> u64 {
        self.services.monotonic_ms()
    }

    pub fn random(&self) -> u64 {
        fastrand::u64(..)
    }

    /// The distinct shards that own `keys`, in ascending order.
    pub fn shards_of(&self, keys: &[&[u8]]) -> Vec<ShardId> {
        let mut shards: Vec<ShardId> = keys.iter().map(|key| self.client.shard_of(key)).collect();
        shards.sort_unstable();
        shards.dedup();
        shards
    }
}
