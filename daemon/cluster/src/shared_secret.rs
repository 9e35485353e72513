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

use super::door::set_patience;
use super::identity::{hex, unhex};
use super::invitation::Invitation;
use super::secure::{Fingerprint, Secure};
use super::words::{self, Refusal};

/// The contacted peer sees a MAC and can guess secrets against it offline.
const LEN_MIN: usize = 32;
const PATIENCE: Duration = Duration::from_secs(2);
const ASKS: &[u8] = b"asks";
const INVITES: &[u8] = b"invites";

pub struct SharedSecret(hmac::Key);

/// The fingerprints of the caller and the callee.
type Ends<'a> = [&'a Fingerprint; 2];

impl SharedSecret {
    /// Reads the secret, without surrounding whitespace and a leading UTF-8 byte order mark.
    pub fn read(path: &Path) -> Result<SharedSecret, Failure> {
        let refused = |why: String| Failure::usage(format!("cluster-secret-file: {}: {why}", redacted_path(path)));
        let bytes = std::fs::read(path).map_err(|error| refused(error.to_string()))?;
        let secret = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes).trim_ascii();
        if secret.len() < LEN_MIN {
            return Err(refused(format!("the secret must have at least {LEN_MIN} bytes; generate one with `openssl rand -hex 32`")));
        }
        Ok(SharedSecret(hmac::Key::new(hmac::HMAC_SHA256, secret)))
    }

    fn seal(&self, what: &[u8], [asks, asked]: Ends<'_>) -> String {
        hex(hmac::sign(&self.0, &[what, asks, asked].concat()).as_ref())
    }

    fn is_sealed(&self, words: &Value, what: &[u8], [asks, asked]: Ends<'_>) -> bool {
        let seal = words["seal"].as_str().and_then(unhex);
        seal.is_some_and(|seal| hmac::verify(&self.0, &[what, asks, asked].concat(), &seal).is_ok())
    }

    /// Requests an invitation from the node at this address.
    pub fn ask(&self, address: &str, secure: &Secure) -> io::Result<Invitation> {
        let stream = connect(address, PATIENCE)?;
        set_patience(&stream, Some(PATIENCE))?;
        let (mut stream, key) = secure.meet(stream)?;
        let ends = [&secure.fingerprint, &key];
        let answer = words::ask(&mut stream, &json!({ "want": "invitation", "seal": self.seal(ASKS, ends) }))?;
        let invitation = answer["invitation"].as_str().and_then(Invitation::parse);
        let invitation = invitation.filter(|_| self.is_sealed(&answer, INVITES, ends));
        invitation
            .ok_or_else(|| io::Error::new(io::ErrorKind::PermissionDenied, "the peer does not have the cluster secret"))
    }
}

/// Returns the reply to an [invitation request](SharedSecret::request_invitation).
pub fn answer(secret: Option<&SharedSecret>, wish: &Value, ends: Ends<'_>, invite: impl FnOnce() -> String) -> Value {
    match secret.filter(|secret| secret.is_sealed(wish, ASKS, ends)) {
        Some(secret) => json!({ "invitation": invite(), "seal": secret.seal(INVITES, ends) }),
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
    fn a_seal_holds_for_its_secret_and_its_two_keys() {
        let (secret, [one, other, between]) = (read(SECRET).unwrap(), [[1; 32], [2; 32], [3; 32]]);
        let wish = json!({ "seal": secret.seal(ASKS, [&one, &other]) });
        let is_invited = |secret, ends| answer(secret, &wish, ends, String::new).get("invitation").is_some();
        let (as_saved, another) = (read(&format!("\u{feff}{SECRET}\r\n")).unwrap(), read(&SECRET.repeat(2)).unwrap());
        assert!(is_invited(Some(&as_saved), [&one, &other]));
        assert!(!is_invited(Some(&another), [&one, &other]) && !is_invited(None, [&one, &other]));
        assert!(!is_invited(Some(&secret), [&between, &other]) && !is_invited(Some(&secret), [&one, &between]));
        assert!(read(&SECRET[1..]).is_err_and(|failure| failure.message.contains("at least 32 bytes")));
    }

    #[test]
    fn a_stranger_that_gives_the_seal_back_is_not_taken_for_the_cluster() {
        let [own, stranger] = [(), ()].map(|()| Secure::new(&new_key().unwrap()).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let (mut stream, _) = stranger.accept(listener.accept().unwrap().0).unwrap();
                let seal = words::hear(&mut stream).unwrap()["seal"].clone();
                let invitation = invite(&address, &stranger.fingerprint, &[0; 32]);
                words::say(&mut stream, &json!({ "invitation": invitation, "seal": seal })).unwrap();
            });
            let refused = read(SECRET).unwrap().ask(&address, &own).unwrap_err();
            assert_eq!(refused.to_string(), "the peer does not have the cluster secret");
        });
    }
}
