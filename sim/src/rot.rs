//! Bit rot in a small closed database: flips every bit and swaps every pair of blocks.
//!
//! Guards: either every read is correct, including locks, sessions, ephemeral keys and commit
//! outcomes, or the open fails with the file and byte offset. If it fails, `check` reports the same
//! file. There is never a wrong value, a panic or a hang.

mod closed;

use std::ops::Range;
use std::path::Path;
use std::rc::Rc;

use corering_engine::Error;
use corering_engine::layout::KEYRING_FILE;
use corering_engine::runtime::BLOCK;
use corering_simulator::{Disk, Rng, Sim, SimConfig};

use self::closed::{ClosedDb, build_closed_db};
use crate::stats::RunStats;
use crate::support::{Storage, check, text};

/// One injected corruption.
#[derive(Clone, Debug)]
enum Corruption {
    Bit { path: String, byte: u64, bit: u8 },
    Swap { a: (String, u64), b: (String, u64) },
}

/// Whether a block holds anything but zeros.
fn is_written(bytes: &[u8]) -> bool {
    bytes.iter().any(|byte| *byte != 0)
}

/// The bytes to corrupt, in order: all bytes of all files, but only one in 4099 of all-zero
/// regions. Those were never written and are never read, and they make up nearly all of the space
/// of root records and segments.
fn byte_offsets(disk: &Disk) -> Vec<(String, u64)> {
    let mut offsets = Vec::new();
    for (path, _) in disk.files() {
        let bytes = disk.read(&path).unwrap_or_default();
        for (block, content) in bytes.chunks(64).enumerate() {
            let first = block as u64 * 64;
            let chosen: Vec<u64> = (first..first + content.len() as u64)
                .filter(|byte| is_written(content) || byte.is_multiple_of(4_099))
                .collect();
            offsets.extend(chosen.into_iter().map(|byte| (path.clone(), byte)));
        }
    }
    offsets
}

/// Every pair of blocks with different contents, over all files, of which at least one was written.
fn swaps(disk: &Disk) -> Vec<((String, u64), (String, u64))> {
    let (mut written, mut empty) = (Vec::new(), Vec::new());
    for (path, _) in disk.files() {
        let bytes = disk.read(&path).unwrap_or_default();
        let mut first_empty = true;
        for (block, content) in bytes.as_chunks::<BLOCK>().0.iter().enumerate() {
            let location = ((path.clone(), block as u64), content.to_vec());
            if is_written(content) {
                written.push(location);
            } else if std::mem::take(&mut first_empty) {
                // All zero blocks of a file are equivalent.
                empty.push(location);
            }
        }
    }
    let mut pairs = Vec::new();
    for (at, (location, content)) in written.iter().enumerate() {
        let others = written[at + 1..].iter().chain(&empty);
        pairs.extend(others.filter(|(_, other)| other != content).map(|(other, _)| (location.clone(), other.clone())));
    }
    pairs
}

/// Returns whether the corruption was detected. Fails on a wrong read, or on an error that does not
/// name the damaged file.
fn inject_and_verify(closed: &ClosedDb, corruption: &Corruption) -> Result<bool, String> {
    let mut disk = closed.disk.clone();
    let damaged_files: Vec<String> = match corruption {
        Corruption::Bit { path, byte, bit } => {
            disk.flip_bit(path, *byte, *bit).map_err(text)?;
            vec![path.clone()]
        }
        Corruption::Swap { a, b } => {
            disk.swap_blocks((Path::new(&a.0), a.1), (Path::new(&b.0), b.1)).map_err(text)?;
            vec![a.0.clone(), b.0.clone()]
        }
    };
    let config = SimConfig { step_budget: 100_000, ..SimConfig::of_seed(3) };
    let sim = Sim::with(3, config, disk);
    let checked = sim.block_on(check(&sim.host())).map_err(text)?;
    let read = sim.block_on(closed.read_contents(sim.clone())).map_err(text)?;
    sim.power_off();
    // A log spans its segments, so damage in one may be reported against the next one or against
    // their directory.
    let is_named = |message: &str| {
        damaged_files.iter().any(|path| {
            let dir = path.rsplit_once('/').map_or("", |(dir, _)| dir);
            message.contains(path) || (dir.ends_with("/wal") && message.contains(dir))
        })
    };
    match read {
        Ok(found) if found == closed.expected => Ok(false),
        Ok(found) => Err(format!("read wrong data: {found:?}")),
        Err(error @ (Error::Corrupt { .. } | Error::Incompatible { .. })) if is_named(&error.to_string()) => {
            let report = checked.map_err(|e| format!("failed with '{error}', and the check failed too: {e}"))?;
            let named = report.damages.iter().any(|damage| is_named(&damage.path.display().to_string()));
            if named {
                Ok(true)
            } else {
                Err(format!("failed with '{error}', but the check does not report that damage:\n{report}"))
            }
        }
        Err(error) => Err(format!("the error does not name the damaged file: {error}")),
    }
}

