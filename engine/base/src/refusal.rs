//! Why a queue, a saga or a barrier refused a call.
//!
//! Programs match [`Error`] exhaustively, so a refusal is an [`Error::InvalidArgument`] whose text
//! starts with the refusal's own.

use crate::error::Error;

/// The reason for a refused call; see [`Error::refusal`]. Neither the call nor its transaction had
/// any effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// The receipt or task token has timed out, or was used already.
    Stale,
    /// The prepared message or the run does not exist.
    NotFound,
    /// The call contradicts an earlier decision, or does not apply to the run's current state.
    WrongState,
}

impl Refusal {
    fn prefix(self) -> &'static str {
        match self {
            Refusal::Stale => "stale: ",
            Refusal::NotFound => "not found: ",
            Refusal::WrongState => "wrong state: ",
        }
    }

    #[doc(hidden)]
    pub fn error(self, detail: impl std::fmt::Display) -> Error {
        Error::invalid(format!("{}{detail}", self.prefix()))
    }
}

impl Error {
    /// Returns the reason and the details, if a queue, a saga or a barrier refused the call.
    pub fn refusal(&self) -> Option<(Refusal, &str)> {
        let Error::InvalidArgument { what } = self else { return None };
        [Refusal::Stale, Refusal::NotFound, Refusal::WrongState]
            .into_iter()
            .find_map(|refusal| Some((refusal, what.strip_prefix(refusal.prefix())?)))
    }
}
