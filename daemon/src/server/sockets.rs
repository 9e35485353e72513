//! Listening sockets: the configured addresses, bound once for each shard.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::{Duration, Instant};

use corering_acl::Accounts;
use corering_cluster::access::Protection;
use corering_engine::runtime::net::{Address, BoundSocket, TcpOptions, listener};
use corering_exec::config::Settings;
use corering_exec::exit;
use corering_exec::exit::Failure;

/// The reply to a client that protected mode denies. Client libraries recognise the first sentence.
pub const PROTECTED: &str = "-DENIED Redis is running in protected mode because protected mode is enabled and no password is set for the \
    default user. Only clients on this host are served. To serve others, set a password (recommended: requirepass in the configuration \
    file, CORERING_REQUIREPASS, or CONFIG SET requirepass from this host). Or, if only trusted clients can reach the \
    server, start it with --protected-mode no.\r\n";

/// The kernel releases a killed server's sockets shortly after the process is gone, because its
/// io_uring instances hold them.
const ADDR_IN_USE_TIMEOUT: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

pub struct Sockets {
    /// The sockets on which each shard accepts.
    pub shards: Vec<Vec<BoundSocket>>,
    /// The TCP port. The kernel chooses it if the setting is 0.
    pub port: u16,
    /// All addresses, for display.
    pub addresses: Vec<String>,
}

impl Sockets {
    pub fn bind(settings: &Settings, shards: u16) -> Result<Sockets, Failure> {
        let mut sockets =
            Sockets { shards: (0..shards).map(|_| Vec::new()).collect(), port: settings.port, addresses: Vec::new() };
        let options = TcpOptions {
            nodelay: true,
            keepalive: (settings.tcp_keepalive > 0).then(|| Duration::from_secs(u64::from(settings.tcp_keepalive))),
            backlog: settings.tcp_backlog,
        };
        for BindAddress { ip, is_optional } in bind_addresses(settings)? {
            sockets.bind_tcp(SocketAddr::new(ip, sockets.port), options, is_optional)?;
        }
        if let Some(path) = &settings.unixsocket {
            let shown = path.display();
            let failed = |error| socket_failure(path, &error);
            let bind = || BoundSocket::unix(path, settings.unixsocketperm, settings.tcp_backlog);
            let bound = retry_while_in_use(bind).map_err(failed)?;
            for shard in &mut sockets.shards {
                shard.push(bound.try_clone().map_err(failed)?);
            }
            sockets.addresses.push(format!("unix:{shown}"));
        }
        if sockets.addresses.is_empty() {
            let configured = settings.bind.join(", ");
            return Err(match configured.as_str() {
                "" => Failure::usage("no address to listen on: set bind or unixsocket"),
                _ => {
                    Failure::new(exit::IN_USE, format!("this machine has none of the addresses in bind: {configured}"))
                }
            });
        }
        Ok(sockets)
    }

    /// Like [`Sockets::bind`], with the slot port.
    pub fn bind_for_node(settings: &Settings, shards: u16) -> Result<Sockets, Failure> {
        let mut sockets = Sockets::bind(settings, shards)?;
        if let Some(port) = settings.slot_port {
            if port == sockets.port {
                return Err(Failure::usage("slot-port must differ from port"));
            }
            let more = Sockets::bind(&Settings { port, unixsocket: None, ..settings.clone() }, shards)?;
            sockets.shards.iter_mut().zip(more.shards).for_each(|(shard, more)| shard.extend(more));
            sockets.addresses.extend(more.addresses);
        }
        Ok(sockets)
    }

    fn bind_tcp(&mut self, address: SocketAddr, options: TcpOptions, is_optional: bool) -> Result<(), Failure> {
        let Some(bound) =
            bind_with_retry(address, is_optional, || BoundSocket::tcp(address, self.shards.len(), options))?
        else {
            return Ok(());
        };
        if let Some(Address::Tcp(chosen)) = bound.first().map(BoundSocket::local_address) {
            self.port = chosen.port();
            self.addresses.push(chosen.to_string());
        }
        for (shard, bound) in self.shards.iter_mut().zip(bound) {
            shard.push(bound);
        }
        Ok(())
    }
}

/// The default cluster port is this much above the client port.
pub const CLUSTER_PORT_OFFSET: u16 = 10_000;

/// The client port. If the kernel has chosen it, sockets that do not listen keep the kernel from
/// giving it to another process while the server becomes a node or joins a cluster.
pub struct ReservedPort {
    pub port: u16,
    sockets: Vec<OwnedFd>,
}

