//! TLS connections, tested with a third-party client library (rustls).

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::sync::Arc;

use corering_resp::{ReplyReader, Value};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ClientConnection, HandshakeKind, RootCertStore, StreamOwned, SupportedProtocolVersion};

use crate::common::client::{REPLY_TIMEOUT, encode};
use crate::common::cluster::Cluster;
use crate::common::{Client, Server, until};

/// A certificate authority for one test, and the directory of its certificate files.
struct TestCa {
    issuer: CertifiedIssuer<'static, KeyPair>,
    home: tempfile::TempDir,
}

impl TestCa {
    fn new() -> TestCa {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let home = tempfile::tempdir().unwrap();
        std::fs::write(home.path().join("ca.crt"), issuer.pem()).unwrap();
        TestCa { issuer, home }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    /// Issues a certificate for `host`. Returns the paths of the certificate and its key.
    fn issue(&self, name: &str, host: &str) -> [String; 2] {
        let key = KeyPair::generate().unwrap();
        let certificate = CertificateParams::new(vec![host.to_owned()]).unwrap().signed_by(&key, &self.issuer).unwrap();
        let [cert_file, key_file] = [self.path(&format!("{name}.crt")), self.path(&format!("{name}.key"))];
        std::fs::write(&cert_file, certificate.pem()).unwrap();
        std::fs::write(&key_file, key.serialize_pem()).unwrap();
        [cert_file, key_file].map(|path| path.display().to_string())
    }

    fn root_store(&self) -> RootCertStore {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(self.path("ca.crt")).unwrap()).unwrap();
        roots
    }

    /// Connects to `server` and verifies it as `host`. `client_cert` has the paths of the client's
    /// certificate and key.
    fn client(&self, server: &Server, host: &str, client_cert: Option<&[String; 2]>) -> std::io::Result<TlsClient> {
        self.client_with_version(&TLS13, server, host, client_cert)
    }

    fn client_with_version(
        &self,
        version: &'static SupportedProtocolVersion,
        server: &Server,
        host: &str,
        client_cert: Option<&[String; 2]>,
    ) -> std::io::Result<TlsClient> {
        let mut tls = self.connect(version, server.port, host, client_cert)?;
        // The server verifies the client's certificate only after the client has finished its side
        // of the handshake.
        tls.cmd("PING")?;
        Ok(tls)
    }

    fn connect(
        &self,
        version: &'static SupportedProtocolVersion,
        port: u16,
        host: &str,
        client_cert: Option<&[String; 2]>,
    ) -> std::io::Result<TlsClient> {
        TlsClient::connect(self.client_config(version, client_cert), port, host)
    }

    fn client_config(
        &self,
        version: &'static SupportedProtocolVersion,
        client_cert: Option<&[String; 2]>,
    ) -> Arc<ClientConfig> {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[version])
            .unwrap()
            .with_root_certificates(self.root_store());
        Arc::new(match client_cert {
            None => builder.with_no_client_auth(),
            Some([cert, key]) => {
                let key = PrivateKeyDer::from_pem_file(key).unwrap();
                let key = provider.key_provider.load_private_key(key).unwrap();
                let certified = CertifiedKey::new(vec![CertificateDer::from_pem_file(cert).unwrap()], key);
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(certified)))
            }
        })
    }
}

struct TlsClient {
    stream: StreamOwned<ClientConnection, TcpStream>,
    replies: ReplyReader,
}

impl TlsClient {
    fn connect(config: Arc<ClientConfig>, port: u16, host: &str) -> std::io::Result<TlsClient> {
        let connection = ClientConnection::new(config, host.to_owned().try_into().unwrap()).unwrap();
        let stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        Ok(TlsClient { stream: StreamOwned::new(connection, stream), replies: ReplyReader::new() })
    }

    fn send<A: AsRef<[u8]>>(&mut self, args: &[A]) -> std::io::Result<()> {
        self.stream.write_all(&encode(args))
    }

    fn reply(&mut self) -> std::io::Result<Value> {
        loop {
            if let Some(reply) = self.replies.next_value().map_err(std::io::Error::other)? {
                return Ok(reply);
            }
            let mut buffer = [0; 64 << 10];
            match self.stream.read(&mut buffer)? {
                0 => return Err(std::io::ErrorKind::UnexpectedEof.into()),
                count => self.replies.feed(&buffer[..count]),
            }
        }
    }

