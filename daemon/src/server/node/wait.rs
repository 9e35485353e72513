//! `WAIT` and `WAITAOF` on several groups: the lowest counts among those that may have the connection's writes.

use corering_engine::slots::SLOTS;
use corering_exec::errors::CommandError;
use corering_groups::GroupId;
use corering_resp::{OwnedRequest, Request, parse_i64};

use super::each_group::decode;
use super::router::Routing;
use crate::connection::forwarding::batch::Requests;
use crate::connection::forwarding::unsynced::UsedGroups;

/// The highest value of each count, if this is a wait whose counts are valid.
fn highest_counts(request: Request<'_>) -> Option<&'static [i64]> {
    let is = |name: &str, len: usize| request.len() == len && request.arg(0).eq_ignore_ascii_case(name.as_bytes());
    let count = |at: usize| parse_i64(request.arg(at));
    if is("wait", 3) && count(1).is_some() {
        Some(&[i64::MAX])
    } else {
        (is("waitaof", 4) && matches!((count(1), count(2)), (Some(0..=1), Some(0..)))).then_some(&[1, i64::MAX])
    }
}

/// Whether this is a wait that replies with counts, and not with an error about its arguments.
pub(super) fn is_valid(request: Request<'_>) -> bool {
    highest_counts(request).is_some() && parse_i64(request.arg(request.len() - 1)).is_some_and(|timeout| timeout >= 0)
}

fn with_counts(request: Request<'_>, counts: &[i64]) -> OwnedRequest {
    let mut args = Vec::from_iter(request.iter().map(<[u8]>::to_vec));
    args[1..].iter_mut().zip(counts).for_each(|(arg, count)| *arg = count.to_string().into_bytes());
    OwnedRequest::from_args(&args)
}

impl Routing<'_> {
    /// Returns false, without a reply, if the connection has used no data group.
    pub(super) async fn wait(&mut self, request: Request<'_>) -> Result<bool, CommandError> {
        let lowest = self.lowest_counts(request).await?;
        let mut reply = self.session.reply();
        if lowest.len() > 1 {
            reply.array(lowest.len());
        }
        lowest.iter().for_each(|count| reply.integer(*count));
        Ok(!lowest.is_empty())
    }

    /// Makes each wait of a transaction ask for the present counts of the data groups. The root group, which
    /// runs it, reports no more than that.
    pub(super) async fn limit_waits(&mut self, queued: &Requests) -> Requests {
        let mut limited = Requests::default();
        for request in queued.iter() {
            let Some(highest) = highest_counts(request) else {
                limited.push(request);
                continue;
            };
            let zeros = vec![0; highest.len()];
            let before = Vec::from_iter(self.router.forwarders.all.iter().map(|(group, it)| (*group, it.unsynced)));
            let root_before = self.root.unsynced;
            let lowest = self.lowest_counts(with_counts(request, &zeros).request()).await.unwrap_or(zeros);
            // The transaction may fail, so this does not count as the report of a possible loss.
            self.root.unsynced = root_before;
            before.into_iter().for_each(|(group, unsynced)| self.forwarder(group).unsynced = unsynced);
            limited.push(with_counts(request, if lowest.is_empty() { highest } else { &lowest }).request());
        }
        limited
    }

    async fn lowest_counts(&mut self, request: Request<'_>) -> Result<Vec<i64>, CommandError> {
        let (UsedGroups { mut known, may_be_any }, mut slot) = (self.router.used.clone(), 0);
        while may_be_any && slot < SLOTS {
            let slots = self.range_of(slot).await?;
            known.insert(GroupId::of(slots));
            slot = slots.end();
        }
        let (mut args, mut lowest) = (Vec::from_iter(request.iter().map(<[u8]>::to_vec)), Vec::new());
        for group in known {
            let reply = match self.ask(group, OwnedRequest::from_args(&args).request()).await {
                // An error would hide a possible loss, which a group reports only once.
                Err(_) if lowest.iter().max() == Some(&0) => continue,
                answer => decode(&answer?.0),
            };
            let counts = reply.as_array().unwrap_or(std::slice::from_ref(&reply));
            lowest.resize(counts.len(), i64::MAX);
            for ((lowest, count), wanted) in lowest.iter_mut().zip(counts).zip(&mut args[1..]) {
                *lowest = count.as_integer().unwrap_or(0).min(*lowest);
                // Otherwise each group would wait the whole timeout for the same dead node.
                *wanted = parse_i64(wanted).unwrap_or(0).min(*lowest).to_string().into_bytes();
            }
        }
        // The root group has acknowledged the writes from before the cluster grew.
        let term = self.root.thread.root_link.term.get();
        if !lowest.is_empty() && self.root.unsynced.may_be_lost(term) {
            self.root.unsynced.on_reported(term);
            lowest.fill(0);
        }
        Ok(lowest)
    }
}
