//! Each call of the libraries' protocol is allowed exactly if the commands that do the same are.
//!
//! The calls come from the protocol's decoder, and the matches that name their commands are
//! exhaustive. So a new call does not compile until it has a row here.

use std::collections::BTreeMap;
use std::io::Read as _;

use corering_connect::op::{Action, Op};
use corering_connect::protocol::*;
use corering_connect::service::{CacheOp, QueueOp, SagaOp, ServiceOp};
use corering_connect::status::corering_status::{self, CORERING_ERROR_DENIED, CORERING_ERROR_PROTOCOL};
use corering_engine::wire::Wire;
use corering_engine::{Condition, Guard, Keyspace, ScanRange, Update, WatchKeys, WriteOptions};

use super::equivalence::{allows, rules_of};
use super::log_in;
use crate::common::redis::Redis;
use crate::common::topology::{self, Role};
use crate::common::{Client, Server};

const KEY: &[u8] = b"k";
const MAIN: Keyspace = Keyspace::DEFAULT;

/// One value of each variant of an enum, with zeros in its fields.
fn variants<T: Wire<'static>>() -> impl Iterator<Item = T> {
    const ZEROS: usize = 200;
    (0..=u8::MAX).filter_map(|tag| {
        let mut input = &*[&[tag][..], &[0; ZEROS]].concat().leak();
        let value = T::decode(&mut input);
        assert!(value.is_some() || input.len() == ZEROS, "variant {tag} of {}", std::any::type_name::<T>());
        value
    })
}

fn encoded<'a>(value: &impl Wire<'a>) -> Vec<u8> {
    let mut out = Vec::new();
    value.encode(&mut out);
    out
}

fn services() -> impl Iterator<Item = ServiceOp<'static>> {
    let queues = variants().map(|op| ServiceOp::Queue { name: KEY, op });
    let sagas = variants().map(|op| ServiceOp::Saga { name: KEY, op });
    queues.chain(sagas).chain(variants().map(|op| ServiceOp::Cache { keyspace: MAIN, key: KEY, op }))
}

fn writes() -> impl Iterator<Item = Write<'static>> {
    let updates = variants().chain(variants().map(Update::DeleteIf));
    let updates = updates.map(|update| Write::Update { keyspace: MAIN, key: KEY, update, session: None });
    let range = Write::DeleteRange { range: ScanRange::prefix(MAIN, KEY) };
    variants().chain(updates).chain([range]).chain(services().map(|op| Write::Service { op }))
}

fn requests() -> Vec<Request<'static>> {
    let put_if = |condition| Action::PutIf { value: Vec::new(), expiry: corering_engine::Expiry::NEVER, condition };
    let actions =
        variants().chain(variants().map(put_if)).chain(variants().map(|condition| Action::DeleteIf { condition }));
    let may_put = variants().map(|condition| TxOp::MayPut { keyspace: MAIN, key: KEY, condition });
    let in_tx = variants().chain(may_put).chain(writes().map(|write| TxOp::Write { write }));
    let apply = |action, guards, session| {
        let options = WriteOptions { session, ..WriteOptions::default() };
        Request::Op { op: Op { keyspace: MAIN, key: KEY.into(), action }, guards, options }
    };
    // These three have no result.
    let has_result = |it: &Request<'_>| !matches!(it, Request::Cancel { .. } | Request::Free { .. } | Request::Close);
    let mut all = Vec::from_iter(variants().filter(has_result));
    all.extend(actions.map(|action| apply(action, Vec::new(), None)));
    all.push(apply(Action::Delete, variants().take(1).collect(), None));
    all.push(apply(put_if(Condition::Always), Vec::new(), variants().next()));
    all.extend(writes().map(|write| Request::Batch {
        writes: encoded(&write).leak(),
        guards: Vec::new(),
        options: WriteOptions::default(),
    }));
    all.extend(variants().map(|source| Request::Get { source, keyspace: MAIN, key: KEY }));
    all.extend(in_tx.map(|op| Request::Tx { object: 0, op }));
    all.extend(services().map(|op| Request::Service { op, level: None }));
    all.extend(variants().map(|op| Request::Lock { name: KEY, op }));
    all.extend(variants().map(|op| Request::Session { op }));
    all.extend(variants().map(|op| Request::Keyspace { name: b"", op }));
    all
}

fn aim<K: From<&'static [u8]>>(key: &mut K, commands: &'static str) -> &'static str {
    *key = KEY.into();
    commands
}

/// A comparison reveals the value, so it also needs read access to the key, which `%R` stands for.
fn put_if(condition: &Condition) -> &'static str {
    if matches!(condition, Condition::Equal(_)) { "set, %R" } else { "set" }
}

