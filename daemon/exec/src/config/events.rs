//! Keyspace notification classes (`notify-keyspace-events`).

/// The event classes to publish, and the channels to publish them on.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct EventClasses(u16);

/// Redis's class letters. There are no module events here.
const LETTERS: &str = "g$lshzxetdKEmn";

/// The bits of `K` (keyspace channel) and `E` (keyevent channel).
const CHANNEL_BITS: u16 = 0b11 << 10;

/// The classes that `A` stands for.
const ALL: &str = "g$lshzxetd";

impl EventClasses {
    pub const EVERY: EventClasses = EventClasses((1 << LETTERS.len()) - 1);

    pub fn parse(text: &str) -> Option<EventClasses> {
        let mut bits = 0;
        for letter in text.chars() {
            match letter {
                'A' => bits |= EventClasses::parse(ALL)?.0,
                letter => bits |= 1 << LETTERS.find(letter)?,
            }
        }
        Some(EventClasses(bits))
    }

    pub fn has(self, letter: char) -> bool {
        LETTERS.find(letter).is_some_and(|bit| self.0 >> bit & 1 == 1)
    }

    /// Whether notifications are enabled at all. Checked on every write.
    pub fn notifies(self) -> bool {
        self.0 & CHANNEL_BITS != 0
    }

    pub fn notifies_expired(self) -> bool {
        self.notifies() && self.has('x')
    }

    #[inline]
    pub fn notifies_new(self) -> bool {
        self.notifies() && self.has('n')
    }

    pub fn notifies_missed(self) -> bool {
        self.notifies() && self.has('m')
    }
}

impl std::fmt::Display for EventClasses {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let all = ALL.chars().all(|letter| self.has(letter));
        if all {
            f.write_str("A")?;
        }
        for letter in LETTERS.chars().filter(|letter| self.has(*letter) && !(all && ALL.contains(*letter))) {
            write!(f, "{letter}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classes_print_as_in_redis() {
        for (text, shown) in [("", ""), ("KEA", "AKE"), ("A", "A"), ("gE", "gE"), ("$x", "$x"), ("Kg$lshzxetd", "AK")] {
            assert_eq!(EventClasses::parse(text).unwrap().to_string(), shown);
        }
        assert_eq!(EventClasses::parse("KQ"), None);
        assert!(!EventClasses::parse("Amn").unwrap().notifies());
        assert!(EventClasses::parse("K").unwrap().notifies() && EventClasses::parse("E").unwrap().notifies());
    }
}
