//! Evens out the leaders' load, measured in commands per second. No I/O.
//!
//! Guards: a step keeps the numbers of leaderships as even as they were, so that nothing undoes it.
//! It must lower the busier node's load by a fifth, in two successive periods.

use std::collections::BTreeMap;

use corering_engine::raft::Term;
use corering_engine::runtime::peers::NodeId;

use crate::placement::Layout;
use crate::{GroupId, View};

/// A node that runs fewer commands per second is left alone.
const BUSY_RATE_MIN: u64 = 1000;

type Rates = BTreeMap<GroupId, u64>;
/// One leadership transfer, or two in opposite directions.
type Transfers = Vec<(GroupId, NodeId)>;

#[derive(Default)]
pub(crate) struct LoadMeter {
    started_ns: u64,
    /// Each leader's count at that time.
    counts: BTreeMap<(GroupId, Term), u64>,
    /// Of the period before, unless a leader changed in it.
    rates: Option<Rates>,
}

impl LoadMeter {
    /// Returns the transfers that are due at the end of a period.
    pub fn sample(&mut self, view: &View, layout: &Layout, now_ns: u64, period_ns: u64) -> Transfers {
        let elapsed_ns = now_ns - self.started_ns;
        if elapsed_ns < period_ns {
            return Vec::new();
        }
        let counts =
            view.groups.iter().filter_map(|(id, it)| Some(((*id, it.term), view.replica(it.leader?, *id)?.commands)));
        let counts = BTreeMap::from_iter(counts);
        let rate = |key, count: u64| Some(count.checked_sub(*self.counts.get(key)?)? * 1000 / (elapsed_ns / 1_000_000));
        let rates = counts.iter().map(|(key, count)| Some((key.0, rate(key, *count)?))).collect();
        let before = std::mem::replace(self, LoadMeter { started_ns: now_ns, counts, rates }).rates;
        self.rates
            .as_ref()
            .zip(before.as_ref())
            .and_then(|rates| next_transfers(layout, rates.into()))
            .unwrap_or_default()
    }
}

/// The step with the largest gain in its worse period.
fn next_transfers(layout: &Layout, periods: [&Rates; 2]) -> Option<Transfers> {
    let rate = |rates: &Rates, group: &GroupId| rates.get(group).copied().unwrap_or(0);
    let periods =
        periods.map(|rates| (rates, layout.tally(layout.groups.iter().map(|(id, it)| (it.leader, rate(rates, id))))));
    let (counts, mut steps) = (layout.leaderships(), Vec::new());
    for (given, group) in layout.groups.iter().filter(|(_, group)| counts.contains_key(&group.leader)) {
        let from = group.leader;
        for to in group.replicas.iter().copied().filter(|to| *to != from && counts.contains_key(to)) {
            let swaps = layout.groups.iter().filter(|(_, other)| other.leader == to && other.replicas.contains(&from));
            for taken in swaps.map(|(id, _)| Some(id)).chain((counts[&from] > counts[&to]).then_some(None)) {
                let gains = periods.iter().map(|(rates, loads)| {
                    let shift = rate(rates, given).checked_sub(taken.map_or(0, |taken| rate(rates, taken)))?;
                    let (before, after) = (loads[&from], (loads[&from] - shift).max(loads[&to] + shift));
                    (before >= BUSY_RATE_MIN && 5 * after <= 4 * before).then(|| before - after)
                });
                let transfers = [(*given, to)].into_iter().chain(taken.map(|taken| (*taken, from)));
                steps.extend(gains.min().flatten().map(|gain| (gain, Vec::from_iter(transfers))));
            }
        }
    }
    steps.into_iter().max_by_key(|(gain, _)| *gain).map(|(_, transfers)| transfers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::tests::{settle, three_nodes};

    #[test]
    fn any_load_comes_to_rest_without_two_busy_leaders_beside_a_node_with_none() {
        for busy in 0..=u8::MAX {
            let mut layout = three_nodes(0);
            settle(&mut layout);
            let rates = Rates::from_iter(
                layout.groups.keys().zip(0..).map(|(id, at)| (*id, u64::from(busy >> at & 1) * 9000 + at)),
            );
            assert_eq!(next_transfers(&layout, [&rates, &Rates::new()]), None, "one burst moves nothing");
            for round in 0.. {
                let Some(transfers) = next_transfers(&layout, [&rates; 2]) else { break };
                transfers.into_iter().for_each(|(group, to)| layout.groups.get_mut(&group).unwrap().leader = to);
                assert!(round < 3 && layout.next_leader().is_none(), "{busy:b}");
            }
            let counts = layout.tally(layout.groups.iter().map(|(id, group)| (group.leader, rates[id] / 9000)));
            assert!(counts.values().max().unwrap() - counts.values().min().unwrap() <= 1, "{busy:b}: {counts:?}");
        }
    }
}