    fn cmd(&mut self, line: &str) -> std::io::Result<Value> {
        self.send(&line.split_ascii_whitespace().collect::<Vec<_>>())?;
        self.reply()
    }
}

fn flags<'a>(mode: &'a str, [cert, key]: &'a [String; 2]) -> Vec<&'a str> {
    vec!["--tls", mode, "--tls-cert-file", cert, "--tls-key-file", key, "--shards", "2", "--durability", "none"]
}

#[test]
fn encrypted_clients_have_every_feature_of_plain_ones() {
    let ca = TestCa::new();
    let files = ca.issue("server", "localhost");
    let server = Server::start(&flags("optional", &files));
    let mut tls = ca.client(&server, "localhost", None).unwrap();
    let mut plain = server.client();
    // Bulk data in both directions, larger than a TLS record, the buffers and a single write.
    let value = "0123456789abcdef".repeat(100_000);
    for n in 0..20 {
        tls.send(&["SET", &format!("key:{n}"), &value[n..]]).unwrap();
    }
    for _ in 0..20 {
        assert_eq!(tls.reply().unwrap(), Value::Simple(b"OK".to_vec()));
    }
    for n in 0..20 {
        assert_eq!(plain.call(&["GET", &format!("key:{n}")]).as_bytes(), Some(&value.as_bytes()[n..]));
        tls.send(&["GET", &format!("key:{n}")]).unwrap();
    }
    for n in 0..20 {
        assert_eq!(tls.reply().unwrap().as_bytes(), Some(&value.as_bytes()[n..]), "{n}");
    }
    // Many small requests in a pipeline, then one request a byte at a time.
    let many: Vec<u8> = (0..5_000).flat_map(|_| encode(&["INCR", "n"])).collect();
    tls.stream.write_all(&many).unwrap();
    for n in 1..=5_000 {
        assert_eq!(tls.reply().unwrap().as_integer(), Some(n));
    }
    for byte in encode(&["INCR", "n"]) {
        tls.stream.write_all(&[byte]).unwrap();
    }
    assert_eq!(tls.reply().unwrap().as_integer(), Some(5_001));
    // A blocking pop with a request pipelined after it, then a pub/sub message.
    tls.send(&["BLPOP", "list", "0"]).unwrap();
    tls.send(&["INCR", "n"]).unwrap();
    std::thread::sleep(std::time::Duration::from_millis(50));
    plain.cmd("RPUSH list element");
    assert_eq!(tls.reply().unwrap().as_array().unwrap()[1].as_bytes(), Some(&b"element"[..]));
    assert_eq!(tls.reply().unwrap().as_integer(), Some(5_002));
    tls.cmd("SUBSCRIBE channel").unwrap();
    assert_eq!(plain.integer("PUBLISH channel message"), 1);
    assert_eq!(tls.reply().unwrap().as_array().unwrap()[2].as_bytes(), Some(&b"message"[..]));
    // The server sends close_notify, as TLS requires.
    tls.cmd("UNSUBSCRIBE").unwrap();
    assert_eq!(tls.cmd("QUIT").unwrap(), Value::Simple(b"OK".to_vec()));
    assert_eq!(tls.stream.read(&mut [0; 16]).unwrap(), 0);
}

#[test]
fn many_encrypted_connections_move_between_threads() {
    let ca = TestCa::new();
    let files = ca.issue("server", "localhost");
    let server = Server::start(&flags("yes", &files));
    std::thread::scope(|scope| {
        for thread in 0..8 {
            let (ca, server) = (&ca, &server);
            scope.spawn(move || {
                let mut clients: Vec<_> = (0..4).map(|_| ca.client(server, "localhost", None).unwrap()).collect();
                for n in 1..=1_500 {
                    for (at, client) in clients.iter_mut().enumerate() {
                        let reply = client.cmd(&format!("INCR n:{thread}:{at}")).unwrap();
                        assert_eq!(reply.as_integer(), Some(n));
                    }
                }
            });
        }
    });
    let mut client = ca.client(&server, "localhost", None).unwrap();
    let stats = client.cmd("INFO stats").unwrap();
    let stats = String::from_utf8_lossy(stats.as_bytes().unwrap()).into_owned();
    let moved = stats.lines().find_map(|line| line.strip_prefix("moved_connections:")).unwrap();
    assert_ne!(moved, "0", "no connection was moved, so the test proves nothing");
}

