//! Consistent hashing: which shard owns a key.
//!
//! Each shard has a number of virtual nodes on a ring of 64-bit tokens. A key belongs to the first
//! node at or after its own token (Karger et al., "Consistent Hashing and Random Trees", 1997). A
//! node's position depends only on its shard and number. Changing the shard count therefore moves
//! only the keys of added or removed nodes.
//!
//! Guards: these functions are frozen, because they decide where a key is stored on disk. The test
//! vectors below must never change.

use memchr::memchr;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::ids::{ShardId, Token};
use crate::slots::{SlotRange, slot_of};

/// Virtual nodes per shard in a new database. This keeps the shards' shares within a few percent of
/// each other.
pub const VNODES: u16 = 512;
const KEY_SEED: u64 = 0x436f_7265_7269_6e67; // "Corering"
const NODE_SEED: u64 = 0x7669_7274_6e6f_6465; // "virtnode"

/// Returns the part of a key that decides its shard, by the rule of Redis Cluster: the bytes
/// between the first `{` and the next `}` if there are any, otherwise the whole key.
#[inline]
pub fn hash_tag(key: &[u8]) -> &[u8] {
    if may_have_open_brace(key) { between_braces(key) } else { key }
}

fn between_braces(key: &[u8]) -> &[u8] {
    let Some(open) = memchr(b'{', key) else { return key };
    let inner = &key[open + 1..];
    match memchr(b'}', inner) {
        Some(len) if len > 0 => &inner[..len],
        Some(_) | None => key,
    }
}

/// A quick filter that tests eight bytes at a time. It is false for nearly all keys without a `{`.
#[inline]
fn may_have_open_brace(key: &[u8]) -> bool {
    const ONES: u64 = u64::from_ne_bytes([1; 8]);
    const BRACES: u64 = u64::from_ne_bytes([b'{'; 8]);
    let (chunks, rest) = key.as_chunks();
    // Subtracting 1 from a zero byte sets its highest bit.
    let has_brace = |chunk: &[u8; 8]| {
        let zero_where_open = u64::from_ne_bytes(*chunk) ^ BRACES;
        zero_where_open.wrapping_sub(ONES) & !zero_where_open & (ONES << 7) != 0
    };
    chunks.iter().any(has_brace) || !rest.is_empty() && key.last_chunk().map_or_else(|| rest.contains(&b'{'), has_brace)
}

#[inline]
pub fn token_of(key: &[u8]) -> Token {
    Token(xxh3_64_with_seed(hash_tag(key), KEY_SEED))
}

fn node_token(shard: ShardId, node: u16) -> Token {
    let mut name = [0; 4];
    name[..2].copy_from_slice(&shard.0.to_le_bytes());
    name[2..].copy_from_slice(&node.to_le_bytes());
    Token(xxh3_64_with_seed(&name, NODE_SEED))
}

/// Returns all virtual nodes, sorted by token. Ties go to the lower shard.
fn all_nodes(shards: u16, vnodes: u16) -> Vec<(Token, ShardId)> {
    let nodes = |shard| (0..vnodes).map(move |node| (node_token(ShardId(shard), node), ShardId(shard)));
    let mut all: Vec<_> = (0..shards).flat_map(nodes).collect();
    all.sort_unstable();
    all
}

/// An immutable version of the ring.
#[derive(Clone, Debug)]
pub struct Ring {
    shards: u16,
    /// The nodes, sorted by token. Consecutive nodes of one shard are represented by the last of
    /// them.
    nodes: Vec<(Token, ShardId)>,
    /// The shard of the first node, which also owns the tokens after the last node.
    first: ShardId,
    /// For each bucket (a value of a token's upper bits), the first node at or after its start.
    starts: Vec<u32>,
    shift: u32,
    /// Set if the database is one of several groups.
    slots: Option<SlotRange>,
}

/// Buckets per node. Most buckets then hold no node, which makes the lookup's branch predictable.
const BUCKETS_PER_NODE: usize = 4;

impl Ring {
    pub fn new(shards: u16, vnodes: u16) -> Ring {
        assert!(shards > 0 && vnodes > 0, "a ring has nodes");
        let nodes = all_nodes(shards, vnodes);
        let first = nodes[0].1;
        let runs = nodes.chunk_by(|one, next| one.1 == next.1);
        let nodes: Vec<_> = runs.filter_map(|run| run.last().copied()).collect();
        let bits = (nodes.len() * BUCKETS_PER_NODE).next_power_of_two().trailing_zeros();
        let shift = 64 - bits;
        let mut starts = Vec::with_capacity(1 << bits);
        for (index, (token, _)) in nodes.iter().enumerate() {
            starts.resize((token.0 >> shift) as usize + 1, index as u32);
        }
        starts.resize(1 << bits, nodes.len() as u32);
        Ring { shards, nodes, first, starts, shift, slots: None }
    }

    /// Restricts the ring to the keys of these slots.
    #[must_use]
    pub fn with_slots(self, slots: Option<SlotRange>) -> Ring {
        Ring { slots, ..self }
    }

    #[inline]
    pub fn slots(&self) -> Option<SlotRange> {
        self.slots
    }

