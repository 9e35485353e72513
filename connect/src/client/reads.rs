//! Gets, snapshots and cursors, and the choice between a replica and the leader.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::call::Object;
use super::channel::{Channel, set_deadline};
use super::dial::Target;
use super::{Call, Connection, lock};
use crate::engine::replication::ReadLevel;
use crate::engine::wire::Wire;
use crate::engine::{CommitTs, Entry, Estimate, Keyspace, Kind, ScanRange, SessionId, Value};
use crate::protocol::{CursorOptions, DirectoryOp, PageRequest, Position, Request, Source};
use crate::status::corering_status::*;
use crate::{Error, Result};

/// How long a replica may take to answer, and how long the leader is asked after it has not.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(1);

/// A second channel, to the first node that answers, for reads below the strong level.
pub(super) struct Replica {
    channel: Arc<Channel>,
    /// The replica has all that the leader had at this many replies.
    synced_replies: AtomicU64,
    unused_until: Mutex<Instant>,
}

impl Replica {
    pub fn beside(leader: &Channel) -> Result<Option<Replica>> {
        let (mut target, options) = (leader.dialer.target.clone(), &leader.dialer.options);
        match &mut target {
            Target::Servers { accepts_follower, .. } if options.read_level != ReadLevel::Strong => {
                *accepts_follower = true
            }
            _ => return Ok(None),
        }
        let channel = Channel::new(leader.dialer.sibling(target))?;
        Ok(Some(Replica { channel, synced_replies: AtomicU64::new(0), unused_until: Mutex::new(Instant::now()) }))
    }

    /// The channel, if its reads need no leader.
    pub fn without_leader(&self) -> Option<&Channel> {
        (self.channel.dialer.options.read_level == ReadLevel::Any).then_some(&self.channel)
    }

    pub fn close(&self) -> Result<()> {
        self.channel.close()
    }

    /// `None` if the leader must answer.
    fn read<'r, T: for<'a> Wire<'a>>(&self, leader: &Channel, request: impl Fn(Source) -> Request<'r>) -> Option<T> {
        let (now, replies) = (Instant::now(), leader.replies.load(Relaxed));
        if now < *lock(&self.unused_until) {
            return None;
        }
        let level = match self.channel.dialer.options.read_level {
            // Commit numbers and replies are not tracked for each group.
            ReadLevel::Own | ReadLevel::Since(_) if leader.common.has_groups() || self.channel.common.has_groups() => {
                ReadLevel::Stale(Duration::ZERO)
            }
            ReadLevel::Own if self.synced_replies.load(Relaxed) < replies => ReadLevel::Stale(Duration::ZERO),
            level => level,
        };
        let outer = set_deadline(None);
        set_deadline(outer.into_iter().chain([now + REPLICA_TIMEOUT]).min());
        let call = self.channel.call(&request(Source::Replica { level }));
        set_deadline(outer);
        let found = call.wait().inspect_err(|_| *lock(&self.unused_until) = Instant::now() + REPLICA_TIMEOUT).ok()?;
        self.synced_replies.fetch_max(replies, Relaxed);
        Some(found)
    }
}

/// A consistent view. It ends with the connection's link: reads then fail with `DISCONNECTED`.
pub struct Snapshot {
    object: Object,
    version: CommitTs,
}

impl Snapshot {
    pub fn version(&self) -> CommitTs {
        self.version
    }
}

/// A position in a range. It ends with the connection's link, unless a shared directory's next owner
/// finds its range unchanged.
pub struct Cursor {
    object: Object,
    is_in_transaction: bool,
    resumption: Option<Box<Resumption>>,
}

struct Resumption {
    options: CursorOptions,
    since: CommitTs,
    /// Where [`Position::Current`] is. `None` at an end of the range.
    current: Option<Position>,
}

impl Cursor {
    pub(super) fn open(channel: &Arc<Channel>, source: Source, options: CursorOptions) -> Result<Cursor> {
        let (object, ()) = Object::create(channel, &Request::Cursor { source, options })?;
        Ok(Cursor { object, is_in_transaction: matches!(source, Source::Transaction { .. }), resumption: None })
    }

    fn open_shared(channel: &Arc<Channel>, options: CursorOptions, since: Option<CommitTs>) -> Result<Cursor> {
        let op = DirectoryOp::Cursor { options: options.clone(), since };
        let (object, since): (_, Option<CommitTs>) = Object::create(channel, &Request::Directory { op })?;
        let resumption = since.map(|since| Box::new(Resumption { options, since, current: Some(Position::Current) }));
        Ok(Cursor { object, is_in_transaction: false, resumption })
    }

    /// Opens the cursor anew, and returns the position that stands for `from` there.
    fn resume(&mut self, from: Position) -> Option<Position> {
        let Resumption { options, since, current } = *self.resumption.take()?;
        let from = if matches!(from, Position::Current) { current? } else { from };
        *self = Cursor::open_shared(&self.object.channel, options, Some(since)).ok()?;
        let Position::After { key } = from else { return Some(from) };
        let seek = PageRequest { from: Position::At { key: key.clone() }, is_backward: false, len: 1 };
        // The key may have expired.
        (self.request_page(seek).ok()?.0.first()?.key == key).then_some(Position::Current)
    }

