//! Finds the passwords and lock session secrets in a request, so that MONITOR and SLOWLOG can
//! redact them.

use corering_resp::Request;

use super::table::Entry;
use crate::command::spec::Group;

/// The text shown in place of a secret.
pub const REDACTED: &[u8] = b"(redacted)";

/// Settings whose values are secret.
const SETTINGS: [&str; 6] =
    ["requirepass", "user", "masterauth", "masteruser", "tls-key-file-pass", "tls-client-key-file-pass"];

/// Returns the positions of the secret arguments, in ascending order.
pub fn secrets(entry: &Entry, request: Request<'_>) -> Vec<usize> {
    // Each mark is a keyword and the offset of a secret after it.
    let behind = |marks: &[(&str, usize)]| {
        let is_at = |at: usize, word: &str| at > 0 && request.arg(at).eq_ignore_ascii_case(word.as_bytes());
        let is_secret = |at: &usize| marks.iter().any(|(word, distance)| is_at(at.saturating_sub(*distance), word));
        (1..request.len()).filter(is_secret).collect()
    };
    match entry.full_name.as_str() {
        "auth" => (1..request.len()).collect(),
        "acl|setuser" => (2..request.len()).collect(),
        "hello" => behind(&[("auth", 1), ("auth", 2)]),
        "migrate" => behind(&[("auth", 1), ("auth2", 1), ("auth2", 2)]),
        "config|set" => behind(&SETTINGS.map(|name| (name, 1))),
        name if name.starts_with("session.") => vec![2],
        // A GUARD can wrap any of these commands.
        name if entry.command.group == Group::Lock || name.starts_with("key.") => behind(&[("session", 2)]),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use corering_resp::KeptRequest;

    use super::*;
    use crate::command::table;

    fn hidden(line: &str) -> Vec<usize> {
        let kept = KeptRequest::of(&line.split(' ').map(|word| word.as_bytes().to_vec()).collect::<Vec<_>>());
        secrets(table::find_whole(kept.request()).unwrap(), kept.request())
    }

    #[test]
    fn passwords_and_secrets_are_not_shown() {
        assert_eq!(hidden("AUTH user pw"), [1, 2]);
        assert_eq!(hidden("HELLO 3 auth user pw SETNAME x"), [3, 4]);
        assert_eq!(hidden("ACL SETUSER ada >pw on"), [2, 3, 4]);
        assert_eq!(hidden("CONFIG SET timeout 1 MASTERAUTH pw requirepass pw"), [5, 7]);
        assert_eq!(hidden("MIGRATE host 1 key 0 10 AUTH2 user pw"), [7, 8]);
        assert_eq!(hidden("SESSION.USE 00ff secret"), [2]);
        assert_eq!(hidden("LOCK.ACQUIRE name SESSION 00ff secret"), [4]);
        assert_eq!(hidden("LOCK.ACQUIRE session SESSION 00ff secret"), [3, 4], "a name that looks like the option");
        assert!(hidden("GET auth").is_empty());
    }
}
