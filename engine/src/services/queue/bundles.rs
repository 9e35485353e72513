//! The records that hold messages. Small messages of one send share a record, a *bundle*, under the
//! id of the first. A message that is stored alone is a bundle of one.
//!
//! Guards: a bundle is deleted with its last message, and never rewritten. Until then the index notes
//! which of its messages are deleted, so a consumer needs little space on a full disk.

use std::ops::Range;

use corering_base::error::Result;

use super::QueueStore;
use super::format::{Content, MESSAGES, PARTLY_DELETED};
use crate::services::codec::{Record, read_bytes};

/// The most messages in a bundle, and so the most keys that a search for one reads. It is part of the
/// stored format.
const BUNDLE_LEN_MAX: u64 = 32;
/// The most bytes in a bundle of several messages, but for the fields before its last body.
const BUNDLE_BYTES_MAX: usize = 4096;

/// A bundle that is being filled.
#[derive(Default)]
pub(super) struct NewBundle {
    first_id: u64,
    bytes: Vec<u8>,
}

/// A message in its bundle.
#[derive(Clone, Copy, Default)]
pub(super) struct StoredMessage<'a> {
    pub id: u64,
    pub sent_ms: u64,
    pub ordering_key: &'a [u8],
    pub body: &'a [u8],
}

/// Iterates over a stored bundle.
#[derive(Default)]
pub(super) struct Bundle<'a> {
    next_id: u64,
    rest: &'a [u8],
}

impl<'a> Iterator for Bundle<'a> {
    type Item = StoredMessage<'a>;

    fn next(&mut self) -> Option<StoredMessage<'a>> {
        let mut rest = self.rest;
        let (sent_ms, ordering_key, body) = (u64::read(&mut rest)?, read_bytes(&mut rest)?, read_bytes(&mut rest)?);
        (self.next_id, self.rest) = (self.next_id + 1, rest);
        Some(StoredMessage { id: self.next_id - 1, sent_ms, ordering_key, body })
    }
}

impl QueueStore<'_, '_> {
    /// Adds the message that follows those of `bundle`, which is stored first if it is full.
    pub(super) fn add_to_bundle(&mut self, bundle: &mut NewBundle, id: u64, content: &Content) {
        if id - bundle.first_id >= BUNDLE_LEN_MAX || bundle.bytes.len() + content.body.len() > BUNDLE_BYTES_MAX {
            self.store_bundle(bundle);
        }
        if bundle.bytes.is_empty() {
            bundle.first_id = id;
        }
        bundle.bytes.reserve(content.body.len() + content.ordering_key.len() + 16);
        self.wall_ms.write(&mut bundle.bytes);
        content.write(&mut bundle.bytes);
    }

    pub(super) fn store_bundle(&mut self, bundle: &mut NewBundle) {
        if !bundle.bytes.is_empty() {
            self.put_bytes(MESSAGES, &bundle.first_id.to_be_bytes(), &bundle.bytes);
            bundle.bytes.clear();
        }
    }

    /// Returns the nearest bundle that starts at or before a message. It is empty if there is none.
    fn bundle_before(&self, id: u64) -> Result<Bundle<'_>> {
        for next_id in (id.saturating_sub(BUNDLE_LEN_MAX - 1)..=id).rev() {
            if let Some(rest) = self.intact_bytes(MESSAGES, &next_id.to_be_bytes())? {
                return Ok(Bundle { next_id, rest });
            }
        }
        Ok(Bundle::default())
    }

    /// Returns a message and those after it in its bundle, or nothing if it is lost.
    pub(super) fn messages_from(&self, id: u64) -> Result<Bundle<'_>> {
        let mut bundle = self.bundle_before(id)?;
        while bundle.next_id < id && bundle.next().is_some() {}
        Ok(bundle)
    }

    pub(super) fn message(&self, id: u64) -> Result<Option<StoredMessage<'_>>> {
        Ok(self.messages_from(id)?.next())
    }

    /// Returns the ids of a message's bundle. A lost message counts as a bundle of one.
    pub(super) fn bundle_ids(&self, id: u64) -> Result<Range<u64>> {
        let bundle = self.bundle_before(id)?;
        let ids = bundle.next_id..bundle.next_id + bundle.take(BUNDLE_LEN_MAX as usize).count() as u64;
        Ok(if ids.contains(&id) { ids } else { id..id + 1 })
    }

    /// Returns a bit for each deleted message of a bundle.
    fn deleted_bits(&self, bundle: &Range<u64>) -> Result<u64> {
        self.scheduled(PARTLY_DELETED, 0, &bundle.start.to_be_bytes())?
            .map_or(Ok(0), |bits| self.namespace.decode(bits))
    }

    /// Whether a message was deleted from a bundle that still has others.
    pub(super) fn is_deleted(&self, id: u64) -> Result<bool> {
        let bundle = self.bundle_ids(id)?;
        Ok(self.deleted_bits(&bundle)? >> (id - bundle.start) & 1 == 1)
    }

    pub(super) fn delete_messages(&mut self, mut ids: Range<u64>) -> Result<()> {
        while !ids.is_empty() {
            let bundle = self.bundle_ids(ids.start)?;
            let (part, key) = (ids.start..ids.end.min(bundle.end), bundle.start.to_be_bytes());
            ids.start = part.end;
            if part != bundle {
                let bits = |ids: &Range<u64>| ((1_u64 << (ids.end - ids.start)) - 1) << (ids.start - bundle.start);
                let deleted = self.deleted_bits(&bundle)? | bits(&part);
                if deleted != bits(&bundle) {
                    self.schedule(PARTLY_DELETED, 0, &key, &deleted.encode())?;
                    continue;
                }
                self.unschedule(PARTLY_DELETED, 0, &key)?;
            }
            self.delete(MESSAGES, &key);
        }
        Ok(())
    }
}
