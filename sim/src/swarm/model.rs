//! The key-value model: the oracle that decides whether a result is consistent with the history so
//! far.
//!
//! Guards: a strong read returns the last acknowledged write or one in flight, and never goes back.
//! A view shows exactly the commits up to its timestamp, each with all its keys. The reads of a
//! commit show exactly the commits before it. After a crash, each shard has a prefix of its writes
//! that includes all guaranteed ones, and each write is present on all its shards or on none.
//! Does not check: keys with several writers (see `counters.rs`).
//!
//! Each key has one writer and at most one write in flight, so its history is a list: the recovered
//! value, then each attempted write. A result is consistent if it matches one of the positions in
//! that list that are still possible.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::rc::Rc;

use corering_engine::{CommitTs, Expiry, Keyspace, Value};
use corering_simulator::CrashKind;

/// The value of a key, with its expiry time.
#[derive(Clone, PartialEq, Debug)]
pub struct Content {
    pub bytes: Rc<[u8]>,
    pub expiry: Expiry,
}

impl Content {
    /// The number that uniquely identifies this value.
    pub fn number(&self) -> u64 {
        number_of(&self.bytes)
    }
}

/// Extracts the identifying number from a value that a client wrote.
pub fn number_of(bytes: &[u8]) -> u64 {
    bytes.first_chunk().map_or(0, |head| u64::from_le_bytes(*head))
}

pub type KeyState = Option<Content>;

/// Identifies an attempted write. All of its keys change atomically.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct WriteId(u64);

#[derive(Clone, Debug)]
struct Write {
    /// The shards of its keys, in ascending order.
    shards: Vec<u16>,
    /// The write is durable once it is acknowledged or visible to a read.
    durable_on_ack: bool,
    keys: Vec<usize>,
    commit: Option<CommitTs>,
    /// When it was invoked and acknowledged, in the model's logical time.
    invoked: u64,
    acked: Option<u64>,
    /// Its outcome is indeterminate, and no read has observed it yet.
    indeterminate: bool,
}

impl Write {
    /// Whether a shard that both writes touch must have applied this one first.
    fn is_before(&self, other: &Write) -> bool {
        self.shards.iter().any(|shard| other.shards.contains(shard))
            && match (self.commit, other.commit) {
                (Some(a), Some(b)) => a < b,
                _ => self.acked.is_some_and(|acked| acked < other.invoked),
            }
    }
}

/// The history of one key. Position 0 is `base`; position `n` is the state after `steps[n - 1]`.
#[derive(Clone, Default, Debug)]
struct KeyHistory {
    base: KeyState,
    base_commit: Option<CommitTs>,
    steps: Vec<(WriteId, KeyState)>,
    /// No strong read may return an earlier position.
    floor: usize,
    /// No crash may roll the key back to an earlier position.
    durable: usize,
}

impl KeyHistory {
    fn state(&self, position: usize) -> &KeyState {
        if position == 0 { &self.base } else { &self.steps[position - 1].1 }
    }

    fn last(&self) -> usize {
        self.steps.len()
    }
}

/// The positions that a view may show for each key, narrowed by its reads so far.
#[derive(Clone, Debug)]
pub struct View {
    /// `None` if the view is consistent but its timestamp is unknown.
    at: Option<CommitTs>,
    floors: Vec<usize>,
    shown: BTreeMap<usize, Vec<usize>>,
    /// Whether the view includes a write, where reads have revealed that.
    includes: BTreeMap<WriteId, bool>,
    /// The time against which the view evaluates expiry, once it is taken.
    taken_ms: Option<u64>,
}

impl View {
    /// Records that the engine takes the view now, unless it already has.
    pub fn take_at(&mut self, now_ms: u64) {
        self.taken_ms.get_or_insert(now_ms);
    }
}

/// The acknowledged position of each key at the start of a sync.
#[derive(Clone, Debug)]
pub struct AckedPositions(Vec<usize>);

