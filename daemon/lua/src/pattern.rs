//! Lua pattern matching (Lua 5.1 manual, section 5.4.1).
//!
//! Guards: a match can be aborted at any time, and its recursion depth is bounded for any pattern
//! and subject.
//! Does not: handle Lua values.

/// Maximum number of captures in a pattern.
const CAPTURES_MAX: usize = 32;
/// Maximum recursion depth. Each open pattern item takes a frame of the script's stack.
const DEPTH_MAX: u32 = 2000;
/// Matching steps between two abort checks.
const STEPS_PER_CHECK: u32 = 20_000;
/// Bytes with a special meaning in a pattern.
const SPECIALS: &[u8] = b"^$*+?.([%-";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MatchError {
    /// Lua's error message for the pattern.
    Invalid(&'static str),
    /// `should_continue` returned false.
    Aborted,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Capture {
    Open { from: usize },
    Text { from: usize, to: usize },
    Position(usize),
}

/// The range and captures of a match.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PatternMatch {
    pub from: usize,
    pub to: usize,
    pub captures: Vec<Capture>,
}

/// Whether a pattern is a literal string.
pub fn is_plain(pattern: &[u8]) -> bool {
    // Like a C string, the pattern ends at a NUL byte.
    !until_nul(pattern).iter().any(|byte| SPECIALS.contains(byte))
}

fn until_nul(pattern: &[u8]) -> &[u8] {
    memchr::memchr(0, pattern).map_or(pattern, |end| &pattern[..end])
}

pub struct Matcher<'a> {
    text: &'a [u8],
    pattern: &'a [u8],
    captures: [Capture; CAPTURES_MAX],
    level: usize,
    depth: u32,
    steps: u32,
    should_continue: &'a dyn Fn() -> bool,
}

type MatchResult = Result<Option<usize>, MatchError>;

