//! Measures the machine's limits: raw disk I/O and memory latency, as baselines for the workloads.
//!
//! Guards: each baseline uses the same I/O sizes and the same disk as its workload. The file is
//! written in advance, so no write hits an unwritten extent, except beside bulk loads, which also
//! create their files.

#![allow(unsafe_code)]

use std::fs::{File, OpenOptions};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use super::bulk_load::{LOADS, input_bytes};
use super::group_commit::GroupCommit;
use super::recovery::LOGS;
use super::{Group, Size};
use crate::child::Reporter;
use crate::data::{Content, IndexGenerator, KeyDistribution, POOL_VALUES, VALUE_LEN, Values};
use crate::measure::{Measurement, run, run_scaling, timed};
use crate::store::Outcome;

const BLOCK: usize = 4096;
/// The size of the log frame for a put of 16 + 100 bytes.
const FRAME: usize = 192;
const FILE_BYTES: u64 = 64 << 20;
const READ_FILE_BYTES: u64 = 1 << 30;

pub fn disk(group: Group, size: Size, dir: &Path, reporter: &mut Reporter) -> Outcome<()> {
    std::fs::create_dir_all(dir).map_err(fault)?;
    reporter.settings("O_DIRECT on a prewritten file; durable: pwritev2(RWF_DSYNC), one at a time".to_owned());
    match group {
        Group::Durable => {
            let file = zeroed(&dir.join("raw"), FILE_BYTES)?;
            for (name, threads) in [("put_durable_8", 8), ("put_durable_64", 64)] {
                reporter.measure(name, || {
                    let at = AtomicU64::new(0);
                    let committer = GroupCommit::new(|bytes| {
                        let buffer = Aligned::filled(bytes.next_multiple_of(BLOCK));
                        let len = buffer.len as u64;
                        write_dsync(&file, at.fetch_add(len, Ordering::Relaxed) % (FILE_BYTES / 2), buffer.bytes())
                    });
                    run(threads, size.times(), |_| Ok(|| committer.put(FRAME).map(|()| 1))).map(Some)
                });
            }
            // Each write counts as `puts` puts and has the size of their frames.
            for (name, blocks, puts) in
                [("put_durable_1", 1, 1), ("put_durable_async64", 3, 64), ("batch100_durable", 4, 100)]
            {
                reporter.measure(name, || {
                    run(1, size.times(), |_| {
                        let buffer = Aligned::filled(blocks * BLOCK);
                        let (file, mut at) = (&file, 0);
                        Ok(move || {
                            write_dsync(file, at, buffer.bytes())?;
                            at = (at + (blocks * BLOCK) as u64) % (FILE_BYTES - (blocks * BLOCK) as u64);
                            at -= at % BLOCK as u64;
                            Ok(puts)
                        })
                    })
                    .map(Some)
                });
            }
        }
        Group::Cold => {
            let bytes = if size == Size::Tiny { FILE_BYTES } else { READ_FILE_BYTES };
            let file = zeroed(&dir.join("raw"), bytes)?;
            for (name, threads) in [("get_scarce_1", 1), ("get_scarce_4", 4)] {
                reporter.measure(name, || {
                    run(threads, size.times(), |thread| {
                        let mut buffer = Aligned::filled(BLOCK);
                        let mut numbers = IndexGenerator::new(KeyDistribution::Uniform, bytes / BLOCK as u64, thread);
                        let file = &file;
                        Ok(move || read(file, numbers.draw() * BLOCK as u64, buffer.bytes_mut()).map(|()| 1))
                    })
                    .map(Some)
                });
            }
        }
        Group::Recovery | Group::Scans => {
            let bytes = size.recovery_bytes("disk").max(FILE_BYTES);
            let file = zeroed(&dir.join("raw"), bytes)?;
            // Read the whole file, as recovery does: a shared disk can be twice as fast in a short
            // burst.
            let mut read_through = || {
                let (mut buffer, mut end) = (Aligned::filled(1 << 20), 0);
                let step = || {
                    end += 1 << 20;
                    read(&file, end - (1 << 20), buffer.bytes_mut())
                };
                timed(bytes >> 20, bytes, step).map(Some)
            };
            let workloads = if group == Group::Scans { &["scan_scarce"][..] } else { &LOGS.map(|(name, _)| name) };
            for workload in workloads {
                reporter.measure(workload, &mut read_through);
            }
        }
        Group::BulkLoad => {
            reporter.settings("O_DIRECT writes of 4 MiB of random bytes to a new file, then fsync".to_owned());
            for (name, ..) in LOADS {
                reporter.measure(name, || write_new_file(&dir.join("raw"), input_bytes(size)).map(Some));
            }
        }
        _ => return Err("this group has no disk baseline".to_owned()),
    }
    Ok(())
}