impl ReservedPort {
    pub fn new(settings: &Settings) -> Result<ReservedPort, Failure> {
        match settings.port {
            0 => ReservedPort::choose(settings),
            port => Ok(ReservedPort { port, sockets: Vec::new() }),
        }
    }

    /// Prefers a port that leaves room for the default cluster port.
    fn choose(settings: &Settings) -> Result<ReservedPort, Failure> {
        const ATTEMPTS: usize = 32;
        let is_too_high =
            |port: u16| settings.cluster_port.is_none() && port.checked_add(CLUSTER_PORT_OFFSET).is_none();
        let mut rejected = Vec::new();
        loop {
            let reserved = ReservedPort::bind(settings)?;
            if !is_too_high(reserved.port) || rejected.len() == ATTEMPTS {
                return Ok(reserved);
            }
            rejected.push(reserved);
        }
    }

    fn bind(settings: &Settings) -> Result<ReservedPort, Failure> {
        let mut reserved = ReservedPort { port: settings.port, sockets: Vec::new() };
        for BindAddress { ip, is_optional } in bind_addresses(settings)? {
            let address = SocketAddr::new(ip, reserved.port);
            if let Some((bound, socket)) = bind_with_retry(address, is_optional, || BoundSocket::reserve_tcp(address))?
            {
                reserved.port = bound.port();
                reserved.sockets.push(socket);
            }
        }
        Ok(reserved)
    }
}

/// Fails if another process uses a configured address. Does not listen. Returns the TCP port.
pub fn check_free(settings: &Settings) -> Result<u16, Failure> {
    let port = ReservedPort::bind(settings)?.port;
    if let Some(path) = &settings.unixsocket {
        retry_while_in_use(|| BoundSocket::check_unix(path)).map_err(|error| socket_failure(path, &error))?;
    }
    Ok(port)
}

fn socket_failure(path: &Path, error: &io::Error) -> Failure {
    Failure::new(exit::IN_USE, format!("cannot listen on the socket {}: {error}", path.display()))
}

fn retry_while_in_use<T>(bind: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let started_at = Instant::now();
    loop {
        match bind() {
            Err(error) if error.kind() == ErrorKind::AddrInUse && started_at.elapsed() < ADDR_IN_USE_TIMEOUT => {
                std::thread::sleep(RETRY_INTERVAL)
            }
            bound => return bound,
        }
    }
}

/// Binds an address, and retries briefly if it is in use. Returns `None` if the machine lacks an
/// optional address.
fn bind_with_retry<T>(
    address: SocketAddr,
    is_optional: bool,
    bind: impl Fn() -> io::Result<T>,
) -> Result<Option<T>, Failure> {
    match retry_while_in_use(bind) {
        Ok(bound) => Ok(Some(bound)),
        Err(error) if is_optional && is_missing(&error) => {
            tracing::debug!(error.message = %error, "skipping the optional address {}: this machine does not have it", address.ip());
            Ok(None)
        }
        Err(error) => Err(Failure::new(exit::IN_USE, format!("cannot listen on {address}: {error}"))),
    }
}

/// `bind` with its host names resolved, so that binding again needs no DNS.
pub fn resolved_bind(settings: &Settings) -> Result<Vec<String>, Failure> {
    let literal = |wanted: BindAddress| format!("{}{}", if wanted.is_optional { "-" } else { "" }, wanted.ip);
    Ok(bind_addresses(settings)?.into_iter().map(literal).collect())
}

/// Binds the cluster port on the addresses in `bind`.
pub fn bind_cluster_port(settings: &Settings, port: u16) -> Result<Vec<TcpListener>, Failure> {
    let mut found = Vec::new();
    for BindAddress { ip, is_optional } in bind_addresses(settings)? {
        let address = SocketAddr::new(ip, port);
        match listener(address) {
            Ok(listener) => found.push(listener),
            Err(error) if is_optional && is_missing(&error) => {}
            Err(error) => {
                let what = format!("cannot listen on {address} for other nodes (cluster-port): {error}");
                return Err(Failure::new(exit::IN_USE, what));
            }
        }
    }
    Ok(found)
}

/// Whether the machine lacks the address or its address family.
fn is_missing(error: &io::Error) -> bool {
    // EPROTONOSUPPORT, ESOCKTNOSUPPORT, EPFNOSUPPORT, EAFNOSUPPORT
    error.kind() == ErrorKind::AddrNotAvailable || matches!(error.raw_os_error(), Some(93 | 94 | 96 | 97))
}

