//! The ACL file: one `user NAME RULE ...` per line, as `ACL SAVE` writes and `ACL LOAD` reads.
//!
//! Guards: a file with an error changes nothing. All of its errors are reported together, with
//! Redis's messages.

use std::fmt::{self, Write as _};
use std::io::Write as _;
use std::path::Path;

use super::{RuleError, Users, is_valid_user_name};
use crate::redact::redacted_path;

const HIDDEN: &str = "(not shown: it may be a password)";

/// All errors in an ACL file, each with its line number.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LoadError(pub String);

impl fmt::Display for LoadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let summary = "WARNING: ACL errors detected, no change to the previously active ACL rules was performed";
        write!(f, "{}{summary}", self.0)
    }
}

/// The content of an ACL file. The users that it defines also depend on the settings.
#[derive(PartialEq, Eq)]
pub struct AclFile {
    name: String,
    text: Vec<u8>,
}

impl AclFile {
    pub fn new(name: String, text: Vec<u8>) -> AclFile {
        AclFile { name, text }
    }

    pub fn read(path: &Path) -> Result<AclFile, String> {
        let name = redacted_path(path);
        let text =
            std::fs::read(path).map_err(|error| format!("Error loading ACLs, opening file '{name}': {error}"))?;
        Ok(AclFile::new(name, text))
    }
}

impl Users {
    /// Serializes the users in the ACL file format.
    pub fn to_text(&self) -> Vec<u8> {
        let mut text = Vec::new();
        for user in self.iter() {
            text.extend_from_slice(&user.describe());
            text.push(b'\n');
        }
        text
    }

    /// Parses an ACL file. Users that already exist keep their identity and get the new
    /// permissions. `file` is the name for error messages.
    pub fn read(&self, text: &[u8], file: &str) -> Result<Users, LoadError> {
        let (mut users, mut errors) = (self.without_users(), String::new());
        let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text);
        for (number, line) in (1..).zip(text.split(|byte| *byte == b'\n')) {
            if let Err(line_error) = users.read_line(line, file, number) {
                errors.push_str(&line_error);
            }
        }
        if errors.is_empty() { Ok(users.finish_load(self)) } else { Err(LoadError(errors)) }
    }

    /// Parses an ACL file with [`read`](Users::read).
    pub fn read_file(&self, file: &AclFile) -> Result<Users, String> {
        self.read(&file.text, &file.name).map_err(|error| error.to_string())
    }

    /// Writes the users to a file atomically. Only the owner can read the file. A symbolic link is
    /// followed, unless its target is no regular file or cannot be replaced, like a mounted secret.
    pub fn write_file(&self, path: &Path) -> std::io::Result<()> {
        let target = path.read_link().map(|next| path.canonicalize().unwrap_or_else(|_| path.with_file_name(next)));
        if let Ok(target) = target
            && target.symlink_metadata().ok().is_none_or(|metadata| metadata.is_file())
            && self.replace_file(&target).is_ok()
        {
            return Ok(());
        }
        self.replace_file(path)
    }

    fn replace_file(&self, path: &Path) -> std::io::Result<()> {
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let mut file = tempfile::NamedTempFile::new_in(dir)?;
        file.write_all(&self.to_text())?;
        file.as_file().sync_all()?;
        file.persist(path)?;
        std::fs::File::open(dir)?.sync_all()
    }

    pub(super) fn read_line(&mut self, line: &[u8], file: &str, number: usize) -> Result<(), String> {
        let line = line.trim_ascii();
        if line.is_empty() || line.starts_with(b"#") {
            return Ok(());
        }
        // As in Redis, two consecutive spaces enclose an empty word.
        let mut words = line.split(|byte| matches!(byte, b' ' | b'\t'));
        let (Some(b"user"), Some(name)) = (words.next(), words.next()) else {
            return Err(format!("{file}:{number} should start with user keyword followed by the username. "));
        };
        let quoted_name = quoted(name).unwrap_or_else(|| HIDDEN.to_owned());
        if !is_valid_user_name(name) {
            return Err(format!("'{file}:{number}: username {quoted_name} contains invalid characters. "));
        }
        if self.get(name).is_some() {
            return Err(format!("WARNING: Duplicate user {quoted_name} found on line {number}. "));
        }
        let words: Vec<&[u8]> = words.filter(|word| !word.is_empty()).collect();
        let comment = words.iter().position(|word| starts_comment(word));
        let Some(rules) = join_selectors(&words[..comment.unwrap_or(words.len())]) else {
            return Err(format!("{file}:{number}: Unmatched parenthesis in selector definition."));
        };
        // Create the user even if all of its rules are invalid, so that a duplicate line is still
        // reported.
        let _ = self.set::<&[u8]>(name, &[]);
        let mut errors = String::new();
        for (position, rule) in (1..).zip(&rules) {
            if let Err(bad) = self.set(name, &[rule.trim_ascii()]) {
                let _ = write!(
                    errors,
                    "{file}:{number}: Error in applying operation {}: {}. ",
                    describe_rule(rule, position, bad.error),
                    bad.error
                );
            }
        }
        if comment.is_some() {
            let _ = write!(
                errors,
                "{file}:{number}: Error in applying operation number {} {HIDDEN}: A comment must be on a line of its \
                 own; among rules, # starts a password hash of 64 lowercase hexadecimal characters. ",
                rules.len() + 1
            );
        }
        if errors.is_empty() { Ok(()) } else { Err(errors) }
    }
}

