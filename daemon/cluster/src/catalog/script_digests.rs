//! Finds the scripts that two nodes have in common, so that a new connection does not transfer them again.
//!
//! A script's key is its hash. The keys fall into buckets by their last byte, and the nodes compare a digest of each bucket.

use std::collections::BTreeMap;

use aws_lc_rs::digest::{Context, SHA256};
use serde_json::Value;

use super::snapshot::{SCRIPT, Snapshot};
use crate::identity::hex;

fn bucket_of(key: &[u8]) -> Option<u8> {
    key.strip_prefix(SCRIPT)?.last().copied()
}

fn by_bucket(snapshot: &Snapshot) -> impl Iterator<Item = (u8, String)> {
    let mut buckets = BTreeMap::new();
    for (bucket, key) in snapshot.entries.keys().filter_map(|key| Some((bucket_of(key)?, key))) {
        buckets.entry(bucket).or_insert_with(|| Context::new(&SHA256)).update(key);
    }
    buckets.into_iter().map(|(bucket, context)| (bucket, hex(context.finish().as_ref())))
}

pub fn digests(snapshot: &Snapshot) -> Value {
    by_bucket(snapshot).map(|(_, digest)| digest).collect()
}

/// The scripts of the buckets for which the peer has sent the same digest. An older release sends none.
pub fn common(own: &Snapshot, peer_digests: &Value) -> Snapshot {
    let Some(sent) = peer_digests.as_array().filter(|sent| !sent.is_empty()) else { return Snapshot::default() };
    let equal = BTreeMap::from_iter(by_bucket(own).filter(|(_, digest)| sent.iter().any(|theirs| theirs == digest)));
    let mut entries = own.entries.clone();
    entries.retain(|key, _| bucket_of(key).is_some_and(|bucket| equal.contains_key(&bucket)));
    Snapshot { entries, ..Snapshot::default() }
}

#[cfg(test)]
mod tests {
    use super::super::snapshot::{USER, key};
    use super::*;

    /// A user and a subset of four scripts, in two buckets.
    fn catalog(subset: u8) -> Snapshot {
        let names = [b"a0", b"b0", b"a1", b"b1"].into_iter().enumerate().filter(|(bit, _)| subset >> bit & 1 == 1);
        let scripts = names.map(|(_, name)| (key(SCRIPT, name), name[..].into()));
        let entries = scripts.chain([(key(USER, b"a0"), [subset].into())]).collect();
        Snapshot { version: 1, rights_version: 1, entries }
    }

    #[test]
    fn a_transfer_omits_equal_buckets_and_yields_the_whole_catalog() {
        for (one, two) in (0..16).flat_map(|one| (0..16).map(move |two| (one, two))) {
            let (sender, receiver) = (catalog(one), catalog(two));
            let omitted = common(&sender, &digests(&receiver));
            let message = sender.to_json(&omitted);
            let differing = [0b0011, 0b1100].into_iter().filter(|mask| one & mask != two & mask);
            let scripts: u32 = differing.map(|mask| (one & mask).count_ones()).sum();
            assert_eq!(message["edits"].as_object().unwrap().len(), 1 + scripts as usize);
            assert_eq!(Snapshot::from_json(&message, &common(&receiver, &digests(&omitted))), Some(sender));
        }
        assert_eq!(common(&catalog(15), &Value::Null), Snapshot::default());
    }
}
