//! A hash table's array that is replaced by larger ones while readers use it without a lock.
//!
//! Guards: no array is freed before the table, and a reader's mask never exceeds its array.

#![allow(unsafe_code)]

use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::atomic::{AtomicPtr, AtomicUsize};

use parking_lot::Mutex;

pub(super) struct GrowingTable<T> {
    /// The start of the last array, and its length minus one.
    start: AtomicPtr<T>,
    mask: AtomicUsize,
    arrays: Mutex<Vec<Vec<T>>>,
}

impl<T: Default + Sync> GrowingTable<T> {
    /// Returns a table of one slot.
    pub fn new() -> GrowingTable<T> {
        let mut array = vec![T::default()];
        GrowingTable { start: array.as_mut_ptr().into(), mask: 0.into(), arrays: vec![array].into() }
    }

    pub fn len(&self) -> usize {
        self.mask.load(Acquire) + 1
    }

    /// Returns the slot of a hash. While the table grows, it may be another one.
    #[inline(always)]
    pub fn slot(&self, hash: u64) -> &T {
        let index = hash as usize & self.mask.load(Acquire);
        // SAFETY: an array is published before its mask, so this is the mask's array or a later and
        // larger one. Arrays live as long as `self`, and are never borrowed mutably once published.
        unsafe { &*self.start.load(Acquire).add(index) }
    }

    /// Grows to `2^level` slots. `copy` gets the old and the new array.
    #[cold]
    pub fn grow_to(&self, level: usize, copy: impl FnOnce(&[T], &[T])) {
        let mut arrays = self.arrays.lock();
        let Some(old) = arrays.last().filter(|old| old.len() < 1 << level) else { return };
        let mut new: Vec<T> = (0..1_usize << level).map(|_| T::default()).collect();
        copy(old, &new);
        let (start, mask) = (new.as_mut_ptr(), new.len() - 1);
        arrays.push(new);
        self.start.store(start, Release);
        self.mask.store(mask, Release);
    }

    #[cfg(test)]
    pub fn allocated_bytes(&self) -> usize {
        self.arrays.lock().iter().map(|array| size_of_val(&array[..])).sum()
    }
}
