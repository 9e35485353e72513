//! Keyspace notification classes (`notify-keyspace-events`).

/// The event classes to publish, and the channels to publish them on.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct EventClasses(u16);

/// Redis's class letters. There are no module events here.
const LETTERS: &str = "g$lshzxetdKEmn";

/// The bits of `K` (keyspace channel) and `E` (keyevent channel).
const TOLD: u16 = 0b11 << 10;

/// The classes that `A` stands for.
const ALL: &str = "g$lshzxetd";

impl EventClasses {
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
    pub fn tells(self) -> bool {
        self.0 & TOLD != 0
    }

    pub fn tells_expired(self) -> bool {
        self.tells() && self.has('x')
    }

    pub fn tells_new(self) -> bool {
        self.tells() && self.has('n')
    }

    pub fn tells_missed(self) -> bool {
        self.tells() && self.has('m')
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
    fn classes_as_redis_prints_them() {
        for (text, shown) in [("", ""), ("KEA", "AKE"), ("A", "A"), ("gE", "gE"), ("$x", "$x"), ("Kg$lshzxetd", "AK")] {
            assert_eq!(EventClasses::parse(text).unwrap().to_string(), shown);
        }
        assert_eq!(EventClasses::parse("KQ"), None);
        assert!(!EventClasses::parse("Amn").unwrap().tells());
        assert!(EventClasses::parse("K").unwrap().tells() && EventClasses::parse("E").unwrap().tells());
    }
}
