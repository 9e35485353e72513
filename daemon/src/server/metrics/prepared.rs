//! Metrics of prepared transactions.

use corering_engine::Client;

use super::{Exposition, GAUGE};

pub fn write(client: &Client, text: &mut Exposition) {
    let (intents, now_ms) = (client.intents(), client.clock().wall_ms());
    let help = "Prepared transactions that wait for their coordinator's decision.";
    // The other groups' parts name their coordinator.
    let count = intents.list().filter(|info| info.coordinator.is_empty() || client.slots().is_none()).count();
    text.single("corering_prepared_transactions", GAUGE, help, count);
    let age_ms = intents.list().map(|info| now_ms.saturating_sub(info.prepared_ms)).max().unwrap_or(0);
    let help = "Age of the oldest prepared transaction, or 0 if there is none.";
    text.single("corering_prepared_oldest_age_seconds", GAUGE, help, age_ms as f64 / 1e3);
}
