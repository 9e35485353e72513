//! The holds on one lock.
//!
//! Guards: a session has at most one hold, and the cached sums match the holds. One hold, the usual
//! case, needs no allocation. With a hundred thousand, lookup, insertion and removal take
//! logarithmic time.

use std::collections::BTreeMap;

use corering_base::ids::{FencingToken, SessionId};

use super::names::LockId;
use super::{Mode, margin_ms};

/// One session's hold on a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Hold {
    pub session: SessionId,
    pub mode: Mode,
    pub count: u32,
    pub token: FencingToken,
    /// `None`: the hold lasts as long as the session.
    pub lease_ms: Option<u64>,
    /// When the lease expires, or `u64::MAX` if the hold ends only with the session.
    pub until_ms: u64,
    pub since_unix_ms: u64,
}

impl Hold {
    pub fn is_running(&self, now_ms: u64) -> bool {
        now_ms < self.until_ms
    }

    /// When the lock may go to another session: the end of the lease plus the margin.
    #[inline]
    pub fn gone_ms(&self) -> u64 {
        self.lease_ms.map_or(u64::MAX, |lease| self.until_ms.saturating_add(margin_ms(lease)))
    }

    /// Returns the hold as it would be logged without a change.
    pub fn kept(&self) -> NewHold {
        NewHold {
            session: self.session,
            mode: self.mode,
            count: self.count,
            token: Some(self.token),
            lease_ms: self.lease_ms,
            since_unix_ms: self.since_unix_ms,
        }
    }

    fn units(&self) -> u64 {
        match self.mode {
            Mode::Semaphore { units, .. } => u64::from(units),
            Mode::Exclusive | Mode::Shared => 0,
        }
    }

    fn is_shared(&self) -> bool {
        self.mode == Mode::Shared
    }
}

/// A hold to be logged and inserted. Unless it has a fencing token already, it gets one from its
/// commit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NewHold {
    pub session: SessionId,
    pub mode: Mode,
    pub count: u32,
    pub token: Option<FencingToken>,
    pub lease_ms: Option<u64>,
    pub since_unix_ms: u64,
}

/// A hold's entry in the lock table.
#[derive(Clone, Copy)]
pub struct HoldEntry {
    pub hold: Hold,
    /// The ID of its lease timer, or zero if it has none.
    pub timer: u64,
    /// Links in the list of locks that its session holds.
    pub prev: Option<LockId>,
    pub next: Option<LockId>,
}

#[derive(Default)]
pub struct HoldMap {
    by_session: BTreeMap<SessionId, HoldEntry>,
    by_token: BTreeMap<FencingToken, SessionId>,
    shared: usize,
    units: u64,
}

/// All holds of one lock.
#[derive(Default)]
pub enum Holds {
    #[default]
    None,
    One(HoldEntry),
    Many(Box<HoldMap>),
}

impl Holds {
    pub fn len(&self) -> usize {
        match self {
            Holds::None => 0,
            Holds::One(_) => 1,
            Holds::Many(many) => many.by_session.len(),
        }
    }

    pub fn is_empty(&self) -> bool {
        matches!(self, Holds::None)
    }

    /// The number of shared holds.
    pub fn shared(&self) -> usize {
        match self {
            Holds::None => 0,
            Holds::One(entry) => usize::from(entry.hold.is_shared()),
            Holds::Many(many) => many.shared,
        }
    }

    /// The total number of permits taken.
    pub fn units(&self) -> u64 {
        match self {
            Holds::None => 0,
            Holds::One(entry) => entry.hold.units(),
            Holds::Many(many) => many.units,
        }
    }

    #[inline]
    pub fn get(&self, session: SessionId) -> Option<&HoldEntry> {
        match self {
            Holds::One(entry) if entry.hold.session == session => Some(entry),
            Holds::None | Holds::One(_) => None,
            Holds::Many(many) => many.by_session.get(&session),
        }
    }

    /// The caller must not change the session, mode or token.
    pub fn get_mut(&mut self, session: SessionId) -> Option<&mut HoldEntry> {
        match self {
            Holds::One(entry) if entry.hold.session == session => Some(entry),
            Holds::None | Holds::One(_) => None,
            Holds::Many(many) => many.by_session.get_mut(&session),
        }
    }

    pub fn first(&self) -> Option<&Hold> {
        match self {
            Holds::None => None,
            Holds::One(entry) => Some(&entry.hold),
            Holds::Many(many) => many.by_session.values().next().map(|entry| &entry.hold),
        }
    }

    /// Iterates in session order.
    pub fn iter(&self) -> impl Iterator<Item = &Hold> + Clone {
        let (one, many) = match self {
            Holds::None => (None, None),
            Holds::One(entry) => (Some(entry), None),
            Holds::Many(many) => (None, Some(many.by_session.values())),
        };
        one.into_iter().chain(many.into_iter().flatten()).map(|entry| &entry.hold)
    }

    /// The hold with this token.
    pub fn with_token(&self, token: FencingToken) -> Option<&Hold> {
        match self {
            Holds::One(entry) if entry.hold.token == token => Some(&entry.hold),
            Holds::None | Holds::One(_) => None,
            Holds::Many(many) => {
                many.by_token.get(&token).and_then(|session| self.get(*session)).map(|entry| &entry.hold)
            }
        }
    }

    /// Iterates from the largest token to the smallest.
    pub fn newest_first(&self) -> impl Iterator<Item = &Hold> {
        let (one, many) = match self {
            Holds::None => (None, None),
            Holds::One(entry) => (Some(entry), None),
            Holds::Many(many) => (None, Some(many.by_token.values().rev().map(|session| &many.by_session[session]))),
        };
        one.into_iter().chain(many.into_iter().flatten()).map(|entry| &entry.hold)
    }

    /// Inserts or replaces the hold of the entry's session.
    #[inline]
    pub fn put(&mut self, entry: HoldEntry) {
        match self {
            Holds::None => *self = Holds::One(entry),
            Holds::One(own) if own.hold.session == entry.hold.session => *own = entry,
            Holds::One(other) => {
                let mut many = HoldMap::default();
                many.put(*other);
                many.put(entry);
                *self = Holds::Many(Box::new(many));
            }
            Holds::Many(many) => many.put(entry),
        }
    }

    #[inline]
    pub fn take(&mut self, session: SessionId) -> Option<HoldEntry> {
        match self {
            Holds::One(entry) if entry.hold.session == session => {
                let entry = *entry;
                *self = Holds::None;
                Some(entry)
            }
            Holds::None | Holds::One(_) => None,
            Holds::Many(many) => {
                let taken = many.take(session);
                match many.by_session.len() {
                    0 => *self = Holds::None,
                    1 => {
                        let last = many.by_session.pop_first().map(|(_, entry)| entry);
                        *self = last.map_or(Holds::None, Holds::One);
                    }
                    _ => {}
                }
                taken
            }
        }
    }
}

impl HoldMap {
    fn put(&mut self, entry: HoldEntry) {
        self.take(entry.hold.session);
        self.shared += usize::from(entry.hold.is_shared());
        self.units += entry.hold.units();
        self.by_token.insert(entry.hold.token, entry.hold.session);
        self.by_session.insert(entry.hold.session, entry);
    }

    fn take(&mut self, session: SessionId) -> Option<HoldEntry> {
        let entry = self.by_session.remove(&session)?;
        self.shared -= usize::from(entry.hold.is_shared());
        self.units -= entry.hold.units();
        self.by_token.remove(&entry.hold.token);
        Some(entry)
    }
}
