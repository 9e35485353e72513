//! Key counts and random keys that the engine provides without a scan.
//!
//! Guards: the result is as accurate as a scan's. The first query counts all keys once. After that
//! the engine updates the counts on each write.

use corering_engine::KeyCount;
use corering_exec::cell::Answer;
use corering_exec::config::DATABASES;
use corering_exec::errors::CommandError;
use corering_exec::walk::{ENTRIES_PER_TURN, Known};

use super::session::Session;

impl Session {
    /// The key count of each database, if the engine currently knows it.
    pub async fn known_counts(&self) -> Result<Option<Vec<KeyCount>>, CommandError> {
        Ok(self.client().key_counts().await?)
    }

    /// Counts all keys and returns the counts. `None` if another count is running, or if too little
    /// is in memory to keep the counts accurate for long.
    pub async fn count_all(&self) -> Result<Option<Vec<KeyCount>>, CommandError> {
        let Some(mut counting) = self.client().count_keys(DATABASES)? else { return Ok(None) };
        while counting.pass(ENTRIES_PER_TURN)? {
            self.yield_now().await;
        }
        self.known_counts().await
    }

    /// Answers a query without a scan, if possible.
    pub async fn known(&self, asked: Known) -> Result<Option<Answer>, CommandError> {
        match asked {
            Known::Count(database) => {
                let known = match self.known_counts().await? {
                    None => self.count_all().await?,
                    known => known,
                };
                let count = known.and_then(|counts| counts.get(usize::from(database.0)).copied());
                Ok(count.map(|count| Answer::Integer(count.keys as i64)))
            }
            Known::Some(database) => {
                let key = self.client().random_key(database, |end| fastrand::u64(..end))?;
                Ok(key.map(Answer::Bulk))
            }
        }
    }
}
