//! Rebuilds a queue after a salvage. A message whose index entry is lost is deliverable at once.

use corering_base::error::Result;

use super::QueueStore;
use super::format::{DEAD, Delivery, MESSAGES, PREPARED, Prepared, QueueHeader, SUCCESSORS, TAILS, UNDECIDED};
use crate::services::rebuild::Rebuild;

impl Rebuild for QueueHeader {
    const ITEMS: &str = "messages";
    const DERIVED: &[u8] = &[TAILS, SUCCESSORS];
    const INDEXED: &[u8] = &[MESSAGES, PREPARED];
    /// The delivery state of a live message, the entry of a dead one, and whether it is deleted.
    type Remembered = (Option<Delivery>, Option<Vec<u8>>, bool);

    fn count(store: &QueueStore<'_, '_>) -> Result<u64> {
        Ok(store.stats()?.map_or(0, |stats| stats.depth + stats.dead + stats.prepared))
    }

    fn split(store: &QueueStore<'_, '_>, table: u8, id: &[u8]) -> Result<Vec<Vec<u8>>> {
        match table {
            MESSAGES => Ok(store.bundle_ids(store.parse_id(id)?)?.map(|id| id.to_be_bytes().to_vec()).collect()),
            _ => Ok(vec![id.to_vec()]),
        }
    }

    fn remember(store: &QueueStore<'_, '_>, id: &[u8]) -> Result<Self::Remembered> {
        let delivery = store.delivery(store.parse_id(id)?).unwrap_or_default();
        let is_deleted = store.is_deleted(store.parse_id(id)?).unwrap_or_default();
        Ok((delivery, store.scheduled(DEAD, 0, id).unwrap_or_default().map(<[u8]>::to_vec), is_deleted))
    }

    fn reset(&mut self) {
        (self.fresh_start, self.fresh, self.grouped) = (self.fresh_end, 0, 0);
    }

    fn restore(
        store: &mut QueueStore<'_, '_>,
        table: u8,
        id: &[u8],
        (delivery, death, is_deleted): &Self::Remembered,
    ) -> Result<()> {
        if table == PREPARED {
            let prepared = store.get_intact::<Prepared>(PREPARED, id)?;
            return prepared.map_or(Ok(()), |prepared| store.schedule(UNDECIDED, prepared.check_at_ms, id, &[]));
        }
        let number = store.parse_id(id)?;
        store.header.last_id = store.header.last_id.max(number);
        if *is_deleted {
            return store.delete_messages(number..number + 1);
        }
        if let Some(death) = death {
            return store.schedule(DEAD, 0, id, death);
        }
        let ordering_key = store.message(number)?.unwrap_or_default().ordering_key.to_vec();
        let (due_ms, attempts) = delivery.as_ref().map_or((0, 0), |delivery| (delivery.due_ms, delivery.attempts));
        store.enqueue(number, &ordering_key, due_ms.saturating_sub(store.now_ms), attempts)
    }
}