#[derive(Clone, Debug)]
pub struct Model {
    names: Vec<(Keyspace, Vec<u8>)>,
    keys: Vec<KeyHistory>,
    writes: BTreeMap<WriteId, Write>,
    /// For each key, the positions that views at a known timestamp may have shown. Commit
    /// timestamps learned later must agree.
    observed: BTreeMap<usize, Vec<(CommitTs, Vec<usize>)>>,
    events: u64,
    /// For each shard that lost a log write in this epoch: the positions that were durable at that
    /// time.
    guaranteed: BTreeMap<u16, Vec<usize>>,
    /// Those shards, after the epoch has ended. The tails of their logs may be gone.
    lost_tails: BTreeSet<u16>,
    /// The wall-clock times during which each write was in flight.
    pub in_flight_ms: BTreeMap<WriteId, RangeInclusive<u64>>,
}

fn visible_content(state: &KeyState, now_ms: u64) -> Option<&Content> {
    state.as_ref().filter(|content| !content.expiry.is_past(now_ms))
}

impl Model {
    pub fn new(names: Vec<(Keyspace, Vec<u8>)>) -> Model {
        let keys = vec![KeyHistory::default(); names.len()];
        Model {
            names,
            keys,
            writes: BTreeMap::new(),
            observed: BTreeMap::new(),
            events: 0,
            guaranteed: BTreeMap::new(),
            lost_tails: BTreeSet::new(),
            in_flight_ms: BTreeMap::new(),
        }
    }

    pub fn names(&self) -> &[(Keyspace, Vec<u8>)] {
        &self.names
    }

    fn tick(&mut self) -> u64 {
        self.events += 1;
        self.events
    }

    /// The key's value as its writer knows it, when all its writes have completed.
    pub fn current(&self, key: usize) -> &KeyState {
        self.keys[key].state(self.keys[key].last())
    }

    /// The commit timestamp of the key's current value, if the model knows it.
    pub fn current_commit(&self, key: usize) -> Option<CommitTs> {
        self.commit(&self.keys[key], self.keys[key].last())
    }

    fn commit(&self, history: &KeyHistory, position: usize) -> Option<CommitTs> {
        match position {
            0 => history.base_commit,
            n => self.writes[&history.steps[n - 1].0].commit,
        }
    }

    /// Records that a write is about to be submitted.
    pub fn on_invoke(&mut self, shards: Vec<u16>, durable_on_ack: bool, changes: Vec<(usize, KeyState)>) -> WriteId {
        let invoked = self.tick();
        let id = WriteId(invoked);
        let keys = changes.iter().map(|(key, _)| *key).collect();
        for (key, state) in changes {
            self.keys[key].steps.push((id, state));
        }
        let write = Write { shards, durable_on_ack, keys, commit: None, invoked, acked: None, indeterminate: false };
        self.writes.insert(id, write);
        id
    }

    /// The key's value before the in-flight write `id`.
    pub fn before(&self, key: usize, id: WriteId) -> &KeyState {
        self.keys[key].state(self.position_of(key, id) - 1)
    }

    /// Whether an in-flight write is durable once visible, and its changes.
    pub fn changes_of(&self, id: WriteId) -> (bool, Vec<(usize, KeyState)>) {
        let write = &self.writes[&id];
        let state = |key: &usize| (*key, self.keys[*key].state(self.position_of(*key, id)).clone());
        (write.durable_on_ack, write.keys.iter().map(state).collect())
    }

