//! Keeps a group's pipelines and its prepares off each other's keys. An intent that arrived in the
//! middle of a pipeline would fail one command and let later ones pass, so it could not be repeated.
//!
//! Leaves to the engine's intents: safety. Claims only avoid errors, so they may lapse.

use std::hash::BuildHasher as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use hashbrown::DefaultHashBuilder;
use parking_lot::Mutex;

/// Neither a client that does not read nor a silent coordinator delays others for longer.
const LIFE_MS: u64 = 2000;

struct Claimed {
    /// Sorted, for a prepare.
    hashes: Vec<u64>,
    until_ms: u64,
}

#[derive(Default)]
struct Lists {
    pipelines: Vec<Arc<Claimed>>,
    prepares: Vec<Arc<Claimed>>,
}

#[derive(Default)]
pub struct KeyClaims {
    has_prepared: AtomicBool,
    hasher: DefaultHashBuilder,
    lists: Mutex<Lists>,
}

/// Dropping it frees the keys.
pub struct Claim(Arc<KeyClaims>, Arc<Claimed>);

fn overlap(pipeline: &Claimed, prepare: &Claimed, now_ms: u64) -> bool {
    now_ms < pipeline.until_ms.min(prepare.until_ms)
        && pipeline.hashes.iter().any(|hash| prepare.hashes.binary_search(hash).is_ok())
}

impl KeyClaims {
    /// Pipelines need no claims until a commit over groups has come here.
    pub fn are_needed(&self) -> bool {
        self.has_prepared.load(Ordering::Relaxed)
    }

    pub fn expect_prepares(&self) {
        self.has_prepared.store(true, Ordering::Relaxed);
    }

    fn hash<'a>(&self, keys: impl Iterator<Item = &'a [u8]>, now_ms: u64) -> Claimed {
        Claimed { hashes: keys.map(|key| self.hasher.hash_one(key)).collect(), until_ms: now_ms + LIFE_MS }
    }

    /// Refuses further prepares of these keys. The pipeline then [waits](Claim::must_wait) for earlier ones.
    pub fn for_pipeline<'a>(self: &Arc<Self>, keys: impl Iterator<Item = &'a [u8]>, now_ms: u64) -> Claim {
        let claimed = Arc::new(self.hash(keys, now_ms));
        self.lists.lock().pipelines.push(Arc::clone(&claimed));
        Claim(Arc::clone(self), claimed)
    }

    /// Returns `None` if a pipeline has one of the keys.
    pub(crate) fn for_prepare<'a>(
        self: &Arc<Self>,
        keys: impl Iterator<Item = &'a [u8]>,
        now_ms: u64,
    ) -> Option<Claim> {
        let mut claimed = self.hash(keys, now_ms);
        claimed.hashes.sort_unstable();
        let (claimed, mut lists) = (Arc::new(claimed), self.lists.lock());
        if lists.pipelines.iter().any(|pipeline| overlap(pipeline, &claimed, now_ms)) {
            return None;
        }
        lists.prepares.push(Arc::clone(&claimed));
        Some(Claim(Arc::clone(self), claimed))
    }
}

impl Claim {
    pub fn must_wait(&self, now_ms: u64) -> bool {
        self.0.lists.lock().prepares.iter().any(|prepare| overlap(&self.1, prepare, now_ms))
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let Lists { pipelines, prepares } = &mut *self.0.lists.lock();
        [pipelines, prepares].into_iter().for_each(|list| list.retain(|other| !Arc::ptr_eq(other, &self.1)));
    }
}
