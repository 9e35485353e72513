//! The unpacked blocks of one table, kept for the next read (docs/internals/tables.md).
//!
//! Guards: a block stays on its shelf as long as the shelf lives, so readers borrow it without a
//! lock or a count. Memory is given back by replacing the shelf with a thinner one.
//! Does not: decide when; `shard/keeper/shelves.rs` does.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use corering_base::event::Event;
use corering_format::packed::Unpacked;

/// Slots are made so many at a time, so that blocks which are never read take next to nothing.
const ROW: usize = 32;

/// The memory that all shelves of a shard may take.
pub struct Allowance {
    max: u64,
    /// Also by shelves that were replaced and are still read.
    taken: AtomicU64,
    /// Since shelves were last thinned.
    added: AtomicU64,
    exceeded: Event,
}

impl Allowance {
    pub fn new(max: u64) -> Allowance {
        Allowance { max, taken: AtomicU64::new(0), added: AtomicU64::new(0), exceeded: Event::default() }
    }

    pub fn taken(&self) -> u64 {
        self.taken.load(Relaxed)
    }

    /// Waits until too much is taken. Gives how many bytes should go.
    pub async fn excess(&self) -> u64 {
        self.exceeded.wait().await;
        self.added.store(0, Relaxed);
        self.taken().saturating_sub(self.max - self.max / 4)
    }

    fn add(&self, bytes: u64) {
        let (taken, added) = (self.taken.fetch_add(bytes, Relaxed), self.added.fetch_add(bytes, Relaxed));
        // Replaced shelves alone may take it all. To thin the others at each read would not help.
        if taken > self.max && added > self.max / 8 {
            self.exceeded.set();
        }
    }
}

#[derive(Default)]
struct Slot {
    block: OnceLock<Unpacked>,
    /// The block was read again since it came here, or a scan came by without leaving it.
    is_wanted: AtomicBool,
}

/// See the module.
pub struct Shelf {
    rows: Box<[OnceLock<Box<[Slot; ROW]>>]>,
    /// None for a table that no shard serves.
    allowance: OnceLock<Arc<Allowance>>,
    /// What it has taken of that.
    bytes: AtomicU64,
}

impl Shelf {
    pub fn new(blocks: usize) -> Shelf {
        let rows = (0..blocks.div_ceil(ROW)).map(|_| OnceLock::new()).collect();
        Shelf { rows, allowance: OnceLock::new(), bytes: AtomicU64::new(0) }
    }

    /// What is put here from now on counts against this allowance.
    pub fn charge_to(&self, allowance: &Arc<Allowance>) {
        self.allowance.get_or_init(|| Arc::clone(allowance));
    }

    pub fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    #[inline(always)]
    fn slot(&self, number: usize) -> Option<&Slot> {
        Some(&self.rows.get(number / ROW)?.get()?[number % ROW])
    }

    /// A block that is read now.
    #[inline(always)]
    pub fn get(&self, number: usize) -> Option<&Unpacked> {
        let slot = self.slot(number)?;
        let block = slot.block.get()?;
        // Threads that read a hot block must not write to its line of memory.
        if !slot.is_wanted.load(Relaxed) {
            slot.is_wanted.store(true, Relaxed);
        }
        Some(block)
    }

    /// A block that may be read soon.
    #[inline(always)]
    pub fn peek(&self, number: usize) -> Option<&Unpacked> {
        self.slot(number)?.block.get()
    }

    /// Of two threads that unpacked one block, both get what the first put here.
    pub fn put(&self, number: usize, block: Unpacked) -> &Unpacked {
        self.made_slot(number).block.get_or_init(|| {
            self.charge(block.bytes().len());
            block
        })
    }

    /// Whether a scan should leave this block here. The second one does, if there is room: a scan of
    /// everything pushes nothing out.
    pub fn takes_from_scan(&self, number: usize) -> bool {
        let has_room = self.allowance.get().is_some_and(|all| all.taken() < all.max - all.max / 8);
        has_room && self.made_slot(number).is_wanted.swap(true, Relaxed)
    }

    fn made_slot(&self, number: usize) -> &Slot {
        let row = self.rows[number / ROW].get_or_init(|| {
            self.charge(size_of::<[Slot; ROW]>());
            Box::default()
        });
        &row[number % ROW]
    }

    fn charge(&self, bytes: usize) {
        if let Some(allowance) = self.allowance.get() {
            self.bytes.fetch_add(bytes as u64, Relaxed);
            allowance.add(bytes as u64);
        }
    }

    /// A shelf with the blocks that were read again since they came here.
    pub fn thinned(&self) -> Shelf {
        let thinned = Shelf::new(self.rows.len() * ROW);
        let mut bytes = 0;
        for (at, row) in self.rows.iter().enumerate() {
            for (number, slot) in (at * ROW..).zip(row.get().into_iter().flat_map(|row| row.iter())) {
                if let Some(block) = slot.block.get().filter(|_| slot.is_wanted.load(Relaxed)) {
                    bytes += thinned.put(number, block.clone()).bytes().len();
                }
            }
            bytes += thinned.rows[at].get().map_or(0, |row| size_of_val(&**row));
        }
        if let Some(allowance) = self.allowance.get() {
            // None of it is new, so it calls for no further thinning.
            thinned.charge_to(allowance);
            thinned.bytes.store(bytes as u64, Relaxed);
            allowance.taken.fetch_add(bytes as u64, Relaxed);
        }
        thinned
    }
}

impl Drop for Shelf {
    fn drop(&mut self) {
        if let Some(allowance) = self.allowance.get() {
            allowance.taken.fetch_sub(self.bytes(), Relaxed);
        }
    }
}
