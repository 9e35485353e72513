//! How many reads of one thread found their key.

use crate::counter::Counter;

#[derive(Default)]
pub struct Lookups {
    pub hits: Counter,
    pub misses: Counter,
}
