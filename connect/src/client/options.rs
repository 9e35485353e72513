//! URLs and connection options.

use std::path::PathBuf;
use std::time::Duration;

use crate::engine::Durability;
use crate::engine::replication::ReadLevel;
use crate::{Error, Result};

const DEFAULT_PORT: u16 = 6380;

#[derive(Clone)]
#[non_exhaustive]
pub struct ConnectOptions {
    /// Replaces the URL's. Without either, `CORERING_CLIENT_USER` is used.
    pub user: Option<Vec<u8>>,
    /// Replaces the URL's. Without either, `CORERING_CLIENT_PASSWORD` is used.
    pub password: Option<Vec<u8>>,
    /// How long a call may take, with all its retries, in addition to a wait that it asks for.
    pub timeout: Duration,
    /// The default for writes. `None`: the server's.
    pub durability: Option<Durability>,
    /// For gets outside snapshots and transactions.
    pub read_level: ReadLevel,
    /// The trusted certificates, in PEM. `None`: the system's.
    pub ca_file: Option<PathBuf>,
    /// The files of a client certificate and of its key, in PEM.
    pub identity: Option<(PathBuf, PathBuf)>,
}

impl Default for ConnectOptions {
    fn default() -> ConnectOptions {
        ConnectOptions {
            user: None,
            password: None,
            timeout: Duration::from_secs(30),
            durability: None,
            read_level: ReadLevel::Strong,
            ca_file: None,
            identity: None,
        }
    }
}

#[derive(PartialEq, Eq, Debug)]
pub(super) struct Url {
    /// Each is `host:port`, or an absolute path.
    pub addresses: Vec<String>,
    pub uses_tls: bool,
    pub user: Option<Vec<u8>>,
    pub password: Option<Vec<u8>>,
}

impl Url {
    /// The error does not quote the URL, which may contain a password.
    pub fn parse(url: &str) -> Result<Url> {
        Url::try_parse(url).ok_or_else(|| {
            Error::invalid(
                "the URL must be corering://[user:password@]host[:port][,host...], the same with corerings:// \
                 for TLS, or unix://[user:password@]/path",
            )
        })
    }

    fn try_parse(url: &str) -> Option<Url> {
        let (scheme, rest) = url.split_once("://")?;
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let (login, hosts) = authority.rsplit_once('@').unwrap_or(("", authority));
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let addresses = match (scheme, hosts, path) {
            ("corering" | "corerings", _, "" | "/") => hosts.split(',').map(with_port).collect::<Option<_>>()?,
            ("unix", "", _) if path.len() > 1 && !path.contains('?') => vec![String::from_utf8(unescape(path)?).ok()?],
            _ => return None,
        };
        let [user, password] = [unescape(user)?, unescape(password)?].map(|text| (!text.is_empty()).then_some(text));
        Some(Url { addresses, uses_tls: scheme == "corerings", user, password })
    }
}

pub(super) fn with_port(address: &str) -> Option<String> {
    let (host, port) = match address.rsplit_once(':').filter(|_| !address.ends_with(']')) {
        Some((host, port)) => (host, port.parse().ok()?),
        None => (address, DEFAULT_PORT),
    };
    let is_name = !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
    (is_name || host.starts_with('[') && host.ends_with(']')).then(|| format!("{host}:{port}"))
}

fn unescape(text: &str) -> Option<Vec<u8>> {
    let mut parts = text.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2).filter(|_| !part.starts_with('+'))?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend(rest.bytes());
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_parsed_or_refused_without_being_quoted() {
        let url = Url::parse("corerings://ann:p%40ss:@one,two:7,[::1],[::2]:8/").unwrap();
        assert_eq!(url.addresses, ["one:6380", "two:7", "[::1]:6380", "[::2]:8"]);
        assert_eq!((url.uses_tls, url.user, url.password), (true, Some("ann".into()), Some("p@ss:".into())));
        assert_eq!(Url::parse("unix://:secret@/run/a@b").unwrap().addresses, ["/run/a@b"]);
        for rest in ["", "a,", "a:x", "a:65536", "a/0", "a?x=1", "::1", "%4@a", ":secret/@a"] {
            assert!(!Url::parse(&format!("corering://{rest}")).unwrap_err().message.contains("secret"));
        }
        assert!(
            ["redis://a", "unix://a", "unix:///a?password=secret", "a"].into_iter().all(|url| Url::parse(url).is_err())
        );
    }
}
