//! Samples the resident memory of this process.

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use crate::store::Outcome;

const INTERVAL: Duration = Duration::from_millis(5);

/// Bytes of resident memory.
#[derive(Clone, Copy, Default, Debug)]
pub struct Resident {
    pub total: u64,
    /// Without the pages of mapped files, which the kernel can reclaim.
    pub anonymous: u64,
}

/// Runs `work`, and returns its result and the largest samples taken meanwhile.
pub fn peak_during<T>(work: impl FnOnce() -> T) -> Outcome<(T, Resident)> {
    let (running, finished) = channel::<()>();
    let sampler = std::thread::spawn(move || -> Outcome<Resident> {
        let mut peak = Resident::default();
        loop {
            let is_last = finished.recv_timeout(INTERVAL) != Err(RecvTimeoutError::Timeout);
            let now = sample()?;
            peak = Resident { total: peak.total.max(now.total), anonymous: peak.anonymous.max(now.anonymous) };
            if is_last {
                return Ok(peak);
            }
        }
    });
    let result = work();
    drop(running);
    Ok((result, sampler.join().map_err(|_| "a thread panicked")??))
}

fn sample() -> Outcome<Resident> {
    let status = std::fs::read_to_string("/proc/self/status").map_err(|error| error.to_string())?;
    let bytes = |field: &str| {
        let kib = status.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().next()?.parse().ok());
        kib.map(|kib: u64| kib << 10).ok_or_else(|| format!("/proc/self/status has no {field}"))
    };
    Ok(Resident { total: bytes("VmRSS:")?, anonymous: bytes("RssAnon:")? + bytes("RssShmem:")? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_peak_includes_what_the_work_allocates() {
        let (buffer, peak) = peak_during(|| std::hint::black_box(vec![1_u8; 64 << 20])).expect("/proc is readable");
        assert!(peak.anonymous >= buffer.len() as u64 && peak.total >= peak.anonymous, "{peak:?}");
    }
}
