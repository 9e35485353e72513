//! A shard's lock statistics since the database was opened. Each event is counted when it happens.

macro_rules! counts {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct LockCounts { $($(#[$doc])* pub $name: u64,)* }

        impl LockCounts {
            /// Adds the counts of another shard.
            pub fn add(&mut self, other: &LockCounts) {
                $(self.$name += other.$name;)*
            }

            /// Returns the increase since `base`.
            pub fn since(&self, base: &LockCounts) -> LockCounts {
                LockCounts { $($name: self.$name.saturating_sub(base.$name),)* }
            }
        }
    };
}

counts! {
    /// Grants, including reentrant ones.
    grants,
    /// Non-waiting attempts that were refused because the lock was held, or because grants had not
    /// resumed yet.
    refused,
    /// Waits that timed out.
    timeouts,
    /// Waits that were cancelled.
    cancelled,
    /// Requests that were aborted to break a deadlock.
    deadlocks,
    /// Holds whose lease expired.
    expired,
    /// Holds that ended with their session.
    orphaned,
    /// Guarded writes that were fenced because the lock was lost.
    fenced,
}
