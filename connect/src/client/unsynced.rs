//! What a handle knows of its acknowledged writes below `sync` (docs/internals/remote-calls.md).
//!
//! Guards: no sync succeeds for writes that were left unsynced in another failure domain, unless the
//! program had received that error before it started the sync.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use super::identity::Served;
use crate::status::corering_status::{self, CORERING_ERROR_OUTCOME_UNKNOWN};
use crate::{Error, Result};

/// The failure domain that holds such writes of a channel, and a single server's run that acknowledged them.
#[derive(Default)]
pub struct Unsynced(Option<(u64, Option<Served>)>);

impl Unsynced {
    pub fn needs_sync(&self) -> bool {
        self.0.is_some()
    }

    pub fn on_notice(&mut self, (domain, has_writes): (u64, bool), served: Option<Served>, losses: &Losses) {
        if let Some((earlier_domain, earlier)) = std::mem::replace(&mut self.0, has_writes.then_some((domain, served)))
            && (earlier_domain != domain || served.zip(earlier).is_some_and(|(now, earlier)| now.lacks_run(&earlier)))
        {
            losses.found.fetch_add(1, SeqCst);
        }
    }
}

/// Counts the possible losses of all channels of a handle.
#[derive(Default)]
pub struct Losses {
    found: AtomicU64,
    reported: AtomicU64,
}

impl Losses {
    pub fn reported(&self) -> u64 {
        self.reported.load(SeqCst)
    }

    /// The result of a sync that the server has completed, and that started after `reported` losses.
    pub fn check(&self, reported: u64) -> Result<()> {
        let message = "a leader, or the server's machine or disk, has failed and may have lost writes below `sync` \
            that this handle has made since its last sync";
        if self.found.load(SeqCst) > reported {
            Err(Error::new(CORERING_ERROR_OUTCOME_UNKNOWN, message))
        } else {
            Ok(())
        }
    }

    /// The program receives this error of a sync.
    pub fn note_delivery(&self, status: corering_status) {
        if status == CORERING_ERROR_OUTCOME_UNKNOWN {
            self.reported.fetch_max(self.found.load(SeqCst), SeqCst);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syncs_fail_for_writes_that_were_left_in_another_domain_until_the_program_knows() {
        for (notices, fails) in [
            (&[(1, true), (1, false)][..], false),
            (&[(1, true), (1, true), (1, false)], false),
            (&[(1, true), (1, false), (2, false)], false),
            (&[(1, true), (2, false)], true),
            (&[(1, true), (2, true), (2, false), (3, false)], true),
        ] {
            let (mut unsynced, losses) = (Unsynced::default(), Losses::default());
            notices.iter().for_each(|notice| unsynced.on_notice(*notice, None, &losses));
            let (sync, in_flight) = (|| losses.check(losses.reported()), losses.reported());
            let (abandoned, delivered) = (sync(), sync().inspect_err(|error| losses.note_delivery(error.status)));
            let failed = [abandoned, delivered, losses.check(in_flight), sync()].map(|result| result.is_err());
            assert_eq!(failed, [fails, fails, fails, false], "{notices:?}");
        }
    }
}