    /// Whether a user's key belongs to this database rather than to another group.
    #[inline]
    pub fn has_slot_of(&self, key: &[u8]) -> bool {
        self.slots.is_none_or(|slots| slots.contains(slot_of(key)))
    }

    pub fn shards(&self) -> u16 {
        self.shards
    }

    #[inline]
    pub fn owner(&self, token: Token) -> ShardId {
        if self.shards == 1 {
            return ShardId(0);
        }
        let mut at = self.starts[(token.0 >> self.shift) as usize] as usize;
        while at < self.nodes.len() && self.nodes[at].0 < token {
            at += 1;
        }
        self.nodes.get(at).map_or(self.first, |node| node.1)
    }

    /// Returns the shard that owns `key`. Inlined into every get and put, because a call would cost
    /// as much as the lookup.
    #[inline(always)]
    pub fn owner_of_key(&self, key: &[u8]) -> ShardId {
        if self.shards == 1 { ShardId(0) } else { self.owner(token_of(key)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn hash_tags_follow_the_rule_of_redis_cluster() {
        let cases: [(&[u8], &[u8]); 8] = [
            (b"plain", b"plain"),
            (b"{user1000}.following", b"user1000"),
            (b"foo{}{bar}", b"foo{}{bar}"),
            (b"foo{{bar}}zap", b"{bar"),
            (b"foo{bar}{zap}", b"bar"),
            (b"{open", b"{open"),
            (b"close}only", b"close}only"),
            (b"", b""),
        ];
        for (key, tag) in cases {
            assert_eq!(hash_tag(key), tag);
        }
    }

    #[test]
    fn no_brace_is_overlooked() {
        for len in 0..40 {
            let plain: Vec<u8> = (0..len).map(|i| b'z' + i % 7).map(|b| if b == b'{' { b'|' } else { b }).collect();
            for at in 0..plain.len() {
                let mut key = plain.clone();
                key[at] = b'{';
                assert!(may_have_open_brace(&key), "{len} {at}");
            }
            assert_eq!(hash_tag(&plain), plain);
        }
    }

    #[test]
    fn frozen_vectors() {
        let tokens = [b"".as_slice(), b"a", b"key:000000000042", b"{tag}x", &[0, 255, 10]].map(|k| token_of(k).0);
        assert_eq!(tokens, FROZEN_TOKENS);
        let ring = Ring::new(5, VNODES);
        let owners: Vec<u16> = (0..24u32).map(|i| ring.owner_of_key(format!("key:{i}").as_bytes()).0).collect();
        assert_eq!(owners, FROZEN_OWNERS);
    }

    const FROZEN_TOKENS: [u64; 5] =
        [13561870444536141682, 16589681895150511710, 18281988919769031835, 8428158413424986809, 18147094669521431518];
    const FROZEN_OWNERS: [u16; 24] = [0, 4, 1, 0, 1, 4, 0, 3, 4, 1, 0, 4, 1, 1, 0, 2, 1, 0, 2, 1, 3, 0, 2, 0];

    #[test]
    fn resharding_moves_only_the_keys_of_added_or_removed_shards() {
        let keys: Vec<Vec<u8>> = (0..100_000u32).map(|i| format!("key:{i:012}").into_bytes()).collect();
        for (from, to) in [(1u16, 2u16), (2, 3), (4, 5), (5, 4), (8, 16), (16, 15)] {
            let (before, after) = (Ring::new(from, VNODES), Ring::new(to, VNODES));
            let mut moved = 0usize;
            for key in &keys {
                let (a, b) = (before.owner_of_key(key), after.owner_of_key(key));
                if a != b {
                    moved += 1;
                    // A key moves only to an added shard or away from a removed one.
                    assert!(b.0 >= from || a.0 >= to, "{from} -> {to} moved a key from {a} to {b}");
                }
            }
            let (less, more) = (from.min(to), from.max(to));
            let expected = f64::from(more - less) / f64::from(more);
            let share = moved as f64 / keys.len() as f64;
            assert!(
                (share - expected).abs() < 0.25 * expected + 0.01,
                "{from} -> {to}: {share} moved, {expected} expected"
            );
        }
    }

    #[test]
    fn shards_get_about_equal_shares() {
        for shards in [2u16, 3, 8, 16] {
            let ring = Ring::new(shards, VNODES);
            let mut counts = vec![0u32; usize::from(shards)];
            for i in 0..200_000u32 {
                counts[ring.owner_of_key(&i.to_le_bytes()).index()] += 1;
            }
            let mean = 200_000.0 / f64::from(shards);
            for count in counts {
                assert!((f64::from(count) - mean).abs() < 0.20 * mean, "{shards} shards: {count} of {mean}");
            }
        }
    }

    proptest! {
        #[test]
        fn the_bucket_lookup_agrees_with_a_linear_search(token: u64, shards in 1u16..20, vnodes in 1u16..40) {
            let ring = Ring::new(shards, vnodes);
            let nodes = all_nodes(shards, vnodes);
            let plain = nodes.iter().find(|(node, _)| node.0 >= token).unwrap_or(&nodes[0]).1;
            prop_assert_eq!(ring.owner(Token(token)), plain);
        }
    }
}