#[test]
fn only_clients_with_a_valid_handshake_can_connect() {
    let ca = TestCa::new();
    let files = ca.issue("server", "localhost");
    let server = Server::start(&flags("yes", &files));
    let refused = server.client().cmd("PING");
    assert!(matches!(&refused, Value::Error(text) if text.starts_with(b"ERR this server wants TLS")), "{refused:?}");
    // A wrong host name, and an untrusted CA.
    assert!(ca.client(&server, "example.org", None).is_err());
    assert!(TestCa::new().client(&server, "localhost", None).is_err());
    // Garbage that starts like a handshake.
    for garbage in [&b"\x16"[..], b"\x16\x03\x01\xff\xff", b"\x16\x03\x01\x00\x05hello", &[22; 40_000]] {
        let mut client = server.client();
        // The server may close the connection before everything is sent.
        let _ = client.send_raw(garbage);
        let _ = client.stream().shutdown(std::net::Shutdown::Write);
        let _ = client.read_to_end();
    }
    ca.client(&server, "localhost", None).unwrap();

    // Mutual TLS.
    let ca_file = ca.path("ca.crt").display().to_string();
    let server = Server::start(&[&flags("yes", &files)[..], &["--tls-ca-cert-file", &ca_file]].concat());
    assert!(ca.client(&server, "localhost", None).is_err(), "a client without a certificate");
    let elsewhere = TestCa::new();
    let stranger = elsewhere.issue("client", "somebody");
    assert!(ca.client(&server, "localhost", Some(&stranger)).is_err(), "a client with an untrusted certificate");
    ca.client(&server, "localhost", Some(&ca.issue("client", "somebody"))).unwrap();
}

#[test]
fn a_session_is_resumed_only_if_no_certificate_needs_verifying() {
    let ca = TestCa::new();
    let (files, own, ca_file) = (ca.issue("server", "localhost"), ca.issue("client", "somebody"), ca.path("ca.crt"));
    let mutual = ["--tls-ca-cert-file", ca_file.to_str().unwrap()];
    for (more, second) in [(&[][..], HandshakeKind::Resumed), (&mutual, HandshakeKind::Full)] {
        let server = Server::start(&[&flags("yes", &files)[..], more].concat());
        for version in [&TLS12, &TLS13] {
            let config = ca.client_config(version, Some(&own));
            for expected in [HandshakeKind::Full, second] {
                let mut client = TlsClient::connect(Arc::clone(&config), server.port, "localhost").unwrap();
                client.cmd("PING").unwrap();
                assert_eq!(client.stream.conn.handshake_kind(), Some(expected), "{version:?} with {more:?}");
            }
        }
    }
}

/// Returns the paths of a certificate and key in `tests/certificates`. They were made by
/// `openssl x509 -req` (X.509 version 1) or `openssl req -x509` (self-signed). `stranger` is signed
/// by another CA with the same name, and `expired` ends before it starts.
fn openssl_cert(name: &str) -> [String; 2] {
    let dir = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/certificates");
    ["crt", "key"].map(|end| dir.join(format!("{name}.{end}")).display().to_string())
}

#[test]
fn client_certificates_made_by_openssl_are_accepted() {
    let ca = TestCa::new();
    let files = ca.issue("server", "localhost");
    let trusted = ca.path("clients.crt");
    let texts = ["ca", "own"].map(|name| std::fs::read_to_string(&openssl_cert(name)[0]).unwrap());
    std::fs::write(&trusted, texts.concat()).unwrap();
    let trusted = trusted.display().to_string();
    let server = Server::start(&[&flags("yes", &files)[..], &["--tls-ca-cert-file", &trusted]].concat());
    let [cert_file, _] = openssl_cert("client");
    let [_, another_key] = openssl_cert("stranger");
    for version in [&TLS12, &TLS13] {
        let connect =
            |client_cert: &[String; 2]| ca.client_with_version(version, &server, "localhost", Some(client_cert));
        for name in ["client", "own"] {
            connect(&openssl_cert(name)).unwrap_or_else(|error| panic!("{name}, {version:?}: {error}"));
        }
        for name in ["stranger", "expired"] {
            assert!(connect(&openssl_cert(name)).is_err(), "{name}, {version:?}");
        }
        assert!(connect(&[cert_file.clone(), another_key.clone()]).is_err(), "{version:?}: without its key");
    }
    let log = server.log_text();
    assert!(log.contains("after a TLS error") && log.contains("Expired"), "{log}");
}

