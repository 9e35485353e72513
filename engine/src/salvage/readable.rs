//! Maps a file of which the disk may be unable to read some pages.

use std::io;
use std::path::Path;
use std::sync::Arc;

use corering_runtime::{BLOCK, Fs, Mapping, OpenMode};

/// Returns the file, or a copy with zeros for such pages, because a mapping would raise SIGBUS.
/// Passes the offset and the error of each to `on_unreadable`.
pub fn map_readable(fs: &dyn Fs, path: &Path, mut on_unreadable: impl FnMut(u64, io::Error)) -> io::Result<Mapping> {
    let file = fs.open(path, OpenMode::Read)?.map()?;
    if file.load_blocking(0..file.len()).is_ok() {
        return Ok(file);
    }
    let mut copy = vec![0; file.len()];
    for (number, page) in copy.chunks_mut(BLOCK).enumerate() {
        if let Err(error) = file.read(number * BLOCK, page) {
            page.fill(0);
            on_unreadable((number * BLOCK) as u64, error);
        }
    }
    Ok(Arc::new(copy))
}
