//! A cursor over groups. It keeps only its position: each page merges a page of every group.

use std::ops::Bound::{self, Excluded, Included, Unbounded};

use super::{Span, Step};
use crate::Result;
use crate::engine::wire::Wire;
use crate::engine::{Entry, Kind, ScanRange};
use crate::protocol::{CursorOptions, PAGE_BYTES, PageRequest, Position};
use crate::routing::slot_of_range;

pub fn is_string(kind: Kind) -> bool {
    kind.0 < Kind::FIRST_COLLECTION.0 || kind == Kind::PIECES
}

#[derive(Clone)]
pub struct MergedCursor {
    options: CursorOptions,
    at: CursorAt,
}

#[derive(Clone)]
enum CursorAt {
    Key(Vec<u8>),
    /// It has left the range in this direction.
    End {
        is_backward: bool,
    },
}

/// The part of `range` from `from` on, in the given order.
fn rest_of(range: &ScanRange, from: Bound<Vec<u8>>, reverse: bool) -> ScanRange {
    let mut rest = ScanRange { reverse, ..range.clone() };
    let start = if reverse { &mut rest.upper } else { &mut rest.lower };
    let is_within = match (&from, &*start) {
        (Unbounded, _) => false,
        (_, Unbounded) => true,
        (Included(new) | Excluded(new), Included(old) | Excluded(old)) if new != old => (new < old) == reverse,
        _ => matches!(from, Excluded(_)),
    };
    if is_within {
        *start = from;
    }
    rest
}

impl MergedCursor {
    pub fn new(options: CursorOptions) -> MergedCursor {
        MergedCursor { options, at: CursorAt::End { is_backward: true } }
    }

    /// Returns some entries, and whether the range ends after them.
    pub async fn page(
        &mut self,
        span: &mut Span,
        PageRequest { from, is_backward, len }: PageRequest,
    ) -> Result<(Vec<Entry>, bool)> {
        span.check_open()?;
        let mut from = match (from, self.at.clone()) {
            (Position::Current, CursorAt::End { is_backward: left }) if left == is_backward => {
                return Ok((Vec::new(), true));
            }
            (Position::Current, CursorAt::End { .. }) | (Position::Edge, _) => Unbounded,
            (Position::Current, CursorAt::Key(key)) | (Position::After { key }, _) => Excluded(key),
            (Position::At { key }, _) => Included(key),
        };
        let CursorOptions { range, keys_only, strings_only } = &self.options;
        let (len, mut page, mut bytes) = (len.max(1), Vec::new(), 0);
        loop {
            let rest = rest_of(range, from.clone(), range.reverse != is_backward);
            let (entries, is_last) = span.merge(rest, *keys_only, len - page.len()).await?;
            from = entries.last().map_or(from, |last| Excluded(last.key.clone()));
            for entry in entries.into_iter().filter(|entry| !strings_only || is_string(entry.value.kind)) {
                bytes += entry.key.len() + entry.value.bytes.len();
                let last = (page.len() + 1 == len || bytes >= PAGE_BYTES).then(|| entry.key.clone());
                page.push(entry);
                if let Some(key) = last {
                    self.at = CursorAt::Key(key);
                    return Ok((page, false));
                }
            }
            if is_last {
                self.at = CursorAt::End { is_backward };
                return Ok((page, true));
            }
            span.executor.yield_now().await;
        }
    }
}

impl Span {
    /// Returns about `len` entries from the start of the range, and whether it ends after them.
    async fn merge(&mut self, range: ScanRange, keys_only: bool, len: usize) -> Result<(Vec<Entry>, bool)> {
        let (groups, direction) = (self.groups_to_read(slot_of_range(&range)).await?, range.direction());
        // Keys are spread by hash, so a little more than an even share is mostly enough.
        let share = (len / groups.len()).saturating_add(len / groups.len() / 4 + 8);
        let step = Step::Scan { range, keys_only, len: len.min(share) }.to_wire();
        let pages =
            self.read::<(Vec<Entry>, bool)>(&Vec::from_iter(groups.into_iter().map(|it| (it, step.clone())))).await?;
        let unfinished = pages.iter().filter(|(_, is_last)| !is_last).filter_map(|(entries, _)| entries.last());
        let known_to = unfinished.map(|last| last.key.clone()).min_by(|a, b| direction.cmp_keys(a, b));
        let mut all = Vec::from_iter(pages.into_iter().flat_map(|(entries, _)| entries));
        all.retain(|entry| known_to.as_ref().is_none_or(|end| direction.cmp_keys(&entry.key, end).is_le()));
        all.sort_by(|a, b| direction.cmp_keys(&a.key, &b.key));
        Ok((all, known_to.is_none()))
    }
}