#[test]
fn a_client_certificate_authenticates_its_user() {
    let ca = TestCa::new();
    let files = ca.issue("server", "localhost");
    let trusted = ca.path("clients.crt");
    let texts = ["ca", "own"].map(|name| std::fs::read_to_string(&openssl_cert(name)[0]).unwrap());
    std::fs::write(&trusted, texts.concat()).unwrap();
    let trusted = trusted.display().to_string();
    let mut flags = flags("yes", &files);
    flags.extend(["--tls-ca-cert-file", &trusted, "--tls-auth-clients-user", "CN", "--requirepass", "word"]);
    flags.extend(["--user", "client on +ping +acl|whoami"]);
    let server = Server::start(&flags);
    let connect = |name: &str| ca.client(&server, "localhost", Some(&openssl_cert(name))).unwrap();
    let mut known = connect("client");
    assert_eq!(known.cmd("ACL WHOAMI").unwrap().as_bytes(), Some(&b"client"[..]));
    assert!(known.cmd("GET k").unwrap().as_bytes().unwrap().starts_with(b"NOPERM"));
    let unknown = connect("own").cmd("ACL WHOAMI").unwrap();
    assert!(
        unknown.as_bytes().unwrap().starts_with(b"NOAUTH"),
        "a certificate that names no user still needs the password: {unknown:?}"
    );
}

#[test]
fn a_certificate_of_a_user_does_not_fall_back_to_the_default_user() {
    let ca = TestCa::new();
    let (files, [trusted, _]) = (ca.issue("server", "localhost"), openssl_cert("ca"));
    let server = Server::start(&[&flags("optional", &files)[..], &["--tls-ca-cert-file", &trusted]].concat());
    let connect = || ca.client(&server, "localhost", Some(&openssl_cert("client"))).unwrap();
    let expect = |client: &mut TlsClient, steps: &[(&str, &str)]| {
        for (command, expected) in steps {
            let reply = crate::cluster_groups::text(&client.cmd(command).unwrap());
            assert!(reply.contains(expected), "{command}: {reply}");
        }
    };
    let script = "EVAL return(redis.call('set','b','1')) 0";
    let limited = [(script, "No permissions"), ("SET a 1", "OK"), ("SET b 1", "NOPERM"), ("ACL WHOAMI", "client")];
    let mut admin = server.client();
    admin.ok("ACL SETUSER client on ~a +@all");
    admin.ok("ACL SETUSER other on >word +@all");

    let (mut early, mut logged_in) = (connect(), connect());
    expect(&mut early, &[(script, "OK")]);
    expect(&mut logged_in, &[("AUTH other word", "OK")]);
    server.all_nodes().for_each(|node| node.client().ok("CONFIG SET tls-auth-clients-user CN"));
    expect(&mut early, &limited);
    expect(&mut logged_in, &[("ACL WHOAMI", "other"), ("RESET", "RESET")]);
    expect(&mut logged_in, &limited);

    admin.ok("ACL SETUSER client off");
    expect(&mut early, &[("SET a 1", "OK"), ("RESET", "RESET")]);
    for mut refused in [early, connect()] {
        admin.ok("ACL SETUSER other ~c");
        expect(&mut refused, &["SET b 1", script, "HELLO 3", "CLUSTER INVITE"].map(|command| (command, "NOAUTH")));
        expect(&mut refused, &[("AUTH other word", "OK"), ("SET c 1", "OK")]);
    }

    admin.cmd("ACL DELUSER client");
    expect(&mut connect(), &[("ACL WHOAMI", "default")]);
    until("it warns", || server.log_text().contains("which is not a user, so it has all permissions"));
}

