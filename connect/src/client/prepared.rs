//! The second phase of a two-phase commit. The calls are those of the engine's client.

use super::{Call, Connection};
use crate::engine::CommitTs;
use crate::engine::prepared::PreparedInfo;
use crate::protocol::Request;

impl Connection {
    pub fn prepared(&self) -> Call<Vec<PreparedInfo>> {
        self.channel.call(&Request::Prepared)
    }

    pub fn commit_prepared(&self, name: impl AsRef<[u8]>) -> Call<CommitTs> {
        self.channel.call(&Request::CommitPrepared { name: name.as_ref() })
    }

    pub fn rollback_prepared(&self, name: impl AsRef<[u8]>) -> Call<bool> {
        self.channel.call(&Request::RollbackPrepared { name: name.as_ref() })
    }
}
