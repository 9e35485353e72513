//! Who asks, as far as commands on keys may know it.

use std::sync::Arc;

use corering_engine::{Client, Expiry, Keyspace, SessionKey, ShardId, WriteOptions};
use corering_resp::{Form, Protocol};

use super::cursors::Cursors;
use super::hub::Hub;
use crate::config::Settings;

/// The state of a connection that its commands on keys depend on.
#[derive(Clone)]
pub struct Asker {
    pub client: Client,
    pub hub: Arc<Hub>,
    /// As they were when its last requests came.
    pub settings: Arc<Settings>,
    pub keyspace: Keyspace,
    pub protocol: Protocol,
    /// A script asks, which reads replies in this process.
    pub is_script: bool,
    /// Whose locks its commands are about, unless they say.
    pub lock_session: Option<SessionKey>,
}

impl Asker {
    pub fn client(&self) -> &Client {
        &self.client
    }

    pub fn hub(&self) -> &Arc<Hub> {
        &self.hub
    }

    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    pub fn keyspace(&self) -> Keyspace {
        self.keyspace
    }

    /// How its replies are written.
    pub fn form(&self) -> Form {
        Form { protocol: self.protocol, is_direct: self.is_script }
    }

    pub fn cursors(&self) -> &Cursors {
        &self.hub.cursors
    }

    /// Whether anybody may want to know what happens to keys.
    pub fn tells(&self) -> bool {
        self.settings.notify_keyspace_events.tells()
    }

    pub fn write_options(&self, expiry: Expiry) -> WriteOptions {
        WriteOptions { durability: Some(self.settings.durability), expiry, session: None }
    }

    /// Bytes that one reply may have.
    pub fn reply_bytes_max(&self) -> u64 {
        match self.settings.client_output_buffer_limit.hard_bytes {
            0 => u64::MAX,
            max => max,
        }
    }

    pub fn wall_ms(&self) -> u64 {
        self.client.clock().wall_ms()
    }

    pub fn monotonic_ms(&self) -> u64 {
        self.hub.monotonic_ms()
    }

    pub fn random(&self) -> u64 {
        fastrand::u64(..)
    }

    /// Where keys lie, ascending.
    pub fn shards_of(&self, keys: &[&[u8]]) -> Vec<ShardId> {
        let mut shards: Vec<ShardId> = keys.iter().map(|key| self.client.shard_of(key)).collect();
        shards.sort_unstable();
        shards.dedup();
        shards
    }
}
