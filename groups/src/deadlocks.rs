//! Finds cycles of waiting lock sessions that pass through several groups. Each data group reports
//! its waiting sessions to the root group's leader, which then asks what they wait for.
//!
//! Guards: a victim's cycle was seen in two rounds, the second begun after the first had ended, so it
//! existed at one instant. A wait is named with the opening of its engine, so no later one is hit.
//! Crash leaves: nothing. The reports are repeated while the sessions wait.

use std::collections::{BTreeMap, BTreeSet};

use corering_engine::lock::deadlock::{BlockedWait, DeadlockDetector, ShardWait, Victim, WaitId};
use corering_engine::lock::table::{LockId, Ticket};
use corering_engine::runtime::Executor;
use corering_engine::wire::Wire;
use corering_engine::{Client, CommitTs, SessionId, ShardId, wire_enums, wire_structs};
use parking_lot::Mutex;

use crate::frames::Call;
use crate::tasks::join_all;
use crate::{CallResult, GroupId, Groups, Leader};

/// The report of a leader that has failed is dropped after this time.
const REPORT_LIFE_NS: u64 = 30_000_000_000;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DeadlockCall {
    /// To the root group: these sessions wait in this group.
    Report {
        group: GroupId,
        waiting: Vec<SessionId>,
    },
    /// To a data group: where these sessions wait for each other.
    Inspect(Vec<SessionId>),
    Abort {
        wait: Box<Wait>,
        cycle: Vec<SessionId>,
    },
}

/// A [`BlockedWait`] that has a meaning outside its engine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Wait {
    opened_at: CommitTs,
    shard: u16,
    session: SessionId,
    lock: u32,
    ticket: u64,
    waited_ms: u64,
    needs: u64,
    blockers: Vec<(SessionId, u64)>,
}

wire_enums! {
    DeadlockCall { 0 => Report { group, waiting }, 1 => Inspect(sessions), 2 => Abort { wait, cycle } }
}

wire_structs! {
    Wait { opened_at, shard, session, lock, ticket, waited_ms, needs, blockers }
}

impl Wait {
    fn id(&self) -> WaitId {
        WaitId { session: self.session, lock: LockId(self.lock), first_ticket: Ticket(self.ticket) }
    }
}

/// The state of the root group's leader.
#[derive(Default)]
pub(crate) struct WaitReports {
    /// The waiting sessions of each group, and when they were reported.
    groups: BTreeMap<GroupId, (Vec<SessionId>, u64)>,
    next_check_ns: u64,
}

type Round = Vec<(GroupId, Wait)>;

async fn inspect(client: &Client, sessions: Vec<SessionId>) -> CallResult<Vec<Wait>> {
    client.let_in().await?;
    let waits = client.blocked_waits(sessions.into_iter().collect()).await?;
    let (opened_at, now_ms) = (client.opened_at(), client.clock().monotonic_ms());
    let describe = |(shard, BlockedWait { wait_id, since_ms, needs, blockers }): (ShardId, BlockedWait)| Wait {
        opened_at,
        shard: shard.0,
        session: wait_id.session,
        lock: wait_id.lock.0,
        ticket: wait_id.first_ticket.0,
        waited_ms: now_ms.saturating_sub(since_ms),
        needs,
        blockers,
    };
    Ok(waits.into_iter().map(describe).collect())
}

/// Returns the youngest wait of each cycle that both rounds show, and the cycle.
fn find_victims(first: &Round, second: &Round) -> Vec<((GroupId, Wait), Vec<SessionId>)> {
    // The engine's detector sees the shards of all groups as those of one database.
    let place = |(group, wait): &(GroupId, Wait)| (*group, wait.opened_at, wait.shard);
    let places = Vec::from_iter(BTreeSet::from_iter(first.iter().chain(second).map(place)));
    let shard = |each: &(GroupId, Wait)| ShardId(places.partition_point(|other| *other < place(each)) as u16);
    let mut detector = DeadlockDetector::default();
    let [_, victims] = [first, second].map(|round| {
        detector.detect(&Vec::from_iter(round.iter().map(|each @ (_, wait)| {
            let (since_ms, blockers) = (u64::MAX - wait.waited_ms, wait.blockers.clone());
            (shard(each), BlockedWait { wait_id: wait.id(), since_ms, needs: wait.needs, blockers })
        })))
    });
    let locate = |Victim { wait, cycle }| {
        Some((second.iter().find(|each| each.1.id() == wait.wait_id && shard(each) == wait.shard)?.clone(), cycle))
    };
    victims.into_iter().filter_map(locate).collect()
}

