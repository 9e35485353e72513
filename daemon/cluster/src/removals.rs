//! Key revocation: the nodes that were removed from the cluster, and the secrets that replace the
//! ones they knew.
//!
//! Each removal generates a new secret. Members merge their lists in every health check
//! (`health.rs`) and store them in the file `node`. A removed node is never sent the list, so it
//! never learns a later secret.
//!
//! | caller | is accepted |
//! |---|---|
//! | a removed key | never |
//! | a member's key | always |
//! | another key with a proof | if the proof is made with the latest secret that this node has |
//! | another key with an invitation | if its secret is the latest, or was replaced less than an hour ago |
//!
//! The extra hour keeps invitations from before the removal valid. A caller sends a proof for each
//! secret that it has, so a node that missed removals still recognises a leader that joined after
//! them.

use aws_lc_rs::hmac;
use corering_engine::runtime::peers::NodeId;
use serde_json::{Value, json};

use super::identity::{Secret, hex, random_bytes, unhex};
use super::invitation::{self, VALIDITY, now_s};
use super::tls::Fingerprint;

/// Older removals are dropped, so that the list fits into one message. Their secrets stay replaced.
const REMOVALS_MAX: usize = 64;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Removal {
    /// Seconds since 1970.
    time_s: u64,
    key: Fingerprint,
    secret: Secret,
    /// Older releases do not record it.
    number: Option<NodeId>,
}

/// Sorted, oldest first.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Removals(Vec<Removal>);

/// The fingerprints of the caller and the callee.
type Endpoints<'a> = [&'a Fingerprint; 2];

fn proof_input([from, to]: Endpoints<'_>) -> Vec<u8> {
    [b"member".as_slice(), from, to].concat()
}

/// Whether one of `proofs` was made with `secret` for this connection.
pub fn has_valid_proof(proofs: &Value, secret: &Secret, endpoints: Endpoints<'_>) -> bool {
    let (key, input) = (hmac::Key::new(hmac::HMAC_SHA256, secret), proof_input(endpoints));
    let mut proofs = proofs.as_array().into_iter().flatten().filter_map(|proof| unhex(proof.as_str()?));
    proofs.any(|proof| hmac::verify(&key, &input, &proof).is_ok())
}

impl Removals {
    pub fn add(&mut self, key: Fingerprint, number: NodeId) {
        // The new removal must sort last even if this machine's clock is behind.
        let time_s = self.0.last().map_or(0, |last| last.time_s.saturating_add(1)).max(now_s());
        self.merge(Removals(vec![Removal { time_s, key, secret: random_bytes(), number: Some(number) }]));
    }

    pub fn keys(&self) -> impl Iterator<Item = Fingerprint> {
        self.0.iter().map(|removal| removal.key)
    }

    pub fn merge(&mut self, other: Removals) {
        self.0.extend(other.0);
        self.0.sort();
        self.0.dedup_by(|next, kept| {
            let is_same = (next.time_s, next.key, next.secret) == (kept.time_s, kept.key, kept.secret);
            kept.number = if is_same { next.number } else { kept.number };
            is_same
        });
        self.0.drain(..self.0.len().saturating_sub(REMOVALS_MAX));
    }

    pub fn contains(&self, key: &Fingerprint) -> bool {
        self.0.iter().any(|removal| removal.key == *key)
    }

    pub fn highest_number(&self) -> Option<NodeId> {
        self.0.iter().filter_map(|removal| removal.number).max()
    }

    /// The secret that signs invitations now. `first` is the one with which the cluster was
    /// created.
    pub fn latest_secret<'a>(&'a self, first: &'a Secret) -> &'a Secret {
        self.0.last().map_or(first, |last| &last.secret)
    }

    fn secrets<'a>(&'a self, first: &'a Secret) -> impl Iterator<Item = &'a Secret> {
        std::iter::once(first).chain(self.0.iter().map(|removal| &removal.secret))
    }

