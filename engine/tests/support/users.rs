//! Client workloads for a database that fails over, and their oracle. Every acknowledged write must
//! be present and atomic, whichever node is leader.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use corering_engine::runtime::Executor;
use corering_engine::{
    Acquire, Client, Collection, CommitTs, Direction, Durability, Engine, Error, Expiry, Guard, Keys, Keyspace, Kind,
    LockHandle, Mode, NewSession, PagesOf, SessionKey, TransactionOptions, View, Wait, WatchKeys, WatchOptions, What,
    WriteBatch, WriteOptions,
};
use corering_simulator::{Rng, Sim};

const KS: Keyspace = Keyspace::DEFAULT;
const LISTS: u64 = 2;
const PAIR: [&[u8]; 4] = [b"pair:a", b"pair:b", b"pair:c", b"pair:d"];
const COUNTER: &[u8] = b"counter";
/// The number of the one key with the prefix `generation:`.
const GENERATION: &str = "one:generation";
const ACCOUNTS: u64 = 5;
const INITIAL_BALANCE: u64 = 1000;
const MS: Duration = Duration::from_millis(1);

/// An increasing number: the last value acknowledged, and the last attempted.
type Bounds = (u64, u64);

/// What clients know, independent of crashes and failovers.
#[derive(Default)]
pub struct Oracle {
    /// Set to stop the users.
    pub stop: Cell<bool>,
    /// Adds a user that replaces ranges of keys.
    pub deletes_ranges: Cell<bool>,
    /// Replaces the usual clients of each leader.
    pub other_clients: std::cell::OnceCell<Clients>,
    /// Each user that may write holds a clone.
    writers: Rc<()>,
    pub acknowledged: Cell<u64>,
    bounds: RefCell<BTreeMap<String, Bounds>>,
    /// The newest version and the newest fencing token returned to any client.
    version: Cell<u64>,
    token: Cell<u64>,
    /// The lock that is never released: its name, session and token.
    held_lock: RefCell<Option<(String, SessionKey, u64)>>,
    /// Keys that a read found expired.
    expired: RefCell<BTreeSet<String>>,
    accounts_created: Cell<bool>,
    /// Each list with the lengths that its pushes returned.
    pushed: RefCell<BTreeSet<(u64, u64)>>,
    /// Number of writes below `sync` that the leader acknowledged without a quorum.
    pub acknowledged_locally: Cell<u64>,
    /// The last version and count that the watcher received.
    watched: Cell<Option<(CommitTs, u64)>>,
    /// Number of changes that it received from a later leader than the one that committed them.
    pub caught_up: Cell<u64>,
}

fn error_text(e: impl std::fmt::Display) -> String {
    e.to_string()
}

fn number(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(bytes.try_into().expect("eight bytes"))
}

impl Oracle {
    /// Whether the users were stopped and all writers have finished.
    pub fn is_quiescent(&self) -> bool {
        self.stop.get() && Rc::strong_count(&self.writers) == 1
    }

    /// Returns the next number for `name` and records it as attempted.
    fn next_attempt(&self, name: &str) -> u64 {
        let mut bounds = self.bounds.borrow_mut();
        let (_, attempted) = bounds.entry(name.to_owned()).or_default();
        *attempted += 1;
        *attempted
    }

    fn acknowledge(&self, name: &str, done: u64) {
        self.acknowledged.set(self.acknowledged.get() + 1);
        let mut bounds = self.bounds.borrow_mut();
        let (acknowledged, _) = bounds.entry(name.to_owned()).or_default();
        *acknowledged = done.max(*acknowledged);
    }

    /// Checks that a version or token, requested when `before` was known, is newer than it.
    fn check_newer(newest: &Cell<u64>, before: u64, new: u64) -> Result<(), String> {
        if new <= before {
            return Err(format!("{new} was assigned after {before}"));
        }
        newest.set(new.max(newest.get()));
        Ok(())
    }

    fn check_bounds(&self, name: &str, found: u64) -> Result<(), String> {
        let mut bounds = self.bounds.borrow_mut();
        let (acknowledged, attempted) = bounds.entry(name.to_owned()).or_default();
        if !(*acknowledged..=*attempted).contains(&found) {
            return Err(format!("{name} is {found}; {acknowledged} was acknowledged, {attempted} was attempted"));
        }
        // A value that was read once must never be lost.
        *acknowledged = found;
        Ok(())
    }
}

