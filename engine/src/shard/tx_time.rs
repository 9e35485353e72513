//! The time of an atomic operation, and the expiries that its commit depends on.

use corering_base::error::Result;
use corering_base::ids::{Expiry, Keyspace};
use corering_base::now::Now;
use corering_base::value::ValueRef;
use corering_lsm::{Lookup, Scratch};
use corering_runtime::OnMiss;

use super::tx::{Tx, TxShard};

impl<'a> Tx<'a> {
    #[inline]
    pub(crate) fn now(&self) -> &Now {
        self.now.get_or_init(|| {
            let mut now = self.context.clock.now();
            if self.may_commit {
                self.shards.iter().for_each(|part| part.expiry_delay.begin(&mut now, self.context.clock));
            }
            now
        })
    }

    /// Whether a stored value of this shard has not expired. If so, the commit depends on that.
    #[inline(always)]
    pub(super) fn is_alive(&self, part: &TxShard<'_>, keyspace: Keyspace, value: &ValueRef<'_>) -> bool {
        if value.expiry.is_never() {
            return true;
        }
        let is_alive = !self.now().is_past(value.expiry, value.version);
        if is_alive && keyspace < Keyspace::FIRST_INTERNAL {
            self.depend_in(part, value.expiry);
        }
        is_alive
    }

    fn depend_in(&self, part: &TxShard<'_>, expiry: Expiry) {
        if self.may_commit && !expiry.is_never() {
            part.expiry_delay.depend_on(expiry, self.now_ms());
        }
    }

    /// Delays `expiry` for the readers of `key`, or of all locked shards, until they see this
    /// operation's commit.
    #[doc(hidden)]
    pub fn depend_on_expiry(&self, key: Option<&[u8]>, expiry: Expiry) {
        if !expiry.is_never() {
            let owner = key.map(|key| self.shard_of(key));
            let parts = self.shards.iter().filter(|part| owner.is_none_or(|owner| owner == part.shard));
            parts.for_each(|part| self.depend_in(part, expiry));
        }
    }

    /// The time of this operation's expiry checks, in wall-clock milliseconds since 1970.
    #[inline]
    pub fn now_ms(&self) -> u64 {
        self.now().unix_ms
    }

    /// Runs `f` as a step that was issued at `unix_ms`: the operation's own writes do not expire
    /// after that time. Stored keys do, because others may have found them absent.
    #[doc(hidden)]
    pub fn issued_at<T>(&mut self, unix_ms: u64, f: impl FnOnce(&mut Tx<'a>) -> T) -> T {
        let before = std::mem::replace(&mut self.issued_ms, unix_ms);
        let result = f(self);
        self.issued_ms = before;
        result
    }

    /// The time by which the operation's own writes expire.
    #[doc(hidden)]
    #[inline]
    pub fn issued_ms(&self) -> u64 {
        self.now_ms().min(self.issued_ms)
    }

    /// Whether the key's stored value was live at `unix_ms`, and has expired.
    #[doc(hidden)]
    pub fn has_expired_since(&self, keyspace: Keyspace, key: &[u8], unix_ms: u64) -> Result<bool> {
        let (part, scratch) = (self.shard_for(key)?, Scratch::default());
        let Lookup::Found(value) = part.state.get_stored(keyspace, key, part.read_ts, scratch.policy(OnMiss::Wait))?
        else {
            return Ok(false);
        };
        let then = Now { unix_ms, ..*self.now() };
        Ok(!self.is_alive(part, keyspace, &value) && !then.is_past(value.expiry, value.version))
    }
}
