//! What the engine knows of all keys without a look at each.
//!
//! Guards: it is as true as what that look would find. The first question has all keys counted once; from then on the engine counts what is written.

use corering_engine::KeyCount;
use corering_exec::cell::Answer;
use corering_exec::config::DATABASES;
use corering_exec::errors::CommandError;
use corering_exec::walk::{ENTRIES_PER_TURN, Known};

use super::session::Session;

impl Session {
    /// How many keys each database has, if that is known now.
    pub async fn known_counts(&self) -> Result<Option<Vec<KeyCount>>, CommandError> {
        Ok(self.client().key_counts().await?)
    }

    /// The same after a count of all keys. `None`: others are at that, or it can't be known for long, because too little is in memory.
    pub async fn count_all(&self) -> Result<Option<Vec<KeyCount>>, CommandError> {
        let Some(mut counting) = self.client().count_keys(DATABASES)? else { return Ok(None) };
        while counting.pass(ENTRIES_PER_TURN)? {
            self.yield_now().await;
        }
        self.known_counts().await
    }

    /// The answer to a walk that asks for no more than this.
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