fn delete_if(condition: &Condition) -> &'static str {
    if matches!(condition, Condition::Equal(_)) { "del, %R, get or delex" } else { "del" }
}

/// Points a call at [`KEY`], and returns the commands that do the same.
fn of_request(request: &mut Request<'static>) -> String {
    let of_options = |guards: &mut [Guard], options: &WriteOptions| {
        let guards = guards.iter_mut().map(|guard| aim(&mut guard.name, ", guard k 1 ping"));
        String::from_iter(guards.chain(options.session.map(|_| ", key.put")))
    };
    let commands = match request {
        Request::Get { key, .. } => aim(key, "get"),
        Request::MultiGet { keys, .. } => {
            keys.push(KEY);
            "get"
        }
        Request::KindOf { key, .. } => aim(key, "type"),
        Request::OwnerOf { key, .. } => aim(key, "key.session"),
        Request::Cursor { .. } | Request::Count { .. } | Request::Estimate { .. } => "get, scan",
        Request::Watch { spec, .. } => {
            spec.keys = WatchKeys::One(KEY.into()).into();
            "key.watch"
        }
        Request::Op { op, guards, options } => {
            return aim(&mut op.key, of_action(&op.action)).to_owned() + &of_options(guards, options);
        }
        Request::Batch { writes, .. } => Write::from_wire(writes).map_or("", |mut write| {
            let commands = of_write(&mut write);
            *writes = encoded(&write).leak();
            commands
        }),
        Request::Service { op, .. } => of_service(op),
        Request::Sync => "waitaof",
        Request::Snapshot { .. } | Request::Begin { .. } => "tx.begin",
        Request::Tx { op, .. } => of_transaction(op),
        Request::Fate { .. } => "tx.fate",
        Request::Prepared => "tx.prepared",
        Request::CommitPrepared { .. } => "tx.commitprepared",
        Request::RollbackPrepared { .. } => "tx.rollbackprepared",
        Request::Lock { name, op } => aim(name, of_lock(op)),
        Request::Locks { .. } => "lock.scan",
        Request::Session { op } => of_session(op),
        // A load needs no right to a key before its entries.
        Request::Load { .. } => "set on any key",
        Request::Keyspace { name, op } => {
            *name = fastrand::u64(..).to_string().leak().as_bytes();
            match op {
                KeyspaceOp::Find => "select",
                KeyspaceOp::Open | KeyspaceOp::Create => "select, set on any key, %W on some key",
                KeyspaceOp::Drop => "select, flushdb, %W",
            }
        }
        Request::Keyspaces => "select",
        Request::Stats { .. } => "info",
        // They reach no data, or only through an object that was checked. A server refuses `Directory`.
        Request::Ping
        | Request::Cancel { .. }
        | Request::Free { .. }
        | Request::Close
        | Request::Page { .. }
        | Request::Pause { .. }
        | Request::LoadPut { .. }
        | Request::LoadPrepare { .. }
        | Request::LoadProgress { .. }
        | Request::LoadCommit { .. }
        | Request::Directory { .. } => "",
    };
    commands.to_owned()
}

fn of_action(action: &Action) -> &'static str {
    match action {
        Action::Get | Action::Sync => "get",
        Action::Put { .. } => "set",
        Action::PutIf { condition, .. } => put_if(condition),
        Action::Delete => "del",
        Action::DeleteIf { condition } => delete_if(condition),
        Action::Incr { .. } => "incrby",
        Action::Append { .. } => "append",
        Action::PutSequential { .. } => "key.seq",
        Action::Expire { .. } => "pexpireat",
    }
}

