//! Benchmarks Corering or any other RESP server over a socket.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use corering_exec::exit;
use corering_exec::exit::Failure;
use corering_remote::{Connection, Socket};
use corering_resp::Value;
use hdrhistogram::Histogram;

use super::keys;
use super::keys::{Keys, Values};
use super::measure::{Measured, Run, Worked, histogram, record, run_threads};
use super::open_loop::{Answered, Pace, Schedule};
use super::plan::{Plan, Workload};
use crate::cli::connect::connection_failed;

/// A server that sends no reply for this long has failed.
const PATIENCE: Duration = Duration::from_secs(60);
const FILL_LEN: u64 = 256;

pub fn run(plan: &Plan, address: &str) -> Result<Vec<Measured>, Failure> {
    let mut results = Vec::new();
    for &workload in &plan.workloads {
        if workload.needs_keys() {
            fill(plan, address)?;
        }
        let made = |thread| Worker::new(plan, address, thread);
        results.push(run_threads(plan, workload, made, |worker, thread, run| match Pace::of(plan, thread) {
            // Each SCAN needs the cursor from the previous reply.
            Some(_) if workload == Workload::Scan => Err(Failure::usage("the scan workload cannot run at a fixed rate over a socket")),
            Some(pace) => worker.work_paced(workload, run, pace),
            None => worker.work(workload, run).map(Worked::from),
        })?);
    }
    Ok(results)
}

fn fill(plan: &Plan, address: &str) -> Result<(), Failure> {
    let mut connection = connect(address)?;
    let mut values = Values::new(plan.value_len, plan.seed);
    let mut name = Vec::new();
    for first in (0..plan.keys).step_by(FILL_LEN as usize) {
        let numbers = first..(first + FILL_LEN).min(plan.keys);
        connection.begin(1 + 2 * (numbers.end - numbers.start) as usize);
        connection.argument(b"MSET");
        for number in numbers {
            keys::name(number, &mut name);
            connection.argument(&name);
            connection.argument(values.next());
        }
        connection.flush().map_err(connection_failed)?;
        expect_success(&mut connection)?;
    }
    Ok(())
}

fn connect(address: &str) -> Result<Connection, Failure> {
    let socket = Socket::connect(address, None, PATIENCE);
    socket.map(Connection::new).map_err(|error| Failure::usage(format!("cannot connect to {address}: {error}")))
}

/// Discards the next reply. An error reply fails the benchmark.
fn expect_success(connection: &mut Connection) -> Result<(), Failure> {
    if connection.skip_reply().map_err(connection_failed)? {
        return Err(Failure::new(exit::DISK, "the server replied with an error"));
    }
    Ok(())
}

/// Reads the replies in request order and records each latency from the time its request was due.
fn take_replies(
    mut connection: Connection,
    schedule: Schedule,
    sent: &AtomicU64,
    all: &AtomicU64,
) -> Result<Answered, Failure> {
    let mut answered = Answered::default();
    let mut taken = 0;
    while taken < all.load(Ordering::Acquire) {
        if taken == sent.load(Ordering::Acquire) {
            // No reply can arrive until the next request is sent.
            std::thread::sleep(Duration::from_micros(50));
            continue;
        }
        expect_success(&mut connection)?;
        answered.note(schedule.due(taken));
        taken += 1;
    }
    Ok(answered)
}

struct Worker<'a> {
    plan: &'a Plan,
    connection: Connection,
    keys: Keys,
    values: Values,
    cursor: Vec<u8>,
    latencies: Histogram<u64>,
}