    /// Records a write that a watch delivered. Every later read must see it or a newer one.
    pub fn on_watch_event(&mut self, name: &(Keyspace, Vec<u8>), bytes: &[u8], at: CommitTs) -> Result<(), String> {
        let Some(key) = self.names.iter().position(|other| other == name) else { return Ok(()) };
        let of_step = |(_, state): &(WriteId, KeyState)| state.as_ref().is_some_and(|c| c.number() == number_of(bytes));
        // A write from an earlier epoch adds no information.
        let Some(step) = self.keys[key].steps.iter().position(of_step) else { return Ok(()) };
        let position = step + 1;
        if self.keys[key].state(position).as_ref().is_none_or(|content| *content.bytes != *bytes) {
            return Err(format!(
                "{}: a watch delivered {}, which differs from the value written",
                self.name(key),
                describe_bytes(bytes)
            ));
        }
        match self.commit(&self.keys[key], position) {
            Some(commit) if commit != at => {
                return Err(format!("{}: a watch delivered commit {commit} at timestamp {at}", self.name(key)));
            }
            Some(_) => {}
            None => {
                self.learn_commit(key, position, at)?;
                self.check_observations(key)?;
            }
        }
        self.on_observed(key, &[position]);
        Ok(())
    }

    /// Records that the write was acknowledged.
    pub fn on_ack(&mut self, id: WriteId, commit: Option<CommitTs>) -> Result<(), String> {
        let acked = self.tick();
        let write = self.writes.get_mut(&id).expect("the write was invoked");
        write.acked = Some(acked);
        let keys = write.keys.clone();
        for key in &keys {
            let position = self.position_of(*key, id);
            if let Some(commit) = commit {
                self.learn_commit(*key, position, commit)?;
            }
            self.raise_floor(*key, position);
        }
        keys.into_iter().try_for_each(|key| self.check_observations(key))
    }

    /// Records that the write's outcome is indeterminate. Returns its keys, whose values are now
    /// unknown.
    pub fn on_indeterminate(&mut self, id: WriteId) -> Vec<usize> {
        let write = self.writes.get_mut(&id).expect("the write was invoked");
        write.indeterminate = true;
        write.keys.clone()
    }

    fn position_of(&self, key: usize, id: WriteId) -> usize {
        let at = self.keys[key].steps.iter().position(|(step, _)| *step == id);
        at.expect("a write is in the history of each of its keys") + 1
    }

    /// Records that the write was rejected and had no effect.
    pub fn on_reject(&mut self, id: WriteId) -> Result<(), String> {
        let write = self.writes.remove(&id).expect("the write was invoked");
        for key in write.keys {
            let position = self.position_of(key, id);
            let history = &mut self.keys[key];
            if position <= history.floor {
                return Err(format!("{}: a read observed a write that was later rejected", self.name(key)));
            }
            history.steps.remove(position - 1);
            for (_, positions) in self.observed.entry(key).or_default() {
                positions.retain(|observed| *observed != position);
            }
            self.check_observations(key)?;
        }
        Ok(())
    }

    /// Records that the key was observed at or after `position`. It may never go back, and writes
    /// that are durable once visible are now durable.
    fn raise_floor(&mut self, key: usize, position: usize) {
        let history = &mut self.keys[key];
        history.floor = history.floor.max(position);
        let reached = &history.steps[..history.floor];
        let is_promised = |write: &Write| write.durable_on_ack && !write.indeterminate;
        if let Some(at) = reached.iter().rposition(|(id, _)| is_promised(&self.writes[id])) {
            history.durable = history.durable.max(at + 1);
        }
    }

    /// Records that the key was observed at one of these positions. That write became visible
    /// atomically with all its keys.
    fn on_observed(&mut self, key: usize, positions: &[usize]) {
        let Some(first) = positions.first().copied() else { return };
        if let Some((id, _)) = first.checked_sub(1).map(|step| self.keys[key].steps[step].clone()) {
            let write = self.writes.get_mut(&id).expect("the write was invoked");
            if positions.len() == 1 {
                write.indeterminate = false;
            }
            if !write.indeterminate {
                for other in write.keys.clone() {
                    let position = self.position_of(other, id);
                    self.raise_floor(other, position);
                }
            }
        }
        self.raise_floor(key, first);
    }