fn get(client: &Client, key: &[u8]) -> Result<u64, String> {
    Ok(client.get(KS, key).map_err(error_text)?.map_or(0, |value| number(&value.bytes)))
}

fn list_name(n: u64) -> Vec<u8> {
    format!("list:{n}").into_bytes()
}

fn read_list(view: &dyn View, n: u64) -> Result<Vec<u64>, Error> {
    let key = list_name(n);
    let Some(value) = view.value(KS, &key)? else { return Ok(Vec::new()) };
    let (mut list, pages) = (Vec::new(), PagesOf::new(view, KS, &key, value.bytes));
    Collection::open(value.bytes, &pages)?.tree(0)?.walk(0..u64::MAX, Direction::Forward, |_, element| {
        list.push(number(&element[..8]));
        true
    })?;
    Ok(list)
}

pub fn read_lists(client: &Client) -> Result<Vec<Vec<u64>>, String> {
    let look = |n| client.look(&list_name(n), |view| read_list(view, n));
    (0..LISTS).map(|n| look(n).and_then(|list| list).map_err(error_text)).collect()
}

/// Checks that every acknowledged write is present. The reads count only if this replica is still
/// leader afterwards.
pub fn check(client: &Client, oracle: &Oracle, is_leader: impl Fn() -> bool) -> Result<(), String> {
    let names: Vec<String> = oracle.bounds.borrow().keys().cloned().collect();
    let single: Vec<(String, u64)> = names
        .iter()
        .filter(|name| name.starts_with("one:"))
        .map(|name| Ok((name.clone(), get(client, name.as_bytes())?)))
        .collect::<Result<_, String>>()?;
    let pair: Vec<u64> = PAIR.iter().map(|key| get(client, key)).collect::<Result<_, _>>()?;
    let lists = read_lists(client)?;
    let accounts = (0..ACCOUNTS).map(|n| get(client, account(n).as_bytes())).sum::<Result<u64, _>>()?;
    let expired: Vec<String> = oracle.expired.borrow().iter().cloned().collect();
    let resurrected = expired.iter().find(|key| matches!(client.get(KS, key.as_bytes()), Ok(Some(_))));
    let attempted = oracle.bounds.borrow().get(GENERATION).map_or(0, |(_, attempted)| *attempted);
    let generations = (1..=attempted).map(|n| get(client, format!("generation:{n}").as_bytes()));
    let (generations, newest) = (generations.sum::<Result<u64, _>>()?, get(client, GENERATION.as_bytes())?);
    if !is_leader() {
        return Ok(());
    }
    if generations != newest {
        return Err(format!("generations before {newest} were not deleted: their sum is {generations}"));
    }
    single.iter().try_for_each(|(name, found)| oracle.check_bounds(name, *found))?;
    if pair.iter().any(|n| *n != pair[0]) {
        return Err(format!("a batch is partially applied: {pair:?}"));
    }
    oracle.check_bounds("pair", pair[0])?;
    for (n, list) in lists.iter().enumerate() {
        if !list.iter().copied().eq(1..=list.len() as u64) {
            return Err(format!("list {n} has {list:?}"));
        }
        oracle.check_bounds(&format!("list:{n}"), list.len() as u64)?;
    }
    if accounts != ACCOUNTS * INITIAL_BALANCE && (accounts != 0 || oracle.accounts_created.get()) {
        return Err(format!("the accounts have {accounts}"));
    }
    match resurrected {
        Some(key) => Err(format!("{key} reappeared after it expired")),
        None => Ok(()),
    }
}

fn account(n: u64) -> String {
    format!("account:{n}")
}

