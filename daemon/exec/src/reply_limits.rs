//! Limits on a reply that is built in memory before it is sent.
//!
//! Guards: such a reply is refused as soon as it passes the limit, not after it is complete. A single
//! value is never too large for `reply-memory-max`, so that whatever is stored can be read or popped.

use corering_resp::{Reply, ReplyFormat};

use super::cell::Response;
use super::errors::{CommandError, CommandResult};
use crate::config::Settings;

const TOO_LONG: &str = "ERR the reply would be longer than";
const ASK_FOR_LESS: &str = "ask for less at a time";
/// The memory that a collected element takes besides its bytes.
const ELEMENT_OVERHEAD: u64 = 32;

#[derive(Clone, Copy)]
pub struct ReplyLimits {
    /// `reply-memory-max`.
    memory: u64,
    /// The hard `client-output-buffer-limit`.
    output: u64,
}

impl ReplyLimits {
    pub const NONE: ReplyLimits = ReplyLimits { memory: u64::MAX, output: u64::MAX };

    #[inline]
    pub fn of(settings: &Settings) -> ReplyLimits {
        let output = settings.client_output_buffer_limit.hard_bytes;
        ReplyLimits { memory: settings.reply_memory_max, output: if output == 0 { u64::MAX } else { output } }
    }

    /// For the replies to which `client-output-buffer-limit` does not apply.
    #[inline]
    pub fn memory_only(self) -> ReplyLimits {
        ReplyLimits { output: u64::MAX, ..self }
    }

    #[inline]
    pub fn bytes(self) -> u64 {
        self.memory.min(self.output)
    }

    #[cold]
    fn refusal(self, advice: &str) -> CommandError {
        let setting = if self.memory < self.output { "reply-memory-max" } else { "client-output-buffer-limit" };
        CommandError::text(format!("{TOO_LONG} {} bytes ({setting}); {advice}", self.bytes()))
    }

    /// Fails if a reply of `len` bytes is too long. `advice` ends the error's text.
    pub fn check(self, len: usize, advice: &str) -> CommandResult {
        if len as u64 > self.bytes() { Err(self.refusal(advice)) } else { Ok(()) }
    }

    /// Lets `f` append a reply to `out`. After an error, the caller discards what was appended.
    #[inline(always)]
    pub fn write<T>(
        self,
        out: &mut Vec<u8>,
        form: ReplyFormat,
        f: impl FnOnce(&mut Reply<'_>) -> Result<T, CommandError>,
    ) -> Result<T, CommandError> {
        let mut reply = Reply::bounded(out, form, self.bytes());
        let written = f(&mut reply)?;
        if reply.is_truncated() { Err(self.refusal(ASK_FOR_LESS)) } else { Ok(written) }
    }

    /// The response that `f` writes, or its error.
    pub fn respond(self, form: ReplyFormat, f: impl FnOnce(&mut Reply<'_>) -> CommandResult) -> Response {
        let mut bytes = Vec::new();
        let output_only = ReplyLimits { memory: u64::MAX, ..self };
        let written = self.write(&mut bytes, form, f).and_then(|()| output_only.check(bytes.len(), ASK_FOR_LESS));
        written.map_or_else(Response::Failed, |()| Response::Raw(bytes))
    }

    /// Starts counting the elements of a reply.
    #[inline]
    pub fn budget(self) -> ReplyBudget {
        ReplyBudget { max: self.memory, spent: 0 }
    }
}

/// Fails if the response is a refusal for its length. That ends the command's `EXEC` or script, whose
/// other commands may delete what it should have read. It goes by the text, which alone passes between groups.
#[inline]
pub fn check_not_refused(response: &Response) -> CommandResult {
    match response {
        Response::Failed(error) if error.as_bytes().starts_with(TOO_LONG.as_bytes()) => {
            Err(CommandError::bytes([error.as_bytes(), b"; none of the transaction's writes were applied"].concat()))
        }
        _ => Ok(()),
    }
}

/// The memory that is left for the elements that a command collects for its reply.
#[derive(Clone, Copy)]
pub struct ReplyBudget {
    max: u64,
    spent: u64,
}

impl ReplyBudget {
    /// Counts the next element, unless the earlier ones have used up the budget.
    #[inline]
    pub fn admits(&mut self, len: usize) -> bool {
        let has_room = self.spent <= self.max;
        self.spent += len as u64 + ELEMENT_OVERHEAD;
        has_room
    }

    /// Like [`ReplyBudget::admits`], for a command that cannot end its reply early.
    #[inline]
    pub fn spend(&mut self, len: usize) -> CommandResult {
        if self.admits(len) { Ok(()) } else { Err(self.limits().refusal(ASK_FOR_LESS)) }
    }

    /// Counts the reply of one command of an `EXEC`.
    pub fn spend_on_exec(&mut self, response: &Response) -> CommandResult {
        check_not_refused(response)?;
        let (Response::Raw(bytes) | Response::Bulk(bytes)) = response else { return Ok(()) };
        let is_first = self.spent == 0;
        self.spent += bytes.len() as u64;
        if is_first || self.spent <= self.max {
            return Ok(());
        }
        Err(self.limits().refusal("split it; none of the transaction's writes were applied"))
    }

    fn limits(&self) -> ReplyLimits {
        ReplyLimits { memory: self.max, output: u64::MAX }
    }
}
