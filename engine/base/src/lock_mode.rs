//! The modes in which a lock can be held.

/// The mode in which a lock is held.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
pub enum Mode {
    /// One holder only.
    Exclusive,
    /// Any number of shared holders.
    Shared,
    /// Takes `units` of `permits` permits in total. All users of the semaphore must give the same
    /// `permits`.
    Semaphore { permits: u32, units: u32 },
}

impl std::fmt::Display for Mode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Mode::Exclusive => f.write_str("exclusive"),
            Mode::Shared => f.write_str("shared"),
            Mode::Semaphore { permits, units } => write!(f, "{units} of {permits} permits"),
        }
    }
}

impl Mode {
    /// The mode's name in output and in commands.
    pub fn word(self) -> &'static str {
        match self {
            Mode::Exclusive => "exclusive",
            Mode::Shared => "shared",
            Mode::Semaphore { .. } => "semaphore",
        }
    }
}
