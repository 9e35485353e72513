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
use corering_engine::check::check_on;
use corering_engine::runtime::BLOCK;
use corering_simulator::{Disk, Rng, Sim, SimConfig};

use self::closed::{Closed, closed};
use crate::account::Account;
use crate::support::text;

/// One injected corruption.
#[derive(Clone, Debug)]
enum Rot {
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
fn bits(disk: &Disk) -> Vec<(String, u64)> {
    let mut places = Vec::new();
    for (path, _) in disk.files() {
        let bytes = disk.read(&path).unwrap_or_default();
        for (block, content) in bytes.chunks(64).enumerate() {
            let first = block as u64 * 64;
            let chosen: Vec<u64> = (first..first + content.len() as u64)
                .filter(|byte| is_written(content) || byte.is_multiple_of(4_099))
                .collect();
            places.extend(chosen.into_iter().map(|byte| (path.clone(), byte)));
        }
    }
    places
}

/// Every pair of blocks with different contents, over all files, of which at least one was written.
fn swaps(disk: &Disk) -> Vec<((String, u64), (String, u64))> {
    let (mut written, mut empty) = (Vec::new(), Vec::new());
    for (path, _) in disk.files() {
        let bytes = disk.read(&path).unwrap_or_default();
        let mut first_empty = true;
        for (block, content) in bytes.chunks_exact(BLOCK).enumerate() {
            let place = ((path.clone(), block as u64), content.to_vec());
            if is_written(content) {
                written.push(place);
            } else if std::mem::take(&mut first_empty) {
                // All zero blocks of a file are equivalent.
                empty.push(place);
            }
        }
    }
    let mut pairs = Vec::new();
    for (at, (place, content)) in written.iter().enumerate() {
        let others = written[at + 1..].iter().chain(&empty);
        pairs.extend(others.filter(|(_, other)| other != content).map(|(other, _)| (place.clone(), other.clone())));
    }
    pairs
}

/// Returns whether the corruption was detected. Fails on a wrong read, or on an error that does not
/// name the damaged file.
fn suffer(closed: &Closed, rot: &Rot) -> Result<bool, String> {
    let mut disk = closed.disk.clone();
    let struck: Vec<String> = match rot {
        Rot::Bit { path, byte, bit } => {
            disk.flip_bit(path, *byte, *bit).map_err(text)?;
            vec![path.clone()]
        }
        Rot::Swap { a, b } => {
            disk.swap_blocks((Path::new(&a.0), a.1), (Path::new(&b.0), b.1)).map_err(text)?;
            vec![a.0.clone(), b.0.clone()]
        }
    };
    let config = SimConfig { step_budget: 100_000, ..SimConfig::of_seed(3) };
    let sim = Sim::with(3, config, disk);
    let checked = sim.block_on(check_on(sim.host(), &mut |_| ())).map_err(text)?;
    let read = sim.block_on(closed.look(sim.clone())).map_err(text)?;
    sim.power_off();
    // A log spans its segments, so damage in one may be reported against the next one or against
    // their directory.
    let is_named = |said: &str| {
        struck.iter().any(|path| {
            let dir = path.rsplit_once('/').map_or("", |(dir, _)| dir);
            said.contains(path) || (dir.ends_with("/wal") && said.contains(dir))
        })
    };
    match read {
        Ok(found) if found == closed.right => Ok(false),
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
pub struct Suffered {
    pub tried: u64,
    pub refused: u64,
}

fn suffer_all(closed: &Closed, rots: impl Iterator<Item = Rot>) -> Result<Suffered, String> {
    let mut done = Suffered::default();
    for rot in rots {
        let refused = suffer(closed, &rot).map_err(|e| format!("{rot:?}: {e}"))?;
        done.tried += 1;
        done.refused += u64::from(refused);
    }
    Ok(done)
}

/// The number of parts into which all corruptions are divided. A seed runs one part, so this many
/// consecutive seeds cover all.
pub const PIECES: u64 = 1_000;

/// The seed's share of `0..len`: every `PARTITIONS`-th index.
fn share(seed: u64, len: usize) -> impl Iterator<Item = usize> {
    (usize::try_from(seed % PIECES).expect("the remainder fits in usize")..len).step_by(PIECES as usize)
}

thread_local! {
    /// Built once per thread, for all seeds that it runs.
    static CLOSED: Rc<Closed> = Rc::new(closed().expect("a disk without faults"));
}

/// Flips each bit of the seed's share of bytes.
pub fn flips(seed: u64, _replay: Option<&str>) -> Result<Account, String> {
    let closed = CLOSED.with(Rc::clone);
    let places = bits(&closed.disk);
    let all = share(seed, places.len()).flat_map(|at| (0..8).map(move |bit| (at, bit)));
    let rots = all.map(|(at, bit)| Rot::Bit { path: places[at].0.clone(), byte: places[at].1, bit });
    Ok(account("flipped bits", suffer_all(&closed, rots)?))
}

/// Runs the seed's share of block swaps.
pub fn exchanges(seed: u64, _replay: Option<&str>) -> Result<Account, String> {
    let closed = CLOSED.with(Rc::clone);
    let pairs = swaps(&closed.disk);
    let rots = share(seed, pairs.len()).map(|at| Rot::Swap { a: pairs[at].0.clone(), b: pairs[at].1.clone() });
    Ok(account("swapped blocks", suffer_all(&closed, rots)?))
}

fn account(what: &'static str, done: Suffered) -> Account {
    let mut account = Account::default();
    account.acts.insert(what, done.tried);
    account.acts.insert("corruptions detected", done.refused);
    account
}

/// Swaps every pair of blocks at the same offset in two tables. These blocks are the most alike.
pub fn exchanges_between_tables() -> Result<Suffered, String> {
    let closed = CLOSED.with(Rc::clone);
    let pairs = swaps(&closed.disk).into_iter();
    let alike = pairs.filter(|(a, b)| a.1 == b.1 && a.0.contains("/tables/") && b.0.contains("/tables/"));
    suffer_all(&closed, alike.map(|(a, b)| Rot::Swap { a, b }))
}

/// Runs a random sample of all bit flips and block swaps, for quick tests.
pub fn sample(seeds: Range<u64>) -> Result<[Suffered; 2], String> {
    let closed = CLOSED.with(Rc::clone);
    let (places, pairs) = (bits(&closed.disk), swaps(&closed.disk));
    let mut rng = Rng::stream(seeds.start, "rot");
    let drawn: Vec<Rot> = seeds
        .clone()
        .map(|_| {
            let (path, byte) = rng.pick(&places).clone();
            Rot::Bit { path, byte, bit: rng.below(8) as u8 }
        })
        .collect();
    let exchanged: Vec<Rot> = seeds
        .map(|_| {
            let (a, b) = rng.pick(&pairs).clone();
            Rot::Swap { a, b }
        })
        .collect();
    Ok([suffer_all(&closed, drawn.into_iter())?, suffer_all(&closed, exchanged.into_iter())?])
}