    pub fn accepts_ticket(&self, ticket: &str, first: &Secret) -> bool {
        let expiries = self.0.iter().map(|next| next.time_s.saturating_add(VALIDITY.as_secs())).chain([u64::MAX]);
        self.secrets(first)
            .zip(expiries)
            .any(|(secret, end_s)| now_s() < end_s && invitation::is_valid_ticket(ticket, secret))
    }

    /// Proofs of membership for one connection; see [`has_valid_proof`].
    pub fn proofs(&self, first: &Secret, endpoints: Endpoints<'_>) -> Value {
        let input = proof_input(endpoints);
        let prove = |secret: &Secret| hex(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), &input).as_ref());
        self.secrets(first).map(prove).collect()
    }

    pub fn to_json(&self) -> Value {
        let encode = |Removal { time_s, key, secret, number }: &Removal| json!({ "time_s": time_s, "key": hex(key), "secret": hex(secret), "number": number.map(|it| it.0) });
        self.0.iter().map(encode).collect()
    }

    /// Returns an empty list for a node of an older release, which has none.
    pub fn from_json(value: &Value) -> Removals {
        let decode = |item: &Value| {
            let bytes = |name: &str| unhex(item[name].as_str()?)?.try_into().ok();
            let number = item["number"].as_u64().and_then(|number| number.try_into().ok()).map(NodeId);
            Some(Removal { time_s: item["time_s"].as_u64()?, key: bytes("key")?, secret: bytes("secret")?, number })
        };
        let mut removals = Removals::default();
        removals.merge(Removals(value.as_array().into_iter().flatten().filter_map(decode).collect()));
        removals
    }
}

#[cfg(test)]
mod tests {
    use super::super::invitation::ticket;
    use super::*;

    const FIRST: Secret = [1; 32];

    #[test]
    fn a_replaced_secret_validates_invitations_for_one_more_hour() {
        let mut removals = Removals::default();
        removals.add([2; 32], NodeId(1));
        assert!(removals.accepts_ticket(&ticket(&FIRST), &FIRST));
        removals.0[0].time_s -= VALIDITY.as_secs();
        assert!(!removals.accepts_ticket(&ticket(&FIRST), &FIRST));
        assert!(removals.accepts_ticket(&ticket(removals.latest_secret(&FIRST)), &FIRST));
    }

    #[test]
    fn a_number_outlasts_the_list_of_an_older_release() {
        let mut removals = Removals::default();
        removals.add([2; 32], NodeId(7));
        let mut relayed = removals.to_json();
        relayed[0].as_object_mut().unwrap().remove("number");
        let mut merged = Removals::from_json(&relayed);
        merged.merge(Removals::from_json(&removals.to_json()));
        merged.merge(Removals::from_json(&relayed));
        assert_eq!((merged.highest_number(), &merged), (Some(NodeId(7)), &removals));
    }

    #[test]
    fn a_proof_is_accepted_by_nodes_that_know_no_later_secret() {
        let (stale, mut current, endpoints) = (Removals::default(), Removals::default(), [&[3; 32], &[4; 32]]);
        current.add([2; 32], NodeId(1));
        assert!(has_valid_proof(&current.proofs(&FIRST, endpoints), stale.latest_secret(&FIRST), endpoints));
        assert!(!has_valid_proof(&stale.proofs(&FIRST, endpoints), current.latest_secret(&FIRST), endpoints));
        assert!(!has_valid_proof(&current.proofs(&FIRST, endpoints), &FIRST, [&[5; 32], &[4; 32]]));
    }

    #[test]
    fn the_list_is_bounded_and_keeps_the_latest_removals() {
        let mut removals = Removals::default();
        (0..100).for_each(|key| removals.add([key; 32], NodeId(1)));
        assert!(removals.contains(&[99; 32]) && !removals.contains(&[0; 32]));
        assert_eq!(Removals::from_json(&removals.to_json()), removals);
        assert!(removals.to_json().to_string().len() < 16 << 10);
    }
}