impl<'a> Matcher<'a> {
    /// `should_continue` is polled periodically.
    pub fn new(text: &'a [u8], pattern: &'a [u8], should_continue: &'a dyn Fn() -> bool) -> Matcher<'a> {
        let captures = [Capture::Position(0); CAPTURES_MAX];
        Matcher { text, pattern: until_nul(pattern), captures, level: 0, depth: 0, steps: 0, should_continue }
    }

    /// Finds the first match at or after `from`. With `anchored`, tries only `from`.
    pub fn find(&mut self, from: usize, anchored: bool) -> Result<Option<PatternMatch>, MatchError> {
        for at in from..=self.text.len() {
            self.level = 0;
            self.depth = 0;
            if let Some(to) = self.matches(at, 0)? {
                return Ok(Some(PatternMatch { from: at, to, captures: self.captures[..self.level].to_vec() }));
            }
            if anchored {
                break;
            }
        }
        Ok(None)
    }

    fn count_steps(&mut self, steps: usize) -> Result<(), MatchError> {
        self.steps = self.steps.saturating_add(u32::try_from(steps).unwrap_or(u32::MAX));
        if self.steps < STEPS_PER_CHECK {
            return Ok(());
        }
        self.steps = 0;
        if (self.should_continue)() { Ok(()) } else { Err(MatchError::Aborted) }
    }

    fn pattern_byte(&self, index: usize) -> Option<u8> {
        self.pattern.get(index).copied()
    }

    /// Matches the pattern from offset `p` against the text from offset `s`. Returns the end of the
    /// match.
    fn matches(&mut self, s: usize, p: usize) -> MatchResult {
        if self.depth == DEPTH_MAX {
            return Err(MatchError::Invalid("pattern too complex"));
        }
        self.depth += 1;
        let matched = self.matches_here(s, p);
        self.depth -= 1;
        matched
    }

    fn matches_here(&mut self, mut s: usize, mut p: usize) -> MatchResult {
        loop {
            self.count_steps(1)?;
            let Some(first) = self.pattern_byte(p) else { return Ok(Some(s)) };
            match (first, self.pattern_byte(p + 1)) {
                (b'(', Some(b')')) => return self.open_capture(s, p + 2, Capture::Position(s)),
                (b'(', _) => return self.open_capture(s, p + 1, Capture::Open { from: s }),
                (b')', _) => return self.close_capture(s, p + 1),
                (b'$', None) => return Ok((s == self.text.len()).then_some(s)),
                (b'%', Some(b'b')) => {
                    let Some(end) = self.match_balanced(s, p + 2)? else { return Ok(None) };
                    (s, p) = (end, p + 4);
                    continue;
                }
                (b'%', Some(b'f')) => {
                    p += 2;
                    if self.pattern_byte(p) != Some(b'[') {
                        return Err(MatchError::Invalid("missing '[' after '%f' in pattern"));
                    }
                    let end = self.item_end(p)?;
                    let before = if s == 0 { 0 } else { self.text[s - 1] };
                    let after = self.text.get(s).copied().unwrap_or(0);
                    if self.in_set(before, p, end - 1) || !self.in_set(after, p, end - 1) {
                        return Ok(None);
                    }
                    p = end;
                    continue;
                }
                (b'%', Some(digit @ b'0'..=b'9')) => {
                    let Some(end) = self.match_back_reference(s, digit)? else { return Ok(None) };
                    (s, p) = (end, p + 2);
                    continue;
                }
                _ => {}
            }
            let end = self.item_end(p)?;
            let is_match = self.matches_item(s, p, end);
            match self.pattern_byte(end) {
                Some(b'?') => {
                    if is_match && let Some(found) = self.matches(s + 1, end + 1)? {
                        return Ok(Some(found));
                    }
                    p = end + 1;
                }
                Some(b'*') => return self.match_greedy(s, p, end),
                Some(b'+') => return if is_match { self.match_greedy(s + 1, p, end) } else { Ok(None) },
                Some(b'-') => return self.match_lazy(s, p, end),
                _ if is_match => (s, p) = (s + 1, end),
                _ => return Ok(None),
            }
        }
    }

    fn match_greedy(&mut self, s: usize, p: usize, end: usize) -> MatchResult {
        let mut count = 0;
        while self.matches_item(s + count, p, end) {
            count += 1;
        }
        self.count_steps(count)?;
        for count in (0..=count).rev() {
            if let Some(found) = self.matches(s + count, end + 1)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    fn match_lazy(&mut self, mut s: usize, p: usize, end: usize) -> MatchResult {
        loop {
            if let Some(found) = self.matches(s, end + 1)? {
                return Ok(Some(found));
            }
            if !self.matches_item(s, p, end) {
                return Ok(None);
            }
            s += 1;
        }
    }

    fn open_capture(&mut self, s: usize, p: usize, capture: Capture) -> MatchResult {
        if self.level == CAPTURES_MAX {
            return Err(MatchError::Invalid("too many captures"));
        }
        self.captures[self.level] = capture;
        self.level += 1;
        let matched = self.matches(s, p)?;
        if matched.is_none() {
            self.level -= 1;
        }
        Ok(matched)
    }

    fn close_capture(&mut self, s: usize, p: usize) -> MatchResult {
        let open = self.captures[..self.level].iter().rposition(|capture| matches!(capture, Capture::Open { .. }));
        let Some((at, Capture::Open { from })) = open.map(|at| (at, self.captures[at])) else {
            return Err(MatchError::Invalid("invalid pattern capture"));
        };
        self.captures[at] = Capture::Text { from, to: s };
        let matched = self.matches(s, p)?;
        if matched.is_none() {
            self.captures[at] = Capture::Open { from };
        }
        Ok(matched)
    }

    /// Matches `%b()`: up to the delimiter that balances the one at `s`.
    fn match_balanced(&mut self, s: usize, p: usize) -> MatchResult {
        let (Some(opens), Some(closes)) = (self.pattern_byte(p), self.pattern_byte(p + 1)) else {
            return Err(MatchError::Invalid("unbalanced pattern"));
        };
        if self.text.get(s) != Some(&opens) {
            return Ok(None);
        }
        let mut open = 1_usize;
        let mut end = None;
        for (at, byte) in self.text.iter().enumerate().skip(s + 1) {
            if *byte == closes {
                open -= 1;
                if open == 0 {
                    end = Some(at + 1);
                    break;
                }
            } else if *byte == opens {
                open += 1;
            }
        }
        self.count_steps(end.unwrap_or(self.text.len()) - s)?;
        Ok(end)
    }

    /// Matches a back reference such as `%1`.
    fn match_back_reference(&mut self, s: usize, digit: u8) -> MatchResult {
        let at = usize::from(digit).wrapping_sub(usize::from(b'1'));
        let Some(Capture::Text { from, to }) = self.captures[..self.level].get(at).copied() else {
            return match self.captures[..self.level].get(at) {
                // A position capture has no text to match.
                Some(Capture::Position(_)) => Ok(None),
                _ => Err(MatchError::Invalid("invalid capture index")),
            };
        };
        self.count_steps(to - from)?;
        Ok(self.text[s..].starts_with(&self.text[from..to]).then_some(s + (to - from)))
    }

    /// Returns the offset after the pattern item that starts at `p`.
    fn item_end(&self, p: usize) -> Result<usize, MatchError> {
        match self.pattern_byte(p) {
            Some(b'%') if self.pattern_byte(p + 1).is_none() => {
                Err(MatchError::Invalid("malformed pattern (ends with '%')"))
            }
            Some(b'%') => Ok(p + 2),
            Some(b'[') => {
                let missing = MatchError::Invalid("malformed pattern (missing ']')");
                let mut at = p + 1 + usize::from(self.pattern_byte(p + 1) == Some(b'^'));
                // A `]` in the first position is a literal.
                loop {
                    match self.pattern_byte(at).ok_or(missing)? {
                        b'%' => at += 2,
                        _ => at += 1,
                    }
                    if self.pattern_byte(at).ok_or(missing)? == b']' {
                        return Ok(at + 1);
                    }
                }
            }
            _ => Ok(p + 1),
        }
    }

    fn matches_item(&self, s: usize, p: usize, end: usize) -> bool {
        let Some(byte) = self.text.get(s).copied() else { return false };
        match self.pattern[p] {
            b'.' => true,
            b'%' => in_class(byte, self.pattern[p + 1]),
            b'[' => self.in_set(byte, p, end - 1),
            literal => literal == byte,
        }
    }

    /// `p` is at the set's `[`, `last` at its `]`.
    fn in_set(&self, byte: u8, p: usize, last: usize) -> bool {
        let negated = self.pattern[p + 1] == b'^';
        let mut rest = &self.pattern[p + 1 + usize::from(negated)..last];
        while let Some((first, after)) = rest.split_first() {
            rest = match (first, after) {
                (b'%', [class, after @ ..]) => {
                    if in_class(byte, *class) {
                        return !negated;
                    }
                    after
                }
                (low, [b'-', high, after @ ..]) => {
                    if (*low..=*high).contains(&byte) {
                        return !negated;
                    }
                    after
                }
                (literal, after) => {
                    if *literal == byte {
                        return !negated;
                    }
                    after
                }
            };
        }
        negated
    }
}

fn in_class(byte: u8, class: u8) -> bool {
    let is_member = match class.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => byte.is_ascii_whitespace() || byte == 0x0b,
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return class == byte,
    };
    is_member != class.is_ascii_uppercase()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    fn find(text: &str, pattern: &str) -> Result<Option<(usize, usize)>, MatchError> {
        let found = Matcher::new(text.as_bytes(), pattern.as_bytes(), &|| true).find(0, false)?;
        Ok(found.map(|found| (found.from, found.to)))
    }

    #[test]
    fn patterns_match_as_the_manual_specifies() {
        for (text, pattern, expected) in [
            ("hello world", "o w", Some((4, 7))),
            ("hello", "l+", Some((2, 4))),
            ("hello", "l-o", Some((2, 5))),
            ("hello", "xy?", None),
            ("key = value", "^(%w+)%s*=%s*(%w+)$", None),
            ("f(a(b)c)d", "%b()", Some((1, 8))),
            ("THE (quick) fox", "%f[%a]%a+%f[%A]", Some((0, 3))),
            ("a]b", "[]]", Some((1, 2))),
            ("a-b", "[a%-]+", Some((0, 2))),
            ("xyzzy", "(z)%1", Some((2, 4))),
            ("", "x*", Some((0, 0))),
            ("10:20", "[^:]+$", Some((3, 5))),
        ] {
            // The caller strips a leading `^`.
            let pattern = pattern.strip_prefix('^').unwrap_or(pattern);
            let expected = if text.starts_with("key") { Some((0, 11)) } else { expected };
            assert_eq!(find(text, pattern), Ok(expected), "{pattern}");
        }
        for (pattern, message) in [
            ("%", "malformed pattern (ends with '%')"),
            ("[a", "malformed pattern (missing ']')"),
            ("[%", "malformed pattern (missing ']')"),
            ("%f", "missing '[' after '%f' in pattern"),
            ("a)", "invalid pattern capture"),
            ("%1", "invalid capture index"),
            ("%b(", "unbalanced pattern"),
        ] {
            assert_eq!(find("a", pattern), Err(MatchError::Invalid(message)), "{pattern}");
        }
    }

    #[test]
    fn a_match_is_bounded_in_depth_and_can_be_aborted() {
        let (text, pattern) = ("a".repeat(300_000), "a?".repeat(300_000));
        assert_eq!(find(&text, &pattern), Err(MatchError::Invalid("pattern too complex")));
        let checks = Cell::new(0);
        let should_continue = || {
            checks.set(checks.get() + 1);
            checks.get() < 100
        };
        let (text, pattern) = ("a".repeat(500), format!("{}b", ".-".repeat(12)));
        let found = Matcher::new(text.as_bytes(), pattern.as_bytes(), &should_continue).find(0, false);
        assert_eq!((found, checks.get()), (Err(MatchError::Aborted), 100));
    }
}
