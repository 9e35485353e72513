//! The reads of a transaction over groups.
//!
//! Guards: all of them show the state of one moment. A read-only transaction uses a snapshot of
//! all groups. For another, the moment is when the last of its groups took its snapshot: all
//! earlier reads are validated then, and each later read when it happens.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::time::Duration;

use corering_groups::GroupId;

use super::part::ROWS_PER_STEP;
use super::{Retries, Span, Step, decode};
use crate::engine::runtime::LocalFuture;
use crate::engine::slots::{SlotRange, slot_of};
use crate::engine::wire::Wire;
use crate::engine::{Estimate, Keyspace, ScanRange, Value};
use crate::protocol::{CursorOptions, GroupVersion, PAGE_BYTES, TxOp, Versions};
use crate::routing::slot_of_range;
use crate::server::session::check_room;
use crate::{Error, Result};

impl Span {
    /// Takes a snapshot of all groups. An exact one has just the commits up to its versions.
    pub async fn pin_all(&mut self, is_exact: bool) -> Result<Versions> {
        self.check_open()?;
        let mut retries = Retries::default();
        loop {
            let tokens = match self.group.groups.snapshot_all(is_exact, &*self.executor).await {
                Ok(tokens) => tokens,
                Err(error) => {
                    let waited = retries.after(error.into(), &self.group, &*self.executor).await;
                    waited.map_err(|error| self.abort(error))?;
                    continue;
                }
            };
            let error = match self.take_snapshots(tokens, is_exact).await {
                Ok(versions) => return Ok(versions),
                Err(error) => self.abort(error),
            };
            if self.needs_commit || self.has_savepoints() {
                return Err(error);
            }
            retries.after(error, &self.group, &*self.executor).await?;
            let (id, age) = (self.home.tx.id(), Duration::from_millis(self.home.tx.usage().age_ms));
            *self = Span::begin(&self.group, &self.executor, self.options.clone())?;
            self.home.tx.adopt(id, age);
        }
    }

    async fn take_snapshots(&mut self, tokens: Vec<(SlotRange, u64)>, is_exact: bool) -> Result<Versions> {
        self.ranges = tokens.iter().map(|(slots, _)| *slots).collect();
        let step = |(slots, token)| (GroupId::of(slots), Step::TakeSnapshot { token, is_exact }.to_wire());
        let replies = self.exchange(&Vec::from_iter(tokens.into_iter().map(step)), false).await?;
        self.pinned.extend(self.ranges.iter().copied().map(GroupId::of));
        let replies = self.ranges.iter().zip(replies);
        replies
            .map(|(slots, reply)| Ok(GroupVersion { slots: Some(*slots), version: Some(decode(&reply?)?) }))
            .collect()
    }

    pub(super) async fn pin(&mut self, groups: &[GroupId]) -> Result<()> {
        let new = groups.iter().filter(|group| !self.pinned.contains(group));
        let steps = Vec::from_iter(new.map(|group| (*group, Step::Pin.to_wire())));
        self.read::<()>(&steps).await.map(drop)
    }

    /// Like [`Span::groups_of`]. The snapshot comes first, because its retries may change the map.
    pub(super) async fn groups_to_read(&mut self, slot: Option<u16>) -> Result<Vec<GroupId>> {
        if self.options.read_only && self.pinned.is_empty() {
            self.pin_all(false).await?;
        }
        self.groups_of(slot).await
    }

    pub(super) async fn read<T: for<'a> Wire<'a>>(&mut self, steps: &[(GroupId, Vec<u8>)]) -> Result<Vec<T>> {
        let new = Vec::from_iter(steps.iter().map(|(group, _)| *group).filter(|group| !self.pinned.contains(group)));
        let replies = self.exchange(steps, new.is_empty() && !self.options.read_only).await?;
        if !new.is_empty() {
            self.pinned_last = (new.len() == 1).then_some(new[0]);
            self.pinned.extend(new);
            let earlier = Vec::from_iter(self.pinned.iter().copied().filter(|group| Some(*group) != self.pinned_last));
            self.run_in::<()>(&earlier, Step::Validate).await.map_err(|error| self.abort(error))?;
        }
        replies.into_iter().map(|reply| decode(&reply?)).collect()
    }

