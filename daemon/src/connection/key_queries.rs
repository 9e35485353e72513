//! Key counts and random keys that the engine provides without a scan.
//!
//! Guards: the result is as accurate as a scan's. The first query counts all keys once. After that
//! the engine updates the counts on each write.

use corering_engine::KeyCount;
use corering_engine::runtime::ColdRange;
use corering_exec::cell::Response;
use corering_exec::config::DATABASES;
use corering_exec::errors::CommandError;
use corering_exec::scan::{ENTRIES_PER_YIELD, KeyQuery};

use super::session::Session;

impl Session {
    /// The key count of each database, if the engine currently knows it.
    pub async fn exact_key_counts(&self) -> Result<Option<Vec<KeyCount>>, CommandError> {
        if self.shared().is_follower() {
            return Ok(Some(Vec::new()));
        }
        Ok(self.client().key_counts().await?)
    }

    /// Counts all keys and returns the counts. `None` if another count is running, if too little is
    /// in memory to keep the counts accurate for long, or if a database has a damaged block.
    pub async fn count_all_keys(&self) -> Result<Option<Vec<KeyCount>>, CommandError> {
        let Some(mut counting) = self.client().count_keys(DATABASES)? else { return Ok(None) };
        loop {
            for _ in 0..ENTRIES_PER_YIELD {
                if !counting.cold_ranges().is_empty() {
                    Box::pin(ColdRange::load_missing(&*self.server.executor, || counting.cold_ranges())).await?;
                }
                match counting.pass(1) {
                    Ok(true) => {}
                    Ok(false) => return self.exact_key_counts().await,
                    Err(corering_engine::Error::Corrupt { .. }) => return Ok(None),
                    Err(error) => return Err(error.into()),
                }
            }
            self.yield_now().await;
        }
    }

    /// Answers a query without a scan, if possible.
    pub async fn answer_query(&self, query: KeyQuery) -> Result<Option<Response>, CommandError> {
        match query {
            KeyQuery::Count(database) => {
                let counts = match self.exact_key_counts().await? {
                    None => self.count_all_keys().await?,
                    counts => counts,
                };
                let count = counts.and_then(|counts| counts.get(usize::from(database.0)).copied());
                Ok(count.map(|count| Response::Integer(count.keys as i64)))
            }
            KeyQuery::RandomKey(database) => {
                let key = self.client().random_key(database, |end| fastrand::u64(..end))?;
                Ok(key.map(Response::Bulk))
            }
        }
    }
}
