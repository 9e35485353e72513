//! Strict serializability: clients record transaction histories over sockets while the daemon
//! crashes, restarts and pauses. Two checkers verify them.
//!
//! The clients append to lists, write registers, transfer money and add to a set. They use TX.*,
//! pipelined MULTI and EXEC, WATCH, MGET and single reads. A transaction that is in flight at a
//! crash is resolved by TX.FATE if it has an id. Otherwise its outcome stays unknown.
//! `CORERING_TEST_TXNS` sets the total number of transactions (default 6000).

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU16, AtomicU64, Ordering};
use std::time::Duration;

use corering_proof::txn::workload::{
    CheckSummary, Step, TxnPlan, TxnRecorder, TxnStyle, WorkloadInstance, check_history,
};
use corering_proof::txn::{Outcome, Txn};
use corering_resp::Value;

use crate::common::client::encode;
use crate::common::endpoint::Endpoint;
use crate::common::{Client, Server};

const CLIENTS: u32 = 6;
/// Transactions per client in one workload.
const TXNS_PER_CLIENT: u32 = 40;

/// Why a transaction did not complete.
enum TxnFailure {
    /// The server refused it, so it certainly had no effect.
    Refused,
    /// The connection failed before the commit was sent.
    Disconnected,
    /// The connection failed after the commit was sent.
    Unknown,
}

impl From<std::io::Error> for TxnFailure {
    fn from(_: std::io::Error) -> TxnFailure {
        TxnFailure::Disconnected
    }
}

/// One client. It reconnects whenever the server is back.
struct TxnClient<'a> {
    endpoint: Endpoint<'a>,
    client: Option<Client>,
    number: u32,
    run: WorkloadInstance,
    values: &'a AtomicI64,
    ticks: &'a AtomicU64,
    random: fastrand::Rng,
    /// Chooses nodes and pauses. It is separate, so that a reconnect changes no transaction.
    endpoint_random: fastrand::Rng,
    violation: Option<String>,
}

fn bytes(value: &Value) -> Option<&[u8]> {
    match value {
        Value::Bulk(bytes) => Some(bytes),
        Value::Null => None,
        other => panic!("{other:?} is no string"),
    }
}

