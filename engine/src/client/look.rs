//! Several reads of one shard at one moment, in the caller's thread.

use super::{Client, Snapshot};
use crate::error::Result;
pub use crate::shard::look::Look;

impl Client {
    /// Read what lies on the shard of `key`, as [`Client::get`] would, all of one moment.
    pub fn look<T>(&self, key: &[u8], f: impl FnOnce(&Look<'_>) -> T) -> Result<T> {
        let view = &self.handle_of(key).view;
        let (state, at) = view.latest();
        self.check_open()?;
        Ok(f(&Look { shard: view.id, state: &state, at, clock: &*self.shared.clock }))
    }

    /// As [`Client::look`], in a view.
    pub fn look_at<T>(&self, snapshot: &Snapshot, key: &[u8], f: impl FnOnce(&Look<'_>) -> T) -> Result<T> {
        self.check_open()?;
        let view = &self.handle_of(key).view;
        let (state, at) = view.at(snapshot.mark(view.id));
        Ok(f(&Look { shard: view.id, state: &state, at, clock: &*self.shared.clock }))
    }
}
