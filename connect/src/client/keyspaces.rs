//! The named keyspaces whose numbers the program holds.
//!
//! Each new connection reports them, because a restored database may have given a number to another name.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};

use crate::engine::Keyspace;
use crate::engine::wire::Wire;
use crate::protocol::{KeyspaceOp, Request};

#[derive(Clone, Default)]
pub struct OpenKeyspaces(Arc<RwLock<BTreeMap<Keyspace, Vec<u8>>>>);

impl OpenKeyspaces {
    /// Records the outcome of an encoded [`Request::Keyspace`].
    pub fn record(&self, request: &[u8], reply: &[u8]) {
        let Some(Request::Keyspace { name, op }) = Request::from_wire(request) else { return };
        let mut all = self.0.write().unwrap_or_else(PoisonError::into_inner);
        let number = match op {
            KeyspaceOp::Open | KeyspaceOp::Create => Keyspace::from_wire(reply),
            KeyspaceOp::Find => Option::from_wire(reply).flatten(),
            KeyspaceOp::Drop => return all.retain(|_, known| known != name),
        };
        all.extend(number.map(|number| (number, name.to_vec())));
    }

    pub fn list(&self) -> Vec<(Keyspace, Vec<u8>)> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone().into_iter().collect()
    }

    /// The copy is empty if the fork interrupted [`OpenKeyspaces::record`].
    pub fn after_fork(&self) -> OpenKeyspaces {
        OpenKeyspaces(Arc::new(RwLock::new(self.0.try_read().map(|all| all.clone()).unwrap_or_default())))
    }
}