    pub async fn get(&mut self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Value>> {
        Ok(self.multi_get(keyspace, &[key], usize::MAX).await?.remove(0))
    }

    pub fn multi_get<'a>(
        &'a mut self,
        keyspace: Keyspace,
        keys: &'a [&[u8]],
        bytes_max: usize,
    ) -> LocalFuture<'a, Result<Vec<Option<Value>>>> {
        Box::pin(async move {
            let (mut left, mut values, mut bytes) = (BTreeMap::<_, VecDeque<usize>>::new(), vec![None; keys.len()], 0);
            for (at, key) in keys.iter().enumerate() {
                left.entry(self.groups_to_read(Some(slot_of(key))).await?[0]).or_default().push_back(at);
            }
            let page_len = (PAGE_BYTES / keys.iter().fold(1, |len, key| key.len().max(len))).clamp(1, ROWS_PER_STEP);
            while !left.is_empty() {
                let steps = Vec::from_iter(left.iter().map(|(group, positions)| {
                    let keys = positions.iter().take(page_len).map(|at| keys[*at]).collect();
                    (*group, Step::Get { keyspace, keys }.to_wire())
                }));
                for (positions, page) in left.values_mut().zip(self.read::<Vec<Option<Value>>>(&steps).await?) {
                    for value in page {
                        check_room(bytes, bytes_max)?;
                        bytes += value.as_ref().map_or(0, |value| value.bytes.len());
                        values[positions.pop_front().ok_or_else(Error::malformed)?] = value;
                    }
                }
                left.retain(|_, positions| !positions.is_empty());
            }
            Ok(values)
        })
    }

    /// Runs [`TxOp::MayPut`] or [`TxOp::Barrier`].
    pub async fn check<T: for<'a> Wire<'a>>(&mut self, op: TxOp<'_>) -> Result<T> {
        self.needs_commit |= !self.options.read_only && matches!(op, TxOp::Barrier { .. });
        let group = self.groups_to_read(op.slot()).await?[0];
        Ok(self.read(&[(group, Step::Op { op }.to_wire())]).await?.remove(0))
    }

    pub async fn count(&mut self, CursorOptions { range, strings_only, .. }: CursorOptions, limit: u64) -> Result<u64> {
        let step = |lower, limit| {
            Step::Count { range: ScanRange { lower, reverse: false, ..range.clone() }, strings_only, limit }.to_wire()
        };
        let (groups, mut count) = (self.groups_to_read(slot_of_range(&range)).await?, 0);
        let mut steps = Vec::from_iter(groups.into_iter().map(|group| (group, step(range.lower.clone(), limit))));
        while !steps.is_empty() && count < limit {
            let pages = self.read::<(u64, Option<Vec<u8>>)>(&steps).await?;
            count += pages.iter().map(|(count, _)| count).sum::<u64>();
            let unfinished = steps.iter().zip(pages).filter_map(|((group, _), (_, last))| Some((*group, last?)));
            steps = unfinished.map(|(group, last)| (group, step(Bound::Excluded(last), limit))).collect();
            self.executor.yield_now().await;
        }
        Ok(count.min(limit))
    }

    /// Without a snapshot, each group estimates its latest state.
    pub async fn estimate(&mut self, range: ScanRange) -> Result<Estimate> {
        let groups = self.groups_of(slot_of_range(&range)).await?;
        let add = |mut sum: Estimate, part: Estimate| {
            (sum.keys, sum.bytes) = (sum.keys + part.keys, sum.bytes + part.bytes);
            sum
        };
        self.run_in(&groups, Step::Estimate { range }).await?.into_iter().reduce(add).ok_or_else(Error::malformed)
    }
}