    fn learn_commit(&mut self, key: usize, position: usize, commit: CommitTs) -> Result<(), String> {
        let before = (0..position).rev().find_map(|earlier| self.commit(&self.keys[key], earlier));
        if before.is_some_and(|before| before >= commit) {
            return Err(format!("{}: commit {commit} follows commit {before:?}", self.name(key)));
        }
        match position {
            0 => self.keys[key].base_commit = Some(commit),
            n => {
                let id = self.keys[key].steps[n - 1].0;
                self.writes.get_mut(&id).expect("the write was invoked").commit = Some(commit);
            }
        }
        Ok(())
    }

    fn name(&self, key: usize) -> String {
        let (keyspace, name) = &self.names[key];
        format!("key {}/{}", keyspace.0, String::from_utf8_lossy(name))
    }

    /// The time just before the expiry of `value`, if a write may have delayed that until `now_ms`.
    fn delayed_time(&self, value: &Value, now_ms: u64) -> Option<u64> {
        let alive_ms = value.expiry.unix_ms().filter(|ms| (*ms..ms.saturating_add(1_000)).contains(&now_ms))? - 1;
        let delays = |times: &RangeInclusive<u64>| times.contains(&alive_ms) && times.contains(&now_ms);
        self.in_flight_ms.values().any(delays).then_some(alive_ms)
    }

    /// The positions at or after `floor` that match the value found.
    fn matching_positions(&self, key: usize, floor: usize, found: Option<&Value>, now_ms: u64) -> Vec<usize> {
        let history = &self.keys[key];
        let now_ms = found.and_then(|value| self.delayed_time(value, now_ms)).unwrap_or(now_ms);
        let is_match = |position: &usize| match (visible_content(history.state(*position), now_ms), found) {
            (None, None) => true,
            (Some(content), Some(value)) => {
                *content.bytes == value.bytes[..]
                    && content.expiry == value.expiry
                    && self.commit(history, *position).is_none_or(|commit| commit == value.version)
            }
            (None, Some(_)) | (Some(_), None) => false,
        };
        (floor..=history.last()).filter(is_match).collect()
    }

    fn describe_mismatch(&self, key: usize, what: &str, found: Option<&Value>, now_ms: u64) -> String {
        let history = &self.keys[key];
        let describe = |state: &KeyState| match visible_content(state, now_ms) {
            None => "nothing".to_owned(),
            Some(content) => describe_bytes(&content.bytes),
        };
        let write = |position: usize| position.checked_sub(1).map(|step| history.steps[step].0);
        let past: Vec<String> = (0..=history.last())
            .map(|position| {
                let commit = self.commit(history, position).map(|c| c.0);
                format!("{}@{commit:?} by {:?}", describe(history.state(position)), write(position))
            })
            .collect();
        let found = found.map(|v| format!("{}@{} until {:?}", describe_bytes(&v.bytes), v.version, v.expiry.unix_ms()));
        format!(
            "{what}: {} returned {found:?}; history (first allowed position {}, durable position {}): {past:?}",
            self.name(key),
            history.floor,
            history.durable
        )
    }

    /// Checks a strong read.
    pub fn check_read(&mut self, key: usize, found: Option<&Value>, now_ms: u64) -> Result<(), String> {
        let positions = self.matching_positions(key, self.keys[key].floor, found, now_ms);
        if positions.is_empty() {
            return Err(self.describe_mismatch(key, "a read", found, now_ms));
        }
        self.on_observed(key, &positions);
        if let ([only], Some(value)) = (&positions[..], found)
            && self.commit(&self.keys[key], *only).is_none()
        {
            self.learn_commit(key, *only, value.version)?;
            self.check_observations(key)?;
        }
        Ok(())
    }

    /// Returns the floor of each key: a view requested now must include everything acknowledged so
    /// far.
    pub fn floors(&self) -> Vec<usize> {
        self.keys.iter().map(|history| history.floor).collect()
    }

    /// Creates a view. `at` is its timestamp, if known.
    pub fn view(&self, floors: Vec<usize>, at: Option<CommitTs>) -> View {
        View { at, floors, shown: BTreeMap::new(), includes: BTreeMap::new(), taken_ms: None }
    }

