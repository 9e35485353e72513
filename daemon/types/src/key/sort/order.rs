//! The ordering and the key patterns of SORT.

use std::cmp::Ordering;
use std::ops::Range;

/// A BY or GET pattern, into which an element is substituted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Pattern {
    /// `#`: the element itself.
    Element,
    /// A pattern without `*`, which names nothing.
    Nothing,
    /// The key is `before`, the element and `after`. `field` selects a hash field.
    Key { before: Vec<u8>, after: Vec<u8>, field: Option<Vec<u8>> },
}

impl Pattern {
    pub fn parse(text: &[u8]) -> Pattern {
        if text == b"#" {
            return Pattern::Element;
        }
        let Some(star) = memchr::memchr(b'*', text) else { return Pattern::Nothing };
        let (before, after) = (&text[..star], &text[star + 1..]);
        let arrow = memchr::memmem::find(after, b"->").filter(|arrow| arrow + 2 < after.len());
        let (after, field) = match arrow {
            Some(arrow) => (&after[..arrow], Some(after[arrow + 2..].to_vec())),
            None => (after, None),
        };
        Pattern::Key { before: before.to_vec(), after: after.to_vec(), field }
    }
}

/// The sort key of an element.
#[derive(Clone, PartialEq, Debug)]
pub enum Weight {
    Number(f64),
    /// `None` if the key that the pattern names does not exist.
    Text(Option<Vec<u8>>),
    /// The element itself, as text.
    Own,
}

impl Weight {
    fn cmp(&self, other: &Weight) -> Ordering {
        match (self, other) {
            // Neither is NaN, and -0 equals +0.
            (Weight::Number(a), Weight::Number(b)) => a.partial_cmp(b).unwrap_or(Ordering::Equal),
            (Weight::Text(a), Weight::Text(b)) => a.cmp(b),
            _ => Ordering::Equal,
        }
    }
}

/// An element with its sort key.
#[derive(Clone, PartialEq, Debug)]
pub struct Weighed {
    pub element: Vec<u8>,
    pub weight: Weight,
}

/// Returns the elements at positions `window` of the sorted order. Elements with equal text weights
/// keep their input order.
pub fn sort(elements: Vec<Weighed>, descending: bool, places: Range<usize>) -> Vec<Vec<u8>> {
    let mut numbered: Vec<(usize, Weighed)> = elements.into_iter().enumerate().collect();
    let order = |a: &(usize, Weighed), b: &(usize, Weighed)| {
        let by_weight = a.1.weight.cmp(&b.1.weight).then_with(|| match a.1.weight {
            Weight::Text(_) => Ordering::Equal,
            Weight::Number(_) | Weight::Own => a.1.element.cmp(&b.1.element),
        });
        (if descending { by_weight.reverse() } else { by_weight }).then(a.0.cmp(&b.0))
    };
    if places.end < numbered.len() && !places.is_empty() {
        numbered.select_nth_unstable_by(places.end, order);
        numbered.truncate(places.end);
    }
    numbered.sort_unstable_by(order);
    numbered.into_iter().map(|(_, weighed)| weighed.element).take(places.end).skip(places.start).collect()
}

/// Converts `LIMIT offset count` into a range within `len`. A negative offset means 0; a negative
/// count means all.
pub fn limited(offset: i64, count: i64, len: usize) -> Range<usize> {
    let start = usize::try_from(offset.max(0)).unwrap_or(usize::MAX).min(len);
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    start..start.saturating_add(count).min(len)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn patterns_name_keys_and_fields() {
        let key = |before: &[u8], after: &[u8], field: Option<&[u8]>| Pattern::Key {
            before: before.to_vec(),
            after: after.to_vec(),
            field: field.map(<[u8]>::to_vec),
        };
        for (text, pattern) in [
            (&b"#"[..], Pattern::Element),
            (b"nosort", Pattern::Nothing),
            (b"w_*", key(b"w_", b"", None)),
            (b"*->a->b", key(b"", b"", Some(b"a->b"))),
            (b"a->*:x->f", key(b"a->", b":x", Some(b"f"))),
            (b"w*->", key(b"w", b"->", None)),
        ] {
            assert_eq!(Pattern::parse(text), pattern, "{}", text.escape_ascii());
        }
    }

    #[test]
    fn limits_stay_within() {
        assert_eq!(limited(0, -1, 5), 0..5);
        assert_eq!(limited(-3, 2, 5), 0..2);
        assert_eq!(limited(4, 9, 5), 4..5);
        assert!(limited(9, 9, 5).is_empty());
        assert!(limited(0, 0, 5).is_empty());
    }

    proptest! {
        /// The first elements are selected without sorting the rest.
        #[test]
        fn a_part_is_that_of_the_whole(
            weights in prop::collection::vec((0_u8..4, 0_u8..6), 0..40), descending: bool, start in 0_usize..45, len in 0_usize..45,
        ) {
            let elements: Vec<Weighed> = weights
                .iter()
                .map(|(element, weight)| Weighed { element: vec![*element], weight: Weight::Text(Some(vec![*weight])) })
                .collect();
            let whole = sort(elements.clone(), descending, 0..elements.len());
            let places = start.min(whole.len())..(start + len).min(whole.len());
            prop_assert_eq!(sort(elements, descending, places.clone()), &whole[places]);
        }
    }
}
