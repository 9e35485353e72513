//! `corering bench --disk DIR`: measures a disk and recommends settings.
//!
//! Guards: files are created in a new directory under DIR and then removed; nothing else there is
//! touched. Writes use the engine's own I/O paths, so the results show what the engine would get.

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use corering_engine::ShardId;
use corering_engine::runtime::buffer::Backing;
use corering_engine::runtime::host::Machine;
use corering_engine::runtime::{
    AlignedBuf, BLOCK, DurableWay, Executor, File, Host, IoBuf, IoOp, LocalFuture, OpenMode,
};
use corering_exec::exit;
use corering_exec::exit::Failure;
use hdrhistogram::Histogram;

use super::disk_report;
use super::disk_report::{DiskMeasurement, DiskResults};
use super::measure::{histogram, record};

const FILE_LEN: u64 = 64 << 20;
/// Reads are spread over a file that is too large for a disk's own cache.
const READ_LEN: u64 = 256 << 20;
const CHUNK_LEN: usize = 1 << 20;
/// Enough rounds to expose an asynchronous write whose flush waits for a timer tick.
const ROUNDS: u32 = 4;

pub fn run(dir: &Path, time: Duration, json: bool) -> Result<(), Failure> {
    let scratch = tempfile::Builder::new().prefix("corering-disk-").tempdir_in(dir).map_err(|error| {
        Failure::new(exit::DISK, format!("cannot create a benchmark directory in {}: {error}", dir.display()))
    })?;
    let machine = Machine::new(scratch.path(), false)?;
    let results = measure(&machine, time).map_err(|error| Failure::new(exit::DISK, error))?;
    if json {
        exit::print(format_args!("{}\n", disk_report::as_json(&results)))
    } else {
        exit::print(format_args!("{}\n", disk_report::as_text(&results)))
    }
}

/// `time` is the duration of each measurement.
fn measure(machine: &Machine, time: Duration) -> Result<DiskResults, String> {
    let mut results = DiskResults { facts: machine.disk_facts().clone(), direct: true, figures: Vec::new() };
    let written = create_file(machine, "written", FILE_LEN, true, &mut results)?;
    let other = create_file(machine, "other", FILE_LEN, true, &mut results)?;
    let reserved = create_file(machine, "reserved", FILE_LEN, false, &mut results)?;
    let large = create_file(machine, "large", READ_LEN, true, &mut results)?;
    let mut add = |name: &str, bytes: u64, depth: u32, latencies: Histogram<u64>, per_second: f64| {
        results.figures.push(DiskMeasurement { name: name.to_owned(), bytes, depth, latencies, per_second });
    };
    for len in [BLOCK, 4 * BLOCK, 16 * BLOCK, 64 * BLOCK] {
        let [blocking, ring] = measure_both_durable_modes(machine, &written, len, time)?;
        add("durable_blocking", len as u64, 1, blocking.0, blocking.1);
        add("durable_ring", len as u64, 1, ring.0, ring.1);
    }
    let timing = repeat(time, FILE_LEN, BLOCK, |offset, buf| written.write_blocking(offset, buf))?;
    add("write", BLOCK as u64, 1, timing.0, timing.1);
    let timing = repeat(time, FILE_LEN, BLOCK, |offset, buf| {
        // The write gives the sync something to flush.
        written.write_blocking(offset, buf)?;
        written.sync_data_blocking()
    })?;
    add("write_and_sync", BLOCK as u64, 1, timing.0, timing.1);
    // Write each block only once: after that it is no longer just preallocated.
    let timing = repeat_once(time, FILE_LEN, BLOCK, |offset, buf| reserved.write_durable_blocking(offset, buf))?;
    add("durable_reserved", BLOCK as u64, 1, timing.0, timing.1);
    let timing = write_two_files(time, [&written, &other])?;
    add("durable_two_files", BLOCK as u64, 2, timing.0, timing.1);
    for depth in [1, 4, 16, 64] {
        let timing = on_ring(machine, {
            let file = Arc::clone(&large);
            move |executor| Box::pin(async move { measure_reads(&executor, &file, depth, BLOCK, time).await })
        })?;
        add("read", BLOCK as u64, depth, timing.0, timing.1);
    }
    let timing = on_ring(machine, {
        let file = Arc::clone(&large);
        move |executor| Box::pin(async move { measure_reads(&executor, &file, 8, 32 * BLOCK, time).await })
    })?;
    add("read", 32 * BLOCK as u64, 8, timing.0, timing.1);
    let timing = repeat(time, FILE_LEN, CHUNK_LEN, |offset, buf| written.write_blocking(offset, buf))?;
    add("write", CHUNK_LEN as u64, 1, timing.0, timing.1);
    Ok(results)
}