/// How many corruptions were injected, and how many were detected.
#[derive(Clone, Copy, Default, Debug)]
pub struct CorruptionCounts {
    pub tried: u64,
    pub detected: u64,
}

fn inject_all(closed: &ClosedDb, corruptions: impl Iterator<Item = Corruption>) -> Result<CorruptionCounts, String> {
    let mut done = CorruptionCounts::default();
    for corruption in corruptions {
        let detected = inject_and_verify(closed, &corruption).map_err(|e| format!("{corruption:?}: {e}"))?;
        done.tried += 1;
        done.detected += u64::from(detected);
    }
    Ok(done)
}

/// The number of parts into which all corruptions are divided. A seed runs one part, so this many
/// consecutive seeds cover all.
pub const PARTITIONS: u64 = 1_000;

/// The seed's share of `0..len`: every `PARTITIONS`-th index.
fn seed_share(seed: u64, len: usize) -> impl Iterator<Item = usize> {
    (usize::try_from(seed % PARTITIONS).expect("the remainder fits in usize")..len).step_by(PARTITIONS as usize)
}

thread_local! {
    /// Built once per thread, for all seeds that it runs.
    static CLOSED: Rc<ClosedDb> = Rc::new(build_closed_db(Storage::Plain).expect("a disk without faults"));
    static ENCRYPTED: Rc<ClosedDb> = Rc::new(build_closed_db(Storage::Encrypted).expect("a disk without faults"));
}

fn closed_db(storage: Storage) -> Rc<ClosedDb> {
    match storage {
        Storage::Plain => CLOSED.with(Rc::clone),
        Storage::Encrypted => ENCRYPTED.with(Rc::clone),
    }
}

/// Each pass over all corruptions is followed by one with encryption.
fn storage_of(seed: u64) -> Storage {
    if (seed / PARTITIONS).is_multiple_of(2) { Storage::Plain } else { Storage::Encrypted }
}

/// Flips each bit of the seed's share of bytes.
pub fn run_bit_flips(seed: u64, _replay: Option<&str>) -> Result<RunStats, String> {
    let closed = closed_db(storage_of(seed));
    let offsets = byte_offsets(&closed.disk);
    let all = seed_share(seed, offsets.len()).flat_map(|at| (0..8).map(move |bit| (at, bit)));
    let corruptions = all.map(|(at, bit)| Corruption::Bit { path: offsets[at].0.clone(), byte: offsets[at].1, bit });
    Ok(to_stats("flipped bits", inject_all(&closed, corruptions)?))
}

/// Runs the seed's share of block swaps.
pub fn run_block_swaps(seed: u64, _replay: Option<&str>) -> Result<RunStats, String> {
    let closed = closed_db(storage_of(seed));
    let pairs = swaps(&closed.disk);
    let corruptions =
        seed_share(seed, pairs.len()).map(|at| Corruption::Swap { a: pairs[at].0.clone(), b: pairs[at].1.clone() });
    Ok(to_stats("swapped blocks", inject_all(&closed, corruptions)?))
}

fn to_stats(what: &'static str, done: CorruptionCounts) -> RunStats {
    let mut stats = RunStats::default();
    stats.ops.insert(what, done.tried);
    stats.ops.insert("corruptions detected", done.detected);
    stats
}

/// Swaps every pair of blocks at the same offset in two tables. These blocks are the most alike.
pub fn swap_blocks_between_tables(storage: Storage) -> Result<CorruptionCounts, String> {
    let closed = closed_db(storage);
    let pairs = swaps(&closed.disk).into_iter();
    let alike = pairs.filter(|(a, b)| a.1 == b.1 && a.0.contains("/tables/") && b.0.contains("/tables/"));
    inject_all(&closed, alike.map(|(a, b)| Corruption::Swap { a, b }))
}

/// Swaps each block of the keyring with every other block.
pub fn swap_keyring_blocks() -> Result<CorruptionCounts, String> {
    let closed = closed_db(Storage::Encrypted);
    let pairs = swaps(&closed.disk).into_iter().filter(|(a, b)| a.0 == KEYRING_FILE || b.0 == KEYRING_FILE);
    inject_all(&closed, pairs.map(|(a, b)| Corruption::Swap { a, b }))
}

/// Runs a random sample of all bit flips and block swaps, for quick tests.
pub fn sample(storage: Storage, seeds: Range<u64>) -> Result<[CorruptionCounts; 2], String> {
    let closed = closed_db(storage);
    let (offsets, pairs) = (byte_offsets(&closed.disk), swaps(&closed.disk));
    let mut rng = Rng::stream(seeds.start, "rot");
    let drawn: Vec<Corruption> = seeds
        .clone()
        .map(|_| {
            let (path, byte) = rng.pick(&offsets).clone();
            Corruption::Bit { path, byte, bit: rng.below(8) as u8 }
        })
        .collect();
    let swapped: Vec<Corruption> = seeds
        .map(|_| {
            let (a, b) = rng.pick(&pairs).clone();
            Corruption::Swap { a, b }
        })
        .collect();
    Ok([inject_all(&closed, drawn.into_iter())?, inject_all(&closed, swapped.into_iter())?])
}
