//! Command names, for code that knows only a command's index in the command table.

#[derive(Clone, Copy)]
pub struct CommandNames {
    pub count: usize,
    /// Returns the full name of the command at an index.
    pub name_at: fn(u32) -> &'static str,
}