/// Latencies, and operations per second.
type Timing = (Histogram<u64>, f64);

fn error_text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

/// Creates a file of `len` bytes, either written or only preallocated.
fn create_file(
    machine: &Machine,
    name: &str,
    len: u64,
    written: bool,
    results: &mut DiskResults,
) -> Result<Arc<dyn File>, String> {
    let opened = machine.fs().open(Path::new(name), OpenMode::CreateNewDirect);
    let file = match opened {
        Ok(file) => file,
        // The engine also falls back to buffered I/O.
        Err(_) => {
            results.direct = false;
            machine.fs().open(Path::new(name), OpenMode::CreateNew).map_err(error_text)?
        }
    };
    file.allocate(len).map_err(|error| format!("cannot preallocate {} MiB: {error}", len >> 20))?;
    if written {
        let mut chunk = AlignedBuf::zeroed(CHUNK_LEN);
        chunk.fill(0x5a);
        for offset in (0..len).step_by(CHUNK_LEN) {
            file.write_blocking(offset, &chunk).map_err(error_text)?;
        }
    }
    file.sync_data_blocking().map_err(error_text)?;
    Ok(file)
}

/// Calls `write` at consecutive offsets, wrapping around at the end of the file, until `time` has
/// elapsed.
fn repeat(
    time: Duration,
    file_len: u64,
    len: usize,
    mut write: impl FnMut(u64, &[u8]) -> std::io::Result<()>,
) -> Result<Timing, String> {
    repeat_from(time, file_len, len, true, &mut write)
}

/// Like `repeat`, but stops at the end of the file.
fn repeat_once(
    time: Duration,
    file_len: u64,
    len: usize,
    mut write: impl FnMut(u64, &[u8]) -> std::io::Result<()>,
) -> Result<Timing, String> {
    repeat_from(time, file_len, len, false, &mut write)
}

fn repeat_from(
    time: Duration,
    file_len: u64,
    len: usize,
    wrap_around: bool,
    write: &mut dyn FnMut(u64, &[u8]) -> std::io::Result<()>,
) -> Result<Timing, String> {
    let mut buf = AlignedBuf::zeroed(len);
    buf.fill(0x5a);
    let mut latencies = histogram();
    let (start, mut offset) = (Instant::now(), 0);
    while start.elapsed() < time && (wrap_around || offset < file_len) {
        let started = Instant::now();
        write(offset % file_len, &buf).map_err(error_text)?;
        record(&mut latencies, started);
        offset += len as u64;
    }
    let rate = latencies.len() as f64 / start.elapsed().as_secs_f64();
    Ok((latencies, rate))
}

/// Writes from two threads, each to its own file, as two shards do.
fn write_two_files(time: Duration, files: [&Arc<dyn File>; 2]) -> Result<Timing, String> {
    let mut both = (histogram(), 0.0);
    let results: Vec<Result<Timing, String>> = std::thread::scope(|scope| {
        let start = |file: &Arc<dyn File>| {
            let file = Arc::clone(file);
            scope.spawn(move || repeat(time, FILE_LEN, BLOCK, |offset, buf| file.write_durable_blocking(offset, buf)))
        };
        let threads = files.map(start);
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|_| Err("a thread panicked".to_owned())))
            .collect()
    });
    for result in results {
        let (latencies, rate) = result?;
        both.0.add(latencies).map_err(error_text)?;
        both.1 += rate;
    }
    Ok(both)
}

/// Runs `main` on a shard thread, with the io_uring instance that the engine would use.
fn on_ring<T: Send + 'static>(
    machine: &Machine,
    main: impl FnOnce(Rc<dyn Executor>) -> LocalFuture<'static, Result<T, String>> + Send + 'static,
) -> Result<T, String> {
    let (sender, result) = channel();
    let body = Box::new(move |executor| {
        Box::pin(async move {
            let _ = sender.send(main(executor).await);
        }) as LocalFuture<'static, ()>
    });
    let processor = machine.processors().first().copied();
    let thread = machine.start_shard(ShardId(0), processor, body).map_err(error_text)?;
    thread.started().map_err(error_text)?;
    let result = result.recv().map_err(error_text)?;
    thread.join();
    result
}

