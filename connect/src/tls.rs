//! TLS for connections to a server.
//!
//! Guards: the server's certificate is verified. It is accepted if the given CA file contains it, as
//! for a self-signed one, or if a CA in that file issued it for the host.

use std::path::Path;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{
    WantsClientCert, WebPkiServerVerifier, verify_server_cert_signed_by_trust_anchor, verify_server_name,
};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};

use crate::{ConnectOptions, der};

/// Where Linux distributions keep the system's CA bundle.
const SYSTEM_BUNDLES: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/ca-bundle.pem"];

#[derive(Debug)]
struct Verifier {
    /// Certificates accepted as they are. The standard verifier rejects a certificate that is its
    /// own CA, as `openssl req -x509` creates.
    pinned: Vec<CertificateDer<'static>>,
    /// The trusted certificates that are no CAs. Each vouches only for itself.
    leaves: Vec<CertificateDer<'static>>,
    /// `None` if no trusted certificate is a CA.
    standard: Option<Arc<WebPkiServerVerifier>>,
    algorithms: WebPkiSupportedAlgorithms,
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
        if let Some(leaf) = self.leaves.iter().find(|leaf| *leaf == presented) {
            let (parsed, mut itself) = (ParsedCertificate::try_from(presented)?, RootCertStore::empty());
            itself.add(leaf.clone())?;
            if verify_server_cert_signed_by_trust_anchor(&parsed, &itself, &[], now, self.algorithms.all).is_ok() {
                return verify_server_name(&parsed, name).map(|()| ServerCertVerified::assertion());
            }
        }
        let standard = self.standard.as_ref().ok_or(CertificateError::UnknownIssuer)?;
        standard.verify_server_cert(presented, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let found: Vec<_> =
        CertificateDer::pem_file_iter(path).and_then(Iterator::collect).map_err(|error| error.to_string())?;
    if found.is_empty() { Err("it holds no certificate".into()) } else { Ok(found) }
}

/// The distribution's CAs, and those of the file that `SSL_CERT_FILE` names.
fn system_certificates() -> Option<Vec<CertificateDer<'static>>> {
    let bundle = SYSTEM_BUNDLES.into_iter().find_map(|path| certificates(Path::new(path)).ok());
    let named = std::env::var_os("SSL_CERT_FILE").and_then(|path| certificates(path.as_ref()).ok());
    bundle.into_iter().chain(named).reduce(|all, more| [all, more].concat())
}

/// Starts a configuration that trusts the given certificates, or else the system's CAs.
pub fn trusting(
    given: Option<Vec<CertificateDer<'static>>>,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, String> {
    let mut roots = RootCertStore::empty();
    let trusted =
        given.clone().or_else(system_certificates).ok_or("none is given, and no system CA bundle was found")?;
    let (issuers, leaves): (Vec<_>, Vec<_>) = trusted.into_iter().partition(|it| der::may_issue(it));
    roots.add_parsable_certificates(issuers);
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let standard = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider)).build();
    let standard = if leaves.is_empty() { Some(standard.map_err(|error| error.to_string())?) } else { standard.ok() };
    let algorithms = provider.signature_verification_algorithms;
    let verifier = Verifier { pinned: given.unwrap_or_default(), leaves, standard, algorithms };
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    Ok(builder.map_err(|error| error.to_string())?.dangerous().with_custom_certificate_verifier(Arc::new(verifier)))
}

/// The name that the certificate of `host:port` must have.
pub fn server_name(address: &str) -> Result<ServerName<'static>, String> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    ServerName::try_from(host.to_owned()).map_err(|error| format!("{host}: {error}"))
}

pub(crate) fn describe(error: &Error) -> String {
    let hint = match error {
        Error::InvalidCertificate(_) => {
            "; ca_file must hold the server's certificate, or a CA that issued it for this host"
        }
        Error::InvalidMessage(_) => "; if the server does not use TLS, begin the URL with corering://",
        _ => "",
    };
    format!("TLS: {error}{hint}")
}

pub(crate) fn config(options: &ConnectOptions) -> Result<Arc<ClientConfig>, String> {
    let builder = options.ca_file.as_deref().map(certificates).transpose().and_then(trusting);
    let builder = builder.map_err(|error| format!("ca_file: {error}"))?;
    let Some((certificate, key)) = &options.identity else { return Ok(Arc::new(builder.with_no_client_auth())) };
    let chain = certificates(certificate).map_err(|error| format!("cert_file: {error}"))?;
    let key = PrivateKeyDer::from_pem_file(key).map_err(|error| format!("key_file: {error}"))?;
    let key =
        builder.crypto_provider().key_provider.load_private_key(key).map_err(|error| format!("key_file: {error}"))?;
    Ok(Arc::new(builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key))))))
}
