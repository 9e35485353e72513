//! What a channel knows of its acknowledged writes below `sync` (docs/internals/remote-calls.md).
//!
//! Guards: no sync succeeds for writes that another leader, or an earlier boot, had not synced.

use crate::Error;
use crate::status::corering_status::CORERING_ERROR_OUTCOME_UNKNOWN;

#[derive(Default)]
pub struct Unsynced {
    /// The failure domain that holds such writes.
    domain: Option<u64>,
    may_be_lost: bool,
}

impl Unsynced {
    pub fn needs_sync(&self) -> bool {
        self.domain.is_some() || self.may_be_lost
    }

    pub fn on_notice(&mut self, (domain, has_writes): (u64, bool)) {
        self.may_be_lost |= self.domain.is_some_and(|earlier| earlier != domain);
        self.domain = has_writes.then_some(domain);
    }

    /// The error of a sync that the server has completed. It fails all syncs that are in flight together.
    pub fn sync_error(&mut self, has_other_syncs: impl FnOnce() -> bool) -> Option<Error> {
        self.may_be_lost.then(|| {
            self.may_be_lost = has_other_syncs();
            let message = "a leader or the server's machine has failed, and may have lost writes below `sync` \
                that this handle has made since its last sync";
            Error::new(CORERING_ERROR_OUTCOME_UNKNOWN, message)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syncs_fail_only_for_writes_that_were_left_in_another_domain() {
        for (notices, fails) in [
            (&[(1, true), (1, false)][..], false),
            (&[(1, true), (1, true), (1, false)], false),
            (&[(1, true), (1, false), (2, false)], false),
            (&[(1, true), (2, false)], true),
            (&[(1, true), (2, true), (2, false), (3, false)], true),
        ] {
            let mut unsynced = Unsynced::default();
            notices.iter().for_each(|notice| unsynced.on_notice(*notice));
            assert_eq!(unsynced.needs_sync(), fails);
            let failed = [true, false, false].map(|has_others| unsynced.sync_error(|| has_others).is_some());
            assert_eq!(failed, [fails, fails, false], "{notices:?}");
        }
    }
}
