//! One user: its passwords and its selectors.

use super::selector::Selector;
use super::{Attempt, Catalog, DefaultChannels, PasswordHash, Refused, RuleError};

/// Whether what RESTORE is given is looked at as a whole first. Kept and shown, as in Redis.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Sanitize {
    Skip,
    Yes,
}

#[derive(Clone, Debug)]
pub struct User {
    name: Vec<u8>,
    /// Differs from that of a user of the same name that was deleted.
    pub(super) serial: u64,
    on: bool,
    /// Any password will do.
    nopass: bool,
    sanitize: Sanitize,
    passwords: Vec<PasswordHash>,
    root: Selector,
    others: Vec<Selector>,
    /// It may do whatever there is: nothing has to be looked up.
    unbounded: bool,
}

impl User {
    /// One who may do nothing.
    pub(super) fn new(name: &[u8], serial: u64, channels: DefaultChannels) -> User {
        User {
            name: name.to_vec(),
            serial,
            on: false,
            nopass: false,
            sanitize: Sanitize::Yes,
            passwords: Vec::new(),
            root: Selector::new(channels),
            others: Vec::new(),
            unbounded: false,
        }
    }

    pub fn name(&self) -> &[u8] {
        &self.name
    }

    pub fn is_on(&self) -> bool {
        self.on
    }

    /// Whether anybody may be this user.
    pub fn is_open(&self) -> bool {
        self.on && self.nopass
    }

    pub fn needs_no_password(&self) -> bool {
        self.nopass
    }

    /// Whether it is the same user as `other`, though its rules may have changed since.
    pub fn is_same(&self, other: &User) -> bool {
        self.serial == other.serial
    }

    /// Whether both may do the same.
    pub fn has_rights_of(&self, other: &User) -> bool {
        self.root == other.root && self.others == other.others
    }

    pub fn is_unbounded(&self) -> bool {
        self.unbounded
    }

    /// Whether it may come in with this password.
    pub fn admits(&self, password: &[u8]) -> bool {
        let given = PasswordHash::of(password);
        // All are looked at, so that the time does not tell which one it was.
        let known = self.passwords.iter().fold(false, |found, known| found | known.is(&given));
        self.on && (self.nopass || known)
    }

    /// Whether it may do this. Of several selectors, the refusal of the one that came nearest to granting it is told.
    pub fn may(&self, catalog: &Catalog, attempt: &impl Attempt) -> Result<(), Refused> {
        if self.unbounded {
            return Ok(());
        }
        let mut refused = match self.root.may(catalog, attempt) {
            Ok(()) => return Ok(()),
            Err(refused) => refused,
        };
        for selector in &self.others {
            match selector.may(catalog, attempt) {
                Ok(()) => return Ok(()),
                Err(other) => refused = refused.max(other),
            }
        }
        Err(refused)
    }

    /// Whether it surely may still use all keys that `before` could, with these commands.
    pub fn retains(&self, before: &User, commands: &[u32]) -> bool {
        before.selectors().all(|old| self.selectors().any(|new| new.retains(old, commands)))
    }

    pub fn has_password(&self, hash: &PasswordHash) -> bool {
        self.passwords.contains(hash)
    }

    /// Whether it may do this to keys, by whatever command.
    pub fn may_touch(&self, wanted: &super::Wanted<'_>) -> bool {
        self.selectors().any(|selector| selector.keys().grant(wanted))
    }

    pub(super) fn apply(&mut self, catalog: &Catalog, channels: DefaultChannels, rule: &[u8]) -> Result<(), RuleError> {
        let applied = self.apply_one(catalog, channels, rule);
        let unbounded = self.selectors().any(Selector::is_all);
        self.unbounded = unbounded;
        applied
    }

    fn apply_one(&mut self, catalog: &Catalog, channels: DefaultChannels, rule: &[u8]) -> Result<(), RuleError> {
        match rule.to_ascii_lowercase().as_slice() {
            b"" => {}
            b"on" => self.on = true,
            b"off" => self.on = false,
            b"skip-sanitize-payload" => self.sanitize = Sanitize::Skip,
            b"sanitize-payload" => self.sanitize = Sanitize::Yes,
            b"nopass" => {
                self.nopass = true;
                self.passwords.clear();
            }
            b"resetpass" => {
                self.nopass = false;
                self.passwords.clear();
            }
            b"clearselectors" => self.others.clear(),
            b"reset" => *self = User::new(&self.name, self.serial, channels),
            _ => match rule {
                [b'>', password @ ..] => self.add_password(PasswordHash::of(password)),
                [b'#', hash @ ..] => self.add_password(PasswordHash::parse(hash).ok_or(RuleError::NotAHash)?),
                [b'<', password @ ..] => self.remove_password(PasswordHash::of(password))?,
                [b'!', hash @ ..] => self.remove_password(PasswordHash::parse(hash).ok_or(RuleError::NotAHash)?)?,
                [b'(', rules @ .., b')'] => self.others.push(Selector::of(catalog, channels, rules)?),
                _ => self.root.apply(catalog, rule)?,
            },
        }
        Ok(())
    }

    fn add_password(&mut self, hash: PasswordHash) {
        if !self.passwords.contains(&hash) {
            self.passwords.push(hash);
        }
        self.nopass = false;
    }

    fn remove_password(&mut self, hash: PasswordHash) -> Result<(), RuleError> {
        let at = self.passwords.iter().position(|known| *known == hash).ok_or(RuleError::NoSuchPassword)?;
        self.passwords.remove(at);
        Ok(())
    }

    pub fn flags(&self) -> Vec<&'static str> {
        let mut flags = vec![if self.on { "on" } else { "off" }];
        if self.nopass {
            flags.push("nopass");
        }
        match self.sanitize {
            Sanitize::Skip => flags.push("skip-sanitize-payload"),
            Sanitize::Yes => flags.push("sanitize-payload"),
        }
        flags
    }

    /// SHA-256 of each password, in digits.
    pub fn password_hashes(&self) -> impl ExactSizeIterator<Item = String> {
        self.passwords.iter().map(PasswordHash::to_string)
    }

    /// Its own selector, and then those in parentheses.
    pub fn selectors(&self) -> impl Iterator<Item = &Selector> {
        std::iter::once(&self.root).chain(&self.others)
    }

    /// The line that makes this user again: `user NAME RULE ...`.
    pub fn describe(&self) -> Vec<u8> {
        let mut words = vec![b"user".to_vec(), self.name.clone()];
        words.extend(self.flags().into_iter().map(|flag| flag.as_bytes().to_vec()));
        words.extend(self.password_hashes().map(|hash| format!("#{hash}").into_bytes()));
        words.push(self.root.describe());
        words.extend(self.others.iter().map(|selector| [b"(", selector.describe().as_slice(), b")"].concat()));
        words.join(&b' ')
    }
}
