//! Computes the longest common subsequence of two strings by dynamic programming.
//!
//! The table of lengths is filled row by row. Only the last row is kept, plus one bit per cell for
//! the backtracking direction. This takes 1/32 of the memory of the full table.

use std::ops::Range;

/// A range in each string; both contain the same bytes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Match {
    pub a: Range<usize>,
    pub b: Range<usize>,
}

/// The state of a comparison of two strings.
pub struct Comparison<'a> {
    a: &'a [u8],
    b: &'a [u8],
    /// The current row: the LCS length of the processed prefix of `a` and each prefix of `b`.
    lens: Vec<u32>,
    /// One bit per cell: whether backtracking moves along `a`. `None` if only the length is needed.
    along_a: Option<Vec<u64>>,
}

/// Number of cells per word of the backtracking bitmap.
pub const BITS: usize = u64::BITS as usize;

impl<'a> Comparison<'a> {
    pub fn new(a: &'a [u8], b: &'a [u8], finds_matches: bool) -> Comparison<'a> {
        let words = (a.len() * b.len()).div_ceil(BITS);
        Comparison { a, b, lens: vec![0; b.len() + 1], along_a: finds_matches.then(|| vec![0; words]) }
    }

    /// Fills the table.
    pub fn run(&mut self) {
        for row in 0..self.a.len() {
            // The previous row's value in the previous column.
            let mut diagonal = 0;
            for (column, byte) in self.b.iter().enumerate() {
                let (above, left) = (self.lens[column + 1], self.lens[column]);
                self.lens[column + 1] = if self.a[row] == *byte {
                    diagonal + 1
                } else {
                    if let Some(bits) = self.along_a.as_mut().filter(|_| above > left) {
                        let cell = row * self.b.len() + column;
                        bits[cell / BITS] |= 1 << (cell % BITS);
                    }
                    above.max(left)
                };
                diagonal = above;
            }
        }
    }

    pub fn len(&self) -> usize {
        self.lens.last().map_or(0, |len| *len as usize)
    }

    /// Returns the matching ranges, last first. Call it after `run`.
    pub fn matches(&self) -> Vec<Match> {
        let Some(bits) = &self.along_a else { return Vec::new() };
        let (mut a, mut b) = (self.a.len(), self.b.len());
        let mut matches: Vec<Match> = Vec::new();
        while a > 0 && b > 0 {
            if self.a[a - 1] == self.b[b - 1] {
                (a, b) = (a - 1, b - 1);
                match matches.last_mut().filter(|last| last.a.start == a + 1 && last.b.start == b + 1) {
                    Some(last) => (last.a.start, last.b.start) = (a, b),
                    None => matches.push(Match { a: a..a + 1, b: b..b + 1 }),
                }
                continue;
            }
            let cell = (a - 1) * self.b.len() + b - 1;
            if bits[cell / BITS] >> (cell % BITS) & 1 == 1 { a -= 1 } else { b -= 1 }
        }
        matches
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn compared<'a>(a: &'a [u8], b: &'a [u8]) -> Comparison<'a> {
        let mut comparison = Comparison::new(a, b, true);
        comparison.run();
        comparison
    }

    #[test]
    fn documented_example() {
        let comparison = compared(b"ohmytext", b"mynewtext");
        assert_eq!(comparison.len(), 6);
        assert_eq!(comparison.matches(), [Match { a: 4..8, b: 5..9 }, Match { a: 2..4, b: 0..2 }]);
        assert_eq!(compared(b"", b"a").len(), 0);
    }

    /// Brute-force reference implementation.
    fn longest(a: &[u8], b: &[u8]) -> usize {
        match (a, b) {
            ([first, a @ ..], [other, b @ ..]) if first == other => 1 + longest(a, b),
            ([_, rest_a @ ..], [_, rest_b @ ..]) => longest(rest_a, b).max(longest(a, rest_b)),
            _ => 0,
        }
    }

    proptest! {
        #[test]
        fn matches_form_a_longest_common_subsequence(a in prop::collection::vec(0_u8..3, 0..9), b in prop::collection::vec(0_u8..3, 0..9)) {
            let comparison = compared(&a, &b);
            prop_assert_eq!(comparison.len(), longest(&a, &b));
            let matches = comparison.matches();
            prop_assert_eq!(matches.iter().map(|matched| matched.a.len()).sum::<usize>(), comparison.len());
            prop_assert!(matches.iter().all(|matched| a[matched.a.clone()] == b[matched.b.clone()]));
            prop_assert!(matches.windows(2).all(|pair| pair[1].a.end <= pair[0].a.start && pair[1].b.end <= pair[0].b.start));
        }
    }
}