fn of_write(write: &mut Write<'static>) -> &'static str {
    match write {
        Write::Put { key, .. } => aim(key, "set"),
        Write::Delete { key, .. } => aim(key, "del"),
        Write::Update { key, update, .. } => match update {
            Update::Incr { .. } => aim(key, "incrby"),
            Update::Append { .. } => aim(key, "append"),
            Update::DeleteIf(condition) => aim(key, delete_if(condition)),
            Update::PutSequential { .. } => aim(key, "key.seq"),
            Update::Expire(_) => aim(key, "pexpireat"),
            _ => panic!("a new update needs a row"),
        },
        Write::DeleteRange { range } if range.lower == std::ops::Bound::Unbounded => "flushdb, %W",
        Write::DeleteRange { .. } => "del",
        Write::Service { op } => of_service(op),
    }
}

fn of_transaction(op: &mut TxOp<'static>) -> &'static str {
    match op {
        TxOp::Write { write } => of_write(write),
        TxOp::GetForUpdate { key, .. } => aim(key, "tx.getforupdate"),
        TxOp::MayPut { key, condition, .. } => aim(key, put_if(condition)),
        TxOp::Guard { guard } => aim(&mut guard.name, "tx.guard"),
        TxOp::Barrier { id, .. } => aim(id, "saga.barrier"),
        TxOp::Commit => "tx.commit",
        TxOp::Prepare { .. } => "tx.prepare",
        TxOp::Savepoint | TxOp::RollbackTo { .. } | TxOp::Release { .. } => "",
        TxOp::Usage | TxOp::WaitTurn | TxOp::Rollback => "",
    }
}

fn of_lock(op: &LockOp) -> &'static str {
    match op {
        LockOp::Acquire { .. } => "lock.acquire",
        LockOp::Release { .. } => "lock.release",
        LockOp::Downgrade { .. } => "lock.downgrade",
        LockOp::Renew { .. } => "lock.renew",
        LockOp::Info { .. } => "lock.info",
    }
}

fn of_session(op: &SessionOp) -> &'static str {
    match op {
        SessionOp::Open { .. } | SessionOp::Persist { .. } => "session.open",
        SessionOp::KeepAlive { .. } | SessionOp::TakeLoss { .. } | SessionOp::AwaitLoss { .. } => "session.keepalive",
        SessionOp::End { .. } => "session.close",
        SessionOp::Kill { .. } => "session.kill",
        SessionOp::List => "session.list",
    }
}

