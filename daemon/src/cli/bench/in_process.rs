//! Benchmarks the engine in this process: the performance that C, C++ and Python get, without the
//! overhead of their bindings.

use std::collections::VecDeque;
use std::ops::Bound;
use std::time::Instant;

use corering_engine::{Client, Engine, Error, Keyspace, Options, Pending, ScanRange, WriteBatch, WriteOptions};
use corering_exec::exit;
use corering_exec::exit::Failure;
use hdrhistogram::Histogram;

use super::keys;
use super::keys::{KeyGenerator, ValueGenerator};
use super::measure::{RunControl, ThreadResult, WorkloadResult, histogram, record, run_threads};
use super::open_loop::{Completions, Pacer};
use super::plan::{Plan, Target, Workload};

const KEYSPACE: Keyspace = Keyspace::DEFAULT;
/// Keys written per round while the database is preloaded.
const PRELOAD_BATCH_LEN: u64 = 256;

pub fn run(plan: &Plan) -> Result<Vec<WorkloadResult>, Failure> {
    let Target::InProcess { dir, shards, durability, key } = &plan.target else { return Ok(Vec::new()) };
    let temporary;
    let dir = match dir {
        Some(dir) => dir.as_path(),
        None => {
            temporary = tempfile::Builder::new()
                .prefix("corering-bench-")
                .tempdir_in(".")
                .map_err(|error| Failure::new(exit::DISK, format!("cannot create a benchmark directory: {error}")))?;
            temporary.path()
        }
    };
    let engine = Engine::open(
        dir,
        Options { shards: *shards, durability: *durability, encryption_key: key.clone(), ..Options::default() },
    )?;
    let mut results = Vec::new();
    for &workload in &plan.workloads {
        if workload.needs_keys() {
            preload(plan, &engine.client())?;
        }
        let client = engine.client();
        let make_worker = |thread| Ok(Worker::new(plan, &client, thread));
        results.push(run_threads(plan, workload, make_worker, |worker, thread, run| {
            match Pacer::for_thread(plan, thread) {
                Some(pace) => worker.work_paced(workload, run, pace).map_err(Failure::from),
                None => worker.work(workload, run).map(ThreadResult::from).map_err(Failure::from),
            }
        })?);
    }
    engine.close()?;
    Ok(results)
}

/// Writes every key that does not exist yet.
fn preload(plan: &Plan, client: &Client) -> Result<(), Failure> {
    let mut values = ValueGenerator::new(plan.value_len, plan.seed);
    let mut name = Vec::new();
    let mut in_flight = VecDeque::new();
    for first in (0..plan.keys).step_by(PRELOAD_BATCH_LEN as usize) {
        let mut batches: Vec<WriteBatch> = Vec::new();
        for number in first..(first + PRELOAD_BATCH_LEN).min(plan.keys) {
            keys::name(number, &mut name);
            if client.get_with(KEYSPACE, &name, |found| found.is_some())? {
                continue;
            }
            let shard = client.shard_of(&name).index();
            batches.resize_with(batches.len().max(shard + 1), WriteBatch::new);
            if let Some(batch) = batches.get_mut(shard) {
                batch.put(KEYSPACE, &name, values.next());
            }
        }
        for batch in batches.into_iter().filter(|batch| !batch.is_empty()) {
            in_flight.push_back(client.write_batch(batch, options()));
        }
        while in_flight.len() > 64 {
            in_flight.pop_front().map(Pending::wait).transpose()?;
        }
    }
    for pending in in_flight {
        pending.wait()?;
    }
    Ok(())
}

fn options() -> WriteOptions {
    WriteOptions::default()
}

/// A write in flight, whose latency is recorded when it completes.
enum PendingWrite {
    Put(Pending<corering_engine::CommitTs>),
    Incr(Pending<i64>),
}

impl PendingWrite {
    fn wait(self) -> Result<(), Error> {
        match self {
            PendingWrite::Put(pending) => pending.wait().map(drop),
            PendingWrite::Incr(pending) => pending.wait().map(drop),
        }
    }
}

struct Worker<'a> {
    plan: &'a Plan,
    client: &'a Client,
    keys: KeyGenerator,
    values: ValueGenerator,
    in_flight: VecDeque<(PendingWrite, Instant)>,
    latencies: Histogram<u64>,
}

