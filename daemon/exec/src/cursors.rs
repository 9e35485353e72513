//! Cursors of SCAN, HSCAN, SSCAN and ZSCAN: numbers that stand for a position in the order of keys
//! or entries.
//!
//! Guards: an iteration returns every key that exists from its start to its end, even if its cursor
//! is evicted.
//!
//! A cursor is below 2^52, because many clients store it as a double or as a signed integer. Its
//! low 36 bits identify an entry of a bounded table, which holds the last key returned. The next 16
//! bits are that key's first two bytes. If the entry is gone (evicted, or the server was
//! restarted), the iteration resumes at the first key with those two bytes. Some keys are then
//! repeated, as SCAN allows, and none is missed.
//!
//! An iteration in progress holds one entry. Its earlier cursors are kept for retries in a
//! separate, smaller table, so that one busy iteration does not evict many slow ones.

use std::collections::{HashMap, VecDeque};

use parking_lot::Mutex;

const LIVE_MAX: usize = 1 << 16;
const USED_MAX: usize = 1 << 12;
/// Maximum bytes of keys in each of the two tables.
const BYTES_MAX: usize = 16 << 20;
const ID_BITS: u32 = 36;
const ID_MASK: u64 = (1 << ID_BITS) - 1;
const PREFIX_BITS: u32 = 16;

/// The position at which an iteration resumes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ScanPosition {
    Start,
    After(Vec<u8>),
    /// At the first key that is greater than or equal to this one.
    From(Vec<u8>),
}

#[derive(Default)]
struct CursorTable {
    keys: HashMap<u64, Box<[u8]>>,
    order: VecDeque<u64>,
    bytes: usize,
}

impl CursorTable {
    fn insert(&mut self, id: u64, key: Box<[u8]>, len_max: usize) {
        self.bytes += key.len();
        self.keys.insert(id, key);
        self.order.push_back(id);
        while self.keys.len() > len_max || self.bytes > BYTES_MAX {
            let Some(oldest) = self.order.pop_front() else { break };
            self.remove(oldest);
        }
        // Removed ids stay in `order`. Sweep them out once they make up most of it.
        if self.order.len() > 2 * len_max {
            let keys = &self.keys;
            self.order.retain(|id| keys.contains_key(id));
        }
    }

    fn remove(&mut self, id: u64) -> Option<Box<[u8]>> {
        let key = self.keys.remove(&id)?;
        self.bytes -= key.len();
        Some(key)
    }
}

#[derive(Default)]
struct CursorTables {
    live: CursorTable,
    used: CursorTable,
    /// The last id issued; `None` before the first. Ids are sequential, so an evicted cursor never
    /// refers to another cursor's entry.
    last_id: Option<u64>,
}

/// The cursors of all connections.
#[derive(Default)]
pub struct Cursors {
    tables: Mutex<CursorTables>,
}

impl Cursors {
    /// The position that `cursor` stands for. The cursor stays valid in case the client retries.
    pub fn position(&self, cursor: u64) -> ScanPosition {
        // No valid cursor is this large. Only a restart from the beginning is sure to miss no key.
        if cursor == 0 || cursor >> (ID_BITS + PREFIX_BITS) != 0 {
            return ScanPosition::Start;
        }
        let id = cursor & ID_MASK;
        let mut tables = self.tables.lock();
        if let Some(key) = tables.live.remove(id) {
            tables.used.insert(id, key.clone(), USED_MAX);
            return ScanPosition::After(key.into_vec());
        }
        match tables.used.keys.get(&id) {
            Some(key) => ScanPosition::After(key.to_vec()),
            None => {
                // A trailing zero may be padding for a shorter key.
                let prefix = ((cursor >> ID_BITS) as u16).to_be_bytes();
                let len = prefix.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
                ScanPosition::From(prefix.get(..len).unwrap_or_default().to_vec())
            }
        }
    }