/// An address to listen on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct BindAddress {
    ip: IpAddr,
    is_optional: bool,
}

/// The addresses in `bind`, without duplicates.
fn bind_addresses(settings: &Settings) -> Result<Vec<BindAddress>, Failure> {
    let mut all: Vec<BindAddress> = Vec::new();
    for name in &settings.bind {
        for wanted in resolve(name)? {
            if all.iter().all(|other| other.ip != wanted.ip) {
                all.push(wanted);
            }
        }
    }
    Ok(all)
}

/// Resolves a name in `bind`. As in Redis, a leading dash makes it optional.
fn resolve(name: &str) -> Result<Vec<BindAddress>, Failure> {
    let (name, is_optional) = name.strip_prefix('-').map_or((name, false), |name| (name, true));
    let wanted = |ip| BindAddress { ip, is_optional };
    if name == "*" {
        // If IPv6 is disabled, `*` means IPv4 only.
        let v6 = BindAddress { ip: IpAddr::V6(Ipv6Addr::UNSPECIFIED), is_optional: true };
        return Ok(vec![wanted(IpAddr::V4(Ipv4Addr::UNSPECIFIED)), v6]);
    }
    if name == "::*" {
        return Ok(vec![wanted(IpAddr::V6(Ipv6Addr::UNSPECIFIED))]);
    }
    if let Ok(ip) = name.trim_start_matches('[').trim_end_matches(']').parse() {
        return Ok(vec![wanted(ip)]);
    }
    match (name, 0).to_socket_addrs() {
        Ok(found) => Ok(found.map(|address| wanted(address.ip())).collect()),
        Err(_) if is_optional => Ok(Vec::new()),
        Err(error) => {
            // `EAI_AGAIN`, as glibc and musl word it. The service manager restarts after any status
            // but `USAGE`.
            let is_temporary = ["Temporary failure", "Try again"].iter().any(|text| error.to_string().contains(text));
            let is_host_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
            let status = if is_temporary && is_host_name { exit::IN_USE } else { exit::USAGE };
            Err(Failure::new(status, format!("bind = {name:?}: {error}")))
        }
    }
}

/// Whether an address in `bind` is unreachable from other hosts.
pub fn is_loopback_name(name: &str) -> bool {
    let name = name.trim_start_matches('-');
    let ip = name.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
    ip.map_or(name == "localhost", |ip| ip.is_loopback())
}

/// Whether protected mode denies this client: it is on another host, and neither a password nor a
/// certificate is required.
pub fn is_denied(peer: &Address, settings: &Settings, accounts: &Accounts) -> bool {
    let Address::Tcp(peer) = peer else { return false };
    !peer.ip().to_canonical().is_loopback() && Protection::from_settings(settings, &accounts.users()).is_local_only()
}

#[cfg(test)]
mod tests {
    use socket2::{Domain, Socket, Type};

    use corering_exec::config::TlsMode;

    use super::super::users;
    use super::*;

    #[test]
    fn bind_names_are_resolved() {
        let wanted = |ip: IpAddr, is_optional| [BindAddress { ip, is_optional }];
        assert_eq!(resolve("127.0.0.1").unwrap(), wanted(Ipv4Addr::LOCALHOST.into(), false));
        assert_eq!(resolve("[::1]").unwrap(), wanted(Ipv6Addr::LOCALHOST.into(), false));
        assert_eq!(resolve("-::1").unwrap(), wanted(Ipv6Addr::LOCALHOST.into(), true));
        assert_eq!(resolve("-::*").unwrap(), wanted(Ipv6Addr::UNSPECIFIED.into(), true));
        assert_eq!(resolve("*").unwrap().len(), 2);
        assert!(resolve("localhost").unwrap().iter().all(|wanted| wanted.ip.is_loopback()));
        assert_eq!(resolve("no such name").unwrap_err().status, exit::USAGE);
    }

    #[test]
    fn each_shard_gets_a_socket_of_one_port() {
        let settings = Settings { port: 0, ..Settings::default() };
        let sockets = Sockets::bind(&settings, 3).unwrap();
        assert_eq!(sockets.shards.len(), 3);
        assert!(sockets.port > 0);
        for shard in &sockets.shards {
            let [bound] = shard.as_slice() else { panic!("one socket each") };
            assert_eq!(bound.local_address().to_string(), format!("127.0.0.1:{}", sockets.port));
        }
        let again = Sockets::bind(&Settings { port: sockets.port, ..settings }, 1).err().map(|failure| failure.status);
        assert_eq!(again, Some(exit::IN_USE));
    }

