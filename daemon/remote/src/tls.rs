//! TLS for connections to a server.
//!
//! Guards: the server's certificate is verified. It is accepted if the `--cacert` file contains it,
//! as for a self-signed one, or if a CA in that file issued it for the host.

use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;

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

/// Where Linux distributions keep the system's CA bundle.
const SYSTEM_BUNDLES: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/ca-bundle.pem"];

/// Errors name these files by their flags: `--cacert`, `--cert` and `--key`.
pub struct TlsOptions<'a> {
    /// The server's certificate or its CA. Without it, the system's CAs are trusted.
    pub cacert: Option<&'a Path>,
    /// The client's certificate and private key.
    pub identity: Option<(&'a Path, &'a Path)>,
    /// The protocol to offer by ALPN.
    pub alpn: Option<&'a str>,
}

#[derive(Debug)]
struct Verifier {
    /// Certificates accepted as they are. The standard verifier rejects a certificate that is its
    /// own CA, as `openssl req -x509` creates.
    pinned: Vec<CertificateDer<'static>>,
    standard: Arc<WebPkiServerVerifier>,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.pinned.iter().any(|pinned| pinned == presented) {
            return Ok(ServerCertVerified::assertion());
        }
        self.standard.verify_server_cert(presented, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.standard.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.standard.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.standard.supported_verify_schemes()
    }
}

fn config(options: &TlsOptions<'_>) -> Result<ClientConfig, String> {
    let system = SYSTEM_BUNDLES.into_iter().map(Path::new).find(|path| path.exists());
    let bundle = options.cacert.or(system).ok_or("no system CA bundle was found: pass --cacert")?;
    let trusted = certificates("--cacert", bundle)?;
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(trusted.iter().cloned());
    let standard = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider)).build();
    let standard = standard.map_err(|error| format!("--cacert {}: {error}", bundle.display()))?;
    let pinned = if options.cacert.is_some() { trusted } else { Vec::new() };
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier { pinned, standard }));
    let Some((cert, key)) = options.identity else { return Ok(builder.with_no_client_auth()) };
    let private =
        PrivateKeyDer::from_pem_file(key).map_err(|error| format!("--key {}: {error}", redacted_path(key)))?;
    let identity = certified_key(certificates("--cert", cert)?, private, &provider);
    let identity = identity.map_err(|error| format!("--cert and --key: {error}"))?;
    Ok(builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))))
}

/// Completes the handshake with the server at `address`.
pub(crate) fn handshake(
    options: &TlsOptions<'_>,
    address: &str,
    mut stream: TcpStream,
) -> Result<StreamOwned<ClientConnection, TcpStream>, String> {
    let mut config = config(options)?;
    config.alpn_protocols.extend(options.alpn.map(|protocol| protocol.as_bytes().to_vec()));
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned()).map_err(|error| format!("{host}: {error}"))?;
    let mut connection = ClientConnection::new(Arc::new(config), name).map_err(|error| error.to_string())?;
    while connection.is_handshaking() {
        connection.complete_io(&mut stream).map_err(|error| format!("TLS: {error}"))?;
    }
    Ok(StreamOwned::new(connection, stream))
}
