//! Benchmarks Corering or any other RESP server over a socket.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use corering_exec::exit;
use corering_exec::exit::Failure;
use corering_remote::{Connection, Socket};
use corering_resp::Value;
use hdrhistogram::Histogram;

use super::keys;
use super::keys::{KeyGenerator, ValueGenerator};
use super::measure::{RunControl, ThreadResult, WorkloadResult, histogram, record, run_threads};
use super::open_loop::{CompletedOps, Pacer, Schedule};
use super::plan::{Plan, Workload};
use crate::cli::connect::connection_failed;

/// A server that sends no reply for this long has failed.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const PRELOAD_BATCH_LEN: u64 = 256;

pub fn run(plan: &Plan, address: &str) -> Result<Vec<WorkloadResult>, Failure> {
    let mut results = Vec::new();
    for &workload in &plan.workloads {
        if workload.needs_keys() {
            preload(plan, address)?;
        }
        let make_worker = |thread| Worker::new(plan, address, thread);
        results.push(run_threads(plan, workload, make_worker, |worker, thread, run| {
            match Pacer::for_thread(plan, thread) {
                // Each SCAN needs the cursor from the previous reply.
                Some(_) if workload == Workload::Scan => {
                    Err(Failure::usage("the scan workload cannot run at a fixed rate over a socket"))
                }
                Some(pace) => worker.run_open_loop(workload, run, pace),
                None => worker.run_closed_loop(workload, run).map(ThreadResult::from),
            }
        })?);
    }
    Ok(results)
}

fn preload(plan: &Plan, address: &str) -> Result<(), Failure> {
    let mut connection = connect(address)?;
    let mut values = ValueGenerator::new(plan.value_len, plan.seed);
    let mut name = Vec::new();
    for first in (0..plan.keys).step_by(PRELOAD_BATCH_LEN as usize) {
        let numbers = first..(first + PRELOAD_BATCH_LEN).min(plan.keys);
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
    let socket = Socket::connect(address, None, READ_TIMEOUT);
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
fn read_replies(
    mut connection: Connection,
    schedule: Schedule,
    sent: &AtomicU64,
    total: &AtomicU64,
) -> Result<CompletedOps, Failure> {
    let mut completed = CompletedOps::default();
    let mut received = 0;
    while received < total.load(Ordering::Acquire) {
        if received == sent.load(Ordering::Acquire) {
            // No reply can arrive until the next request is sent.
            std::thread::sleep(Duration::from_micros(50));
            continue;
        }
        expect_success(&mut connection)?;
        completed.record(schedule.due(received));
        received += 1;
    }
    Ok(completed)
}

struct Worker<'a> {
    plan: &'a Plan,
    connection: Connection,
    keys: KeyGenerator,
    values: ValueGenerator,
    cursor: Vec<u8>,
    latencies: Histogram<u64>,
}

impl<'a> Worker<'a> {
    fn new(plan: &'a Plan, address: &str, thread: u32) -> Result<Worker<'a>, Failure> {
        Ok(Worker {
            plan,
            connection: connect(address)?,
            keys: KeyGenerator::new(plan, thread),
            values: ValueGenerator::new(plan.value_len, plan.seed ^ u64::from(thread)),
            cursor: b"0".to_vec(),
            latencies: histogram(),
        })
    }

    fn run_closed_loop(mut self, workload: Workload, run: &RunControl) -> Result<Histogram<u64>, Failure> {
        // Each SCAN needs the cursor from the previous reply.
        let pipeline = if workload == Workload::Scan { 1 } else { u64::from(self.plan.pipeline.max(1)) };
        loop {
            let mut claimed = run.claim();
            if claimed == 0 {
                return Ok(self.latencies);
            }
            while claimed > 0 {
                let batch_len = claimed.min(pipeline);
                self.run_pipeline(workload, batch_len)?;
                run.count(batch_len);
                claimed -= batch_len;
            }
        }
    }

    /// Sends each request when it is due, batching those that are due together. Another thread
    /// reads the replies.
    fn run_open_loop(mut self, workload: Workload, run: &RunControl, mut pace: Pacer) -> Result<ThreadResult, Failure> {
        let replies = self.connection.try_clone().map_err(connection_failed)?;
        let (sent, schedule) = (AtomicU64::new(0), pace.schedule());
        // The total number of requests, unknown until sending ends.
        let total = AtomicU64::new(u64::MAX);
        std::thread::scope(|scope| {
            let receiver = scope.spawn(|| read_replies(replies, schedule, &sent, &total));
            let mut send = || {
                while run.claim_at_most(1) == 1 && !receiver.is_finished() {
                    pace.wait_for_next();
                    let mut batch_len = 1;
                    self.buffer_request(workload);
                    while pace.next_is_due() && batch_len < 1024 && run.claim_at_most(1) == 1 {
                        pace.wait_for_next();
                        self.buffer_request(workload);
                        batch_len += 1;
                    }
                    sent.fetch_add(batch_len, Ordering::Release);
                    self.connection.flush().map_err(connection_failed)?;
                    run.count(batch_len);
                }
                Ok(())
            };
            let outcome: Result<(), Failure> = send();
            total.store(sent.load(Ordering::Acquire), Ordering::Release);
            let completed =
                receiver.join().unwrap_or_else(|_| Err(Failure::new(exit::DISK, "the receiver panicked")))?;
            outcome?;
            Ok(completed.finish(0, pace))
        })
    }

    fn run_pipeline(&mut self, workload: Workload, batch_len: u64) -> Result<(), Failure> {
        for _ in 0..batch_len {
            self.buffer_request(workload);
        }
        let started = Instant::now();
        self.connection.flush().map_err(connection_failed)?;
        for _ in 0..batch_len {
            if workload == Workload::Scan {
                self.read_cursor()?;
            } else {
                expect_success(&mut self.connection)?;
            }
            record(&mut self.latencies, started);
        }
        Ok(())
    }

    fn buffer_request(&mut self, workload: Workload) {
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

    fn read_cursor(&mut self) -> Result<(), Failure> {
        let reply = self.connection.read_reply().map_err(connection_failed)?;
        if let Value::Error(text) = &reply {
            return Err(Failure::new(exit::DISK, format!("the server replied: {}", String::from_utf8_lossy(text))));
        }
        let cursor = reply.as_array().and_then(|items| items.first()?.as_bytes());
        self.cursor = cursor.ok_or_else(|| Failure::new(exit::DISK, "the reply to SCAN has no cursor"))?.to_vec();
        Ok(())
    }
}
