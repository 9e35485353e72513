//! Commands and replies that are too long for one frame between groups travel in pieces.
//!
//! ```text
//!  to a draft:    | MORE or LAST | piece ... |      or      | FETCH |
//!  from a draft:  | piece ... | CONTINUED |         and the last piece as it is
//! ```
//!
//! Guards: each piece is a step of the draft, so its token keeps them in order and each once.
//! Leaves to the caller: a limit for the whole length.

use std::borrow::Cow;
use std::ops::ControlFlow;

use corering_groups::{CallResult, GroupId, Transaction};

/// Short enough not to delay the Raft messages on the same connection.
const PIECE_LEN: usize = 1 << 20;
/// No whole message starts with one of these, and no whole reply ends with `CONTINUED`.
const MORE: u8 = 40;
const LAST: u8 = 41;
const FETCH: u8 = 42;
const CONTINUED: u8 = b'&';

/// The start of a draft's first command, which may be a piece.
pub(super) fn start_of(bytes: &[u8]) -> &[u8] {
    bytes.strip_prefix(&[MORE]).unwrap_or(bytes)
}

/// Like [`Transaction::run`], for commands and replies of any length.
pub async fn run(txn: &mut Transaction, mut commands: Vec<(GroupId, Vec<u8>)>) -> CallResult<Vec<Vec<u8>>> {
    for (group, command) in commands.iter_mut().filter(|(_, command)| command.len() > PIECE_LEN) {
        let (first, last) = command.split_at(command.len() - PIECE_LEN);
        for piece in first.chunks(PIECE_LEN) {
            txn.run(vec![(*group, [&[MORE], piece].concat())]).await?;
        }
        *command = [&[LAST], last].concat();
    }
    let groups = Vec::from_iter(commands.iter().map(|(group, _)| *group));
    let mut replies = txn.run(commands).await?;
    for (group, reply) in groups.into_iter().zip(&mut replies) {
        while reply.pop_if(|last| *last == CONTINUED).is_some() {
            reply.append(&mut txn.run(vec![(group, vec![FETCH])]).await?.remove(0));
        }
    }
    Ok(replies)
}

/// A draft's end of the transfer.
#[derive(Default)]
pub struct Pieces {
    command: Vec<u8>,
    reply: Vec<u8>,
    sent: usize,
}

impl Pieces {
    /// Continues with a whole message, or breaks with the reply to a piece.
    pub fn receive<'a>(&mut self, bytes: &'a [u8]) -> ControlFlow<Vec<u8>, Cow<'a, [u8]>> {
        match bytes {
            [kind @ (MORE | LAST), piece @ ..] => {
                self.command.extend_from_slice(piece);
                if *kind == MORE {
                    ControlFlow::Break(Vec::new())
                } else {
                    ControlFlow::Continue(std::mem::take(&mut self.command).into())
                }
            }
            [FETCH] => ControlFlow::Break(self.next_piece()),
            whole => ControlFlow::Continue(whole.into()),
        }
    }

    /// Returns a reply, or its first piece.
    pub fn send(&mut self, reply: Vec<u8>) -> Vec<u8> {
        (self.reply, self.sent) = (reply, 0);
        self.next_piece()
    }

    fn next_piece(&mut self) -> Vec<u8> {
        if self.reply.len() - self.sent <= PIECE_LEN {
            self.reply.drain(..std::mem::take(&mut self.sent));
            return std::mem::take(&mut self.reply);
        }
        self.sent += PIECE_LEN;
        [&self.reply[self.sent - PIECE_LEN..self.sent], &[CONTINUED]].concat()
    }
}