#[test]
fn the_status_names_a_node_that_ignores_the_users_of_certificates() {
    let mut cluster = crate::group_operations::first_node(&[], &["--tls-auth-clients-user", "CN"], |_| ());
    crate::group_operations::join(&mut cluster, 1, &[]);
    crate::group_operations::await_status(&cluster, "have different users, passwords or TLS settings");
}

#[test]
fn the_status_names_a_node_that_admits_other_tls_clients() {
    use crate::group_operations::{await_status, first_node, join, status};
    let (one, other) = (TestCa::new(), TestCa::new());
    let [cert, key] = one.issue("server", "127.0.0.1");
    let listing = |name, cas: &[&TestCa]| {
        std::fs::write(one.path(name), String::from_iter(cas.iter().map(|ca| ca.issuer.pem()))).unwrap();
        one.path(name).display().to_string()
    };
    let (both, reordered) = (listing("both", &[&one, &other]), listing("reordered", &[&other, &one, &other]));
    let flags = ["--tls", "optional", "--tls-cert-file", &cert, "--tls-key-file", &key, "--tls-ca-cert-file"];
    let mut cluster = first_node(&[], &[&flags[..], &[&both]].concat(), |_| ());
    join(&mut cluster, 1, &[&flags[..], &[&both]].concat());
    let mut admin = Client::connect(cluster.port(1));
    for (name, different, same) in
        [("tls-ca-cert-file", &*listing("one", &[&one]), &*reordered), ("tls-protocols", "TLSv1.3", "both")]
    {
        admin.ok(&format!("CONFIG SET {name} {different}"));
        await_status(&cluster, &format!("TLS settings: compare their `{name}`"));
        admin.ok(&format!("CONFIG SET {name} {same}"));
        until("the settings are equal", || !status(&cluster).contains("TLS settings"));
    }
}

#[test]
fn certificates_that_limit_nobody_draw_a_warning() {
    let (files, [trusted, _]) = (openssl_cert("server"), openssl_cert("ca"));
    let users = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&users, "user default on nopass ~* &* +@all -flushall\n").unwrap();
    for (more, expected) in [
        (&[][..], [true, false, false]),
        (&["--tls-ca-cert-file", &trusted], [false, true, false]),
        (&["--tls-ca-cert-file", &trusted, "--aclfile", users.path().to_str().unwrap()], [false, false, true]),
        (&["--tls-ca-cert-file", &trusted, "--requirepass", "word"], [false, false, false]),
    ] {
        let mut server =
            Server::standalone(&[&flags("yes", &files)[..], &["--tls-auth-clients-user", "CN"], more].concat());
        server.signal("TERM");
        server.wait();
        let log = server.log_text();
        let warnings = ["has no effect without", "has all permissions", "has the permissions of `default`"];
        assert_eq!(warnings.map(|text| log.contains(text)), expected, "{log}");
    }
}

#[test]
fn a_node_that_ignores_the_users_of_certificates_cannot_join() {
    let (files, [trusted, _]) = (openssl_cert("server"), openssl_cert("ca"));
    let mut cluster = crate::common::cluster::Cluster::unstarted(&[]);
    cluster.start(0, &[]);
    let invitation = cluster.invitation("start");
    cluster.stop(0);
    let tls =
        ["--tls", "yes", "--tls-cert-file", &files[0], "--tls-key-file", &files[1], "--tls-ca-cert-file", &trusted];
    let (by_name, join) = (["--tls-auth-clients-user", "CN"], ["--join", &invitation]);
    cluster.start(0, &[&tls[..], &by_name].concat());
    let (_, log) = cluster.try_start(1, &[&tls[..], &join].concat()).unwrap_err();
    assert!(log.contains("lacks `tls-auth-clients-user CN`"), "{log}");
    cluster.start(1, &[&tls[..], &by_name, &join].concat());
}

#[test]
fn a_server_certificate_made_by_openssl_is_accepted() {
    let files = openssl_cert("server");
    let server = Server::start(&flags("yes", &files));
    // rustls rejects this certificate's version, which proves that the server presented it.
    let refused = TestCa::new().client(&server, "localhost", None).err().unwrap().to_string();
    assert!(refused.contains("UnsupportedCertVersion"), "{refused}");
    let [cert, _] = files;
    let [_, key] = openssl_cert("client");
    let home = tempfile::tempdir().unwrap();
    let (status, log) =
        Server::try_start_in(&home.path().join("data"), &flags("yes", &[cert, key])).err().expect("no start");
    assert_eq!(status.code(), Some(1), "{log}");
}