    /// Returns a cursor for the position after `key`. Ids start at `random`, so that cursors of an
    /// earlier server run are not mistaken for current ones.
    pub fn after(&self, key: &[u8], random: impl Fn() -> u64) -> u64 {
        let byte = |i: usize| u64::from(key.get(i).copied().unwrap_or(0));
        let prefix = byte(0) << 8 | byte(1);
        let mut tables = self.tables.lock();
        let last = tables.last_id.unwrap_or_else(random);
        let is_taken = |id: &u64| tables.live.keys.contains_key(id) || tables.used.keys.contains_key(id);
        // Zero is reserved for the start. The tables hold fewer entries than there are ids, so a
        // free id exists.
        let id = (1..).map(|step| last.wrapping_add(step) & ID_MASK).find(|id| *id != 0 && !is_taken(id)).unwrap_or(1);
        tables.last_id = Some(id);
        tables.live.insert(id, key.into(), LIVE_MAX);
        prefix << ID_BITS | id
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    fn counter(from: u64) -> impl Fn() -> u64 {
        let next = Cell::new(from);
        move || next.replace(next.get() + 1)
    }

    #[test]
    fn a_cursor_can_be_reused() {
        let cursors = Cursors::default();
        let random = counter(0);
        let cursor = cursors.after(b"key:17", &random);
        assert_ne!(cursor, 0);
        for _ in 0..3 {
            assert_eq!(cursors.position(cursor), ScanPosition::After(b"key:17".to_vec()));
        }
        assert_eq!(cursors.position(0), ScanPosition::Start);
        assert_eq!(cursors.position(u64::MAX), ScanPosition::Start, "not a valid cursor");
    }

    #[test]
    fn a_cursor_fits_a_double_and_a_signed_integer() {
        for seed in [0, 1, u64::MAX, u64::MAX - 1, 1 << 35] {
            for key in [&b"user:17"[..], b"", "ключ:1".as_bytes(), b"\xff\xff\xff"] {
                let cursors = Cursors::default();
                let cursor = cursors.after(key, || seed);
                assert!(cursor != 0 && cursor < 1 << 53, "{cursor}");
                assert_eq!(cursor as f64 as u64, cursor);
                assert_eq!(cursors.position(cursor), ScanPosition::After(key.to_vec()));
            }
        }
    }

    #[test]
    fn an_evicted_cursor_never_refers_to_another_entry() {
        let cursors = Cursors::default();
        let first = cursors.after(b"a", || 0);
        for i in 0..2 * LIVE_MAX {
            cursors.after(&i.to_be_bytes(), || 0);
        }
        assert_eq!(cursors.position(first), ScanPosition::From(b"a".to_vec()));
    }

    #[test]
    fn an_evicted_cursor_never_skips_keys() {
        let cursors = Cursors::default();
        for key in [&b"key:17"[..], b"k", b"", b"\0", b"\0\0", b"k\0x", b"\xff\xff\xff"] {
            let cursor = cursors.after(key, counter(5));
            let ScanPosition::From(from) = Cursors::default().position(cursor) else {
                panic!("the cursor should be unknown")
            };
            assert!(from.as_slice() <= key, "{from:?} {key:?}");
        }
    }

    #[test]
    fn a_busy_iteration_does_not_evict_a_slow_one() {
        let cursors = Cursors::default();
        let random = counter(1);
        let slow = cursors.after(b"slow", &random);
        let mut busy = cursors.after(b"busy", &random);
        for i in 0..200_000u32 {
            assert!(matches!(cursors.position(busy), ScanPosition::After(_)));
            busy = cursors.after(&i.to_be_bytes(), &random);
        }
        assert_eq!(cursors.position(slow), ScanPosition::After(b"slow".to_vec()));
        let tables = cursors.tables.lock();
        assert!(tables.used.keys.len() <= USED_MAX && tables.used.order.len() <= 2 * USED_MAX + 1);
    }

    #[test]
    fn memory_is_bounded() {
        let cursors = Cursors::default();
        let random = counter(1);
        let long = vec![b'k'; 60_000];
        for _ in 0..1000 {
            cursors.after(&long, &random);
        }
        assert!(cursors.tables.lock().live.bytes <= BYTES_MAX);
        for i in 0..2 * LIVE_MAX {
            cursors.after(&i.to_be_bytes(), &random);
        }
        assert!(cursors.tables.lock().live.keys.len() <= LIVE_MAX);
    }
}