    fn request_page(&mut self, page: PageRequest) -> Result<(Vec<Entry>, bool)> {
        let call = self.object.channel.call(&Request::Page { object: self.object.id, page });
        let (entries, is_last): (Vec<Entry>, bool) = call.wait()?;
        if let Some(resumption) = &mut self.resumption {
            resumption.current = entries.last().filter(|_| !is_last).map(|it| Position::After { key: it.key.clone() });
        }
        Ok((entries, is_last))
    }

    /// Returns about a megabyte of entries at most, and whether the range ends after them. After an
    /// error, [`Position::Current`] may be past entries that were not returned.
    pub fn page(&mut self, page: PageRequest) -> Result<(Vec<Entry>, bool)> {
        let mut found = self.request_page(page.clone());
        if found.as_ref().is_err_and(|error| error.status == CORERING_ERROR_DISCONNECTED)
            && let Some(from) = self.resume(page.from.clone())
        {
            found = self.request_page(PageRequest { from, ..page });
        }
        found.map_err(|error| match error.status {
            CORERING_ERROR_DISCONNECTED if self.is_in_transaction => Error { status: CORERING_ERROR_CONFLICT, ..error },
            _ => error,
        })
    }

    /// Iterates over the remaining entries. An error is the last item.
    pub fn entries(mut self) -> impl Iterator<Item = Result<Entry>> {
        let mut is_finished = false;
        let pages = std::iter::from_fn(move || {
            let page = (!is_finished)
                .then(|| self.page(PageRequest { from: Position::Current, is_backward: false, len: 1024 }))?;
            is_finished = !matches!(page, Ok((_, false)));
            Some(page.map_or_else(|error| vec![Err(error)], |(entries, _)| entries.into_iter().map(Ok).collect()))
        });
        pages.flatten()
    }
}

impl Connection {
    fn channel_of<'a>(&'a self, at: Option<&'a Snapshot>) -> &'a Arc<Channel> {
        at.map_or(&self.channel, |snapshot| &snapshot.object.channel)
    }

    fn source(&self, at: Option<&Snapshot>) -> Result<Source> {
        match at {
            None => Ok(Source::Latest),
            Some(Snapshot { object, .. }) if Arc::ptr_eq(&object.channel.common, &self.channel.common) => {
                Ok(Source::Snapshot { object: object.id })
            }
            Some(_) => Err(Error::invalid("the snapshot belongs to another database")),
        }
    }

    fn read<'r, T: for<'a> Wire<'a>>(
        &self,
        at: Option<&Snapshot>,
        request: impl Fn(Source) -> Request<'r>,
    ) -> Result<T> {
        match self.replica.as_ref().filter(|_| at.is_none()).and_then(|replica| replica.read(&self.channel, &request)) {
            Some(found) => Ok(found),
            None => self.channel_of(at).call(&request(self.source(at)?)).wait(),
        }
    }

    pub fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Value>> {
        self.get_at(None, keyspace, key)
    }

    pub fn get_at(&self, at: Option<&Snapshot>, keyspace: Keyspace, key: &[u8]) -> Result<Option<Value>> {
        if let Some(owner) =
            self.channel.dialer.owner.get().filter(|_| at.is_none() && keyspace < Keyspace::FIRST_INTERNAL)
        {
            owner.client.check_keyspace(keyspace)?;
            return Ok(owner.client.get(keyspace, key)?);
        }
        self.read(at, |source| Request::Get { source, keyspace, key })
    }

    pub fn multi_get(&self, at: Option<&Snapshot>, keyspace: Keyspace, keys: &[&[u8]]) -> Result<Vec<Option<Value>>> {
        let found: Vec<_> = self.read(at, |source| Request::MultiGet { source, keyspace, keys: keys.to_vec() })?;
        if found.len() == keys.len() { Ok(found) } else { Err(Error::malformed()) }
    }

    pub fn kind_of(&self, at: Option<&Snapshot>, keyspace: Keyspace, key: &[u8]) -> Result<Option<Kind>> {
        self.read(at, |source| Request::KindOf { source, keyspace, key })
    }

    pub fn ephemeral_owner(&self, keyspace: Keyspace, key: &[u8]) -> Call<Option<SessionId>> {
        self.channel.call(&Request::OwnerOf { keyspace, key })
    }

    pub fn snapshot(&self) -> Result<Snapshot> {
        let (object, versions) =
            Object::create(&self.channel, &Request::Snapshot { slot: self.channel.common.own_slot })?;
        Ok(Snapshot { object, version: self.channel.common.name_versions(versions) })
    }

    pub fn cursor(&self, at: Option<&Snapshot>, options: impl Into<CursorOptions>) -> Result<Cursor> {
        let options = options.into();
        if at.is_none() && matches!(self.channel.dialer.target, Target::Directory { .. }) {
            match Cursor::open_shared(&self.channel, options.clone(), None) {
                // The owner is of an earlier build.
                Err(error) if error.status == CORERING_ERROR_PROTOCOL => {}
                opened => return opened,
            }
        }
        Cursor::open(self.channel_of(at), self.source(at)?, options)
    }

    /// Counts the keys of a range, up to `limit`.
    pub fn count(&self, at: Option<&Snapshot>, options: impl Into<CursorOptions>, limit: u64) -> Result<u64> {
        let request = Request::Count { source: self.source(at)?, options: options.into(), limit };
        self.channel_of(at).call_waiting(&request, Duration::MAX).wait()
    }

    pub fn estimate(&self, at: Option<&Snapshot>, range: ScanRange) -> Result<Estimate> {
        self.channel_of(at).call(&Request::Estimate { source: self.source(at)?, range }).wait()
    }
}