/// Starts the users against a database whose leader runs on `sim`.
pub fn serve(sim: &Sim, engine: &Engine, oracle: &Rc<Oracle>) {
    if let Some(clients) = oracle.other_clients.get() {
        return clients(sim, engine);
    }
    let user = |name: &str| User {
        engine: engine.clone(),
        oracle: Rc::clone(oracle),
        _writes: (name != "watcher").then(|| Rc::clone(&oracle.writers)),
        executor: sim.executor(name),
        rng: RefCell::new(Rng::stream(sim.seed() ^ oracle.acknowledged.get(), name)),
    };
    for n in 0..3 {
        let user = user("single");
        drop(sim.spawn("single", async move { user.repeat(async |user| user.put(n).await).await }));
    }
    let batcher = user("several");
    drop(sim.spawn("several", async move { batcher.repeat(async |user| user.batch().await).await }));
    let lists = user("lists");
    drop(sim.spawn("lists", async move { lists.repeat(async |user| user.push().await).await }));
    let bank = user("bank");
    drop(sim.spawn("bank", async move { bank.repeat(async |user| user.transfer().await).await }));
    let locker = user("locker");
    drop(sim.spawn("locker", async move { locker.repeat(async |user| user.lock().await).await }));
    let reader = user("reader");
    drop(sim.spawn("reader", async move { reader.repeat(async |user| user.read().await).await }));
    let expirer = user("passing");
    drop(sim.spawn("passing", async move { expirer.repeat(async |user| user.expire().await).await }));
    let weak = user("weak");
    drop(sim.spawn("weak", async move { weak.repeat(async |user| user.put_unsynced().await).await }));
    let counter = user("counter");
    drop(sim.spawn("counter", async move { counter.repeat(async |user| user.count().await).await }));
    if oracle.deletes_ranges.get() {
        let ranges = user("ranges");
        drop(sim.spawn("ranges", async move { ranges.repeat(async |user| user.replace_range().await).await }));
    }
    let (watcher, term_start) = (user("watcher"), engine.client().last_commit());
    drop(sim.spawn("watcher", async move { watcher.repeat(async |user| user.watch(term_start).await).await }));
}

struct User {
    engine: Engine,
    oracle: Rc<Oracle>,
    _writes: Option<Rc<()>>,
    executor: Rc<dyn Executor>,
    rng: RefCell<Rng>,
}

impl User {
    /// Repeats `step` until the replica loses leadership.
    async fn repeat(&self, step: impl AsyncFn(&User) -> Result<(), Error>) {
        while !self.oracle.stop.get() {
            match step(self).await {
                Ok(()) => {}
                Err(error) if error.is_retryable() => {}
                // The lock is held by an acquire whose reply was lost, or a session was lost with
                // its leader's memory.
                Err(Error::Lock(_)) => {}
                Err(Error::Closed | Error::Poisoned(_)) => return,
                Err(error) => panic!("{error}"),
            }
            let pause = self.rng.borrow_mut().below(3);
            self.executor.sleep(MS * pause as u32 + MS / 10).await;
        }
    }

    /// Admits the client, as a server does for each request. Callers must therefore read the oracle
    /// before this call.
    async fn client(&self) -> Result<Client, Error> {
        let client = self.engine.client();
        client.let_in().await.map(|()| client)
    }

    fn check_version(&self, before: u64, version: CommitTs) {
        Oracle::check_newer(&self.oracle.version, before, version.0).unwrap();
    }

    async fn put(&self, n: u64) -> Result<(), Error> {
        let name = format!("one:{n}");
        let (next, before) = (self.oracle.next_attempt(&name), self.oracle.version.get());
        self.check_version(
            before,
            self.client().await?.put(KS, name.as_bytes(), &next.to_le_bytes(), WriteOptions::default()).await?,
        );
        self.oracle.acknowledge(&name, next);
        Ok(())
    }

    /// Deletes all generations, and writes the next one with a blind update.
    async fn replace_range(&self) -> Result<(), Error> {
        let next = self.oracle.next_attempt(GENERATION);
        let (mut batch, key) = (WriteBatch::new(), format!("generation:{next}"));
        batch.delete_range(corering_engine::ScanRange::prefix(KS, b"generation:"));
        batch.append(KS, key.as_bytes(), &next.to_le_bytes()).put(KS, GENERATION.as_bytes(), &next.to_le_bytes());
        self.client().await?.write_batch(batch, WriteOptions::default()).await?;
        self.oracle.acknowledge(GENERATION, next);
        Ok(())
    }

