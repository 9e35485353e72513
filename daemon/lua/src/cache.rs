//! The script cache, in which EVALSHA looks up scripts.
//!
//! Guards: scripts from SCRIPT LOAD stay until SCRIPT FLUSH. Of those passed only to EVAL, the last
//! few hundred stay. Both sets are bounded.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use parking_lot::RwLock;

use super::busy::BusyTracker;
use super::functions::Functions;

/// Maximum number of cached scripts that came from EVAL.
const EVALUATED_MAX: usize = 500;
/// Maximum total size of the scripts from SCRIPT LOAD.
const LOADED_BYTES_MAX: usize = 64 << 20;

/// A script's identifier: the SHA-1 of its source. It is only a name and has no security role.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Sha([u8; 20]);

impl Sha {
    pub fn of(text: &[u8]) -> Sha {
        Sha(sha1_smol::Sha1::from(text).digest().bytes())
    }

    /// Parses 40 hexadecimal digits in upper or lower case.
    pub fn parse(hex: &[u8]) -> Option<Sha> {
        if hex.len() != 40 {
            return None;
        }
        let mut bytes = [0; 20];
        for (byte, digits) in bytes.iter_mut().zip(hex.chunks(2)) {
            *byte = u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()?;
        }
        Some(Sha(bytes))
    }

    pub fn bytes(&self) -> [u8; 20] {
        self.0
    }

    pub fn hex(&self) -> String {
        self.0.iter().map(|byte| format!("{byte:02x}")).collect()
    }
}

#[derive(Default)]
struct ScriptCache {
    loaded: HashMap<Sha, Arc<[u8]>>,
    loaded_bytes: usize,
    evaluated: HashMap<Sha, Arc<[u8]>>,
    eviction_order: VecDeque<Sha>,
}

#[derive(Default)]
pub struct Scripts {
    cache: RwLock<ScriptCache>,
    /// Long-running scripts.
    pub busy: Arc<BusyTracker>,
    pub functions: Functions,
}

impl Scripts {
    pub fn get(&self, sha: &Sha) -> Option<Arc<[u8]>> {
        let cache = self.cache.read();
        cache.loaded.get(sha).or_else(|| cache.evaluated.get(sha)).cloned()
    }

    /// Returns the number of distinct cached scripts.
    pub fn count(&self) -> usize {
        let cache = self.cache.read();
        cache.loaded.len() + cache.evaluated.keys().filter(|sha| !cache.loaded.contains_key(*sha)).count()
    }

    /// Caches a script that was passed to EVAL.
    pub fn cache_evaluated(&self, sha: &Sha, source: &[u8]) -> Arc<[u8]> {
        if let Some(cached) = self.get(sha) {
            return cached;
        }
        let source: Arc<[u8]> = source.into();
        let mut cache = self.cache.write();
        if cache.evaluated.insert(sha.clone(), Arc::clone(&source)).is_none() {
            cache.eviction_order.push_back(sha.clone());
        }
        if cache.eviction_order.len() > EVALUATED_MAX
            && let Some(oldest) = cache.eviction_order.pop_front()
        {
            cache.evaluated.remove(&oldest);
        }
        source
    }

    /// Caches a script for SCRIPT LOAD. Returns false if the cache is full.
    pub fn load(&self, sha: &Sha, source: &[u8]) -> bool {
        let mut cache = self.cache.write();
        if cache.loaded.contains_key(sha) {
            return true;
        }
        if cache.loaded_bytes + source.len() > LOADED_BYTES_MAX {
            return false;
        }
        cache.loaded_bytes += source.len();
        cache.loaded.insert(sha.clone(), source.into());
        true
    }

    /// The scripts from SCRIPT LOAD.
    pub fn loaded(&self) -> HashMap<Sha, Arc<[u8]>> {
        self.cache.read().loaded.clone()
    }

    pub fn flush(&self) {
        *self.cache.write() = ScriptCache::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_are_cached_by_sha_within_limits() {
        let sha = Sha::of(b"return 1");
        assert_eq!(sha.hex(), "e0e1f9fabfc9d4800c877a703b823ac0578ff8db");
        assert_eq!(Sha::parse(sha.hex().to_uppercase().as_bytes()), Some(sha.clone()));
        assert!(
            Sha::parse(b"e0e1").is_none() && Sha::parse(&[b'g'; 40]).is_none() && Sha::parse(&[0xff; 40]).is_none()
        );
        let scripts = Scripts::default();
        assert!(scripts.get(&sha).is_none() && scripts.load(&sha, b"return 1"));
        for n in 0..EVALUATED_MAX + 1 {
            let source = n.to_string();
            scripts.cache_evaluated(&Sha::of(source.as_bytes()), source.as_bytes());
        }
        assert!(scripts.get(&Sha::of(b"0")).is_none(), "the oldest script was not evicted");
        assert!(scripts.get(&Sha::of(b"1")).is_some() && scripts.get(&sha).is_some());
        assert!(!scripts.load(&Sha::of(b"long"), &vec![b' '; LOADED_BYTES_MAX]));
        scripts.flush();
        assert!(scripts.get(&sha).is_none());
    }
}
