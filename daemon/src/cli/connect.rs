//! The connection flags of the subcommands, and their connection to a running server.

use std::path::Path;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use corering_exec::exit::{self, Failure};
use corering_remote::{Socket, TlsOptions};
use corering_resp::Value;

const READ_TIMEOUT: Duration = Duration::from_secs(30);
const PASSWORD_VARIABLE: &str = "CORERING_REQUIREPASS";

pub fn flag(name: &'static str, value: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).value_name(value).help(help)
}

/// Adds the flags for the server's address, user and TLS.
pub fn with_connection_flags(command: Command) -> Command {
    command
        .after_help(format!(
            "The password is read from the URL, or else from the environment variable {PASSWORD_VARIABLE}."
        ))
        .arg(
            flag("url", "URL", "redis://[:PASSWORD@]HOST[:PORT], or rediss:// for TLS")
                .conflicts_with_all(["port", "socket", "host"]),
        )
        .arg(flag("host", "HOST", "Server host").default_value("127.0.0.1"))
        .arg(flag("port", "N", "Server port").value_parser(value_parser!(u16)).default_value("6380"))
        .arg(flag("socket", "PATH", "Path of the server's Unix socket").conflicts_with("port"))
        .arg(flag("user", "NAME", "ACL user to authenticate as [default: default]"))
        .arg(Arg::new("tls").long("tls").action(ArgAction::SetTrue).help("Connect with TLS").conflicts_with("socket"))
        .arg(flag(
            "cacert",
            "FILE",
            "CA certificate, or the server's own certificate; implies --tls [default: the system's CAs]",
        ))
        .arg(flag("cert", "FILE", "Client certificate; implies --tls").requires("key"))
        .arg(flag("key", "FILE", "Private key of the client certificate").requires("cert"))
}

/// Connects to the server that the flags specify and sends HELLO.
pub fn connect(matches: &ArgMatches) -> Result<Connection, Failure> {
    connect_as(matches, None)
}

/// Like [`connect`]. Sends the client name in the first bytes, so that a follower can recognise it.
pub fn connect_as(matches: &ArgMatches, name: Option<&str>) -> Result<Connection, Failure> {
    let text = |name: &str| matches.get_one::<String>(name).cloned();
    let (address, password) = match (text("url"), text("socket")) {
        (Some(url), _) => parse_url(&url)?,
        (None, Some(path)) => (if path.contains('/') { path } else { format!("./{path}") }, None),
        (None, None) => {
            let port = matches.get_one::<u16>("port").copied().unwrap_or_default();
            (corering_cluster::node_info::format_address(&text("host").unwrap_or_default(), port), None)
        }
    };
    let password = password.or_else(|| std::env::var(PASSWORD_VARIABLE).ok());
    let mut connection = Connection::open(matches, &address, name)?;
    let user = text("user").unwrap_or_else(|| "default".to_owned());
    let mut hello = vec!["HELLO", "3"];
    if password.is_some() || matches.contains_id("user") {
        hello.extend(["AUTH", &user, password.as_deref().unwrap_or_default()]);
    }
    hello.extend(name.into_iter().flat_map(|name| ["SETNAME", name]));
    connection.call(&hello)?;
    Ok(connection)
}

/// Returns `HOST:PORT` and the password.
fn parse_url(url: &str) -> Result<(String, Option<String>), Failure> {
    let invalid_url =
        || Failure::usage("--url must look like redis://[:PASSWORD@]HOST[:PORT], or begin with rediss://");
    let rest = url.strip_prefix("redis://").or_else(|| url.strip_prefix("rediss://")).ok_or_else(invalid_url)?;
    // The address appears in errors, so it must not be a part of a query's password.
    let has_query_password = rest.split('/').next().is_some_and(|authority| authority.contains("?password="));
    let (password, rest) = match rest.rsplit_once('@') {
        Some((user, rest)) => (user.split_once(':').map(|(_, password)| password.to_owned()), rest),
        None => (None, rest),
    };
    let address = rest.split('/').next().unwrap_or_default();
    if address.is_empty() || address.contains('?') || has_query_password {
        return Err(invalid_url());
    }
    let has_port = address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    Ok((if has_port { address.to_owned() } else { format!("{address}:6380") }, password))
}

/// A connection whose errors, including error replies, are failures of the subcommand.
pub struct Connection(corering_remote::Connection);

impl Connection {
    fn open(matches: &ArgMatches, address: &str, name: Option<&str>) -> Result<Connection, Failure> {
        let path = |flag: &str| matches.get_one::<String>(flag).map(Path::new);
        let tls = TlsOptions { cacert: path("cacert"), identity: path("cert").zip(path("key")), alpn: name };
        let is_rediss = matches.get_one::<String>("url").is_some_and(|url| url.starts_with("rediss:"));
        let uses_tls = is_rediss || matches.get_flag("tls") || tls.cacert.is_some() || tls.identity.is_some();
        let socket = Socket::connect(address, uses_tls.then_some(&tls), READ_TIMEOUT)
            .map_err(|error| Failure::usage(format!("cannot connect to {address}: {error}")))?;
        Ok(Connection(corering_remote::Connection::new(socket)))
    }

    pub fn call(&mut self, arguments: &[&str]) -> Result<Value, Failure> {
        Connection::check(self.request(arguments)?)
    }

    /// Like [`Connection::call`], but returns an error reply as a value.
    pub fn request(&mut self, arguments: &[impl AsRef<[u8]>]) -> Result<Value, Failure> {
        self.0.send(arguments).map_err(connection_failed)?;
        self.0.read_reply().map_err(connection_failed)
    }

    pub fn check(reply: Value) -> Result<Value, Failure> {
        match reply {
            Value::Error(text) => {
                let advice =
                    if text.starts_with(b"MOVED ") { "; this is a `slot-port`: give the node's `port`" } else { "" };
                Err(Failure::usage(format!("the server replied: {}{advice}", String::from_utf8_lossy(&text))))
            }
            value => Ok(value),
        }
    }
}

pub fn connection_failed(error: impl Into<corering_remote::Error>) -> Failure {
    Failure::new(exit::DISK, error.into().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_redirection_by_slot_blames_the_slot_port() {
        for (reply, is_blamed) in [("MOVED 1 h:2", true), ("ERR MOVED", false)] {
            let failure = Connection::check(Value::Error(reply.into())).unwrap_err();
            assert_eq!(failure.message.contains("`slot-port`"), is_blamed, "{failure}");
        }
    }

    #[test]
    fn a_url_is_split_into_address_and_password() {
        let parsed = |url: &str| parse_url(url).ok();
        let expected = |address: &str, password: Option<&str>| Some((address.to_owned(), password.map(str::to_owned)));
        assert_eq!(parsed("redis://h"), expected("h:6380", None));
        assert_eq!(parsed("redis://h:1/0"), expected("h:1", None));
        assert_eq!(parsed("redis://:p@ss@h:1"), expected("h:1", Some("p@ss")));
        assert_eq!(parsed("redis://me:secret@[::1]:5"), expected("[::1]:5", Some("secret")));
        for bad in ["h:1", "redis://", "http://h", "redis://h?db=0&password=p", "redis://h:1?password=p@ss"] {
            assert_eq!(parsed(bad), None, "{bad}");
        }
    }
}
