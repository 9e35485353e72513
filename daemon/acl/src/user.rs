//! An ACL user: its passwords and selectors.

use std::sync::Arc;

use super::selector::Selector;
use super::{AclRequest, Catalog, DefaultChannels, PasswordHash, PermissionError, RuleError};

/// Redis's flag for deep validation of RESTORE payloads. It is stored and reported, as in Redis.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Sanitize {
    Skip,
    Yes,
}

#[derive(Clone, Debug)]
pub struct User {
    name: Vec<u8>,
    /// Distinguishes this user from a deleted one of the same name.
    pub(super) serial: u64,
    enabled: bool,
    /// Any password is accepted.
    nopass: bool,
    sanitize: Sanitize,
    passwords: Vec<PasswordHash>,
    root: Selector,
    extra_selectors: Vec<Selector>,
    /// Rules that transactions are about to give it. They must allow a login or a request too.
    pending: Vec<Arc<User>>,
    /// The user has all permissions, so no lookup is needed.
    unrestricted: bool,
}

impl User {
    /// Creates a disabled user that may run no commands.
    pub(super) fn new(name: &[u8], serial: u64, channels: DefaultChannels) -> User {
        User {
            name: name.to_vec(),
            serial,
            enabled: false,
            nopass: false,
            sanitize: Sanitize::Yes,
            passwords: Vec::new(),
            root: Selector::new(channels),
            extra_selectors: Vec::new(),
            pending: Vec::new(),
            unrestricted: false,
        }
    }

    pub fn name(&self) -> &[u8] {
        &self.name
    }

    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// Its own rules, and the pending ones.
    fn all_rules(&self) -> impl Iterator<Item = &User> {
        std::iter::once(self).chain(self.pending.iter().map(Arc::as_ref))
    }

    pub fn has_pending_rules(&self) -> bool {
        !self.pending.is_empty()
    }

    pub(super) fn set_pending_rules(&mut self, pending: Vec<Arc<User>>) {
        self.pending = pending;
        self.update_unrestricted();
    }

    /// The user as its description defines it.
    pub fn without_pending_rules(&self) -> User {
        let mut own = self.clone();
        own.set_pending_rules(Vec::new());
        own
    }

    fn update_unrestricted(&mut self) {
        let unrestricted = self.all_rules().all(|rules| rules.selectors().any(Selector::allows_all));
        self.unrestricted = unrestricted;
    }

    /// Whether a client whose certificate names this user may log in.
    pub fn accepts_certificate(&self) -> bool {
        self.all_rules().all(User::is_enabled)
    }

    /// Whether any client may authenticate as this user.
    pub fn allows_anonymous(&self) -> bool {
        self.all_rules().all(|rules| rules.enabled && rules.nopass)
    }

    /// Whether its own rules accept every login that those of `old` did.
    pub(super) fn accepts_logins_of(&self, old: &User) -> bool {
        let has_all_passwords = !old.nopass && old.passwords.iter().all(|hash| self.has_password(hash));
        !old.enabled || self.enabled && (self.nopass || has_all_passwords)
    }

    pub fn needs_no_password(&self) -> bool {
        self.nopass
    }

    /// Whether this is the same user as `other`, even if its rules have changed.
    pub fn is_same(&self, other: &User) -> bool {
        self.serial == other.serial
    }

    /// Whether both users have the same permissions.
    pub fn has_same_permissions(&self, other: &User) -> bool {
        let are_equal = |(one, other): (&User, &User)| one.selectors().eq(other.selectors());
        // Pending rules that allow everything make no difference.
        let limits = |rules: &&Arc<User>| !rules.unrestricted;
        let [ours, theirs] = [self, other].map(|user| user.pending.iter().filter(limits).map(Arc::as_ref));
        are_equal((self, other)) && ours.clone().count() == theirs.clone().count() && ours.zip(theirs).all(are_equal)
    }

    pub fn is_unrestricted(&self) -> bool {
        self.unrestricted
    }

    /// Whether this password authenticates the user.
    pub fn accepts_password(&self, password: &[u8]) -> bool {
        let given = PasswordHash::of(password);
        // Compare all hashes, so that timing does not reveal which one matched.
        let has = |rules: &User| rules.passwords.iter().fold(false, |found, it| found | it.constant_time_eq(&given));
        self.all_rules().all(|rules| (has(rules) | rules.nopass) && rules.enabled)
    }