    /// A write below `sync` may be lost with its leader, unless a later `sync` write was
    /// acknowledged.
    async fn put_unsynced(&self) -> Result<(), Error> {
        self.executor.sleep(4 * MS).await;
        let (next, before) = (self.oracle.next_attempt("one:weak"), self.oracle.version.get());
        let client = self.client().await?;
        let options = WriteOptions { durability: Some(Durability::None), ..WriteOptions::default() };
        let mut put = client.put(KS, b"one:weak", &next.to_le_bytes(), options);
        let version = match futures_lite::future::poll_once(&mut put).await {
            Some(version) => version.inspect(|_| self.oracle.acknowledged_locally.update(|count| count + 1)),
            None => put.await,
        };
        self.check_version(before, version?);
        if self.rng.borrow_mut().one_in(4) {
            client.put(KS, b"later", b"", WriteOptions::default()).await?;
            self.oracle.acknowledge("one:weak", next);
        }
        Ok(())
    }

    async fn count(&self) -> Result<(), Error> {
        self.executor.sleep(3 * MS).await;
        let counted = self.client().await?.run(COUNTER, WriteOptions::default(), |tx| {
            let next = tx.value(KS, COUNTER)?.map_or(0, |value| number(value.bytes)) + 1;
            tx.put(KS, COUNTER, &next.to_le_bytes(), Kind::BYTES, Expiry::NEVER)
        });
        counted.await.map(drop)
    }

    /// Expects each count once and in order, whichever leader committed it, unless the history was
    /// compacted. This leadership started after `term_start`.
    async fn watch(&self, term_start: CommitTs) -> Result<(), Error> {
        let mut at = self.oracle.watched.get();
        let client = self.client().await?;
        let options = WatchOptions { from: at.map(|(version, _)| version), ..WatchOptions::default() };
        let watch = client.watch(KS, WatchKeys::One(COUNTER.to_vec()), options)?;
        loop {
            let event = match watch.next().await {
                Err(Error::Compacted { .. }) => {
                    self.oracle.watched.set(None);
                    return Ok(());
                }
                event => event?,
            };
            let What::Put { value, .. } = &event.changes[0].what else { panic!("{event:?}") };
            assert!(
                at.is_none_or(|(version, count)| version < event.at && count + 1 == number(value)),
                "{at:?}, then {event:?}"
            );
            at = Some((event.at, number(value)));
            self.oracle.watched.set(at);
            self.oracle.caught_up.update(|count| count + u64::from(event.at <= term_start));
            // Lag behind, so that a failover happens with events outstanding.
            let pause = self.rng.borrow_mut().below(12);
            self.executor.sleep(MS * pause as u32).await;
            client.let_in().await?;
        }
    }

    /// A read either sees the acknowledged writes or fails: the replica may have lost leadership
    /// without knowing it.
    async fn read(&self) -> Result<(), Error> {
        let name = format!("one:{}", self.rng.borrow_mut().below(3));
        let acknowledged = self.oracle.bounds.borrow().get(&name).map_or(0, |(acknowledged, _)| *acknowledged);
        let found = self.client().await?.get(KS, name.as_bytes())?.map_or(0, |value| number(&value.bytes));
        assert!(found >= acknowledged, "stale read: {name} is {found}, but {acknowledged} was already acknowledged");
        Ok(())
    }

    async fn batch(&self) -> Result<(), Error> {
        let (next, before) = (self.oracle.next_attempt("pair"), self.oracle.version.get());
        let mut batch = WriteBatch::new();
        for key in PAIR {
            batch.put(KS, key, &next.to_le_bytes());
        }
        self.check_version(before, self.client().await?.write_batch(batch, WriteOptions::default()).await?);
        self.oracle.acknowledge("pair", next);
        Ok(())
    }

    async fn push(&self) -> Result<(), Error> {
        let n = self.rng.borrow_mut().below(LISTS);
        let name = format!("list:{n}");
        self.oracle.next_attempt(&name);
        let pushed = self.client().await?.run(&list_name(n), WriteOptions::default(), move |tx| {
            tx.edit::<_, Error>(KS, &list_name(n), Kind::FIRST_COLLECTION, 1, |edit| {
                let len = edit.tree(0).len();
                // Long enough for a few pages.
                edit.insert_at(0, len, &[&(len + 1).to_le_bytes()[..], &[7; 90]].concat())?;
                Ok(len + 1)
            })
        });
        let (len, _) = pushed.await?;
        assert!(
            self.oracle.pushed.borrow_mut().insert((n, len)),
            "two pushes both reported that {name} has {len} elements"
        );
        self.oracle.acknowledge(&name, len);
        Ok(())
    }