impl<'a> Worker<'a> {
    fn new(plan: &'a Plan, address: &str, thread: u32) -> Result<Worker<'a>, Failure> {
        Ok(Worker {
            plan,
            connection: connect(address)?,
            keys: Keys::new(plan, thread),
            values: Values::new(plan.value_len, plan.seed ^ u64::from(thread)),
            cursor: b"0".to_vec(),
            latencies: histogram(),
        })
    }

    fn work(mut self, workload: Workload, run: &Run) -> Result<Histogram<u64>, Failure> {
        // Each SCAN needs the cursor from the previous reply.
        let pipeline = if workload == Workload::Scan { 1 } else { u64::from(self.plan.pipeline.max(1)) };
        loop {
            let mut claimed = run.claim();
            if claimed == 0 {
                return Ok(self.latencies);
            }
            while claimed > 0 {
                let together = claimed.min(pipeline);
                self.some(workload, together)?;
                run.count(together);
                claimed -= together;
            }
        }
    }

    /// Sends each request when it is due, batching those that are due together. Another thread
    /// reads the replies.
    fn work_paced(mut self, workload: Workload, run: &Run, mut pace: Pace) -> Result<Worked, Failure> {
        let replies = self.connection.try_clone().map_err(connection_failed)?;
        let (sent, schedule) = (AtomicU64::new(0), pace.schedule());
        // The total number of requests, unknown until sending ends.
        let all = AtomicU64::new(u64::MAX);
        std::thread::scope(|scope| {
            let receiving = scope.spawn(|| take_replies(replies, schedule, &sent, &all));
            let mut send = || {
                while run.claim_at_most(1) == 1 && !receiving.is_finished() {
                    pace.wait_for_next();
                    let mut together = 1;
                    self.request(workload);
                    while pace.next_is_due() && together < 1024 && run.claim_at_most(1) == 1 {
                        pace.wait_for_next();
                        self.request(workload);
                        together += 1;
                    }
                    sent.fetch_add(together, Ordering::Release);
                    self.connection.flush().map_err(connection_failed)?;
                    run.count(together);
                }
                Ok(())
            };
            let outcome: Result<(), Failure> = send();
            all.store(sent.load(Ordering::Acquire), Ordering::Release);
            let answered =
                receiving.join().unwrap_or_else(|_| Err(Failure::new(exit::DISK, "the receiver panicked")))?;
            outcome?;
            Ok(answered.finish(0, pace))
        })
    }

    fn some(&mut self, workload: Workload, together: u64) -> Result<(), Failure> {
        for _ in 0..together {
            self.request(workload);
        }
        let began = Instant::now();
        self.connection.flush().map_err(connection_failed)?;
        for _ in 0..together {
            if workload == Workload::Scan {
                self.take_cursor()?;
            } else {
                expect_success(&mut self.connection)?;
            }
            record(&mut self.latencies, began);
        }
        Ok(())
    }

    fn request(&mut self, workload: Workload) {
        let connection = &mut self.connection;
        match workload {
            Workload::Put => {
                connection.begin(3);
                connection.argument(b"SET");
                connection.argument(self.keys.next());
                connection.argument(self.values.next());
            }
            Workload::Get => {
                connection.begin(2);
                connection.argument(b"GET");
                connection.argument(self.keys.next());
            }
            Workload::Incr => {
                connection.begin(2);
                connection.argument(b"INCR");
                connection.argument(&[b"n:", self.keys.next()].concat());
            }
            Workload::Batch => {
                connection.begin(1 + 2 * self.plan.batch_len as usize);
                connection.argument(b"MSET");
                for _ in 0..self.plan.batch_len {
                    connection.argument(self.keys.next());
                    connection.argument(self.values.next());
                }
            }
            Workload::Scan => {
                connection.begin(4);
                connection.argument(b"SCAN");
                connection.argument(&self.cursor);
                connection.argument(b"COUNT");
                connection.argument(self.plan.batch_len.to_string().as_bytes());
            }
        }
    }

    fn take_cursor(&mut self) -> Result<(), Failure> {
        let reply = self.connection.read_reply().map_err(connection_failed)?;
        if let Value::Error(text) = &reply {
            return Err(Failure::new(exit::DISK, format!("the server replied: {}", String::from_utf8_lossy(text))));
        }
        let cursor = reply.as_array().and_then(|items| items.first()?.as_bytes());
        self.cursor = cursor.ok_or_else(|| Failure::new(exit::DISK, "the reply to SCAN has no cursor"))?.to_vec();
        Ok(())
    }
}
