use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use corering_base::error::{Error, Result};
use corering_base::ids::CommitTs;
use corering_format::page::{Generation, PageRef, Root};
use proptest::prelude::*;

use super::edit::page_bytes;
use super::{Collection, Edit, Pages, Tree, WorkingCopy};
use crate::merge::Direction;

/// The stored value and pages of one key.
#[derive(Default)]
struct Stored {
    value: Option<Vec<u8>>,
    generation: Generation,
    pages: HashMap<(Generation, u64), Vec<u8>>,
    page_reads: RefCell<u64>,
    working_copy: Option<WorkingCopy>,
}

impl Pages for Stored {
    fn page(&self, number: u64) -> Result<Option<&[u8]>> {
        *self.page_reads.borrow_mut() += 1;
        Ok(self.pages.get(&(self.generation, number)).map(Vec::as_slice))
    }

    fn damaged(&self, what: String) -> Error {
        Error::corrupt("collection", 0, what)
    }
}

impl Stored {
    fn edit<T>(&mut self, trees: usize, nth: u32, f: impl FnOnce(&mut Edit<'_>) -> T) -> T {
        let fresh = Generation { after: CommitTs(1), nth };
        let working_copy = match (self.working_copy.take(), &self.value) {
            // Every second edit reuses the previous working copy, as the engine's operations do.
            (Some(working_copy), Some(_)) if nth.is_multiple_of(2) => working_copy,
            (_, Some(value)) => WorkingCopy::open(value).unwrap(),
            (_, None) => WorkingCopy::new(trees),
        };
        let mut edit = Edit::new(working_copy.begin(fresh), self);
        let done = f(&mut edit);
        let mut working_copy = edit.finish();
        (self.generation, self.value) = (working_copy.generation(), working_copy.value());
        for (number, page) in working_copy.changed() {
            match page {
                Some(page) => drop(self.pages.insert((self.generation, number), page.to_vec())),
                None => assert!(self.pages.remove(&(self.generation, number)).is_some(), "{number} was there"),
            }
        }
        working_copy.written();
        self.working_copy = Some(working_copy);
        self.check();
        done
    }

    fn with<T>(&self, tree: usize, f: impl FnOnce(Tree<'_>) -> T) -> Option<T> {
        let collection = Collection::open(self.value.as_ref()?, self).unwrap();
        Some(f(collection.tree(tree).unwrap()))
    }

    /// Checks that every page is in the right position and within its size limit, and that no page
    /// is orphaned.
    fn check(&self) {
        let mut seen = BTreeSet::new();
        let root = self.value.as_ref().map(|value| Root::decode(value).unwrap());
        for tree in root.iter().flat_map(|root| &root.trees) {
            self.check_page(*tree, None, &mut seen);
        }
        let all: BTreeSet<_> = self.pages.keys().copied().collect();
        assert_eq!(all, seen.into_iter().map(|number| (self.generation, number)).collect::<BTreeSet<_>>());
    }

    fn check_page(&self, page: PageRef<'_>, lower: Option<&[u8]>, seen: &mut BTreeSet<u64>) -> u64 {
        assert_eq!(page.entries().count(), page.count());
        let fewest = if page.level() == 0 { 2 } else { 4 };
        assert!(page.byte_len() <= page_bytes(page.level()) || page.count() < fewest, "{} bytes", page.byte_len());
        // The key of an inner page's first entry is ignored.
        let from = usize::from(page.level() > 0);
        assert!(page.entries().skip(from).zip(page.entries().skip(from + 1)).all(|(a, b)| a.key <= b.key));
        if page.level() == 0 {
            assert!(page.entries().all(|entry| lower.is_none_or(|lower| lower <= entry.key)));
            return page.count() as u64;
        }
        let mut all = 0;
        for (at, entry) in page.entries().enumerate() {
            let child = entry.child().unwrap();
            assert!(seen.insert(child.number));
            let below = PageRef::open(&self.pages[&(self.generation, child.number)]).unwrap();
            assert!(below.count() > 0 && below.level() + 1 == page.level());
            let lower = if at == 0 { lower } else { Some(entry.key) };
            assert_eq!(self.check_page(below, lower, seen), child.entries);
            all += child.entries;
        }
        all
    }
}

#[derive(Clone, Debug)]
enum KeyedOp {
    Put(u16, u16),
    Remove(u16),
    RemoveRange(u16, u16),
}

/// Long enough that a few hundred keys split pages on every level.
fn key(n: u16) -> Vec<u8> {
    format!("{:0>1$}", n % 600, if n.is_multiple_of(7) { 400 } else { 90 }).into_bytes()
}

fn keyed_op() -> impl Strategy<Value = KeyedOp> {
    prop_oneof![
        6 => (any::<u16>(), prop_oneof![0u16..300, 2000u16..2100]).prop_map(|(k, len)| KeyedOp::Put(k, len)),
        4 => any::<u16>().prop_map(KeyedOp::Remove),
        1 => (any::<u16>(), 0u16..80).prop_map(|(from, len)| KeyedOp::RemoveRange(from, len)),
    ]
}

#[derive(Clone, Debug)]
enum RankedOp {
    Insert(u16, u16),
    Append(u16),
    Prepend(u16),
    Replace(u16, u16),
    Remove(u16),
    RemoveRange(u16, u16),
}

fn ranked_op() -> impl Strategy<Value = RankedOp> {
    prop_oneof![
        3 => (any::<u16>(), 0u16..400).prop_map(|(at, len)| RankedOp::Insert(at, len)),
        4 => (0u16..400).prop_map(RankedOp::Append),
        4 => (0u16..400).prop_map(RankedOp::Prepend),
        2 => (any::<u16>(), 0u16..3000).prop_map(|(at, len)| RankedOp::Replace(at, len)),
        3 => any::<u16>().prop_map(RankedOp::Remove),
        1 => (any::<u16>(), 0u16..60).prop_map(|(from, len)| RankedOp::RemoveRange(from, len)),
    ]
}

fn filled(len: u16, seed: usize) -> Vec<u8> {
    (0..usize::from(len)).map(|at| (at + seed) as u8).collect()
}

fn entries(tree: Tree<'_>, direction: Direction) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut all = Vec::new();
    tree.walk(0..u64::MAX, direction, |key, value| {
        all.push((key.to_vec(), value.to_vec()));
        true
    })
    .unwrap();
    all
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn by_key_it_is_an_ordered_map(steps in prop::collection::vec(prop::collection::vec(keyed_op(), 1..40), 1..40)) {
        let (mut stored, mut model) = (Stored::default(), BTreeMap::new());
        for (step, ops) in steps.into_iter().enumerate() {
            stored.edit(1, step as u32 + 1, |edit| {
                for (at, op) in ops.into_iter().enumerate() {
                    match op {
                        KeyedOp::Put(n, len) => {
                            let value = filled(len, at);
                            assert_eq!(edit.put(0, &key(n), &value).unwrap(), model.insert(key(n), value));
                        }
                        KeyedOp::Remove(n) => assert_eq!(edit.remove(0, &key(n)).unwrap(), model.remove(&key(n))),
                        KeyedOp::RemoveRange(from, len) => {
                            let from = usize::from(from) % (model.len() + 1);
                            let gone: Vec<_> = model.keys().skip(from).take(len.into()).cloned().collect();
                            edit.remove_range(0, from as u64..from as u64 + u64::from(len)).unwrap();
                            gone.iter().for_each(|key| drop(model.remove(key)));
                        }
                    }
                    assert_eq!(edit.tree(0).len(), model.len() as u64);
                }
            });
            let all: Vec<_> = model.clone().into_iter().collect();
            prop_assert_eq!(stored.with(0, |tree| entries(tree, Direction::Forward)).unwrap_or_default(), all);
        }
        for n in 0..600 {
            let found = stored.with(0, |tree| (tree.get(&key(n)).unwrap().map(<[u8]>::to_vec), tree.rank(&key(n)).unwrap()));
            let before = model.range(..key(n)).count() as u64;
            let expected = (model.get(&key(n)).cloned(), (before, model.contains_key(&key(n))));
            prop_assert_eq!(found.unwrap_or((None, (0, false))), expected);
        }
    }

    #[test]
    fn by_rank_it_is_a_list(steps in prop::collection::vec(prop::collection::vec(ranked_op(), 1..40), 1..40)) {
        let (mut stored, mut model) = (Stored::default(), Vec::<Vec<u8>>::new());
        for (step, ops) in steps.into_iter().enumerate() {
            stored.edit(2, step as u32 + 1, |edit| {
                for (nth, op) in ops.into_iter().enumerate() {
                    let place = |at: u16, len: usize| usize::from(at) % len.max(1);
                    match op {
                        RankedOp::Insert(at, len) => {
                            let (at, value) = (place(at, model.len() + 1), filled(len, nth));
                            edit.insert_at(1, at as u64, &value).unwrap();
                            model.insert(at, value);
                        }
                        RankedOp::Append(len) => {
                            edit.insert_at(1, model.len() as u64, &filled(len, nth)).unwrap();
                            model.push(filled(len, nth));
                        }
                        RankedOp::Prepend(len) => {
                            edit.insert_at(1, 0, &filled(len, nth)).unwrap();
                            model.insert(0, filled(len, nth));
                        }
                        RankedOp::Replace(at, len) => {
                            let at = place(at, model.len());
                            let before = edit.replace_at(1, at as u64, &filled(len, nth)).unwrap();
                            let old = model.get_mut(at).map(|old| std::mem::replace(old, filled(len, nth)));
                            assert_eq!(before, old);
                        }
                        RankedOp::Remove(at) => {
                            let at = place(at, model.len() + 1);
                            let old = (at < model.len()).then(|| model.remove(at));
                            assert_eq!(edit.remove_at(1, at as u64).unwrap(), old);
                        }
                        RankedOp::RemoveRange(from, len) => {
                            let from = place(from, model.len() + 1);
                            let to = (from + usize::from(len)).min(model.len());
                            edit.remove_range(1, from as u64..from as u64 + u64::from(len)).unwrap();
                            drop(model.drain(from..to));
                        }
                    }
                }
            });
            let reversed: Vec<Vec<u8>> = model.iter().rev().cloned().collect();
            let found = stored.with(1, |tree| entries(tree, Direction::Reverse)).unwrap_or_default();
            prop_assert_eq!(found.into_iter().map(|(_, value)| value).collect::<Vec<_>>(), reversed);
        }
        for (at, value) in model.iter().enumerate() {
            let found = stored.with(1, |tree| tree.at(at as u64).unwrap().map(|(_, value)| value.to_vec()));
            prop_assert_eq!(found.flatten(), Some(value.clone()));
        }
        prop_assert_eq!(stored.with(1, |tree| tree.at(model.len() as u64).unwrap().is_some()), model.first().map(|_| false));
    }
}

#[test]
fn sequential_inserts_fill_pages_and_lookups_read_few() {
    for direction in [Direction::Forward, Direction::Reverse] {
        let mut stored = Stored::default();
        for n in 0..100u32 {
            stored.edit(1, 1, |edit| {
                for m in 0..1000 {
                    let rank = if direction == Direction::Forward { u64::from(n * 1000 + m) } else { 0 };
                    edit.insert_at(0, rank, &[7; 20]).unwrap();
                }
            });
        }
        let bytes: usize = stored.pages.values().map(Vec::len).sum();
        let capacity: usize = stored.pages.values().map(|page| page_bytes(page[0])).sum();
        assert!(bytes < capacity && bytes > capacity * 9 / 10);
        *stored.page_reads.borrow_mut() = 0;
        assert_eq!(stored.with(0, |tree| tree.at(54_321).unwrap().map(|(_, value)| value.len())).flatten(), Some(20));
        assert!(*stored.page_reads.borrow() <= 3);
    }
}

#[test]
fn corruption_is_reported_and_every_walk_terminates() {
    let mut stored = Stored::default();
    stored.edit(1, 1, |edit| {
        for n in 0..200u16 {
            edit.put(0, &key(n), b"value").unwrap();
        }
    });
    let (page_id, first) = stored.pages.iter().map(|(page_id, page)| (*page_id, page.clone())).min().unwrap();
    // A page that refers to itself.
    let mut root = Root::decode(stored.value.as_ref().unwrap()).unwrap().trees[0].to_page();
    let end = root.view().entries().next().unwrap().end;
    root.overwrite(end, &corering_format::page::Child { number: page_id.1, entries: 1 << 40 }.encode());
    for page in [None, Some(Vec::new()), Some(root.into_bytes())] {
        match page {
            None => drop(stored.pages.remove(&page_id)),
            Some(page) => drop(stored.pages.insert(page_id, page)),
        }
        let outcome = stored.with(0, |tree| tree.walk(0..u64::MAX, Direction::Forward, |_, _| true));
        assert!(matches!(outcome, Some(Err(Error::Corrupt { .. }))), "{outcome:?}");
    }
    stored.pages.insert(page_id, first);
    stored.check();
}

#[test]
fn prefetching_changes_no_result_and_no_page() {
    let (mut stored, mut copies) = (Stored::default(), [WorkingCopy::new(1), WorkingCopy::new(1)]);
    let (mut state, mut found) = (0_u64, 0);
    let mut random = |below: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) % below
    };
    for round in 0..1200 {
        // The tree grows to several levels, and shrinks to its root again.
        let put_percent = if round % 200 < 50 { 80 } else { 0 };
        let ops: Vec<_> = (0..40).map(|_| (key(random(600) as u16), random(100), random(200) as u16)).collect();
        copies[1].prefetch(0, ops.iter().map(|(key, ..)| [&key[..5], &key[5..]]));
        found += (0..ops.len()).filter_map(|nth| copies[1].prefetched_value(0, nth)).count();
        let [plain, prefetched] = copies.map(|copy| {
            let mut edit = Edit::new(copy.begin(Generation::default()), &stored);
            let results = Vec::from_iter(ops.iter().map(|(key, choice, len)| match *choice {
                99 => edit.remove_range(0, u64::from(*len)..u64::from(*len) + 9).map(|()| None).unwrap(),
                choice if choice < put_percent => edit.put(0, key, &filled(*len, round)).unwrap(),
                _ => edit.remove(0, key).unwrap(),
            }));
            (edit.finish(), results)
        });
        assert!(plain.1 == prefetched.1 && plain.0.value() == prefetched.0.value(), "round {round}");
        assert!(plain.0.changed().eq(prefetched.0.changed()), "round {round}");
        stored
            .pages
            .extend(plain.0.changed().filter_map(|(n, page)| Some(((Generation::default(), n), page?.to_vec()))));
        copies = [plain.0, prefetched.0];
        copies.iter_mut().for_each(WorkingCopy::written);
    }
    assert!(found > 1000, "{found}");
}
