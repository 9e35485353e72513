//! Support for certificates that OpenSSL accepts and rustls rejects: X.509 v1, as
//! `openssl x509 -req` creates them, and CA certificates used as end-entity certificates.
//!
//! Guards: the standard verifier runs first, and its rejections stand except in those two cases.
//! For those, this module makes the same checks: the CA's signature, the validity period, and that
//! the client holds the key. Intermediate certificates are not supported for them.

use std::sync::Arc;

use corering_connect::der::{Certificate, may_issue};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, InconsistentKeys, RootCertStore, SignatureScheme,
};
use webpki::{Error as Judgement, RawPublicKeyEntity, anchor_from_trusted_cert};

const BAD_ENCODING: Error = Error::InvalidCertificate(CertificateError::BadEncoding);
const UNKNOWN_ISSUER: Error = Error::InvalidCertificate(CertificateError::UnknownIssuer);
const BAD_SIGNATURE: Error = Error::InvalidCertificate(CertificateError::BadSignature);

fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<Certificate<'a>, Error> {
    Certificate::parse(certificate).ok_or(BAD_ENCODING)
}

/// Whether the certificate was rejected only for being X.509 v1 or a CA certificate.
fn is_unsupported_form(error: &Error) -> bool {
    let Error::InvalidCertificate(CertificateError::Other(other)) = error else { return false };
    matches!(other.0.downcast_ref(), Some(Judgement::UnsupportedCertVersion | Judgement::CaUsedAsEndEntity))
}

/// Pairs this process's certificate chain with its private key, and checks that they match.
pub fn with_key(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, Error> {
    let certified = CertifiedKey::new(chain, provider.key_provider.load_private_key(key)?);
    match certified.keys_match() {
        Ok(()) | Err(Error::InconsistentKeys(InconsistentKeys::Unknown)) => Ok(certified),
        Err(error) if is_unsupported_form(&error) => {
            let own = parse(certified.end_entity_cert()?)?.key;
            match certified.key.public_key() {
                Some(key) if key.as_ref() != own => Err(InconsistentKeys::KeyMismatch.into()),
                _ => Ok(certified),
            }
        }
        Err(error) => Err(error),
    }
}

/// Verifies client certificates.
#[derive(Debug)]
pub struct ClientVerifier {
    /// Takes every listed certificate for a CA, so it verifies no others than those.
    standard: Arc<dyn ClientCertVerifier>,
    /// Trusts those that are CAs, if there are any.
    of_issuers: Option<Arc<dyn ClientCertVerifier>>,
    authorities: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ClientVerifier {
    pub fn new(
        authorities: Vec<CertificateDer<'static>>,
        provider: Arc<CryptoProvider>,
    ) -> Result<Arc<ClientVerifier>, String> {
        let trusting = |certificates: Vec<&CertificateDer<'static>>| {
            let mut roots = RootCertStore::empty();
            for certificate in certificates {
                roots.add(certificate.clone()).map_err(|error| error.to_string())?;
            }
            let built = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider)).build();
            built.map_err(|error| error.to_string())
        };
        let standard = trusting(authorities.iter().collect())?;
        let issuers = authorities.iter().filter(|listed| may_issue(listed));
        let (of_issuers, algorithms) = (trusting(issuers.collect()).ok(), provider.signature_verification_algorithms);
        Ok(Arc::new(ClientVerifier { standard, of_issuers, authorities, algorithms }))
    }

    fn verify_fallback(&self, presented: &CertificateDer<'_>, now: UnixTime) -> Result<(), Error> {
        let certificate = parse(presented)?;
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        if now < certificate.not_before {
            return Err(CertificateError::NotValidYet.into());
        }
        if now > certificate.not_after {
            return Err(CertificateError::Expired.into());
        }
        if self.authorities.iter().any(|authority| authority == presented) {
            return Ok(());
        }
        // A CA certificate that is not one of the trusted CAs is not accepted on its signature
        // alone.
        if !certificate.is_v1 {
            return Err(UNKNOWN_ISSUER);
        }
        let mut rejection = UNKNOWN_ISSUER;
        for authority in &self.authorities {
            // A CA with name constraints cannot vouch for a certificate that has no such names.
            let has_name_constraints =
                anchor_from_trusted_cert(authority).map_or(true, |anchor| anchor.name_constraints.is_some());
            let authority = parse(authority)?;
            if has_name_constraints || !authority.is_authority() || authority.subject != certificate.issuer {
                continue;
            }
            if self.is_signed_by(&certificate, &authority)? {
                return Ok(());
            }
            rejection = BAD_SIGNATURE;
        }
        Err(rejection)
    }

    fn is_signed_by(&self, certificate: &Certificate<'_>, authority: &Certificate<'_>) -> Result<bool, Error> {
        let key = SubjectPublicKeyInfoDer::from(authority.key);
        let key = RawPublicKeyEntity::try_from(&key).map_err(|_| BAD_ENCODING)?;
        let algorithms = self.algorithms.all.iter();
        let mut named = algorithms.filter(|algorithm| algorithm.signature_alg_id().as_ref() == certificate.algorithm);
        Ok(named.any(|algorithm| key.verify_signature(*algorithm, certificate.signed, certificate.signature).is_ok()))
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.standard.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let is_listed = self.authorities.iter().any(|listed| listed == end_entity);
        let verifier = if is_listed { &self.standard } else { self.of_issuers.as_ref().ok_or(UNKNOWN_ISSUER)? };
        match verifier.verify_client_cert(end_entity, intermediates, now) {
            Err(error) if is_unsupported_form(&error) => {
                self.verify_fallback(end_entity, now).map(|()| ClientCertVerified::assertion())
            }
            result => result,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.standard.verify_tls12_signature(message, cert, dss) {
            Err(error) if is_unsupported_form(&error) => {}
            result => return result,
        }
        let key = SubjectPublicKeyInfoDer::from(parse(cert)?.key);
        let key = RawPublicKeyEntity::try_from(&key).map_err(|_| BAD_ENCODING)?;
        let (_, algorithms) =
            self.algorithms.mapping.iter().find(|(scheme, _)| *scheme == dss.scheme).ok_or(BAD_SIGNATURE)?;
        let is_valid =
            algorithms.iter().any(|algorithm| key.verify_signature(*algorithm, message, dss.signature()).is_ok());
        if is_valid { Ok(HandshakeSignatureValid::assertion()) } else { Err(BAD_SIGNATURE) }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.standard.verify_tls13_signature(message, cert, dss) {
            Err(error) if is_unsupported_form(&error) => {
                let key = SubjectPublicKeyInfoDer::from(parse(cert)?.key);
                verify_tls13_signature_with_raw_key(message, &key, dss, &self.algorithms)
            }
            result => result,
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.standard.supported_verify_schemes()
    }
}