#[test]
fn a_key_or_acl_file_that_hangs_delays_only_its_own_command() {
    let ca = TestCa::new();
    let (files, users) = (ca.issue("server", "localhost"), ca.path("users").display().to_string());
    std::fs::write(&users, "").unwrap();
    let server = Server::standalone(&[&flags("yes", &files)[..6], &["--shards", "1", "--aclfile", &users]].concat());
    let [mut waiting, mut other] = [(); 2].map(|()| ca.client(&server, "localhost", None).unwrap());
    for (file, command) in [(&files[1], &*format!("CONFIG SET tls-key-file {}", files[1])), (&users, "ACL LOAD")] {
        let content = std::fs::read(file).unwrap();
        std::fs::remove_file(file).unwrap();
        assert!(std::process::Command::new("mkfifo").arg(file).status().unwrap().success());
        std::thread::scope(|scope| {
            scope.spawn(|| assert!(!waiting.cmd(command).unwrap().is_error(), "{command}"));
            let mut pipe = std::fs::File::create(file).unwrap();
            assert!(["SET key value", "SAVE"].iter().all(|command| !other.cmd(command).unwrap().is_error()));
            pipe.write_all(&content).unwrap();
        });
    }
}

#[test]
fn a_certificate_is_renewed_without_a_restart() {
    let ca = TestCa::new();
    let files = ca.issue("server", "old.example");
    let server = Server::start(&flags("yes", &files));
    let mut early = ca.client(&server, "old.example", None).unwrap();
    assert!(ca.client(&server, "new.example", None).is_err());
    assert_eq!(ca.issue("server", "new.example"), files);
    let [cert, key] = &files;
    // Replacing the files has no effect by itself.
    ca.client(&server, "old.example", None).unwrap();
    let set = format!("CONFIG SET tls-cert-file {cert} tls-key-file {key}");
    assert_eq!(early.cmd(&set).unwrap(), Value::Simple(b"OK".to_vec()));
    ca.client(&server, "new.example", None).unwrap();
    assert!(ca.client(&server, "old.example", None).is_err());
    // An unreadable file is rejected, and the old certificate stays in use.
    let refused = early.cmd("CONFIG SET tls-cert-file /nothing/there.crt").unwrap();
    assert!(
        matches!(&refused, Value::Error(text) if text.ends_with(b"No such file or directory (os error 2)")),
        "{refused:?}"
    );
    let [_, another] = ca.issue("another", "new.example");
    let refused = early.cmd(&format!("CONFIG SET tls-key-file {another}")).unwrap();
    assert!(refused.is_error(), "another certificate's key: {refused:?}");
    ca.client(&server, "new.example", None).unwrap();
    early.cmd("CONFIG SET tls no").unwrap();
    assert_eq!(Client::connect(server.port).cmd("PING"), Value::Simple(b"PONG".to_vec()));
    assert_eq!(early.cmd("PING").unwrap(), Value::Simple(b"PONG".to_vec()));
}

#[test]
fn invalid_tls_settings_are_named_at_startup() {
    let home = tempfile::tempdir().unwrap();
    let key = home.path().join("not.key");
    std::fs::write(&key, "nothing").unwrap();
    let key = key.display().to_string();
    for (flags, text) in [
        (vec!["--tls", "yes"], "tls needs tls-cert-file: specify a file in PEM format"),
        (vec!["--tls", "yes", "--tls-cert-file", "/nothing/there"], "tls needs tls-key-file"),
        (vec!["--tls", "yes", "--tls-cert-file", &key, "--tls-key-file", &key], "tls-key-file /"),
        (vec!["--tls", "maybe"], "'no', 'optional' or 'yes'"),
    ] {
        let (status, log) = Server::try_start_in(&home.path().join("data"), &flags).err().expect("no start");
        assert_eq!(status.code(), Some(1), "{log}");
        assert!(log.contains(text), "{log}");
    }
}