fn write_new_file(path: &Path, bytes: u64) -> Outcome<Measurement> {
    let mut buffer = Aligned::filled(4 << 20);
    let len = buffer.len;
    buffer.bytes_mut().copy_from_slice(&Values::new(Content::Random, VALUE_LEN).take(POOL_VALUES)[..len]);
    let _ = std::fs::remove_file(path);
    let file =
        OpenOptions::new().write(true).create_new(true).custom_flags(libc::O_DIRECT).open(path).map_err(fault)?;
    let bytes = bytes.next_multiple_of(len as u64);
    timed(1, bytes, || {
        (0..bytes).step_by(len).try_for_each(|at| write(&file, at, buffer.bytes(), 0))?;
        file.sync_all().map_err(fault)
    })
}

/// Chases pointers through as much memory as the keys occupy. Each load is a cache miss, and a get
/// has two or three such misses.
pub fn memory(group: Group, size: Size, reporter: &mut Reporter) -> Outcome<()> {
    reporter
        .settings("one dependent load per operation, over 256 bytes per key, in huge pages if available".to_owned());
    let label = if group == Group::Small { "1m" } else { "10m" };
    let chain = Chain::new(size.keys(group))?;
    let chase = |threads| {
        run(threads, size.times(), |thread| {
            let mut at = (thread * 7919) % chain.len;
            let chain = &chain;
            Ok(move || {
                // Several loads per clock reading, which costs more than one load.
                for _ in 0..16 {
                    at = chain.next(at);
                }
                std::hint::black_box(at);
                Ok(16)
            })
        })
    };
    reporter.measure(&format!("get_{label}_uniform_1"), || chase(1).map(Some));
    if group == Group::Small {
        reporter.measure("get_1m_uniform_2", || run_scaling(2, chase).map(Some));
    }
    reporter.measure(&format!("get_{label}_uniform_4"), || chase(4).map(Some));
    reporter.measure(&format!("multi_get16_{label}"), || {
        run(1, size.times(), |thread| {
            let mut numbers = IndexGenerator::new(KeyDistribution::Uniform, chain.len, thread);
            let chain = &chain;
            Ok(move || {
                // The loads are independent, so the processor overlaps them.
                let sum = (0..16).fold(0, |sum: u64, _| sum.wrapping_add(chain.next(numbers.draw())));
                std::hint::black_box(sum);
                Ok(16)
            })
        })
        .map(Some)
    });
    Ok(())
}

/// A random cycle through all slots (Sattolo's algorithm), with one slot every 256 bytes.
struct Chain {
    slots: Aligned,
    len: u64,
}

const STRIDE: usize = 256;

impl Chain {
    fn new(len: u64) -> Outcome<Chain> {
        let mut slots = Aligned::filled(len as usize * STRIDE);
        slots.want_huge_pages();
        let mut order: Vec<u32> = (0..u32::try_from(len).map_err(fault)?).collect();
        let mut numbers = IndexGenerator::new(KeyDistribution::Uniform, len, 1);
        for i in (1..order.len()).rev() {
            order.swap(i, numbers.below(i as u64) as usize);
        }
        for (i, next) in order.into_iter().enumerate() {
            slots.bytes_mut()[i * STRIDE..][..8].copy_from_slice(&u64::from(next).to_ne_bytes());
        }
        Ok(Chain { slots, len })
    }

