//! Joining with a pre-shared secret: a node that proves that it has the secret in
//! `cluster-secret-file` gets an invitation from any node with the same secret.
//!
//! Guards: the secret is never sent. Each end proves that it has it with a MAC over the keys of
//! both ends of the connection. So a proof cannot be replayed on another connection, and a man in
//! the middle cannot pose as the cluster.

use std::io;
use std::path::Path;
use std::time::Duration;

use aws_lc_rs::hmac;
use corering_acl::redact::redacted_path;
use corering_engine::runtime::net::connect;
use corering_exec::exit::Failure;
use serde_json::{Value, json};

use super::identity::{hex, unhex};
use super::invitation::Invitation;
use super::listener::set_timeouts;
use super::protocol::{self, Refusal};
use super::tls::{Fingerprint, NodeTls};

/// The contacted peer sees a MAC and can guess secrets against it offline.
const LEN_MIN: usize = 32;
const TIMEOUT: Duration = Duration::from_secs(2);
const REQUEST_LABEL: &[u8] = b"asks";
const REPLY_LABEL: &[u8] = b"invites";

pub struct SharedSecret(hmac::Key);

/// The fingerprints of the caller and the callee.
type Endpoints<'a> = [&'a Fingerprint; 2];

impl SharedSecret {
    /// Reads the secret, without surrounding whitespace and a leading UTF-8 byte order mark.
    pub fn read(path: &Path) -> Result<SharedSecret, Failure> {
        let refused =
            |reason: String| Failure::usage(format!("cluster-secret-file: {}: {reason}", redacted_path(path)));
        let bytes = std::fs::read(path).map_err(|error| refused(error.to_string()))?;
        let secret = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes).trim_ascii();
        if secret.len() < LEN_MIN {
            return Err(refused(format!(
                "the secret must have at least {LEN_MIN} bytes; generate one with `openssl rand -hex 32`"
            )));
        }
        Ok(SharedSecret(hmac::Key::new(hmac::HMAC_SHA256, secret)))
    }

    fn mac(&self, label: &[u8], [caller, callee]: Endpoints<'_>) -> String {
        hex(hmac::sign(&self.0, &[label, caller, callee].concat()).as_ref())
    }

    fn has_valid_mac(&self, message: &Value, label: &[u8], [caller, callee]: Endpoints<'_>) -> bool {
        let mac = message["seal"].as_str().and_then(unhex);
        mac.is_some_and(|mac| hmac::verify(&self.0, &[label, caller, callee].concat(), &mac).is_ok())
    }

    /// Requests an invitation from the node at this address.
    pub fn request_invitation(&self, address: &str, tls: &NodeTls) -> io::Result<Invitation> {
        let stream = connect(address, TIMEOUT)?;
        set_timeouts(&stream, Some(TIMEOUT))?;
        let (mut stream, key) = tls.connect_any(stream)?;
        let endpoints = [&tls.fingerprint, &key];
        let reply =
            protocol::call(&mut stream, &json!({ "want": "invitation", "seal": self.mac(REQUEST_LABEL, endpoints) }))?;
        let invitation = reply["invitation"].as_str().and_then(Invitation::parse);
        let invitation = invitation.filter(|_| self.has_valid_mac(&reply, REPLY_LABEL, endpoints));
        invitation
            .ok_or_else(|| io::Error::new(io::ErrorKind::PermissionDenied, "the peer does not have the cluster secret"))
    }
}

/// Returns the reply to an [invitation request](SharedSecret::request_invitation).
pub fn handle_request(
    secret: Option<&SharedSecret>,
    request: &Value,
    endpoints: Endpoints<'_>,
    invite: impl FnOnce() -> String,
) -> Value {
    match secret.filter(|secret| secret.has_valid_mac(request, REQUEST_LABEL, endpoints)) {
        Some(secret) => json!({ "invitation": invite(), "seal": secret.mac(REPLY_LABEL, endpoints) }),
        None => {
            Refusal::Refused("the contacted node has a different cluster-secret-file, or none".to_owned()).to_json()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::super::identity::new_key;
    use super::super::invitation::invite;
    use super::*;

    const SECRET: &str = "0123456789abcdef0123456789abcdef";

    fn read(text: &str) -> Result<SharedSecret, Failure> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        SharedSecret::read(file.path())
    }

    #[test]
    fn a_mac_is_valid_only_for_its_secret_and_both_keys() {
        let (secret, [one, other, middleman]) = (read(SECRET).unwrap(), [[1; 32], [2; 32], [3; 32]]);
        let request = json!({ "seal": secret.mac(REQUEST_LABEL, [&one, &other]) });
        let is_invited =
            |secret, endpoints| handle_request(secret, &request, endpoints, String::new).get("invitation").is_some();
        let (as_saved, another) = (read(&format!("\u{feff}{SECRET}\r\n")).unwrap(), read(&SECRET.repeat(2)).unwrap());
        assert!(is_invited(Some(&as_saved), [&one, &other]));
        assert!(!is_invited(Some(&another), [&one, &other]) && !is_invited(None, [&one, &other]));
        assert!(!is_invited(Some(&secret), [&middleman, &other]) && !is_invited(Some(&secret), [&one, &middleman]));
        assert!(read(&SECRET[1..]).is_err_and(|failure| failure.message.contains("at least 32 bytes")));
    }

    #[test]
    fn an_impostor_that_echoes_the_mac_is_rejected() {
        let [own, impostor] = [(), ()].map(|()| NodeTls::new(&new_key().unwrap()).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let (mut stream, _) = impostor.accept(listener.accept().unwrap().0).unwrap();
                let mac = protocol::read_message(&mut stream).unwrap()["seal"].clone();
                let invitation = invite(&address, &impostor.fingerprint, &[0; 32]);
                protocol::write_message(&mut stream, &json!({ "invitation": invitation, "seal": mac })).unwrap();
            });
            let refused = read(SECRET).unwrap().request_invitation(&address, &own).unwrap_err();
            assert_eq!(refused.to_string(), "the peer does not have the cluster secret");
        });
    }
}
