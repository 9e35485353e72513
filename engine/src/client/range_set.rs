//! The union of key ranges, for lookups in logarithmic time.

use std::ops::Bound;

use corering_base::ids::Keyspace;
use corering_format::range_tombstone::RangeTombstone;
use corering_lsm::merge::Direction;
use corering_lsm::range::Range;

/// Ranges in ascending order that do not overlap.
#[derive(Default)]
pub(super) struct RangeSet(Vec<RangeTombstone>);

impl RangeSet {
    pub fn new<'a>(ranges: impl Iterator<Item = &'a Range>) -> RangeSet {
        let mut all = Vec::from_iter(
            ranges.filter_map(|it| RangeTombstone::new(it.keyspace, it.lower.as_ref(), it.upper.as_ref())),
        );
        all.sort_unstable_by(|a, b| (a.keyspace, &a.lower).cmp(&(b.keyspace, &b.lower)));
        all.dedup_by(|next, kept| {
            let overlaps = kept.covers(next.keyspace, &next.lower);
            if overlaps {
                kept.upper = kept.upper.take().zip(next.upper.take()).map(|(a, b)| a.max(b));
            }
            overlaps
        });
        RangeSet(all)
    }

    fn find(&self, keyspace: Keyspace, key: &[u8]) -> Option<&RangeTombstone> {
        let started = self.0.partition_point(|it| (it.keyspace, &it.lower[..]) <= (keyspace, key));
        self.0[..started].last().filter(|it| it.covers(keyspace, key))
    }

    pub fn contains(&self, keyspace: Keyspace, key: &[u8]) -> bool {
        self.find(keyspace, key).is_some()
    }

    /// The keys that are in both sets. A range may be listed twice.
    pub fn intersection(&self, other: &RangeSet) -> Vec<Range> {
        let clip = |range: &RangeTombstone, set: &RangeSet| {
            let upper = set.find(range.keyspace, &range.lower)?.upper.iter().chain(&range.upper).min().cloned();
            Some(Range {
                keyspace: range.keyspace,
                lower: Bound::Included(range.lower.clone()),
                upper: upper.map_or(Bound::Unbounded, Bound::Excluded),
                direction: Direction::Forward,
            })
        };
        self.0.iter().filter_map(|it| clip(it, other)).chain(other.0.iter().filter_map(|it| clip(it, self))).collect()
    }
}

#[cfg(test)]
mod tests {
    use corering_simulator::Rng;

    use super::*;

    fn draw(rng: &mut Rng) -> Range {
        let [lower, upper] = [(); 2].map(|()| match (rng.index(7), vec![rng.index(8) as u8]) {
            (0, _) => Bound::Unbounded,
            (1..=3, key) => Bound::Included(key),
            (_, key) => Bound::Excluded(key),
        });
        Range { keyspace: Keyspace(rng.index(2) as u16), lower, upper, direction: Direction::Forward }
    }

    #[test]
    fn a_set_has_the_keys_of_its_ranges() {
        let mut rng = Rng::new(1);
        for _ in 0..1000 {
            let [a, b] = [(); 2].map(|()| Vec::from_iter((0..rng.index(6)).map(|_| draw(&mut rng))));
            let set = RangeSet::new(a.iter());
            let both = set.intersection(&RangeSet::new(b.iter()));
            for (keyspace, key) in (0..16).map(|at| (Keyspace(at / 8), [at as u8 % 8])) {
                let is_in = |ranges: &[Range]| ranges.iter().any(|range| range.contains(keyspace, &key));
                assert_eq!(set.contains(keyspace, &key), is_in(&a), "{a:?}");
                assert_eq!(is_in(&both), is_in(&a) && is_in(&b), "{a:?} {b:?}");
            }
        }
    }
}