    fn next(&self, at: u64) -> u64 {
        let bytes = &self.slots.bytes()[at as usize * STRIDE..][..8];
        u64::from_ne_bytes(bytes.try_into().expect("eight bytes"))
    }
}

fn fault(error: impl std::fmt::Display) -> String {
    error.to_string()
}

/// Opens a fully written and synced file for direct I/O.
fn zeroed(path: &Path, bytes: u64) -> Outcome<File> {
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .custom_flags(libc::O_DIRECT)
        .open(path)
        .map_err(fault)?;
    if file.metadata().map_err(fault)?.len() != bytes {
        let buffer = Aligned::filled(1 << 20);
        for at in (0..bytes).step_by(1 << 20) {
            write(&file, at, buffer.bytes(), 0)?;
        }
        file.set_len(bytes).map_err(fault)?;
    }
    file.sync_all().map_err(fault)?;
    Ok(file)
}

fn write_dsync(file: &File, at: u64, bytes: &[u8]) -> Outcome<()> {
    write(file, at, bytes, libc::RWF_DSYNC)
}

fn write(file: &File, at: u64, bytes: &[u8], flags: libc::c_int) -> Outcome<()> {
    let part = libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() };
    // SAFETY: `part` describes `bytes`, which outlives the call and is only read.
    let done = unsafe { libc::pwritev2(file.as_raw_fd(), &raw const part, 1, at as libc::off_t, flags) };
    check_full_transfer(done, bytes.len())
}

fn read(file: &File, at: u64, bytes: &mut [u8]) -> Outcome<()> {
    // SAFETY: the buffer has the given length and outlives the call.
    let done = unsafe { libc::pread(file.as_raw_fd(), bytes.as_mut_ptr().cast(), bytes.len(), at as libc::off_t) };
    check_full_transfer(done, bytes.len())
}

fn check_full_transfer(done: isize, len: usize) -> Outcome<()> {
    match usize::try_from(done) {
        Ok(n) if n == len => Ok(()),
        Ok(n) => Err(format!("short read or write: {n} of {len} bytes")),
        Err(_) => Err(std::io::Error::last_os_error().to_string()),
    }
}

/// Syncs a file and evicts it from the page cache.
pub fn drop_pages(path: &Path) -> Outcome<()> {
    let file = File::open(path).map_err(fault)?;
    file.sync_all().map_err(fault)?;
    // SAFETY: takes no pointers.
    let done = unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
    if done == 0 { Ok(()) } else { Err(std::io::Error::from_raw_os_error(done).to_string()) }
}

/// A buffer aligned for direct I/O and huge pages.
struct Aligned {
    memory: Vec<u8>,
    start: usize,
    len: usize,
}

const ALIGN: usize = 2 << 20;

impl Aligned {
    fn filled(len: usize) -> Aligned {
        // Small buffers need only a block's alignment.
        let align = if len >= ALIGN { ALIGN } else { BLOCK };
        let memory: Vec<u8> = vec![0; len + align];
        let start = memory.as_ptr().align_offset(align);
        let mut aligned = Aligned { memory, start, len };
        if len < ALIGN {
            aligned.bytes_mut().fill(0x5a);
        }
        aligned
    }

    fn bytes(&self) -> &[u8] {
        &self.memory[self.start..self.start + self.len]
    }

    fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.start..self.start + self.len]
    }

    /// Only a hint to the kernel.
    fn want_huge_pages(&mut self) {
        let bytes = self.bytes_mut();
        // SAFETY: the range is this process's own memory, and its contents do not change.
        unsafe { libc::madvise(bytes.as_mut_ptr().cast(), bytes.len(), libc::MADV_HUGEPAGE) };
    }
}
