//! Runs commands that a transaction knows in advance with one call to each group, all at once.
//! [`Transaction::run`] then takes their replies from here.
//!
//! Guards: an attempt that departs from these commands cannot commit.

use std::collections::{BTreeMap, VecDeque};

use corering_engine::runtime::Executor;
use corering_engine::wire::Wire;

use crate::frames::{Call, TxnStep};
use crate::participant::Drafts;
use crate::tasks::join_all;
use crate::{CallError, CallResult, GroupId, Groups, Leader, Transaction, TxnId};

/// A call takes no further command once the commands, or their replies, have this size.
pub(crate) const AHEAD_BYTES: usize = 256 << 10;
/// An upper bound for the encoding of a command or reply, besides its bytes.
const OVERHEAD_BYTES: usize = 16;

/// For each group, the commands that have run and their results, in order.
#[derive(Default)]
pub(crate) struct RanAhead(BTreeMap<GroupId, VecDeque<(Vec<u8>, CallResult)>>);

impl RanAhead {
    /// Returns `None` if the group has no results left.
    pub fn take(&mut self, group: GroupId, command: &[u8]) -> Option<CallResult> {
        let (expected, result) = self.0.get_mut(&group)?.pop_front()?;
        Some(if expected == command { result } else { Err(CallError::Conflict) })
    }

    pub fn check_used_up(&self) -> CallResult<()> {
        self.0.values().all(VecDeque::is_empty).then_some(()).ok_or(CallError::Conflict)
    }
}

impl Transaction {
    /// `commands` must be the next ones that [`Transaction::run`] gets for their groups.
    pub async fn run_ahead(&mut self, commands: impl Iterator<Item = (GroupId, Vec<u8>)>) -> CallResult<()> {
        let mut shares = BTreeMap::<GroupId, (usize, Vec<Vec<u8>>)>::new();
        for (group, command) in commands {
            let (bytes, share) = shares.entry(group).or_default();
            *bytes += command.len() + OVERHEAD_BYTES;
            share.extend((*bytes <= AHEAD_BYTES).then_some(command));
        }
        let calls = shares.iter().map(|(group, (_, commands))| {
            let token = *self.drafts.entry(*group).or_default();
            let call = Call::RunAhead { id: self.id, token, commands: commands.clone() };
            self.groups.call::<(u64, Vec<CallResult>)>(&*self.executor, *group, call)
        });
        for (answer, (group, (_, commands))) in join_all(calls).await.into_iter().zip(shares) {
            let (token, results) = answer?;
            self.drafts.insert(group, token);
            self.ahead.0.entry(group).or_default().extend(commands.into_iter().zip(results));
        }
        Ok(())
    }
}

impl Groups {
    /// Runs commands up to the first that fails. Returns the draft's token and their results.
    pub(crate) async fn run_ahead(
        &self,
        leader: &Leader,
        drafts: &Drafts,
        (id, mut token): (TxnId, u64),
        commands: Vec<Vec<u8>>,
        executor: &dyn Executor,
    ) -> (u64, Vec<CallResult>) {
        let (mut results, mut bytes) = (Vec::new(), 0);
        for command in commands {
            let answer = self.participate(leader, drafts, id, TxnStep::Run { token, command }, executor).await;
            let answer = answer.and_then(|answer| <(u64, Vec<u8>)>::from_wire(&answer).ok_or(CallError::Conflict));
            if let Ok((next, reply)) = &answer {
                (token, bytes) = (*next, bytes + reply.len() + OVERHEAD_BYTES);
            }
            let is_last = answer.is_err() || bytes > AHEAD_BYTES;
            results.push(answer.map(|(_, reply)| reply));
            if is_last {
                break;
            }
        }
        (token, results)
    }
}