    #[test]
    fn a_chosen_port_leaves_room_for_the_cluster_port() {
        let choose = |_| ReservedPort::new(&Settings { port: 0, ..Settings::default() }).unwrap().port;
        assert!((0..100).map(choose).all(|port| port.checked_add(CLUSTER_PORT_OFFSET).is_some()));
    }

    #[test]
    fn a_chosen_port_stays_bound_between_listeners() {
        let reserved = ReservedPort::new(&Settings { port: 0, ..Settings::default() }).unwrap();
        let settings = Settings { port: reserved.port, ..Settings::default() };
        for _ in 0..2 {
            let listeners = Sockets::bind(&settings, 2).unwrap();
            assert!(check_free(&settings).is_err());
            drop(listeners);
            let other = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
            let address = SocketAddr::from((Ipv4Addr::LOCALHOST, reserved.port));
            assert_eq!(other.bind(&address.into()).unwrap_err().kind(), ErrorKind::AddrInUse);
        }
    }

    #[test]
    fn a_unix_socket_that_outlives_its_killed_server_is_waited_for() {
        let home = tempfile::tempdir().unwrap();
        for only_checks in [false, true] {
            let path = home.path().join(only_checks.to_string());
            let lingering = std::os::unix::net::UnixListener::bind(&path).unwrap();
            let closer = std::thread::spawn(move || drop(lingering.accept()));
            let settings = Settings { port: 0, unixsocket: Some(path), ..Settings::default() };
            let bound =
                if only_checks { check_free(&settings).map(drop) } else { Sockets::bind(&settings, 1).map(drop) };
            assert_eq!(bound.map_err(|failure| failure.message), Ok(()));
            closer.join().unwrap();
        }
    }

    #[test]
    fn only_an_optional_address_may_be_missing() {
        // 192.0.2.1 is reserved for documentation, so no machine has it.
        let bind = |names: &[&str]| {
            let bind = names.iter().map(|name| (*name).to_owned()).collect();
            Sockets::bind(&Settings { port: 0, bind, ..Settings::default() }, 1)
        };
        assert_eq!(bind(&["127.0.0.1", "-192.0.2.1"]).unwrap().addresses.len(), 1);
        assert_eq!(bind(&["127.0.0.1", "192.0.2.1"]).err().map(|failure| failure.status), Some(exit::IN_USE));
        assert_eq!(bind(&["-192.0.2.1"]).err().map(|failure| failure.status), Some(exit::IN_USE));
        assert_eq!(bind(&["127.0.0.1", "-127.0.0.1"]).unwrap().addresses.len(), 1, "one socket for one address");
    }

    #[test]
    fn other_nodes_get_one_socket_for_one_address() {
        let bind = ["127.0.0.1", "-127.0.0.1"].map(str::to_owned).to_vec();
        let free = TcpListener::bind(("127.0.0.1", 0)).unwrap().local_addr().unwrap().port();
        assert_eq!(bind_cluster_port(&Settings { bind, ..Settings::default() }, free).unwrap().len(), 1);
    }

    #[test]
    fn without_a_password_only_this_host_is_served() {
        let from = |ip: &str| Address::Tcp(SocketAddr::new(ip.parse().unwrap(), 5));
        let denies = |ip: &str, settings: &Settings| is_denied(&from(ip), settings, &users::load(settings).unwrap());
        let open = Settings::default();
        for (ip, denied) in [
            ("127.0.0.1", false),
            ("::1", false),
            ("::ffff:127.0.0.1", false),
            ("10.0.0.1", true),
            ("2001:db8::1", true),
        ] {
            assert_eq!(denies(ip, &open), denied, "{ip}");
        }
        assert!(!is_denied(&Address::Unix(None), &open, &users::load(&open).unwrap()));
        assert!(!denies("10.0.0.1", &Settings { protected_mode: false, ..open.clone() }));
        assert!(!denies("10.0.0.1", &Settings { requirepass: format!("#{}", "0".repeat(64)), ..open.clone() }));
        let ca = Some("ca.crt".into());
        assert!(denies("10.0.0.1", &Settings { tls_ca_cert_file: ca.clone(), ..open.clone() }));
        assert!(!denies("10.0.0.1", &Settings { tls: TlsMode::Yes, tls_ca_cert_file: ca, ..open }));
    }

    #[test]
    fn no_address_is_an_error() {
        let settings = Settings { bind: Vec::new(), ..Settings::default() };
        assert_eq!(Sockets::bind(&settings, 1).err().map(|failure| failure.status), Some(exit::USAGE));
    }
}