fn of_service(op: &mut ServiceOp<'static>) -> &'static str {
    match op {
        ServiceOp::Queue { name, op } => aim(name, of_queue(op)),
        ServiceOp::Saga { name, op } => aim(name, of_saga(op)),
        ServiceOp::Cache { key, op, .. } => aim(key, of_cache(op)),
    }
}

fn of_queue(op: &QueueOp<'_>) -> &'static str {
    match op {
        QueueOp::Send { .. } => "mq.send",
        QueueOp::Receive { .. } => "mq.receive",
        QueueOp::Ack { .. } => "mq.ack",
        QueueOp::Reject { .. } | QueueOp::Release { .. } => "mq.reject",
        QueueOp::Extend { .. } => "mq.extend",
        QueueOp::Prepare { .. } => "mq.prepare",
        QueueOp::Commit { .. } => "mq.commit",
        QueueOp::Rollback { .. } => "mq.rollback",
        QueueOp::Check { .. } => "mq.check",
        QueueOp::DeadLetters { .. } => "mq.dead",
        QueueOp::Redrive { .. } => "mq.redrive",
        QueueOp::Discard { .. } => "mq.discard",
        QueueOp::Configure { .. } => "mq.config",
        QueueOp::Stats => "mq.info",
        QueueOp::Purge => "mq.purge",
        QueueOp::Delete => "mq.delete",
        QueueOp::List { .. } => "mq.list",
    }
}

fn of_saga(op: &SagaOp<'_>) -> &'static str {
    match op {
        SagaOp::Start { .. } => "saga.start",
        SagaOp::Claim { .. } => "saga.claim",
        SagaOp::Complete { .. } => "saga.complete",
        SagaOp::Fail { .. } | SagaOp::Release { .. } => "saga.fail",
        SagaOp::Extend { .. } => "saga.extend",
        SagaOp::Abort { .. } => "saga.abort",
        SagaOp::Resume { .. } => "saga.resume",
        SagaOp::Outcome { .. } => "saga.status",
        SagaOp::Runs { .. } => "saga.runs",
        SagaOp::Stats => "saga.info",
        SagaOp::Delete { .. } => "saga.delete",
        SagaOp::List { .. } => "saga.list",
        SagaOp::Barriers { .. } => "saga.barriers",
        SagaOp::ForgetBarrier => "saga.forget",
    }
}

fn of_cache(op: &CacheOp<'_>) -> &'static str {
    match op {
        CacheOp::Lookup { .. } => "cache.get",
        CacheOp::Fill { .. } => "cache.fill",
        CacheOp::Abandon { .. } => "cache.abandon",
        CacheOp::Invalidate { .. } => "cache.invalidate",
        CacheOp::Access => "object freq k",
        CacheOp::Revoke => "flushdb",
        CacheOp::SetLimit { .. } => "cache.limit",
        CacheOp::Stats => "cache.stats",
    }
}

/// A connection that speaks the libraries' protocol.
struct Link {
    client: Client,
    last_id: u64,
}

impl Link {
    /// One to the root group or the server, and one to each data group.
    fn open_all(server: &Server) -> Vec<Link> {
        let (root, welcome) = Link::open(server, "");
        [root]
            .into_iter()
            .chain(welcome.groups.iter().map(|group| Link::open(server, &format!(" {group}")).0))
            .collect()
    }

    fn open(server: &Server, group: &str) -> (Link, Welcome) {
        let mut link = Link { client: server.client(), last_id: RESOLVES_TTLS };
        link.client.ok("AUTH u x");
        let greeting = link.client.text(&format!("CALLS {VERSION} LEADER{group}"));
        assert!(greeting.starts_with("OK"), "{greeting}");
        let client = fastrand::u128(..);
        let hello = Hello { version: VERSION, client, generation: 1, durability: None, keyspaces: Vec::new() };
        let welcome = Welcome::from_wire(&link.exchange(&encoded(&hello)).unwrap()).unwrap();
        (link, welcome)
    }

    fn call(&mut self, request: &Request<'_>) -> Result<Vec<u8>, corering_status> {
        self.last_id += 1;
        self.exchange(&[encoded(&Header { id: self.last_id, ..Header::default() }), encoded(request)].concat())
    }

    fn exchange(&mut self, content: &[u8]) -> Result<Vec<u8>, corering_status> {
        let mut frame = Vec::new();
        write_frame(&mut frame, |out| out.extend(content));
        self.client.send_raw(&frame).unwrap();
        loop {
            self.client.stream().read_exact(&mut frame[..4]).unwrap();
            frame.resize(4 + u32::from_wire(&frame[..4]).unwrap() as usize, 0);
            self.client.stream().read_exact(&mut frame[4..]).unwrap();
            let reply = ReplyFrame::take(&mut &frame[..]).unwrap().unwrap();
            if reply.id == self.last_id {
                return reply.result.map(<[u8]>::to_vec).map_err(|error| error.status);
            }
        }
    }
}

/// Whether the user may run a command on [`KEY`]. If Redis has the command, it must agree.
fn may_run(ours: &mut Client, redis: Option<&mut Client>, rules: &str, command: &str) -> bool {
    if let "%R" | "%W" = command {
        return rules.starts_with("~* ") || rules.starts_with(command);
    }
    if command == "%W on some key" {
        return !rules.starts_with("%R~");
    }
    if let Some((one, other)) = command.split_once(" or ") {
        return may_run(ours, redis, rules, one) || may_run(ours, None, rules, other);
    }
    if let Some(command) = command.strip_suffix(" on any key") {
        return rules.ends_with("+@all") || may_run(ours, redis, rules, command);
    }
    let name = command.split(' ').next().unwrap();
    let info = ours.cmd(&format!("COMMAND INFO {name}"));
    let arity = info.as_array().unwrap()[0].as_array().unwrap()[1].as_integer().unwrap().unsigned_abs() as usize;
    let line = command.to_owned() + &" k".repeat(arity.saturating_sub(command.split(' ').count()));
    let is_allowed = allows(ours, &[&line]);
    if let Some(redis) = redis.filter(|_| !name.contains('.') && !["guard", "waitaof"].contains(&name)) {
        assert_eq!(is_allowed, allows(redis, &[&line]), "{rules}: {line}");
    }
    is_allowed
}

fn compare(server: &Server) {
    let Some(redis) = Redis::start(&[]) else { return };
    let (mut ours, mut redis, mut differences) = (server.client(), redis.client(), Vec::new());
    for rules in rules_of(&mut ours) {
        // It lacks our own categories.
        let is_known = !redis.cmd(&format!("ACL SETUSER u reset {rules}")).is_error();
        log_in(server, &format!("{rules} +calls"));
        let (mut links, mut verdicts) = (Link::open_all(server), BTreeMap::new());
        for mut request in requests() {
            let commands = of_request(&mut request);
            let expected = commands.split_terminator(", ").all(|command| {
                let judge = || may_run(&mut ours, is_known.then_some(&mut redis), &rules, command);
                *verdicts.entry(command.to_owned()).or_insert_with(judge)
            });
            // A group calls the requests for another one malformed.
            let result =
                links.iter_mut().map(|link| link.call(&request)).find(|it| *it != Err(CORERING_ERROR_PROTOCOL));
            if expected == (result == Some(Err(CORERING_ERROR_DENIED))) {
                differences.push(format!("{rules}: call {} ({commands}): {result:?}", encoded(&request)[0]));
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
fn every_call_needs_the_rights_of_its_commands() {
    compare(&Server::standalone(&["--shards", "2", "--durability", "none"]));
}

#[test]
fn every_call_needs_the_rights_of_its_commands_in_a_grown_cluster() {
    let (server, _topology) = topology::start(Role::Grown, &["--shards", "1", "--durability", "none"]);
    compare(&server);
}
