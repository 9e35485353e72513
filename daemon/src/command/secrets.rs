//! Finds the passwords and lock session secrets in a request, so that MONITOR and SLOWLOG can
//! redact them.

use corering_exec::config;
use corering_resp::Request;

use super::table::{self, CommandEntry};
use crate::command::spec::CommandGroup;

pub const REDACTED: &[u8] = config::REDACTED.as_bytes();
const SESSION_ID_LEN: usize = 16;
const SESSION_SECRET_LEN: usize = 32;

/// Returns the positions of the secret arguments, in ascending order.
pub fn secret_positions(entry: &CommandEntry, request: Request<'_>) -> Vec<usize> {
    // Each mark is a keyword and the offset of a secret after it.
    let after = |marks: &[(&str, usize)]| {
        let is_at =
            |position: usize, word: &str| position > 0 && request.arg(position).eq_ignore_ascii_case(word.as_bytes());
        let is_secret =
            |position: &usize| marks.iter().any(|(word, distance)| is_at(position.saturating_sub(*distance), word));
        (1..request.len()).filter(is_secret).collect()
    };
    // A slip, such as a missing ID, puts a session's secret into another place.
    let is_misplaced = |position: usize| request.arg(position).len() == SESSION_SECRET_LEN;
    let of_session_option = || {
        let is_after = |position: usize, distance| {
            position > distance && request.arg(position - distance).eq_ignore_ascii_case(b"session")
        };
        // An ID and a secret, after an option that may be misspelt.
        let follows_id = |position: usize| {
            let is_hex = |word: &[u8], len| word.len() == len && word.iter().all(u8::is_ascii_hexdigit);
            position > 2
                && is_hex(request.arg(position - 1), SESSION_ID_LEN)
                && is_hex(request.arg(position), SESSION_SECRET_LEN)
        };
        (1..request.len())
            .filter(|at| is_after(*at, 2) || is_after(*at, 1) && is_misplaced(*at) || follows_id(*at))
            .collect()
    };
    match entry.full_name.as_str() {
        "auth" => (1..request.len()).collect(),
        "acl|setuser" => (2..request.len()).collect(),
        "hello" => {
            // The word `AUTH` may be missing or misspelt, so only the version, keywords and a name are shown.
            let (credentials, names): (Vec<_>, _) = (after(&[("auth", 1), ("auth", 2)]), after(&[("setname", 1)]));
            let is_plain = |at: usize| match &*request.arg(at).to_ascii_lowercase() {
                b"auth" | b"setname" => true,
                word => names.binary_search(&at).is_ok() || at == 1 && word.len() == 1,
            };
            (1..request.len()).filter(|at| credentials.binary_search(at).is_ok() || !is_plain(*at)).collect()
        }
        "migrate" => after(&[("auth", 1), ("auth2", 1), ("auth2", 2)]),
        "config|set" => {
            // An unknown name may be a misspelt secret one.
            let secrets: Vec<_> = after(&config::SECRET_SETTINGS.map(|name| (name, 1)));
            let is_unknown = |at: usize| config::find_parameter(&String::from_utf8_lossy(request.arg(at))).is_none();
            (2..request.len())
                .filter(|at| secrets.binary_search(at).is_ok() || at % 2 == 1 && is_unknown(at - 1))
                .collect()
        }
        // Redis's tools send these in subcommands that are refused here.
        "sentinel" => after(&[("auth-pass", 1), ("sentinel-pass", 1)]),
        name if name.starts_with("session.") => (1..request.len()).filter(|at| *at == 2 || is_misplaced(*at)).collect(),
        // The wrapped command may be one that they refuse.
        name if wrapper_len(name).is_some() => {
            let Some(start) = innermost_command(request) else { return Vec::new() };
            let wrapped = request.skip(start);
            match table::find_for_request(wrapped) {
                Some(inner) => secret_positions(inner, wrapped).into_iter().map(|position| start + position).collect(),
                None => of_session_option(),
            }
        }
        name if entry.command.group == CommandGroup::Lock || name.starts_with("key.") => of_session_option(),
        _ => Vec::new(),
    }
}

/// For a command whose last arguments are another command: the number of words before that.
fn wrapper_len(full_name: &str) -> Option<usize> {
    match full_name {
        "guard" | "acl|dryrun" => Some(3),
        "tx.call" | "command|getkeys" | "command|getkeysandflags" => Some(2),
        _ => None,
    }
}

