//! TLS for the commands that connect to a running server.
//!
//! Guards: the server's certificate is verified. It is accepted if it is itself in the file of `--cacert`, as a
//! self-signed one is, or if an authority in that file has issued it for the host.

use std::net::TcpStream;
use std::sync::Arc;

use clap::ArgMatches;
use corering_acl::redact::redacted_path;
use corering_tls::{certificates, certified_key};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::sign::SingleCertAndKey;
use rustls::{
    ClientConfig, ClientConnection, DigitallySignedStruct, Error, RootCertStore, SignatureScheme, StreamOwned,
};

/// Where distributions keep the authorities that the system trusts.
const SYSTEM_BUNDLES: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/ca-bundle.pem"];

#[derive(Debug)]
struct Verifier {
    /// The usual verifier refuses a certificate that is its own authority, as `openssl req -x509` makes them.
    pinned: Vec<CertificateDer<'static>>,
    usual: Arc<WebPkiServerVerifier>,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.pinned.iter().any(|pinned| pinned == shown) {
            return Ok(ServerCertVerified::assertion());
        }
        self.usual.verify_server_cert(shown, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.usual.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.usual.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.usual.supported_verify_schemes()
    }
}

fn config(matches: &ArgMatches) -> Result<ClientConfig, String> {
    let path = |name: &str| matches.get_one::<String>(name).map(std::path::Path::new);
    let system = SYSTEM_BUNDLES.into_iter().map(std::path::Path::new).find(|path| path.exists());
    let bundle = path("cacert").or(system).ok_or("this system has no certificate authorities: give --cacert")?;
    let trusted = certificates("--cacert", bundle)?;
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(trusted.iter().cloned());
    let usual = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider)).build();
    let usual = usual.map_err(|error| format!("--cacert {}: {error}", bundle.display()))?;
    let pinned = if path("cacert").is_some() { trusted } else { Vec::new() };
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier { pinned, usual }));
    let (Some(cert), Some(key)) = (path("cert"), path("key")) else { return Ok(builder.with_no_client_auth()) };
    let private =
        PrivateKeyDer::from_pem_file(key).map_err(|error| format!("--key {}: {error}", redacted_path(key)))?;
    let own = certified_key(certificates("--cert", cert)?, private, &provider);
    let own = own.map_err(|error| format!("--cert and --key: {error}"))?;
    Ok(builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))))
}

/// Completes the handshake with the server at `address`. `protocol` is offered by ALPN.
pub fn handshake(
    matches: &ArgMatches,
    address: &str,
    protocol: Option<&str>,
    mut stream: TcpStream,
) -> Result<StreamOwned<ClientConnection, TcpStream>, String> {
    let mut config = config(matches)?;
    config.alpn_protocols.extend(protocol.map(|protocol| protocol.as_bytes().to_vec()));
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned()).map_err(|error| format!("{host}: {error}"))?;
    let mut connection = ClientConnection::new(Arc::new(config), name).map_err(|error| error.to_string())?;
    while connection.is_handshaking() {
        connection.complete_io(&mut stream).map_err(|error| format!("TLS: {error}"))?;
    }
    Ok(StreamOwned::new(connection, stream))
}