    /// Checks a request against the user's permissions. If all selectors deny it, returns the error
    /// of the one that came closest to allowing it.
    pub fn check_permission(&self, catalog: &Catalog, request: &impl AclRequest) -> Result<(), PermissionError> {
        if self.unrestricted {
            return Ok(());
        }
        self.all_rules().try_for_each(|rules| rules.check_selectors(catalog, request))
    }

    fn check_selectors(&self, catalog: &Catalog, request: &impl AclRequest) -> Result<(), PermissionError> {
        let mut denied = match self.root.check_permission(catalog, request) {
            Ok(()) => return Ok(()),
            Err(denied) => denied,
        };
        for selector in &self.extra_selectors {
            match selector.check_permission(catalog, request) {
                Ok(()) => return Ok(()),
                Err(other) => denied = denied.max(other),
            }
        }
        Err(denied)
    }

    /// Whether the user is certain to keep access, with these commands, to all keys that `before`
    /// could use.
    pub fn retains(&self, before: &User, commands: &[u32]) -> bool {
        let covers = |new: &User, old: &User| {
            old.selectors().all(|old| new.selectors().any(|new| new.allows_all() || new.retains(old, commands)))
        };
        self.all_rules().all(|new| before.all_rules().any(|old| covers(new, old)))
    }

    pub fn has_password(&self, hash: &PasswordHash) -> bool {
        self.passwords.contains(hash)
    }

    /// Whether the user has this key access, regardless of the command.
    pub fn may_access_keys(&self, required: &super::KeyRequirement<'_>) -> bool {
        self.all_rules().all(|rules| rules.selectors().any(|selector| selector.keys().allows(required)))
    }

    pub fn may_write_some_key(&self) -> bool {
        self.all_rules().all(|rules| rules.selectors().any(|selector| selector.keys().allows_some_write()))
    }

    pub(super) fn apply(&mut self, catalog: &Catalog, channels: DefaultChannels, rule: &[u8]) -> Result<(), RuleError> {
        let applied = self.apply_one(catalog, channels, rule);
        self.update_unrestricted();
        applied
    }

    fn apply_one(&mut self, catalog: &Catalog, channels: DefaultChannels, rule: &[u8]) -> Result<(), RuleError> {
        match rule.to_ascii_lowercase().as_slice() {
            b"" => {}
            b"on" => self.enabled = true,
            b"off" => self.enabled = false,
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
            b"clearselectors" => self.extra_selectors.clear(),
            b"reset" => *self = User::new(&self.name, self.serial, channels),
            _ => match rule {
                [b'>', password @ ..] => self.add_password(PasswordHash::of(password)),
                [b'#', hash @ ..] => self.add_password(PasswordHash::parse(hash).ok_or(RuleError::NotAHash)?),
                [b'<', password @ ..] => self.remove_password(PasswordHash::of(password))?,
                [b'!', hash @ ..] => self.remove_password(PasswordHash::parse(hash).ok_or(RuleError::NotAHash)?)?,
                [b'(', rules @ .., b')'] => self.extra_selectors.push(Selector::parse(catalog, channels, rules)?),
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
        let index = self.passwords.iter().position(|known| *known == hash).ok_or(RuleError::NoSuchPassword)?;
        self.passwords.remove(index);
        Ok(())
    }

    pub fn flags(&self) -> Vec<&'static str> {
        let mut flags = vec![if self.enabled { "on" } else { "off" }];
        if self.nopass {
            flags.push("nopass");
        }
        match self.sanitize {
            Sanitize::Skip => flags.push("skip-sanitize-payload"),
            Sanitize::Yes => flags.push("sanitize-payload"),
        }
        flags
    }

    /// The SHA-256 of each password, in hexadecimal.
    pub fn password_hashes(&self) -> impl ExactSizeIterator<Item = String> {
        self.passwords.iter().map(PasswordHash::to_string)
    }

    /// The root selector, followed by the parenthesized ones.
    pub fn selectors(&self) -> impl Iterator<Item = &Selector> {
        std::iter::once(&self.root).chain(&self.extra_selectors)
    }

    /// The line that recreates this user: `user NAME RULE ...`.
    pub fn describe(&self) -> Vec<u8> {
        let mut words = vec![b"user".to_vec(), self.name.clone()];
        words.extend(self.flags().into_iter().map(|flag| flag.as_bytes().to_vec()));
        words.extend(self.password_hashes().map(|hash| format!("#{hash}").into_bytes()));
        words.push(self.root.describe());
        words.extend(self.extra_selectors.iter().map(|selector| [b"(", selector.describe().as_slice(), b")"].concat()));
        words.join(&b' ')
    }
}