/// Returns the position after all wrappers. It uses a loop, because the client chooses their number.
fn innermost_command(request: Request<'_>) -> Option<usize> {
    let mut start = 0;
    while start < request.len() {
        match table::find_for_request(request.skip(start)).and_then(|entry| wrapper_len(&entry.full_name)) {
            Some(len) => start += len,
            None => return Some(start),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use corering_resp::OwnedRequest;

    use super::*;

    fn hidden(line: &str) -> Vec<usize> {
        let owned = OwnedRequest::from_args(&line.split(' ').map(|word| word.as_bytes().to_vec()).collect::<Vec<_>>());
        let entry = table::find_for_request(owned.request()).or(table::find(owned.request().arg(0)));
        secret_positions(entry.unwrap(), owned.request())
    }

    #[test]
    fn passwords_and_secrets_are_not_shown() {
        assert_eq!(hidden("AUTH user pw"), [1, 2]);
        assert_eq!(hidden("HELLO 3 auth user pw SETNAME x"), [3, 4]);
        assert_eq!(hidden("HELLO 3 user pw"), [2, 3]);
        assert_eq!(hidden("HELLO user pw"), [1, 2]);
        assert_eq!(hidden("HELLO 3 SETNAME x AUHT user pw"), [4, 5, 6]);
        assert_eq!(hidden("ACL SETUSER ada >pw on"), [2, 3, 4]);
        assert_eq!(hidden("CONFIG SET timeout 1 MASTERAUTH pw requirepass pw"), [5, 7]);
        assert_eq!(hidden("CONFIG SET primaryauth pw"), [3]);
        assert_eq!(hidden("CONFIG SET requirepas pw TIMEOUT 1"), [3]);
        assert_eq!(hidden("CONFIG SET join host:1/secret"), [3]);
        assert_eq!(hidden("MIGRATE host 1 key 0 10 AUTH2 user pw"), [7, 8]);
        assert_eq!(hidden("SESSION.USE 00ff secret"), [2]);
        assert_eq!(hidden("LOCK.ACQUIRE name SESSION 00ff secret"), [4]);
        assert_eq!(hidden("LOCK.ACQUIRE session SESSION 00ff secret"), [3, 4], "a name that looks like the option");
        assert_eq!(hidden("GUARD a 1 GUARD b 2 AUTH user pw"), [7, 8]);
        assert_eq!(hidden("GUARD a 1 MIGRATE host 1 key 0 10 AUTH pw"), [10]);
        assert_eq!(hidden("GUARD a 1 KEY.SEQ prefix value SESSION 00ff secret"), [8]);
        assert!(hidden("GUARD a 1 GUARD").is_empty());
        assert_eq!(hidden("TX.CALL 1 KEY.PUT key value SESSION 00ff secret"), [7]);
        assert_eq!(hidden("TX.CALL 1 GUARD a 1 AUTH pw"), [6]);
        assert_eq!(hidden(&format!("{}AUTH pw", "TX.CALL 1 GUARD a 1 ".repeat(50_000))), [250_001]);
        assert_eq!(hidden("ACL DRYRUN ada AUTH pw"), [4]);
        assert_eq!(hidden("COMMAND GETKEYS MIGRATE host 1 key 0 10 AUTH pw"), [9]);
        assert_eq!(hidden("COMMAND GETKEYSANDFLAGS ACL DRYRUN ada GUARD a 1 AUTH pw"), [9]);
        assert_eq!(hidden("SENTINEL SET mymaster auth-pass pw"), [4]);
        let secret = "ab".repeat(16);
        assert_eq!(hidden(&format!("LOCK.ACQUIRE name SESSION {secret}")), [3]);
        assert_eq!(hidden(&format!("KEY.PUT key value SESSION {secret} 00ff")), [4, 5]);
        assert_eq!(hidden(&format!("SESSION.USE {secret} 00ff")), [1, 2]);
        assert_eq!(hidden(&format!("LOCK.ACQUIRE name SESION 00000000000000ff {secret}")), [4]);
        assert!(hidden("TX.CALL 1").is_empty());
        assert!(hidden("GET auth").is_empty());
    }
}
