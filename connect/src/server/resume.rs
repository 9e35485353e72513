//! Cursors of a shared directory, which continue at its next owner.
//!
//! Guards: a cursor continues only if the log shows that no commit has touched its range since it was
//! opened, so it returns what it would have returned. Keys that have expired meanwhile may be missing.

use std::ops::Bound;
use std::time::Duration;

use futures_lite::future::poll_once;

use super::session::{Encoded, Session, encoded};
use crate::engine::{CommitTs, ScanRange, WatchOptions, WatchSelection};
use crate::protocol::{CursorOptions, Header, Source};
use crate::{Error, Result};

impl Session {
    /// Returns a commit up to which the cursor has everything, unless finding that out would mean a wait.
    pub async fn open_resumable(&self, header: Header, options: CursorOptions, since: Option<CommitTs>) -> Encoded {
        let before = poll_once(self.client.snapshot_async()).await.transpose()?.map(|snapshot| snapshot.version());
        let (range, cursor) = (options.range.clone(), self.cursor(Source::Latest, options).await?);
        if let Some(since) = since {
            self.check_unchanged(&range, since).await?;
        }
        self.insert(header.id, cursor)?;
        encoded(since.or(before))
    }

    async fn check_unchanged(&self, range: &ScanRange, since: CommitTs) -> Result<()> {
        let changed =
            || Error::disconnected("the directory's owner has changed, and so has the range; begin a new iterator");
        let lower = if let Bound::Included(key) | Bound::Excluded(key) = &range.lower { &key[..] } else { &[] };
        let upper = match &range.upper {
            Bound::Included(key) => Some([&key[..], &[0]].concat()),
            Bound::Excluded(key) => Some(key.clone()),
            Bound::Unbounded => None,
        };
        let Ok(keys) = WatchSelection::range(lower, upper.as_deref()) else { return Ok(()) };
        // This is after every commit that the cursor sees.
        let now = self.client.last_commit();
        let options = WatchOptions { from: Some(since), ..WatchOptions::default() };
        let watch = self.client.watch_selection(range.keyspace, keys, options).map_err(|_| changed())?;
        loop {
            let progress = watch.progress();
            match watch.try_next_update() {
                Ok(None) if progress >= now => return Ok(()),
                Ok(None) => self.executor.sleep(Duration::from_millis(1)).await,
                Ok(Some(update)) if update.event.at > now => return Ok(()),
                Ok(Some(_)) | Err(_) => return Err(changed()),
            }
        }
    }
}