impl Groups {
    pub(crate) async fn answer_deadlock_call(
        &self,
        leader: &Leader,
        call: DeadlockCall,
        reply: impl Fn(CallResult),
        executor: &dyn Executor,
    ) {
        let client = &leader.client;
        match call {
            DeadlockCall::Report { group, waiting } => {
                reply(Ok(Vec::new()));
                leader.guests.waits.lock().groups.insert(group, (waiting, self.now_ns()));
                self.break_deadlocks(&leader.guests.waits, executor).await;
            }
            DeadlockCall::Inspect(sessions) => reply(inspect(client, sessions).await.map(|waits| waits.to_wire())),
            DeadlockCall::Abort { wait, cycle } => {
                let victim = ShardWait { shard: ShardId(wait.shard), wait_id: wait.id() };
                if wait.opened_at == client.opened_at()
                    && wait.shard < client.shard_count()
                    && let Ok(Some(name)) = client.abort_victim(victim, cycle.clone()).await
                {
                    tracing::info!(lock = %name.escape_ascii(), sessions = ?cycle, "broke a deadlock between waiting sessions");
                }
                reply(Ok(Vec::new()));
            }
        }
    }

    async fn break_deadlocks(&self, reports: &Mutex<WaitReports>, executor: &dyn Executor) {
        let groups = {
            let (mut reports, now_ns) = (reports.lock(), self.now_ns());
            reports.groups.retain(|_, (waiting, at_ns)| !waiting.is_empty() && now_ns < *at_ns + REPORT_LIFE_NS);
            // An engine breaks the cycles within its group.
            if reports.groups.len() < 2 || now_ns < reports.next_check_ns {
                return;
            }
            reports.next_check_ns = u64::MAX;
            reports.groups.clone()
        };
        let call = &Call::Deadlock(DeadlockCall::Inspect(groups.values().flat_map(|it| it.0.clone()).collect()));
        // The waits of a group that does not answer count toward no cycle.
        let ask = |group| async move {
            let waits: Vec<Wait> = self.call(executor, group, call.clone()).await.unwrap_or_default();
            Round::from_iter(waits.into_iter().map(|wait| (group, wait)))
        };
        let first = join_all(groups.keys().copied().map(ask)).await.concat();
        let suspects = BTreeSet::from_iter(first.iter().map(|(group, _)| *group));
        let second = join_all(suspects.into_iter().map(ask)).await.concat();
        for ((group, wait), cycle) in find_victims(&first, &second) {
            let abort = Call::Deadlock(DeadlockCall::Abort { wait: Box::new(wait), cycle });
            // If it is lost, the next check finds the cycle again.
            let _ = self.call::<()>(executor, group, abort).await;
        }
        reports.lock().next_check_ns = self.now_ns() + self.tick().as_nanos() as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cycle_loses_its_youngest_wait_only_if_the_same_waits_form_it_twice() {
        let wait = |session, holder, opened_at| Wait {
            opened_at: CommitTs(opened_at),
            shard: 0,
            session: SessionId(session),
            lock: 0,
            ticket: 0,
            waited_ms: session,
            needs: 1,
            blockers: vec![(SessionId(holder), 1)],
        };
        let cycle = |opened_at| vec![(GroupId(0), wait(1, 2, 7)), (GroupId(9), wait(2, 1, opened_at))];
        assert_eq!(Vec::from_iter(find_victims(&cycle(7), &cycle(7)).into_iter().map(|it| it.0)), cycle(7)[..1]);
        assert_eq!(find_victims(&cycle(7), &cycle(8)), []);
        assert_eq!(find_victims(&cycle(7)[..1].to_vec(), &cycle(7)), []);
    }
}