/// Measures durable writes by blocking calls and by io_uring. The two alternate, so that other disk
/// activity affects both equally.
fn measure_both_durable_modes(
    machine: &Machine,
    file: &Arc<dyn File>,
    len: usize,
    time: Duration,
) -> Result<[Timing; 2], String> {
    let file = Arc::clone(file);
    on_ring(machine, move |executor| {
        Box::pin(async move {
            let mut both = [(histogram(), 0.0), (histogram(), 0.0)];
            for _ in 0..ROUNDS {
                for (way, timed) in [DurableWay::Blocking, DurableWay::Ring].into_iter().zip(&mut both) {
                    let (latencies, rate) = measure_durable_writes(&executor, &file, way, len, time / ROUNDS).await?;
                    timed.0.add(latencies).map_err(error_text)?;
                    timed.1 += rate / f64::from(ROUNDS);
                }
            }
            Ok(both)
        })
    })
}

async fn measure_durable_writes(
    executor: &Rc<dyn Executor>,
    file: &Arc<dyn File>,
    way: DurableWay,
    len: usize,
    time: Duration,
) -> Result<Timing, String> {
    let mut buf = AlignedBuf::zeroed(len);
    buf.fill(0x5a);
    let mut latencies = histogram();
    let (start, mut offset) = (Instant::now(), 0);
    while start.elapsed() < time {
        let started = Instant::now();
        match way {
            DurableWay::Blocking => file.write_durable_blocking(offset, &buf).map_err(error_text)?,
            DurableWay::Ring => {
                let op = IoOp::WriteDurable { offset, buf: IoBuf::heap(buf, len) };
                buf = into_heap_buffer(executor.io(file, op).await.written().map_err(error_text)?)?;
            }
        }
        record(&mut latencies, started);
        offset = (offset + len as u64) % FILE_LEN;
        executor.yield_now().await;
    }
    let rate = latencies.len() as f64 / start.elapsed().as_secs_f64();
    Ok((latencies, rate))
}

fn into_heap_buffer(buf: IoBuf) -> Result<AlignedBuf, String> {
    match buf.into_backing() {
        Backing::Heap(buf) => Ok(buf),
        Backing::Slot(..) => Err("the I/O completion returned a different buffer".to_owned()),
    }
}

async fn measure_reads(
    executor: &Rc<dyn Executor>,
    file: &Arc<dyn File>,
    depth: u32,
    len: usize,
    time: Duration,
) -> Result<Timing, String> {
    let mut latencies = histogram();
    let mut in_flight = std::collections::VecDeque::new();
    let (start, mut count) = (Instant::now(), 0_u64);
    while start.elapsed() < time {
        while in_flight.len() < depth as usize {
            // A prime stride visits every offset, in an order that the disk cannot predict.
            let offset = count.wrapping_mul(7919) % (READ_LEN / len as u64) * len as u64;
            let op = IoOp::Read { offset, buf: IoBuf::heap(AlignedBuf::zeroed(len), len) };
            in_flight.push_back((executor.io(file, op), Instant::now()));
            count += 1;
        }
        if let Some((oldest, started)) = in_flight.pop_front() {
            oldest.await.result.map_err(error_text)?;
            record(&mut latencies, started);
        }
    }
    let rate = latencies.len() as f64 / start.elapsed().as_secs_f64();
    for (rest, _) in in_flight {
        rest.await.result.map_err(error_text)?;
    }
    Ok((latencies, rate))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_disk_benchmark_runs_and_removes_its_files() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).expect("a directory on the build's disk");
        let scratch = dir.path().join("scratch");
        std::fs::create_dir(&scratch).expect("a new directory");
        let machine = Machine::new(&scratch, false).expect("the directory exists");
        let results = measure(&machine, Duration::from_millis(8)).expect("the benchmark succeeds");
        for (name, bytes, depth) in [("durable_blocking", 4096, 1), ("durable_ring", 262_144, 1), ("read", 4096, 64)] {
            let figure = results.find(name, bytes, depth).unwrap_or_else(|| panic!("{name} was not measured"));
            assert!(figure.per_second > 0.0 && !figure.latencies.is_empty(), "{name}");
        }
        let text = disk_report::as_text(&results);
        assert!(text.contains("single-threaded durable puts") && text.contains("shards"), "{text}");
        run(dir.path(), Duration::from_millis(2), true).expect("the command succeeds");
        let left: Vec<_> = std::fs::read_dir(dir.path())
            .expect("the directory exists")
            .flatten()
            .map(|entry| entry.file_name())
            .collect();
        assert_eq!(left, ["scratch"]);
    }
}
