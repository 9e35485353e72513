//! Keyspace hit and miss counters of one thread.

use crate::counter::Counter;

#[derive(Default)]
pub struct Lookups {
    pub hits: Counter,
    pub misses: Counter,
}