impl TxnClient<'_> {
    fn tick(&self) -> u64 {
        self.ticks.fetch_add(1, Ordering::SeqCst)
    }

    fn connected(&mut self) -> &mut Client {
        while self.client.is_none() {
            self.client = self.endpoint.connect(&mut self.endpoint_random);
            if self.client.is_none() {
                std::thread::sleep(Duration::from_millis(2));
            }
        }
        self.client.as_mut().expect("connected just now")
    }

    fn try_call(&mut self, args: &[&[u8]]) -> std::io::Result<Value> {
        let reply = self.connected().try_call(args);
        self.endpoint.check_reply(reply)
    }

    /// Sends a request. An error reply that means "no effect" becomes `TxnFailure::Refused`, and
    /// any other panics.
    fn call(&mut self, args: &[&[u8]]) -> Result<Value, TxnFailure> {
        TxnClient::accept(self.try_call(args)?)
    }

    fn accept(reply: Value) -> Result<Value, TxnFailure> {
        match &reply {
            Value::Error(text) => {
                let code = text.split(|byte| *byte == b' ').next().unwrap_or_default();
                match code {
                    b"CONFLICT" | b"TRYAGAIN" | b"NOTX" | b"TXTOOOLD" => Err(TxnFailure::Refused),
                    _ => panic!("{}", text.escape_ascii()),
                }
            }
            _ => Ok(reply),
        }
    }

    fn run_txn(&mut self) -> Txn {
        let mut random = self.random.fork();
        let plan = self.run.plan(|n| random.u64(..n), self.values);
        self.endpoint.pause(&mut self.endpoint_random);
        self.connected();
        let invoked = self.tick();
        let mut recorder = TxnRecorder::new(self.run);
        let done = match (plan.style, self.run.workload) {
            (TxnStyle::ReadOnly, _) if random.bool() => self.read_all(&mut recorder),
            (TxnStyle::Interactive | TxnStyle::ReadOnly, _) => self.interactive(&plan, &mut recorder),
            (TxnStyle::OneShot, corering_proof::txn::workload::Workload::Bank) => self.watching(&plan, &mut recorder),
            (TxnStyle::OneShot, _) => self.pipelined(&plan, &mut recorder),
            (TxnStyle::Single, _) => self.single(&plan, &mut recorder),
        };
        let outcome = match done {
            Ok(()) => Outcome::Committed { at: self.tick() },
            Err(TxnFailure::Refused) => Outcome::Aborted,
            Err(TxnFailure::Disconnected) => {
                self.client = None;
                Outcome::Aborted
            }
            Err(TxnFailure::Unknown) => {
                self.client = None;
                Outcome::Unknown
            }
        };
        Txn { client: self.number, actions: recorder.actions, invoked, outcome }
    }

    fn single(&mut self, plan: &TxnPlan, recorder: &mut TxnRecorder) -> Result<(), TxnFailure> {
        for step in &plan.steps {
            if let Step::Read { key, .. } = *step {
                let name = self.run.key(key);
                let found = self.call(&[b"GET", &name])?;
                recorder.record_read(key, bytes(&found));
            }
        }
        Ok(())
    }

    fn read_all(&mut self, recorder: &mut TxnRecorder) -> Result<(), TxnFailure> {
        let names: Vec<Vec<u8>> = (0..self.run.keys()).map(|key| self.run.key(key)).collect();
        let args: Vec<&[u8]> = std::iter::once(&b"MGET"[..]).chain(names.iter().map(|name| &name[..])).collect();
        let reply = self.call(&args)?;
        let values = reply.as_array().expect("MGET answers an array");
        let rows = names.iter().zip(values).filter_map(|(name, value)| Some((&name[..], bytes(value)?)));
        self.violation = recorder.record_read_all(rows).err().or(self.violation.take());
        Ok(())
    }

    fn interactive(&mut self, plan: &TxnPlan, recorder: &mut TxnRecorder) -> Result<(), TxnFailure> {
        let begin: &[&[u8]] =
            if plan.style == TxnStyle::ReadOnly { &[b"TX.BEGIN", b"READONLY"] } else { &[b"TX.BEGIN"] };
        let id = bytes(&self.call(begin)?).expect("an id").to_vec();
        let mut violation = None;
        for step in &plan.steps {
            match *step {
                Step::Read { key, for_update: keep } | Step::Update { key, for_update: keep, .. } => {
                    let name = self.run.key(key);
                    let get: &[u8] = if keep { b"TX.GETFORUPDATE" } else { b"TX.GET" };
                    let found = self.call(&[get, &id, &name])?;
                    match *step {
                        Step::Update { value, by, .. } => {
                            if let Some(write) = recorder.record_update(key, bytes(&found), value, by) {
                                self.call(&[b"TX.SET", &id, &name, &write])?;
                            }
                        }
                        Step::Read { .. } | Step::ReadAll => recorder.record_read(key, bytes(&found)),
                    }
                }
                Step::ReadAll => {
                    let reply = self.call(&[b"TX.SCAN", &id, b"PREFIX", &self.run.prefix()])?;
                    let items = reply.as_array().expect("TX.SCAN answers an array");
                    let rows = items.chunks(2).map(|row| (bytes(&row[0]).unwrap(), bytes(&row[1]).unwrap()));
                    violation = recorder.record_read_all(rows).err();
                }
            }
        }
        let commit = match self.try_call(&[b"TX.COMMIT", &id[..]]) {
            Ok(reply) => TxnClient::accept(reply)?.as_integer().expect("a commit's number"),
            Err(_) => {
                self.client = None;
                self.query_outcome(&id).ok_or(TxnFailure::Refused)?
            }
        };
        // Occasionally check that TX.FATE agrees with the commit's reply.
        if commit > 0 && self.random.u32(..16) == 0 {
            assert_eq!(self.query_outcome(&id), Some(commit), "TX.FATE disagrees with the reply to TX.COMMIT");
        }
        self.violation = violation.or(self.violation.take());
        Ok(())
    }

    /// Queries the commit outcome with TX.FATE, reconnecting as needed. Returns the commit's
    /// number, or `None` if it did not commit.
    fn query_outcome(&mut self, id: &[u8]) -> Option<i64> {
        loop {
            match self.try_call(&[b"TX.FATE", id]) {
                Ok(Value::Null) => return None,
                Ok(Value::Integer(commit)) => return Some(commit),
                Ok(Value::Error(text)) if text.starts_with(b"TRYAGAIN ") => {}
                Ok(other) => panic!("unexpected reply to TX.FATE: {other:?}"),
                Err(_) => self.client = None,
            }
        }
    }

    /// Sends MULTI, the commands and EXEC as one pipeline.
    fn pipelined(&mut self, plan: &TxnPlan, recorder: &mut TxnRecorder) -> Result<(), TxnFailure> {
        let lists = self.run.workload == corering_proof::txn::workload::Workload::Lists;
        let set = self.run.workload == corering_proof::txn::workload::Workload::Set;
        let mut sent = encode(&["MULTI"]);
        for step in &plan.steps {
            match *step {
                Step::Read { key, .. } => sent.extend(encode(&[&b"GET"[..], &self.run.key(key)])),
                Step::Update { key, value, .. } => {
                    let (name, value) = (self.run.key(key), value.to_le_bytes());
                    sent.extend(match (lists, set) {
                        (true, _) => encode(&[&b"APPEND"[..], &name, &value]),
                        (_, true) => encode(&[&b"SET"[..], &name, &value, b"NX", b"GET"]),
                        _ => encode(&[&b"SET"[..], &name, &value, b"GET"]),
                    });
                }
                Step::ReadAll => unreachable!("only interactive transactions scan"),
            }
        }
        sent.extend(encode(&["EXEC"]));
        recorder.actions = TxnRecorder::intended_writes(self.run, plan);
        let client = self.connected();
        let replied = client.send_raw(&sent).and_then(|()| {
            for _ in 0..=plan.steps.len() {
                client.reply()?;
            }
            client.reply()
        });
        let reply = TxnClient::accept(self.endpoint.check_reply(replied).map_err(|_| TxnFailure::Unknown)?)?;
        let mut observed = TxnRecorder::new(self.run);
        let parts = reply.as_array().expect("EXEC answers an array");
        assert_eq!(parts.len(), plan.steps.len());
        for (step, part) in plan.steps.iter().zip(parts) {
            match *step {
                Step::Update { key, value, by, .. } => {
                    let found = if lists { None } else { bytes(part) };
                    observed.record_update(key, found, value, by);
                }
                Step::Read { key, .. } => observed.record_read(key, bytes(part)),
                Step::ReadAll => {}
            }
        }
        *recorder = observed;
        Ok(())
    }

    /// Sends WATCH and the reads, then an EXEC with the writes that depend on them.
    fn watching(&mut self, plan: &TxnPlan, recorder: &mut TxnRecorder) -> Result<(), TxnFailure> {
        let keys: Vec<Vec<u8>> = plan.steps.iter().filter_map(written_key).map(|key| self.run.key(key)).collect();
        let watch: Vec<&[u8]> = std::iter::once(&b"WATCH"[..]).chain(keys.iter().map(|key| &key[..])).collect();
        self.call(&watch)?;
        let mut sent = encode(&["MULTI"]);
        for (step, name) in plan.steps.iter().zip(&keys) {
            let Step::Update { key, value, by, .. } = *step else { continue };
            let found = self.call(&[b"GET", name])?;
            if let Some(write) = recorder.record_update(key, bytes(&found), value, by) {
                sent.extend(encode(&[&b"SET"[..], name, &write]));
            }
        }
        sent.extend(encode(&["EXEC"]));
        let client = self.connected();
        let replied = client.send_raw(&sent).and_then(|()| {
            for _ in 0..=keys.len() {
                client.reply()?;
            }
            client.reply()
        });
        match TxnClient::accept(self.endpoint.check_reply(replied).map_err(|_| TxnFailure::Unknown)?)? {
            Value::Null => Err(TxnFailure::Refused),
            _ => Ok(()),
        }
    }
}