#[test]
fn a_node_without_a_leader_says_so_over_tls() {
    let (ca, mut cluster) = (TestCa::new(), Cluster::new(&[]));
    let [cert, key] = ca.issue("server", "localhost");
    cluster.stop(0);
    cluster.start(0, &["--tls", "yes", "--tls-cert-file", &cert, "--tls-key-file", &key]);
    cluster.nodes[1] = None;
    cluster.nodes[2] = None;
    until("the client reads CLUSTERDOWN", || {
        let reply = ca.connect(&TLS13, cluster.port(0), "localhost", None).and_then(|mut tls| tls.cmd("GET k"));
        matches!(reply, Ok(Value::Error(text)) if text.starts_with(b"CLUSTERDOWN"))
    });
}

#[test]
fn a_connection_of_tls_1_2_has_no_limit_on_its_records() {
    let ca = TestCa::new();
    let server = Server::start(&flags("yes", &ca.issue("server", "localhost")));
    let client = ca.client_with_version(&TLS12, &server, "localhost", None).unwrap();
    let Some(rustls::SupportedCipherSuite::Tls12(suite)) = client.stream.conn.negotiated_cipher_suite() else {
        panic!()
    };
    assert_eq!(suite.common.confidentiality_limit, u64::MAX, "{suite:?}");
}

#[test]
fn tls_protocols_limits_the_versions() {
    let ca = TestCa::new();
    let files = ca.issue("server", "localhost");
    let server = Server::standalone(&[&flags("optional", &files)[..], &["--tls-protocols", "tlsv1.3"]].concat());
    let accepted = || [&TLS12, &TLS13].map(|it| ca.client_with_version(it, &server, "localhost", None).is_ok());
    assert_eq!(accepted(), [false, true]);
    let mut client = server.client();
    for (versions, expected) in [("both", [true, true]), ("TLSv1.2", [true, false]), ("TLSv1.2 TLSv1.3", [true, true])]
    {
        assert_eq!(client.call_raw(&["CONFIG", "SET", "tls-protocols", versions]), b"+OK\r\n");
        assert_eq!(accepted(), expected, "{versions}");
    }
    assert!(client.text("CONFIG SET tls-protocols TLSv1.1").contains("TLSv1.2"));
}

#[test]
fn tls_auth_clients_tells_whether_a_certificate_is_required() {
    let ca = TestCa::new();
    let server = Server::standalone(&flags("optional", &ca.issue("server", "localhost")));
    let mut client = server.client();
    client.ok("CONFIG SET tls-auth-clients yes");
    assert!(client.call_raw(&["CONFIG", "GET", "tls-auth-clients"]).ends_with(b"\nno\r\n"));
    client.ok(&format!("CONFIG SET tls-ca-cert-file {}", ca.path("ca.crt").display()));
    assert!(client.call_raw(&["CONFIG", "GET", "tls-auth-clients"]).ends_with(b"\nyes\r\n"));
}

#[test]
fn the_tools_trust_the_certificates_of_ssl_cert_file() {
    let ca = TestCa::new();
    let server = Server::standalone(&flags("yes", &ca.issue("server", "127.0.0.1")));
    let connects = [ca.path("none"), ca.path("ca.crt")].map(|file| {
        let mut tool = std::process::Command::new(env!("CARGO_BIN_EXE_corering"));
        tool.args(["cache", "--tls", "--port", &server.port.to_string()]).env("SSL_CERT_FILE", file);
        tool.output().unwrap().status.success()
    });
    assert_eq!(connects, [false, true]);
}

#[test]
fn a_listed_client_certificate_vouches_for_no_other() {
    let ca = TestCa::new();
    let ([cert, key], issued) = (ca.issue("server", "localhost"), ca.issue("client", "client"));
    for (is_ca, lists_ca) in [(IsCa::ExplicitNoCa, false), (IsCa::ExplicitNoCa, true), (IsCa::NoCa, true)] {
        let mut params = CertificateParams::new(vec!["app".to_owned()]).unwrap();
        params.is_ca = is_ca;
        let own_key = KeyPair::generate().unwrap();
        let own_pem = own_key.serialize_pem();
        let app = TestCa { issuer: CertifiedIssuer::self_signed(params, own_key).unwrap(), ..TestCa::new() };
        let list = app.issuer.pem() + &if lists_ca { ca.issuer.pem() } else { String::new() };
        let [list, own @ ..] =
            [("list", list), ("own.crt", app.issuer.pem()), ("own.key", own_pem)].map(|(name, pem)| {
                std::fs::write(app.path(name), pem).unwrap();
                app.path(name).display().to_string()
            });
        let server = Server::start(&[
            "--tls-cert-file",
            &cert,
            "--tls-key-file",
            &key,
            "--tls-ca-cert-file",
            &list,
            "--tls",
            "yes",
        ]);
        for version in [&TLS12, &TLS13] {
            let is_accepted = |files| ca.client_with_version(version, &server, "localhost", Some(files)).is_ok();
            let other = app.issue("other", "other");
            assert_eq!([&own, &issued, &other].map(is_accepted), [true, lists_ca, false]);
        }
    }
}

