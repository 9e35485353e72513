//! What ties together the sessions that one client has at the leaders of several groups.

use std::time::{Duration, Instant};

use corering_engine::{CommitTs, SessionKey};
use corering_groups::GroupId;

use super::frames::{Frame, Kind};
use super::wire::{Wire, wire_struct};
use crate::connection::session::Session;
use crate::connection::tracking::TrackingOptions;
use crate::connection::watches::SavedWatch;

/// The part of the leader state that a data group gets from the client's node.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Inherited {
    pub lock_session: Option<SessionKey>,
    pub last_watch_id: u64,
    pub tracking: Option<TrackingOptions>,
    pub is_monitor: bool,
}

/// The engine that runs a session.
#[derive(Clone, Copy)]
pub struct Opening {
    /// See [`corering_engine::Client::opened_at`].
    pub at: CommitTs,
    pub slots_end: u16,
}

wire_struct!(Inherited { lock_session, last_watch_id, tracking, is_monitor });
wire_struct!(Opening { at, slots_end });

/// What is added to a client's id for its session in this group. Zero for the root group.
pub fn id_offset(group: GroupId) -> u64 {
    u64::from(group.0.wrapping_add(1)) << 48
}

impl Session {
    /// See [`id_offset`].
    pub fn id_offset(&self) -> u64 {
        self.shared().group.as_ref().map_or(0, |leader| id_offset(leader.group))
    }

    /// `None` until the cluster has grown.
    pub fn opening(&self) -> Option<Opening> {
        self.client().slots().map(|slots| Opening { at: self.client().opened_at(), slots_end: slots.end() })
    }

    pub fn inherited(&self) -> Inherited {
        Inherited {
            lock_session: self.lock_session(),
            last_watch_id: self.watches.last_id,
            tracking: self.caching().map(|caching| caching.tracker.mode.clone()),
            is_monitor: self.info().is_monitor(),
        }
    }

    pub fn saved_watches(&self) -> Vec<SavedWatch> {
        self.watches.save()
    }

    pub fn invalidate_keys(&self, keys: &[Vec<u8>]) {
        if let Some(caching) = self.caching() {
            self.shared().tracking.invalidate(&caching.tracker, None, &Vec::from_iter(keys.iter().map(Vec::as_slice)));
        }
    }

    async fn inherit(&mut self, Inherited { lock_session, last_watch_id, tracking, is_monitor }: Inherited) {
        self.stop_using_lock_session();
        lock_session.into_iter().for_each(|key| self.resume_lock_session(key));
        self.watches.last_id = last_watch_id;
        if is_monitor {
            self.start_monitor();
        }
        match tracking {
            Some(mode) if self.caching().is_some_and(|caching| caching.tracker.mode == mode) => {}
            Some(mode) => self.resume_tracking(mode).await,
            None => self.stop_tracking(),
        }
    }

    /// A commit over groups is acknowledged before its participants apply it and invalidate its keys.
    /// This waits for those that are prepared now, but not for a coordinator that has failed.
    async fn await_invalidations(&self) {
        let (before, deadline) = (self.client().intents(), Instant::now() + 3 * self.settings().failover);
        for prepared in before.list().filter(|it| self.tracks() && it.writes > 0 && !it.coordinator.is_empty()) {
            while Instant::now() < deadline && self.client().intents().list().any(|it| it.name == prepared.name) {
                self.sleep(Duration::from_millis(1)).await;
            }
        }
    }

    /// Handles `Caching`, and the frames that only the node of a grown cluster sends.
    pub async fn on_group_frame(&mut self, frame: Frame) {
        match frame {
            Frame::Inherited(inherited) => self.inherit(*inherited).await,
            Frame::Watch(saved) if self.watches.progress(saved.id).is_none() => {
                self.watches.last_id = self.watches.last_id.max(saved.id);
                self.watches.resume(*saved, &self.server, &self.connection.info);
                self.check_standing_rights();
            }
            Frame::Unwatch(id) => _ = self.watches.remove(id, &self.connection.info),
            Frame::Caching(applies) => self.set_next_caching(applies),
            Frame::Invalidate(keys) => self.invalidate_keys(&keys),
            Frame::Echo(()) => {
                self.await_invalidations().await;
                self.send_messages().await;
                self.remote.iter().for_each(|remote| remote.channel.send(Kind::Echo, &()));
            }
            _ => {}
        }
        // The wake-up for this frame may also have been one for messages.
        self.info().mailbox.wake();
    }
}