impl<'a> Worker<'a> {
    fn new(plan: &'a Plan, client: &'a Client, thread: u32) -> Worker<'a> {
        Worker {
            plan,
            client,
            keys: KeyGenerator::new(plan, thread),
            values: ValueGenerator::new(plan.value_len, plan.seed ^ u64::from(thread)),
            in_flight: VecDeque::new(),
            latencies: histogram(),
        }
    }

    fn work(mut self, workload: Workload, run: &RunControl) -> Result<Histogram<u64>, Error> {
        loop {
            let claimed = run.claim();
            if claimed == 0 {
                break;
            }
            for _ in 0..claimed {
                self.run_operation(workload)?;
            }
            run.count(claimed);
        }
        while let Some((write, started)) = self.in_flight.pop_front() {
            write.wait()?;
            record(&mut self.latencies, started);
        }
        Ok(self.latencies)
    }

    /// Runs an open loop: starts operations on schedule, without waiting for their results.
    fn work_paced(mut self, workload: Workload, run: &RunControl, mut pace: Pacer) -> Result<ThreadResult, Error> {
        let completions = Completions::default();
        while run.claim_at_most(1) == 1 {
            let due = pace.wait_for_next();
            if completions.has_failed() {
                break;
            }
            match workload {
                Workload::Put => {
                    let pending = self.client.put(KEYSPACE, self.keys.next(), self.values.next(), options());
                    completions.track(pending, due);
                }
                Workload::Incr => {
                    let key = [b"n:", self.keys.next()].concat();
                    completions.track(self.client.incr(KEYSPACE, &key, 1, options()), due);
                }
                Workload::Batch => {
                    let batch = self.batch();
                    completions.track(self.client.write_batch(batch, options()), due);
                }
                Workload::Get => {
                    self.get()?;
                    completions.record_done(due);
                }
                Workload::Scan => {
                    self.scan()?;
                    completions.record_done(due);
                }
            }
            run.count(1);
        }
        completions.finish(pace)
    }

    /// Runs one operation. Its latency excludes choosing the keys and values.
    fn run_operation(&mut self, workload: Workload) -> Result<(), Error> {
        match workload {
            Workload::Put => {
                let (key, value) = (self.keys.next(), self.values.next());
                let started = Instant::now();
                let pending = self.client.put(KEYSPACE, key, value, options());
                self.enqueue(PendingWrite::Put(pending), started)
            }
            Workload::Incr => {
                // Counters use other keys than the strings of the other workloads.
                let key = [b"n:", self.keys.next()].concat();
                let started = Instant::now();
                let pending = self.client.incr(KEYSPACE, &key, 1, options());
                self.enqueue(PendingWrite::Incr(pending), started)
            }
            Workload::Batch => {
                let batch = self.batch();
                let started = Instant::now();
                let pending = self.client.write_batch(batch, options());
                self.enqueue(PendingWrite::Put(pending), started)
            }
            Workload::Get => {
                let started = self.get()?;
                record(&mut self.latencies, started);
                Ok(())
            }
            Workload::Scan => {
                let started = self.scan()?;
                record(&mut self.latencies, started);
                Ok(())
            }
        }
    }

    /// Reads one key and returns the start time.
    fn get(&mut self) -> Result<Instant, Error> {
        let key = self.keys.next();
        let started = Instant::now();
        let len = self.client.get_with(KEYSPACE, key, |found| found.map(|value| value.bytes.len()))?;
        std::hint::black_box(len);
        Ok(started)
    }

    /// Builds a batch of keys from one shard, because a cross-shard batch is always durable before
    /// it is acknowledged.
    fn batch(&mut self) -> WriteBatch {
        let mut batch = WriteBatch::new();
        let shard = self.client.shard_of(self.keys.next());
        while batch.len() < self.plan.batch_len as usize {
            let key = self.keys.next();
            if self.client.shard_of(key) == shard {
                batch.put(KEYSPACE, key, self.values.next());
            }
        }
        batch
    }

    /// Runs one scan and returns the start time.
    fn scan(&mut self) -> Result<Instant, Error> {
        let lower = Bound::Included(self.keys.next().to_vec());
        let started = Instant::now();
        let snapshot = self.client.snapshot()?;
        let mut scan = self.client.scan(&snapshot, ScanRange { lower, ..ScanRange::all(KEYSPACE) })?;
        for _ in 0..self.plan.batch_len {
            let Some((key, value)) = scan.next_ref()? else { break };
            std::hint::black_box((key.len(), value.bytes.len()));
        }
        Ok(started)
    }

    /// Adds a write to those in flight, and waits for the oldest while the pipeline is full.
    fn enqueue(&mut self, write: PendingWrite, started: Instant) -> Result<(), Error> {
        self.in_flight.push_back((write, started));
        while self.in_flight.len() >= self.plan.pipeline as usize {
            let Some((oldest, started)) = self.in_flight.pop_front() else { break };
            oldest.wait()?;
            record(&mut self.latencies, started);
        }
        Ok(())
    }
}