#[test]
fn a_trusted_server_certificate_vouches_for_no_other() {
    let (mut params, key) =
        (CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap(), KeyPair::generate().unwrap());
    params.is_ca = IsCa::ExplicitNoCa;
    let key_pem = key.serialize_pem();
    let leaf = TestCa { issuer: CertifiedIssuer::self_signed(params, key).unwrap(), ..TestCa::new() };
    let own = [("own.crt", leaf.issuer.pem()), ("own.key", key_pem)].map(|(name, pem)| {
        std::fs::write(leaf.path(name), pem).unwrap();
        leaf.path(name).display().to_string()
    });
    for (files, is_trusted) in [(&own, true), (&leaf.issue("other", "127.0.0.1"), false)] {
        let server = Server::standalone(&flags("yes", files));
        for named in [&[][..], &["--cacert", &own[0]]] {
            let mut tool = std::process::Command::new(env!("CARGO_BIN_EXE_corering"));
            tool.args(["cache", "--tls", "--port", &server.port.to_string()]).args(named).env("SSL_CERT_FILE", &own[0]);
            assert_eq!(tool.output().unwrap().status.success(), is_trusted, "{named:?}");
        }
    }
}

#[test]
fn the_dates_of_the_certificate_and_of_its_issuer_count() {
    let (ca, past, current, future) = (TestCa::new(), (2000, 2001), (2000, 4000), (3000, 4000));
    let params = |name: &str, (from, to)| {
        let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        (params.not_before, params.not_after) = (rcgen::date_time_ymd(from, 1, 1), rcgen::date_time_ymd(to, 1, 1));
        params
    };
    for (own, of_issuer) in [(current, current), (future, current), (current, past), (current, future)] {
        let mut issuer = params("intermediate", of_issuer);
        issuer.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let issuer = CertifiedIssuer::signed_by(issuer, KeyPair::generate().unwrap(), &ca.issuer).unwrap();
        let key = KeyPair::generate().unwrap();
        let files = ["crt", "key"].map(|name| ca.path(name).display().to_string());
        let certificate = params("localhost", own).signed_by(&key, &issuer).unwrap();
        std::fs::write(&files[0], certificate.pem() + &issuer.pem()).unwrap();
        std::fs::write(&files[1], key.serialize_pem()).unwrap();
        let mut cluster = Cluster::unstarted(&[]);
        cluster.start(0, &flags("optional", &files)[..6]);
        until("the log is written", || cluster.logs().contains("ready on"));
        let is_accepted = ca.client(cluster.nodes[0].as_ref().unwrap(), "localhost", None).is_ok();
        assert_eq!(is_accepted, (own, of_issuer) == (current, current));
        assert_eq!(cluster.logs().contains("tls-cert-file has expired"), !is_accepted, "{own:?}, {of_issuer:?}");
    }
}

#[test]
fn the_log_and_the_status_name_an_expired_certificate() {
    let files = ["crt", "key"].map(|end| format!("{}/tests/certificates/expired.{end}", env!("CARGO_MANIFEST_DIR")));
    let mut cluster = crate::common::cluster::Cluster::unstarted(&[]);
    cluster.start(0, &[]);
    let invitation = cluster.invitation("start");
    cluster.start(1, &[&flags("optional", &files)[..6], &["--join", &invitation]].concat());
    crate::group_operations::await_status(&cluster, "the TLS certificate of node 1 has expired");
    assert!(cluster.logs().contains("the certificate in tls-cert-file has expired"));
}
