//! Invitations (join tokens): the value of `--join`, `ADDRESS:PORT/SECRET`.
//!
//! ```text
//!     0             16       24    40
//!     | fingerprint | expiry | MAC |       the secret, in hexadecimal
//! ```
//!
//! The fingerprint identifies the inviting node, so that no other can impersonate it. The MAC uses
//! the cluster's latest secret (`removals.rs`), so any node can validate an invitation and none has
//! to store it. `expiry` is in seconds since 1970.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use aws_lc_rs::{constant_time, hmac};

use super::identity::{Secret, hex, unhex};
use super::tls::Fingerprint;

/// How long an invitation is valid.
pub(super) const VALIDITY: Duration = Duration::from_secs(3600);
const KEY_LEN: usize = 16;
const LEN: usize = 40;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Invitation {
    /// Host and port of the inviting node.
    pub address: String,
    /// A prefix of its fingerprint.
    pub key: [u8; KEY_LEN],
    /// The expiry and MAC, which the joining node presents to it.
    pub ticket: String,
}

pub(super) fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_secs())
}

fn ticket_mac(secret: &Secret, expiry: [u8; 8]) -> [u8; 16] {
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
    let tag = hmac::sign(&key, &[b"invitation".as_slice(), &expiry].concat());
    let mut mac = [0; 16];
    mac.copy_from_slice(&tag.as_ref()[..16]);
    mac
}

/// Creates a ticket to present to a cluster node. Nodes that have the secret create their own.
pub fn ticket(secret: &Secret) -> String {
    let expiry = (now_s() + VALIDITY.as_secs()).to_le_bytes();
    hex(&expiry) + &hex(&ticket_mac(secret, expiry))
}

/// Creates the text of an invitation from the node at `address`.
pub fn invite(address: &str, key: &Fingerprint, secret: &Secret) -> String {
    format!("{address}/{}{}", hex(&key[..KEY_LEN]), ticket(secret))
}

/// Whether the ticket belongs to this cluster and has not expired.
pub fn is_valid_ticket(ticket: &str, secret: &Secret) -> bool {
    let Some(bytes) = unhex(ticket).filter(|bytes| bytes.len() == LEN - KEY_LEN) else { return false };
    let Some((expiry, presented)) = bytes.split_first_chunk::<8>() else { return false };
    constant_time::verify_slices_are_equal(presented, &ticket_mac(secret, *expiry)).is_ok()
        && now_s() < u64::from_le_bytes(*expiry)
}

/// Whether `text` has the form `host:port`.
pub fn is_address(text: &str) -> bool {
    text.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok())
}

impl Invitation {
    pub fn parse(text: &str) -> Option<Invitation> {
        let (address, secret) = text.trim().rsplit_once('/')?;
        if !is_address(address) || !secret.is_ascii() || secret.len() != 2 * LEN {
            return None;
        }
        let (key, ticket) = secret.split_at(2 * KEY_LEN);
        Some(Invitation { address: address.to_owned(), key: unhex(key)?.try_into().ok()?, ticket: ticket.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invitation_is_valid_only_for_its_cluster_and_one_hour() {
        let (key, secret) = ([3; 32], [4; 32]);
        let text = invite("10.0.0.1:16380", &key, &secret);
        let invitation = Invitation::parse(&text).unwrap();
        assert_eq!((invitation.address.as_str(), invitation.key), ("10.0.0.1:16380", [3; 16]));
        assert!(is_valid_ticket(&invitation.ticket, &secret));
        assert!(!is_valid_ticket(&invitation.ticket, &[5; 32]));
        assert!(!is_valid_ticket("", &secret));
        let past = (now_s() - 1).to_le_bytes();
        assert!(!is_valid_ticket(&format!("{}{}", hex(&past), hex(&ticket_mac(&secret, past))), &secret));
        for wrong in ["", "10.0.0.1:16380", "10.0.0.1/00", "a:x/00", &text[1..text.len() - 1]] {
            assert_eq!(Invitation::parse(wrong), None, "{wrong}");
        }
    }
}
