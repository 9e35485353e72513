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
    Element,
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
pub struct WeightedElement {
    pub element: Vec<u8>,
    pub weight: Weight,
}

/// Returns the elements at positions `window` of the sorted order. Elements with equal text weights
/// keep their input order.
pub fn sort(elements: Vec<WeightedElement>, descending: bool, window: Range<usize>) -> Vec<Vec<u8>> {
    let mut numbered: Vec<(usize, WeightedElement)> = elements.into_iter().enumerate().collect();
    let order = |a: &(usize, WeightedElement), b: &(usize, WeightedElement)| {
        let by_weight = a.1.weight.cmp(&b.1.weight).then_with(|| match a.1.weight {
            Weight::Text(_) => Ordering::Equal,
            Weight::Number(_) | Weight::Element => a.1.element.cmp(&b.1.element),
        });
        (if descending { by_weight.reverse() } else { by_weight }).then(a.0.cmp(&b.0))
    };
    if window.end < numbered.len() && !window.is_empty() {
        numbered.select_nth_unstable_by(window.end, order);
        numbered.truncate(window.end);
    }
    numbered.sort_unstable_by(order);
    numbered.into_iter().map(|(_, weighted)| weighted.element).take(window.end).skip(window.start).collect()
}

/// Converts `LIMIT offset count` into a range within `len`. A negative offset means 0; a negative
/// count means all.
pub fn limit_range(offset: i64, count: i64, len: usize) -> Range<usize> {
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
    fn limits_are_clamped() {
        assert_eq!(limit_range(0, -1, 5), 0..5);
        assert_eq!(limit_range(-3, 2, 5), 0..2);
        assert_eq!(limit_range(4, 9, 5), 4..5);
        assert!(limit_range(9, 9, 5).is_empty());
        assert!(limit_range(0, 0, 5).is_empty());
    }

    proptest! {
        /// The first elements are selected without sorting the rest.
        #[test]
        fn partial_sort_matches_full_sort(
            weights in prop::collection::vec((0_u8..4, 0_u8..6), 0..40), descending: bool, start in 0_usize..45, len in 0_usize..45,
        ) {
            let elements: Vec<WeightedElement> = weights
                .iter()
                .map(|(element, weight)| WeightedElement { element: vec![*element], weight: Weight::Text(Some(vec![*weight])) })
                .collect();
            let sorted = sort(elements.clone(), descending, 0..elements.len());
            let window = start.min(sorted.len())..(start + len).min(sorted.len());
            prop_assert_eq!(sort(elements, descending, window.clone()), &sorted[window]);
        }
    }
}
