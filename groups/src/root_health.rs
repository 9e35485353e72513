//! How many failures the root group can survive now, and why not more.
//!
//! Guards: a voter counts only if it stores entries, is intact, reaches the others in time and is not shutting down.

use std::collections::BTreeSet;

use corering_engine::raft::{Member, RaftStatus, ReplicaId};
use corering_engine::runtime::peers::NodeId;

use crate::link_table::Link;
use crate::{Groups, Unready, superseded_voters};

/// What a node knows of the others from outside Raft.
#[derive(Default)]
pub struct Findings {
    pub unreachable: Vec<NodeId>,
    pub faulty_disks: Vec<NodeId>,
    pub shutting_down: Vec<NodeId>,
    /// They are receiving a snapshot, so their former replicas are gone.
    pub rebuilding: Vec<NodeId>,
    /// Between followers, with round trips that are too long for `failover`.
    pub slow_links: Vec<Link>,
}

#[derive(Default, Debug)]
pub struct RootHealth {
    pub unready: Vec<(ReplicaId, Unready)>,
    /// The replicas that count as unresponsive, however recent their last response is.
    pub silent: Vec<ReplicaId>,
    /// The former voters of nodes that are being rebuilt. They are silent, but still raise the quorum.
    pub superseded: Vec<Member>,
    /// The new voters of an unfinished membership change.
    pub incoming: Vec<ReplicaId>,
    /// The voters that store entries too slowly, although their disks work.
    pub slow: Vec<NodeId>,
    /// The voters whose round trips are too long for `failover`.
    pub distant: Vec<NodeId>,
    pub damaged: Vec<Member>,
    /// Between voters that respond. Each has this node first, or else its lower one.
    pub broken_links: Vec<Link>,
    /// Likewise, with a learner at one end. They cost no voter.
    pub broken_learner_links: Vec<Link>,
    /// An unconfirmed link, if links cost a voter.
    pub unconfirmed_link: Option<Link>,
    /// The nodes that may respond, but do not count.
    pub discounted: Vec<NodeId>,
    pub failed_voters: usize,
    /// Zero at a follower, which cannot know.
    pub spare_voters: usize,
}

impl Groups {
    /// `status` is the root group's.
    pub fn root_health(&self, status: &RaftStatus, findings: &Findings) -> RootHealth {
        // In this order, because an unconfirmed link becomes a broken one.
        let links = [self.unconfirmed_links(), self.broken_links()];
        RootHealth::assess(status, self.root.unready(status), self.root.raft.incoming_voters(), links, findings)
    }
}

impl RootHealth {
    /// `links` are the unconfirmed ones and the broken ones.
    pub fn assess(
        status: &RaftStatus,
        unready: Vec<(ReplicaId, Unready)>,
        incoming: Vec<ReplicaId>,
        links: [Vec<Link>; 2],
        findings: &Findings,
    ) -> RootHealth {
        let mut health = RootHealth { unready, incoming, ..RootHealth::default() };
        status.members.iter().for_each(|member| health.judge(member, findings));
        let damaged = health.damaged.iter().filter(|member| member.is_voter).map(|member| member.node);
        let discounted =
            [&health.slow, &health.distant, &findings.faulty_disks, &findings.shutting_down].into_iter().flatten();
        health.discounted = Vec::from_iter(BTreeSet::from_iter(discounted.copied().chain(damaged)));
        health.discount_links(status, links, &findings.slow_links);

        let is_superseded = |member: &&Member| {
            member.is_voter && findings.rebuilding.contains(&member.node)
                || superseded_voters(&status.members).any(|old| old.id == member.id)
        };
        health.superseded = status.members.iter().filter(is_superseded).cloned().collect();
        health.silent.extend(health.superseded.iter().map(|member| member.id));

        let votes = |it: &&Member| Some(it.id) == status.leader || it.is_voter && !health.incoming.contains(&it.id);
        let has_failed = |it: &&Member| health.silent.contains(&it.id) || health.discounted.contains(&it.node);
        let voters = status.members.iter().filter(votes);
        let (all, failed) = (voters.clone().count(), voters.filter(has_failed).count());
        let tolerated = if status.leader == Some(status.id) { all.saturating_sub(1) / 2 } else { 0 };
        RootHealth { failed_voters: failed, spare_voters: tolerated.saturating_sub(failed), ..health }
    }

    fn judge(&mut self, member: &Member, findings: &Findings) {
        let is = |state| self.unready.contains(&(member.id, state));
        if is(Unready::Silent) || findings.unreachable.contains(&member.node) {
            self.silent.push(member.id);
        } else if is(Unready::Behind) && member.is_voter && !findings.faulty_disks.contains(&member.node) {
            self.slow.push(member.node);
        } else if is(Unready::Distant) && member.is_voter {
            self.distant.push(member.node);
        }
        self.damaged.extend(is(Unready::Damaged).then(|| member.clone()));
    }

    fn discount_links(&mut self, status: &RaftStatus, links: [Vec<Link>; 2], slow: &[Link]) {
        let own = status.members.iter().find(|member| member.id == status.id).map(|member| member.node);
        let replicas = |node| status.members.iter().filter(move |it| it.node == node);
        let responds = |node| replicas(node).any(|it| !self.silent.contains(&it.id));
        let votes = |node| replicas(node).any(|it| it.is_voter && !self.silent.contains(&it.id));
        let order = |node: NodeId| (own != Some(node), node);
        let sort = |(one, other)| if order(one) < order(other) { (one, other) } else { (other, one) };
        let matters = |&(one, other): &Link| one != other && responds(one) && responds(other);
        let [(unconfirmed, _), (broken, of_learners)]: [(BTreeSet<Link>, BTreeSet<Link>); 2] = links
            .map(|links| links.into_iter().filter(matters).map(sort).partition(|link| votes(link.0) && votes(link.1)));
        self.broken_learner_links = Vec::from_iter(of_learners);
        let slow = Vec::from_iter(slow.iter().filter(|link| votes(link.0) && votes(link.1)));
        for (one, other) in broken.iter().chain(&unconfirmed).chain(slow) {
            // A quorum has at most one of its ends.
            if !self.discounted.contains(one) && !self.discounted.contains(other) {
                self.discounted.push(*other);
                self.unconfirmed_link = unconfirmed.first().copied();
            }
        }
        self.broken_links = Vec::from_iter(broken);
    }
}
