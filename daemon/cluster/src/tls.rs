//! Mutual TLS 1.3 between nodes. Both ends present a raw public key (RFC 7250) and are identified
//! by its fingerprint.
//!
//! Guards: a connection reaches the node with the expected fingerprint, or fails. The accepting end
//! gets the peer's fingerprint, and the peer has proved that it holds the key.

use std::io::{self, Read};
use std::net::TcpStream;
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use corering_engine::runtime::links::Decryptor;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use rustls::crypto::{CryptoProvider, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, ClientConnection, CommonState, DigitallySignedStruct, DistinguishedName, Error,
    PeerMisbehaved, ServerConfig, ServerConnection, SignatureScheme, StreamOwned,
};

/// The SHA-256 of a node's public key.
pub type Fingerprint = [u8; 32];

pub type OutgoingStream = StreamOwned<ClientConnection, TcpStream>;
pub type IncomingStream = StreamOwned<ServerConnection, TcpStream>;

/// Decrypts an [`IncomingStream`] whose socket is read elsewhere and on which nothing more is sent.
pub struct TlsDecryptor(pub ServerConnection);

impl Decryptor for TlsDecryptor {
    fn decrypt(&mut self, mut received: &[u8], plain: &mut Vec<u8>) -> io::Result<()> {
        loop {
            let state = self.0.process_new_packets().map_err(io::Error::other)?;
            let start = plain.len();
            plain.resize(start + state.plaintext_bytes_to_read(), 0);
            self.0.reader().read_exact(&mut plain[start..])?;
            if received.is_empty() {
                return Ok(());
            }
            if self.0.read_tls(&mut received)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}

fn fingerprint(key: &[u8]) -> Fingerprint {
    let mut bytes = [0; 32];
    bytes.copy_from_slice(digest(&SHA256, key).as_ref());
    bytes
}

/// The fingerprint of the key that the peer has proved to hold.
fn peer_fingerprint(tls: &CommonState) -> io::Result<Fingerprint> {
    let key = tls.peer_certificates().and_then(<[_]>::first).map(|key| fingerprint(key));
    key.ok_or_else(|| io::Error::from(io::ErrorKind::PermissionDenied))
}

/// Verifies the peer's public key.
#[derive(Debug)]
struct KeyVerifier {
    /// The required fingerprint prefix. If empty, any key is accepted.
    expected: Vec<u8>,
    provider: Arc<CryptoProvider>,
}

impl KeyVerifier {
    fn check_fingerprint(&self, key: &CertificateDer<'_>) -> Result<(), Error> {
        let is_expected = fingerprint(key).starts_with(&self.expected);
        if is_expected { Ok(()) } else { Err(CertificateError::ApplicationVerificationFailure.into()) }
    }

    fn verify_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = SubjectPublicKeyInfoDer::from(key.as_ref());
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature_with_raw_key(message, &key, signature, algorithms)
    }

    fn schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

const NO_TLS12: Error = Error::PeerMisbehaved(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme);

impl ServerCertVerifier for KeyVerifier {
    fn verify_server_cert(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check_fingerprint(key).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(NO_TLS12)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_signature(message, key, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.schemes()
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

impl ClientCertVerifier for KeyVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check_fingerprint(key).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(NO_TLS12)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_signature(message, key, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.schemes()
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

/// This node's TLS configuration for all connections between nodes.
pub struct NodeTls {
    provider: Arc<CryptoProvider>,
    key: Arc<CertifiedKey>,
    server_config: Arc<ServerConfig>,
    /// The fingerprint of this node's key.
    pub fingerprint: Fingerprint,
}

impl NodeTls {
    /// `key` is a private key in PKCS #8 format.
    pub fn new(key: &[u8]) -> Result<NodeTls, Error> {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let key = provider.key_provider.load_private_key(PrivatePkcs8KeyDer::from(key.to_vec()).into())?;
        let public = key.public_key().ok_or(Error::General("the private key has no public key".to_owned()))?.to_vec();
        let fingerprint = fingerprint(&public);
        let key = Arc::new(CertifiedKey::new(vec![CertificateDer::from(public)], key));
        let verifier = KeyVerifier { expected: Vec::new(), provider: Arc::clone(&provider) };
        let mut server_config = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(Arc::new(verifier))
            .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(Arc::clone(&key))));
        // Streams may be one-way, so the peer would never read session tickets.
        server_config.send_tls13_tickets = 0;
        Ok(NodeTls { provider, key, server_config: Arc::new(server_config), fingerprint })
    }

    /// Connects to the node whose fingerprint starts with `expected`, which must have at least 16
    /// bytes.
    pub fn connect(&self, stream: TcpStream, expected: &[u8]) -> io::Result<OutgoingStream> {
        assert!(expected.len() >= 16, "the fingerprint prefix is too short to identify a node");
        self.handshake(stream, expected)
    }

    /// Connects to any peer and returns its fingerprint. The peer is not yet known to be a cluster
    /// node.
    pub fn connect_any(&self, stream: TcpStream) -> io::Result<(OutgoingStream, Fingerprint)> {
        let stream = self.handshake(stream, &[])?;
        let key = peer_fingerprint(&stream.conn)?;
        Ok((stream, key))
    }

    fn handshake(&self, mut stream: TcpStream, expected: &[u8]) -> io::Result<OutgoingStream> {
        let verifier = KeyVerifier { expected: expected.to_vec(), provider: Arc::clone(&self.provider) };
        let key = AlwaysResolvesClientRawPublicKeys::new(Arc::clone(&self.key));
        let mut config = ClientConfig::builder_with_provider(Arc::clone(&self.provider))
            .with_protocol_versions(&[&TLS13])
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_cert_resolver(Arc::new(key));
        config.resumption = Resumption::disabled();
        let name = ServerName::try_from("node").map_err(io::Error::other)?;
        let mut tls = ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)?;
        while tls.is_handshaking() {
            tls.complete_io(&mut stream)?;
        }
        Ok(StreamOwned::new(tls, stream))
    }

    /// Accepts a connection and returns the peer's fingerprint.
    pub fn accept(&self, mut stream: TcpStream) -> io::Result<(IncomingStream, Fingerprint)> {
        let mut tls = ServerConnection::new(Arc::clone(&self.server_config)).map_err(io::Error::other)?;
        while tls.is_handshaking() {
            tls.complete_io(&mut stream)?;
        }
        let key = peer_fingerprint(&tls)?;
        Ok((StreamOwned::new(tls, stream), key))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::TcpListener;

    use super::super::identity::NodeIdentity;
    use super::*;

    #[test]
    fn nodes_authenticate_each_other_by_key() {
        let [a, b] = [(), ()].map(|()| {
            let dir = tempfile::tempdir().unwrap();
            Arc::new(
                NodeTls::new(
                    &NodeIdentity::load_or_create(&crate::node_dir::NodeDir::new(dir.path(), None)).unwrap().key,
                )
                .unwrap(),
            )
        });
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let accepting = Arc::clone(&b);
        let accepted = std::thread::spawn(move || {
            let mut known = Vec::new();
            for stream in listener.incoming().take(3) {
                if let Ok((mut stream, key)) = accepting.accept(stream.unwrap()) {
                    let mut text = String::new();
                    let _ = stream.read_to_string(&mut text);
                    known.push((key, text));
                }
            }
            known
        });
        let connect = |expected: &[u8]| a.connect(TcpStream::connect(address).unwrap(), expected);
        assert!(connect(&a.fingerprint).is_err(), "a node with an unexpected key must be rejected");
        let mut stream = connect(&b.fingerprint[..16]).unwrap();
        stream.write_all(b"hello").unwrap();
        stream.conn.send_close_notify();
        stream.flush().unwrap();
        drop(stream);
        TcpStream::connect(address).unwrap().write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
        assert_eq!(accepted.join().unwrap(), [(a.fingerprint, "hello".to_owned())]);
    }
}
