//! Verifies a new table by reading it back from the disk, through the page cache.

use std::ops::Range;

use corering_base::error::Result;
use corering_format::table_index::BlockHandle;

use super::file::Table;

fn end_of(handle: BlockHandle) -> u64 {
    handle.at + u64::from(handle.len)
}

impl Table {
    /// Reads these bytes from disk and blocks until they are in memory.
    pub fn load_blocking(&self, bytes: Range<u64>) -> Result<()> {
        let loaded = self.map.load_blocking(bytes.start as usize..(bytes.end as usize).min(self.map.len()));
        loaded.map_err(|error| self.read_error(bytes.start, error))
    }

    /// Verifies the checksums of the blocks from `first` that end at or before byte `upto`. These
    /// bytes must be in memory. Returns the first block that ends later.
    pub fn check_blocks(&self, first: usize, upto: u64) -> Result<usize> {
        self.load_index()?;
        let mut number = first;
        while let Some(handle) = self.found_handle(number)?.filter(|handle| end_of(*handle) <= upto) {
            self.prefetch_block(number + 1);
            self.check_crc(self.stored_bytes(handle), handle, number)?;
            self.set_checked(number, true);
            number += 1;
        }
        Ok(number)
    }
}