    /// The view that a commit must have read, if no write came between its reads and its timestamp.
    pub fn view_before(&self, floors: Vec<usize>, commit: CommitTs) -> View {
        self.view(floors, Some(CommitTs(commit.0.saturating_sub(1))))
    }

    /// Whether the key can be at this position in a view of exactly the commits up to `at`.
    fn is_position_at(&self, key: usize, position: usize, at: CommitTs) -> bool {
        let history = &self.keys[key];
        self.commit(history, position).is_none_or(|commit| commit <= at)
            && (position + 1..=history.last()).all(|later| self.commit(history, later).is_none_or(|c| c > at))
    }

    fn check_observations(&self, key: usize) -> Result<(), String> {
        let Some(observed) = self.observed.get(&key) else { return Ok(()) };
        match observed
            .iter()
            .find(|(at, positions)| !positions.iter().any(|position| self.is_position_at(key, *position, *at)))
        {
            None => Ok(()),
            Some((at, positions)) => Err(format!(
                "at {at}, {} was observed at positions {positions:?} of its history, which contradicts the commit timestamps learned since: {:?}",
                self.name(key),
                (0..=self.keys[key].last()).map(|position| self.commit(&self.keys[key], position)).collect::<Vec<_>>()
            )),
        }
    }

    /// Checks a read in a view. It must be repeatable and show exactly the commits up to the view's
    /// timestamp, each with all its keys.
    pub fn check_view_read(
        &mut self,
        view: &mut View,
        key: usize,
        found: Option<&Value>,
        now_ms: u64,
    ) -> Result<(), String> {
        let now_ms = view.taken_ms.unwrap_or(now_ms);
        let mut positions = self.matching_positions(key, view.floors[key], found, now_ms);
        if let Some(at) = view.at {
            positions.retain(|position| self.is_position_at(key, *position, at));
        }
        if let Some(shown) = view.shown.get(&key) {
            positions.retain(|position| shown.contains(position));
        }
        let steps = &self.keys[key].steps;
        for (before, (id, _)) in steps.iter().enumerate() {
            if let Some(is_in) = view.includes.get(id) {
                positions.retain(|position| (*position > before) == *is_in);
            }
        }
        if positions.is_empty() {
            let what = format!(
                "a view at {:?} that started at position {}, with {:?}",
                view.at, view.floors[key], view.includes
            );
            return Err(self.describe_mismatch(key, &what, found, now_ms));
        }
        for (before, (id, _)) in steps.iter().enumerate() {
            let is_in = if self.writes[id].indeterminate {
                // An indeterminate write may have been superseded without ever taking effect.
                positions == [before + 1]
            } else {
                positions.iter().all(|position| *position > before)
            };
            if is_in || positions.iter().all(|position| *position <= before) {
                view.includes.insert(*id, is_in);
            }
        }
        if let Some(at) = view.at {
            let observed = self.observed.entry(key).or_default();
            if observed.last().is_none_or(|(last, seen)| (*last, seen) != (at, &positions)) {
                observed.push((at, positions.clone()));
            }
        }
        view.shown.insert(key, positions);
        Ok(())
    }

    /// Records the start of a call whose success makes all previously acknowledged writes durable.
    pub fn begin_sync(&self) -> AckedPositions {
        AckedPositions(self.floors())
    }

    pub fn finish_sync(&mut self, acked: AckedPositions) {
        for (history, floor) in self.keys.iter_mut().zip(acked.0) {
            history.durable = history.durable.max(floor);
        }
    }

    /// Records a lost or misdirected write to this shard's log. Nothing that becomes durable there
    /// from now on is guaranteed to survive, because a lost log tail is indistinguishable from one
    /// that was never written. A misdirected write also voids the guarantee for earlier data, whose
    /// tail it may have overwritten.
    pub fn on_lost_write(&mut self, shard: u16, misdirected: bool) {
        let durable = || self.keys.iter().map(|history| history.durable).collect();
        let guaranteed = self.guaranteed.entry(shard).or_insert_with(durable);
        if misdirected {
            guaranteed.fill(0);
        }
    }

