//! TLS for client connections, configured from the settings.

#![deny(unsafe_code)]

pub mod certificates;

use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::sign::SingleCertAndKey;
use rustls::version::{TLS12, TLS13};
use rustls::{ServerConfig, SupportedCipherSuite};

use crate::certificates::ClientVerifier;
pub use crate::certificates::with_key as certified_key;
use corering_acl::redact::redacted_path;
use corering_connect::der::Certificate;
use corering_exec::config::{Settings, TlsMode, TlsVersion};

#[derive(Clone)]
pub struct Tls {
    config: Arc<ServerConfig>,
    required: bool,
    /// When clients accept the server's certificate, in seconds since 1970.
    validity: RangeInclusive<i64>,
    /// Sorted, and without repetitions.
    client_cas: Vec<CertificateDer<'static>>,
}

fn now() -> i64 {
    i64::try_from(UnixTime::now().as_secs()).unwrap_or(i64::MAX)
}

/// When the first certificate and its issuer are both valid. Later ones do not count, because chains often
/// end with an expired copy of a root that clients trust directly.
fn validity(chain: &[CertificateDer<'_>]) -> RangeInclusive<i64> {
    let Some(own) = Certificate::parse(&chain[0]) else { return i64::MIN..=i64::MAX };
    let issuers = chain.iter().filter_map(|it| Certificate::parse(it)).filter(|it| it.subject == own.issuer);
    let issuer = issuers.filter(|it| it.subject != it.issuer).max_by_key(|it| (it.not_before <= now(), it.not_after));
    let issuer = issuer.as_ref().unwrap_or(&own);
    own.not_before.max(issuer.not_before)..=own.not_after.min(issuer.not_after)
}

/// TLS 1.2 cannot change its keys, so a connection with AES-GCM ends after 2^24 records. ChaCha20 has no
/// such limit, and comes first for that version.
fn provider() -> CryptoProvider {
    let mut provider = rustls::crypto::aws_lc_rs::default_provider();
    provider.cipher_suites.sort_by_key(|suite| match suite {
        SupportedCipherSuite::Tls12(suite) => suite.common.confidentiality_limit < u64::MAX,
        SupportedCipherSuite::Tls13(_) => false,
    });
    provider
}

impl Tls {
    /// Loads the files that the settings name. Returns `None` if TLS is off. An error names the
    /// setting to change.
    pub fn load(settings: &Settings) -> Result<Option<Tls>, String> {
        if settings.tls == TlsMode::No {
            return Ok(None);
        }
        let file = |name: &str, path: &Option<std::path::PathBuf>| {
            path.clone().ok_or_else(|| format!("tls needs {name}: specify a file in PEM format"))
        };
        let (cert_file, key_file) =
            (file("tls-cert-file", &settings.tls_cert_file)?, file("tls-key-file", &settings.tls_key_file)?);
        let key = PrivateKeyDer::from_pem_file(&key_file)
            .map_err(|error| format!("tls-key-file {}: {error}", redacted_path(&key_file)))?;
        let provider = Arc::new(provider());
        let versions = match settings.tls_version {
            None => &[&TLS13, &TLS12][..],
            Some(TlsVersion::V1_2) => &[&TLS12],
            Some(TlsVersion::V1_3) => &[&TLS13],
        };
        let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(versions)
            .map_err(|error| format!("tls: {error}"))?;
        let mut client_cas = Vec::new();
        let builder = match &settings.tls_ca_cert_file {
            None => builder.with_no_client_auth(),
            Some(path) => {
                let failed = |error: String| format!("tls-ca-cert-file {}: {error}", path.display());
                let listed = certificates("tls-ca-cert-file", path)?;
                if listed.iter().filter_map(|it| Certificate::parse(it)).any(|it| it.not_after < now()) {
                    tracing::warn!(
                        "tls-ca-cert-file has an expired certificate; a CA is trusted for as long as it is listed"
                    );
                }
                client_cas.clone_from(&listed);
                client_cas.sort_unstable_by(|one, other| one.as_ref().cmp(other));
                client_cas.dedup();
                let verifier = ClientVerifier::new(listed, Arc::clone(&provider));
                builder.with_client_cert_verifier(verifier.map_err(failed)?)
            }
        };
        let chain = certificates("tls-cert-file", &cert_file)?;
        let validity = validity(&chain);
        if !validity.contains(&now()) {
            tracing::warn!(
                "the certificate in tls-cert-file has expired or is not valid yet, or its issuer's, so most clients will refuse it"
            );
        }
        let certified = certified_key(chain, key, &provider).map_err(|error| {
            format!("tls-cert-file {} and tls-key-file {}: {error}", cert_file.display(), key_file.display())
        })?;
        let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(certified)));
        config.ignore_client_order = true;
        // A resumed session would admit a client whose certificate has expired since.
        if !client_cas.is_empty() {
            (config.session_storage, config.send_tls13_tickets) = (Arc::new(NoServerSessionStorage {}), 0);
        }
        Ok(Some(Tls { config: Arc::new(config), required: settings.tls == TlsMode::Yes, validity, client_cas }))
    }

    pub fn config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.config)
    }

    /// Also true before the certificate is valid.
    pub fn has_expired(&self) -> bool {
        !self.validity.contains(&now())
    }

    /// The certificates of `tls-ca-cert-file`, in an order that does not depend on the file's.
    pub fn client_cas(&self) -> &[CertificateDer<'static>] {
        &self.client_cas
    }

    pub fn is_required(&self) -> bool {
        self.required
    }
}

/// Reads the certificates in a PEM file. `name` is the setting or flag that names the file.
pub fn certificates(name: &str, path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let failed = |error: String| format!("{name} {}: {error}", redacted_path(path));
    let found = CertificateDer::pem_file_iter(path)
        .and_then(Iterator::collect::<Result<Vec<_>, _>>)
        .map_err(|error| failed(error.to_string()))?;
    if found.is_empty() { Err(failed("the file contains no certificate in PEM format".to_owned())) } else { Ok(found) }
}
