//! Lets a point lookup own the blocks that the block cache does not admit.
//!
//! A full cache gains nothing from a block that is read once. And nothing is evicted from under a reader, so
//! one operation that reads many blocks would keep them all. A lookup without a [`Scratch`] caches every block.

use std::cell::OnceCell;
use std::mem::ManuallyDrop;

use corering_format::block::BlockRef;
use corering_format::compressed::DecompressedBlock;
use corering_runtime::OnMiss;

/// Space for the blocks of one lookup: that of the key, and that of a large value. It is one
/// word, because every get creates and drops it, and few use it.
#[derive(Default)]
pub struct Scratch(ManuallyDrop<OnceCell<Box<[OnceCell<DecompressedBlock>; 2]>>>);

/// The compiler's own drop would be a call in every get.
impl Drop for Scratch {
    #[inline(always)]
    fn drop(&mut self) {
        if self.0.get().is_some() {
            self.free();
        }
    }
}

/// What a lookup does about a block that is not cached.
#[derive(Clone, Copy)]
pub struct MissPolicy<'a> {
    pub(super) on_miss: OnMiss,
    pub(super) scratch: Option<&'a Scratch>,
}

impl From<OnMiss> for MissPolicy<'_> {
    #[inline(always)]
    fn from(on_miss: OnMiss) -> Self {
        MissPolicy { on_miss, scratch: None }
    }
}

impl Scratch {
    #[inline(always)]
    pub fn policy(&self, on_miss: OnMiss) -> MissPolicy<'_> {
        MissPolicy { on_miss, scratch: Some(self) }
    }

    #[cold]
    #[inline(never)]
    fn free(&mut self) {
        self.0.take();
    }

    /// Returns the block as an error if there is no room.
    pub(super) fn keep(&self, block: DecompressedBlock) -> Result<BlockRef<'_>, DecompressedBlock> {
        match self.0.get_or_init(Box::default).iter().find(|slot| slot.get().is_none()) {
            Some(slot) => Ok(slot.get_or_init(|| block).block()),
            None => Err(block),
        }
    }
}
