//! How commands are called, for those who know only their places in the table.

#[derive(Clone, Copy)]
pub struct CommandNames {
    pub count: usize,
    /// The full name at a place.
    pub at: fn(u32) -> &'static str,
}
