//! The records that hold messages. Small messages of one send share a record, a *bundle*, under the
//! id of the first. A message that is stored alone is a bundle of one.
//!
//! Guards: each stored message is in one bundle. Deleting messages one by one rewrites each at most
//! once.

use std::ops::Range;

use corering_base::error::Result;

use super::QueueStore;
use super::format::{Content, MESSAGES};
use crate::services::codec::{Record, read_bytes};

/// The most messages in a bundle, and so the most keys that a search for one reads. It is part of the
/// stored format.
const BUNDLE_LEN_MAX: u64 = 32;
/// The most bytes in a bundle of several messages, but for the fields before its last body.
const BUNDLE_BYTES_MAX: usize = 4096;

/// A bundle that is being filled.
#[derive(Default)]
pub(super) struct NewBundle {
    ids: Range<u64>,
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
#[derive(Clone, Default)]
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

impl<'a> Bundle<'a> {
    /// Skips the messages before `id`, and returns their bytes.
    fn advance_to(&mut self, id: u64) -> &'a [u8] {
        let before = self.rest;
        while self.next_id < id && self.next().is_some() {}
        &before[..before.len() - self.rest.len()]
    }
}

impl QueueStore<'_, '_> {
    /// Adds the message that follows those of `bundle`, which is stored first if it is full.
    pub(super) fn add_to_bundle(&mut self, bundle: &mut NewBundle, id: u64, content: &Content) {
        if id - bundle.ids.start >= BUNDLE_LEN_MAX || bundle.bytes.len() + content.body.len() > BUNDLE_BYTES_MAX {
            self.store_bundle(bundle);
        }
        bundle.ids = if bundle.bytes.is_empty() { id } else { bundle.ids.start }..id + 1;
        bundle.bytes.reserve(content.body.len() + content.ordering_key.len() + 16);
        self.wall_ms.write(&mut bundle.bytes);
        content.write(&mut bundle.bytes);
    }

    pub(super) fn store_bundle(&mut self, bundle: &mut NewBundle) {
        if !bundle.bytes.is_empty() {
            self.put_bytes(MESSAGES, &bundle.ids.start.to_be_bytes(), &bundle.bytes);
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
        bundle.advance_to(id);
        Ok(bundle)
    }

    pub(super) fn message(&self, id: u64) -> Result<Option<StoredMessage<'_>>> {
        Ok(self.messages_from(id)?.next())
    }

    /// Ends a bundle before the next one, and returns its ids. They overlap if a salvage has brought
    /// back an older version of it.
    pub(super) fn trim_bundle(&mut self, first: u64) -> Result<Range<u64>> {
        let mut bundle = self.bundle_before(first)?;
        let end = first + bundle.clone().count().max(1) as u64;
        for next in first + 1..end {
            if self.intact_bytes(MESSAGES, &next.to_be_bytes())?.is_some() {
                let bytes = bundle.advance_to(next).to_vec();
                self.put_bytes(MESSAGES, &first.to_be_bytes(), &bytes);
                return Ok(first..next);
            }
        }
        Ok(first..end)
    }

    pub(super) fn delete_messages(&mut self, mut ids: Range<u64>) -> Result<()> {
        // The others are then likely to be deleted one by one too.
        let kept_len_max = if ids.end - ids.start == 1 { 1 } else { BUNDLE_LEN_MAX };
        while !ids.is_empty() {
            let (mut bundle, mut kept) = (self.bundle_before(ids.start)?, Vec::new());
            let mut keep_until = |bundle: &mut Bundle<'_>, end: u64| {
                while let (id, bytes @ [_, ..]) =
                    (bundle.next_id, bundle.advance_to(end.min(bundle.next_id + kept_len_max)))
                {
                    kept.push((id, bytes.to_vec()));
                }
            };
            keep_until(&mut bundle, ids.start);
            // A lost message is in no bundle.
            let next = if bundle.advance_to(ids.end).is_empty() { ids.start + 1 } else { bundle.next_id };
            keep_until(&mut bundle, u64::MAX);
            self.delete(MESSAGES, &ids.start.to_be_bytes());
            kept.iter().for_each(|(id, bytes)| self.put_bytes(MESSAGES, &id.to_be_bytes(), bytes));
            ids.start = next;
        }
        Ok(())
    }
}