    /// Records the end of an epoch, by a crash or a close. It must be recorded at once, because a
    /// milder crash may follow before recovery finishes.
    pub fn on_epoch_end(&mut self, crash: Option<CrashKind>) {
        if crash == Some(CrashKind::Machine) {
            self.keys.iter_mut().for_each(|history| history.floor = history.durable);
        }
        let guaranteed = std::mem::take(&mut self.guaranteed);
        self.lost_tails.extend(guaranteed.keys());
        // A cross-shard commit that loses its part on one shard also rolls back later writes on the
        // others. That commit may be a guarded write or an ephemeral key's, which this model does
        // not track.
        for (key, history) in self.keys.iter_mut().enumerate() {
            for positions in guaranteed.values() {
                history.floor = history.floor.min(positions[key]);
                history.durable = history.durable.min(positions[key]);
            }
        }
    }

    /// Checks all keys after recovery. Their values become the new base, which no crash may roll
    /// back.
    pub fn check_recovered(&mut self, found: Vec<Option<Value>>, now_ms: u64) -> Result<(), String> {
        self.in_flight_ms.clear();
        let (mut kept, mut lost) = (BTreeMap::new(), BTreeMap::new());
        for (key, value) in found.iter().enumerate() {
            let positions = self.matching_positions(key, self.keys[key].floor, value.as_ref(), now_ms);
            let (Some(first), Some(last)) = (positions.first(), positions.last()) else {
                return Err(self.describe_mismatch(key, "after recovery", value.as_ref(), now_ms));
            };
            if let ([only], Some(value)) = (&positions[..], value) {
                self.learn_commit(key, *only, value.version)?;
            }
            let steps = &self.keys[key].steps;
            // An indeterminate write may have been superseded without ever taking effect.
            let is_sure = |at: usize| !self.writes[&steps[at].0].indeterminate || positions == [at + 1];
            kept.extend((0..*first).filter(|at| is_sure(*at)).map(|at| (steps[at].0, key)));
            lost.extend(steps[*last..].iter().map(|(id, _)| (*id, key)));
        }
        // The loss is undetectable if one part was in a lost log tail and the other shards have
        // flushed theirs to tables.
        let is_undetectable =
            |write: &Write| write.shards.len() > 1 && write.shards.iter().any(|shard| self.lost_tails.contains(shard));
        for (gone, key) in lost.iter().filter(|(gone, _)| !is_undetectable(&self.writes[gone])) {
            if let Some(other) = kept.get(gone) {
                return Err(format!(
                    "a write is present in {} but missing from {}",
                    self.name(*other),
                    self.name(*key)
                ));
            }
            // Such a write may survive on another shard and yet be lost on the one that it shares
            // with this write.
            let is_later_survivor = |(id, _): &(&WriteId, &usize)| {
                self.writes[gone].is_before(&self.writes[*id]) && !is_undetectable(&self.writes[*id])
            };
            if let Some((id, other)) = kept.iter().find(is_later_survivor) {
                let (gone, kept) = (&self.writes[gone], &self.writes[id]);
                return Err(format!(
                    "one of shards {:?} lost a write to {} but kept a later one to {}: {gone:?}, {kept:?}",
                    gone.shards,
                    self.name(*key),
                    self.name(*other)
                ));
            }
        }
        self.writes.clear();
        self.observed.clear();
        self.lost_tails.clear();
        for (history, value) in self.keys.iter_mut().zip(found) {
            let base_commit = value.as_ref().map(|value| value.version);
            let base = value.map(|value| Content { bytes: value.bytes.into(), expiry: value.expiry });
            *history = KeyHistory { base, base_commit, ..KeyHistory::default() };
        }
        Ok(())
    }
}

fn describe_bytes(bytes: &[u8]) -> String {
    match bytes.get(..8) {
        Some(head) => format!("#{}+{}", u64::from_le_bytes(head.try_into().expect("8 bytes")), bytes.len()),
        None => format!("{bytes:?}"),
    }
}