fn written_key(step: &Step) -> Option<u64> {
    match *step {
        Step::Update { key, .. } => Some(key),
        Step::Read { .. } | Step::ReadAll => None,
    }
}

pub fn record_history(endpoint: Endpoint<'_>, run: WorkloadInstance) -> Vec<Txn> {
    let (ticks, values) = (AtomicU64::new(0), AtomicI64::new(1));
    let new_client = |number: u32| TxnClient {
        endpoint,
        client: None,
        number,
        run,
        values: &values,
        ticks: &ticks,
        random: fastrand::Rng::with_seed(run.number << 8 | u64::from(number)),
        endpoint_random: fastrand::Rng::with_seed(!(run.number << 8 | u64::from(number))),
        violation: None,
    };
    let mut history = std::thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS)
            .map(|number| {
                let mut txn_client = new_client(number);
                scope.spawn(move || {
                    let history: Vec<Txn> = (0..TXNS_PER_CLIENT).map(|_| txn_client.run_txn()).collect();
                    assert_eq!(txn_client.violation, None, "{run:?}");
                    history
                })
            })
            .collect();
        clients.into_iter().flat_map(|client| client.join().expect("a client")).collect::<Vec<Txn>>()
    });
    // The final state is part of the history.
    let mut last = new_client(CLIENTS);
    loop {
        last.connected();
        let (invoked, mut recorder) = (last.tick(), TxnRecorder::new(run));
        if last.read_all(&mut recorder).is_ok() {
            let outcome = Outcome::Committed { at: last.tick() };
            history.push(Txn { client: CLIENTS, actions: recorder.actions, invoked, outcome });
            break;
        }
        last.client = None;
    }
    assert_eq!(last.violation, None, "{run:?}");
    history
}

