//! Tests of the simulator's own guarantees.

mod crashes;
mod disk_faults;
mod enumeration;
mod schedule;
mod world;

use std::path::Path;
use std::sync::Arc;

use corering_runtime::{AlignedBuf, BLOCK, File, Fs, IoBuf, OpenMode};

use super::*;

/// Creates a direct I/O file with a durable directory entry.
fn create(fs: &Arc<dyn Fs>, path: &str) -> Arc<dyn File> {
    let file = fs.open(Path::new(path), OpenMode::CreateNewDirect).unwrap();
    fs.sync_dir(Path::new("")).unwrap();
    file
}

fn buf(byte: u8, blocks: usize) -> IoBuf {
    let mut memory = AlignedBuf::zeroed(blocks * BLOCK);
    memory.fill(byte);
    IoBuf::heap(memory, blocks * BLOCK)
}
