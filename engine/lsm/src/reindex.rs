//! Builds a table's index and bloom filter from its data blocks, which identify themselves.

use corering_base::error::Result;
use corering_format::block::{BlockRef, HEADER_LEN};
use corering_format::bloom::BloomBuilder;
use corering_format::compressed::VerifiedBlock;
use corering_format::table_index::{BlockHandle, IndexBuilder};
use corering_runtime::{BLOCK, OnMiss};

use super::file::Table;

impl Table {
    /// The encoded index and bloom filter. `None` if a block is damaged.
    pub(super) fn index_from_blocks(&self) -> Result<Option<(Vec<u8>, Vec<u8>)>> {
        let (db_id, id) = (self.footer().db_id, self.meta().id);
        let (mut index, mut bloom) = (IndexBuilder::default(), BloomBuilder::new(self.meta().keys as usize, db_id, id));
        let mut end = 0;
        for number in 0..self.block_count() {
            let Some(handle) = self.block_after(end, number)? else { return Ok(None) };
            let stored = self.copy_block(handle, number, OnMiss::Wait)?;
            let opened =
                VerifiedBlock::open_with(&stored, handle.len, self.block_id(number), self.decryptor.as_deref());
            let Ok(opened) = opened else { return Ok(None) };
            let block = opened.block();
            let entries: Option<Vec<_>> = (0..block.count()).map(|at| block.entry(at)).collect();
            let Some(entries @ [.., last]) = entries.as_deref() else { return Ok(None) };
            bloom.add(&Vec::from_iter(entries.iter().map(|entry| Table::hash(entry.keyspace, entry.key))));
            index.push(handle, (last.keyspace, last.key, last.ts));
            end = handle.at + u64::from(handle.len);
        }
        Ok(Some((index.finish(db_id, id), bloom.finish())))
    }

    /// Finds a block, given the end of the one before it. Padding may be between them.
    fn block_after(&self, end: u64, number: usize) -> Result<Option<BlockHandle>> {
        for at in [end, end.next_multiple_of(BLOCK as u64)] {
            let mut header = [0; HEADER_LEN];
            self.map.read(at as usize, &mut header).map_err(|error| self.read_error(at, error))?;
            if BlockRef::owner(&header) == Some((self.footer().db_id, self.meta().id))
                && let Some((found, len)) = BlockRef::peek_number_and_len(&header)
                && found as usize == number
                && at + u64::from(len) <= self.data_len()
            {
                return Ok(Some(BlockHandle { at, len }));
            }
        }
        Ok(None)
    }
}