#[derive(Default)]
struct FaultCounts {
    kills: u32,
    stops: u32,
    pauses: u32,
}

/// Crashes, shuts down, pauses and restarts the server until `stop` is set.
fn inject_faults(dir: &Path, port: &AtomicU16, stop: &AtomicBool, uptime_ms_max: u64) -> FaultCounts {
    let flags = ["--shards", "2", "--memtable-bytes", "1mb", "--segment-bytes", "1mb"];
    let mut random = fastrand::Rng::with_seed(11);
    let mut counts = FaultCounts::default();
    let mut server = Server::start_in(dir, &flags);
    port.store(server.port, Ordering::SeqCst);
    while !stop.load(Ordering::SeqCst) {
        for _ in 0..random.u32(..4) {
            std::thread::sleep(Duration::from_millis(random.u64(20..150)));
            server.signal("STOP");
            std::thread::sleep(Duration::from_millis(random.u64(2..40)));
            server.signal("CONT");
            counts.pauses += 1;
        }
        std::thread::sleep(Duration::from_millis(random.u64(20..uptime_ms_max)));
        // Another test's server may take the port next, so stop connecting to it.
        port.store(0, Ordering::SeqCst);
        match random.u32(..6) {
            0 => {
                assert!(server.stop().success());
                counts.stops += 1;
            }
            1 => {
                server.signal("STOP");
                server.kill();
                counts.kills += 1;
            }
            _ => {
                server.kill();
                counts.kills += 1;
            }
        }
        server = Server::start_in(dir, &flags);
        port.store(server.port, Ordering::SeqCst);
    }
    assert!(server.stop().success());
    counts
}

#[test]
fn transactions_over_sockets_are_strictly_serializable() {
    let wanted = std::env::var("CORERING_TEST_TXNS").map_or(6_000, |n| n.parse().expect("a number"));
    // A restart takes as long as a few hundred transactions.
    let uptime_ms_max = if wanted > 100_000 { 2500 } else { 400 };
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("data");
    let (port, stop) = (AtomicU16::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let chaos = scope.spawn(|| inject_faults(&dir, &port, &stop, uptime_ms_max));
        let result = std::panic::catch_unwind(|| {
            let mut total = CheckSummary::default();
            while total.transactions < wanted {
                let run = WorkloadInstance::new(total.histories);
                let history = record_history(Endpoint::Standalone(&port), run);
                total.add(&check_history(&history).unwrap_or_else(|why| panic!("{run:?}: {why}")));
            }
            total
        });
        stop.store(true, Ordering::SeqCst);
        let FaultCounts { kills, stops, pauses } = chaos.join().expect("the server comes back");
        let total = result.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        println!("{total}; {kills} kills, {stops} stops, {pauses} pauses");
        assert!(kills + stops > 1 && pauses > 1, "{kills} kills, {stops} stops, {pauses} pauses");
        assert!(total.committed * 2 > total.transactions, "{total}");
    });
}