/// Whether the word starts with `#` and does not look like a password hash.
fn starts_comment(word: &[u8]) -> bool {
    word.trim_ascii().strip_prefix(b"#").is_some_and(|rest| rest.is_empty() || !rest.iter().all(u8::is_ascii_hexdigit))
}

/// Quotes a name or a rule, with control characters escaped. `None` if a missing space may have
/// joined a password to it.
fn quoted(text: &[u8]) -> Option<String> {
    let escape = |c: char| if c.is_control() { c.escape_default().to_string() } else { c.to_string() };
    let text = String::from_utf8_lossy(text);
    (!text.contains(['>', '<', '#', '!'])).then(|| format!("'{}'", text.chars().map(escape).collect::<String>()))
}

/// Joins the words of each selector into one rule. `None` if a selector is not closed.
///
/// A pattern inside a selector may end with `)`, too. A saved selector ends with a command rule, so
/// the last of these closes it.
fn join_selectors(mut words: &[&[u8]]) -> Option<Vec<Vec<u8>>> {
    let mut rules = Vec::new();
    while let [first, rest @ ..] = words {
        let mut len = 1;
        if first.starts_with(b"(") {
            let before_next = &words[..=rest.iter().take_while(|word| !word.starts_with(b"(")).count()];
            let closes = |word: &&[u8]| word.ends_with(b")");
            let is_closing_command = |word: &&[u8]| matches!(word, [b'+' | b'-', .., b')']);
            len += before_next.iter().rposition(is_closing_command).or_else(|| words.iter().position(closes))?;
        }
        rules.push(words[..len].join(&b' '));
        words = &words[len..];
    }
    Some(rules)
}

/// Quotes an invalid rule. A rule that may be a password, or part of one, is identified by its
/// position instead.
fn describe_rule(rule: &[u8], position: usize, error: RuleError) -> String {
    let words = rule.strip_prefix(b"(").unwrap_or(rule).split(|byte| *byte == b' ');
    let has_sign = |word: &[u8]| matches!(word, [] | [b'+' | b'-' | b'~' | b'%' | b'&' | b')', ..]);
    let is_rule = words.clone().all(has_sign) || error == RuleError::Databases && words.count() == 1;
    quoted(rule).filter(|_| is_rule).unwrap_or_else(|| format!("number {position} {HIDDEN}"))
}