    async fn transfer(&self) -> Result<(), Error> {
        let client = self.client().await?;
        if !self.oracle.accounts_created.get() {
            let mut batch = WriteBatch::new();
            for n in 0..ACCOUNTS {
                batch.put(KS, account(n).as_bytes(), &INITIAL_BALANCE.to_le_bytes());
            }
            client.write_batch(batch, WriteOptions::default()).await?;
            self.oracle.accounts_created.set(true);
        }
        let (from, to) = {
            let mut rng = self.rng.borrow_mut();
            (rng.below(ACCOUNTS), rng.below(ACCOUNTS))
        };
        let mut tx = client.begin(TransactionOptions::default())?;
        for (n, change) in [(from, -1), (to, 1)] {
            let key = account(n);
            let found = tx.get(KS, key.as_bytes())?.map_or(0, |value| number(&value.bytes));
            tx.put(KS, key.as_bytes(), &found.wrapping_add_signed(change).to_le_bytes())?;
        }
        let before = self.oracle.version.get();
        let version = tx.commit().await?;
        self.check_version(before, version);
        Ok(())
    }

    async fn lock(&self) -> Result<(), Error> {
        let (before, held_lock) = (self.oracle.token.get(), self.oracle.held_lock.borrow().clone());
        let client = self.client().await?;
        if let Some((name, session, token)) = &held_lock {
            client.keep_alive(*session)?;
            let info = client.lock_info(name.as_bytes()).await?;
            let holds = info.is_some_and(|info| info.holds.iter().any(|hold| hold.token.0 == *token));
            assert!(holds, "the lock with token {token} is gone");
        }
        let session = client.create_session(NewSession { ttl: 3_600_000 * MS, label: Vec::new() }).await?;
        // A lock grant waits for a quorum at every durability level.
        let level = if self.rng.borrow_mut().coin() { Durability::None } else { Durability::Sync };
        let request = Acquire { session, mode: Mode::Exclusive, wait: Wait::No, lease: None, durability: Some(level) };
        // One lock is never released. Each attempt uses a new name, because a reply may be lost
        // while the lock is held.
        let name = if held_lock.is_none() {
            format!("kept:{}", self.oracle.next_attempt("kept"))
        } else {
            "passed on".to_owned()
        };
        let grant = client.acquire(name.as_bytes(), request).await?;
        Oracle::check_newer(&self.oracle.token, before, grant.token.0).unwrap();
        if held_lock.is_none() {
            *self.oracle.held_lock.borrow_mut() = Some((name, session, grant.token.0));
            return Ok(());
        }
        let guards = vec![Guard { name: name.clone().into_bytes(), token: grant.token }];
        let value = grant.token.0.to_le_bytes();
        let write = move |tx: &mut corering_engine::Tx<'_>| tx.put(KS, b"guarded", &value, Kind::BYTES, Expiry::NEVER);
        client.run_over(Keys::Of(&[b"guarded"]), guards, WriteOptions::default(), write).await?;
        client.release(LockHandle { name: name.as_bytes(), session, token: Some(grant.token) }, None).await?;
        client.end_session(session).await
    }

    async fn expire(&self) -> Result<(), Error> {
        let client = self.client().await?;
        let key = format!("passing:{}", self.oracle.next_attempt("passing"));
        let until = Expiry::at_ms(client.clock().wall_ms() + 10);
        client.put(KS, key.as_bytes(), b"value", WriteOptions { expiry: until, ..WriteOptions::default() }).await?;
        self.executor.sleep(30 * MS).await;
        if client.get(KS, key.as_bytes())?.is_none() {
            // The group knows that this time has passed once it has committed a later write.
            client.put(KS, b"later", b"", WriteOptions::default()).await?;
            self.oracle.expired.borrow_mut().insert(key);
        }
        Ok(())
    }
}

/// Spawns the clients of a new leader.
pub type Clients = Box<dyn Fn(&Sim, &Engine)>;
