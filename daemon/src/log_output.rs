//! Writes log lines on a thread of their own, so that a stalled reader or disk stops no other thread.
//!
//! Guards: while the output keeps up, a line is written before its caller continues, so a crash loses
//! none. Otherwise lines wait in a bounded queue, and further ones are dropped and counted.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

/// After one wait of this length, no caller waits until the queue has emptied.
const WAIT_MAX: Duration = Duration::from_millis(100);
const FLUSH_WAIT_MAX: Duration = Duration::from_secs(2);
const QUEUED_BYTES_MAX: usize = 1 << 20;

#[derive(Default)]
pub struct LogOutput {
    queue: Mutex<Queue>,
    queued: Condvar,
    emptied: Condvar,
}

#[derive(Default)]
struct Queue {
    lines: VecDeque<Vec<u8>>,
    /// Includes the line that is being written.
    bytes: usize,
    is_stalled: bool,
    dropped: u64,
}

impl LogOutput {
    pub fn start(to: impl Write + Send + 'static) -> io::Result<Arc<LogOutput>> {
        let output = Arc::<LogOutput>::default();
        let writer = Arc::clone(&output);
        std::thread::Builder::new().name("corering-stderr".to_owned()).spawn(move || writer.run(to))?;
        Ok(output)
    }

    fn run(&self, mut to: impl Write) {
        let mut queue = self.queue.lock();
        loop {
            while let Some(line) = queue.lines.pop_front() {
                // A failure to write the log must not stop the server.
                let _ = MutexGuard::unlocked(&mut queue, || to.write_all(&line));
                queue.bytes -= line.len();
            }
            queue.is_stalled = false;
            self.emptied.notify_all();
            self.queued.wait(&mut queue);
        }
    }

    pub fn write_line(&self, mut line: Vec<u8>) {
        let mut queue = self.queue.lock();
        if queue.is_stalled && queue.bytes >= QUEUED_BYTES_MAX {
            queue.dropped += 1;
            return;
        }
        line.push(b'\n');
        queue.bytes += line.len();
        queue.lines.push_back(line);
        self.queued.notify_one();
        if !queue.is_stalled && self.emptied.wait_for(&mut queue, WAIT_MAX).timed_out() {
            queue.is_stalled = queue.bytes > 0;
        }
    }

    /// Gives the queued lines a moment to be written.
    pub fn flush(&self) {
        self.emptied.wait_while_for(&mut self.queue.lock(), |queue| queue.bytes > 0, FLUSH_WAIT_MAX);
    }

    /// The number of lines dropped since the last call, once the output works again.
    pub fn take_dropped(&self) -> u64 {
        let mut queue = self.queue.lock();
        if queue.is_stalled { 0 } else { std::mem::take(&mut queue.dropped) }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};

    use super::*;

    #[test]
    fn a_stalled_reader_blocks_no_caller_and_later_gets_the_first_lines_in_order() {
        const LINES: u64 = 10_000;
        let (reader, writer) = io::pipe().unwrap();
        let output = LogOutput::start(writer).unwrap();
        (0..LINES).for_each(|number| output.write_line(format!("{number:999}").into()));
        assert_eq!(output.take_dropped(), 0);
        let (dropped, mut lines) = (output.queue.lock().dropped, BufReader::new(reader).lines());
        assert!((1_000..3_000).contains(&(LINES - dropped)), "{dropped}");
        (0..LINES - dropped).for_each(|number| assert_eq!(lines.next().unwrap().unwrap().trim(), number.to_string()));
        output.flush();
        assert_eq!(output.take_dropped(), dropped);
        output.write_line(b"next".into());
        assert_eq!(lines.next().unwrap().unwrap(), "next");
    }
}
