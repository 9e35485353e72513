//! Runs the steps of a program that commits later, such as the commands of a script.
//!
//! Guards: a step writes nothing to the database.
//! Does not: detect conflicts, or wait until what a step has read is durable. The operation that
//! commits the draft does both.

use corering_base::ids::ShardId;

use super::Client;
use crate::shard::{ShardCore, ShardHandle, Tx};

impl Client {
    /// Runs `f` at once on the latest state of `shards`, which must be in ascending order. Its writes
    /// are discarded, unless it moves them into a draft with [`Tx::with_draft`].
    ///
    /// Returns `None` if a shard takes no requests at the moment. [`Client::run_over`] waits for it,
    /// or reports why it has stopped.
    pub fn run_uncommitted<T>(&self, shards: &[ShardId], f: impl FnOnce(&mut Tx<'_>) -> T) -> Option<T> {
        self.check_open().ok()?;
        let is_ready = |core: &mut ShardCore| core.refusal().is_none() && core.accepts();
        if let [shard] = shards {
            return self.shared.shards.get(shard.index())?.with_core(|core| {
                let (state, _) = is_ready(core).then(|| core.view.latest())?;
                Some(f(&mut Tx::uncommitted(&[core.tx_shard(&state)], core.tx_context())))
            });
        }
        let handles: Option<Vec<_>> = shards.iter().map(|shard| self.shared.shards.get(shard.index())).collect();
        ShardHandle::with_cores(&handles?, |cores| {
            let states: Vec<_> =
                cores.iter_mut().map(|core| is_ready(core).then(|| core.view.latest().0)).collect::<Option<_>>()?;
            let parts: Vec<_> = cores.iter().zip(&states).map(|(core, state)| core.tx_shard(state)).collect();
            Some(f(&mut Tx::uncommitted(&parts, cores.first()?.tx_context())))
        })
    }
}
