//! Which node brings which share into a restored cluster. The node of the first share decides that.
//!
//! Guards: law 30. The decision is durable before any node joins or any data group runs, and is final.
//! Crash leaves: no decision, and the waiting nodes repeat their offers; or the whole decision.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::share::Share;
use crate::identity::{hex, unhex};
use crate::node::Node;
use crate::node_info::NodeInfo;
use crate::protocol::Refusal;
use crate::tls::Fingerprint;

/// An offer lapses unless it is repeated within this time, so that another machine can take the share.
const OFFER_TIMEOUT: Duration = Duration::from_secs(10);

/// By the number of the share: who has offered it, and when.
pub(crate) type Offers = BTreeMap<u16, (NodeInfo, Instant)>;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Roster {
    plan: String,
    count: u16,
    /// The nodes of the shares from 2 on. Empty until all are known.
    holders: Vec<Fingerprint>,
}

impl Roster {
    pub(super) fn new(first: &Share) -> Roster {
        Roster { plan: first.plan.clone(), count: first.position.count, holders: Vec::new() }
    }

    pub(crate) fn to_json(&self) -> Value {
        json!({ "plan": self.plan, "count": self.count, "holders": Vec::from_iter(self.holders.iter().map(|key| hex(key))) })
    }

    pub(crate) fn from_json(value: &Value) -> Option<Roster> {
        let holders = value["holders"].as_array()?.iter().map(|key| unhex(key.as_str()?)?.try_into().ok());
        let (plan, count) = (value["plan"].as_str()?.to_owned(), value["count"].as_u64()?.try_into().ok()?);
        Some(Roster { plan, count, holders: holders.collect::<Option<_>>()? })
    }

    fn is_decided(&self) -> bool {
        self.holders.len() + 1 == usize::from(self.count)
    }

    fn describe_wait(&self, offers: &Offers, now: Instant) -> String {
        let missing =
            (2..=self.count).filter(|number| offers.get(number).is_none_or(|(_, at)| now > *at + OFFER_TIMEOUT));
        let missing = Vec::from_iter(missing.map(|number| format!("{number}/{}", self.count))).join(", ");
        format!("the restore waits for the nodes of these shares to join: {missing}")
    }

    /// `Ok`: the node may join, once this roster is durable.
    fn consider(&mut self, offers: &mut Offers, share: &Share, from: &NodeInfo, now: Instant) -> Result<(), Refusal> {
        let (position, plan) = (share.position, &share.plan);
        if (plan, position.count) != (&self.plan, self.count) {
            return Err(Refusal::Refused(format!(
                "this share is of {plan}, but the cluster is restored from {}",
                self.plan
            )));
        }
        let taken = |by: &str| {
            Err(Refusal::Refused(format!(
                "{by} already has share {position}: restore a missing share, or join with an empty directory"
            )))
        };
        let Some(index) = position.number.checked_sub(2) else { return taken("the first node") };
        offers.retain(|_, (_, at)| now <= *at + OFFER_TIMEOUT);
        // A copy of a directory has the same key.
        if let Some((other, _)) = offers.get(&position.number)
            && (other.key, &other.cluster_address) != (from.key, &from.cluster_address)
        {
            return taken(&format!("the node at {}", other.client_address));
        }
        if self.holders.get(usize::from(index)).is_some_and(|holder| *holder != from.key) {
            return taken("another node");
        }
        offers.insert(position.number, (from.clone(), now));
        if offers.len() + 1 == usize::from(self.count) {
            self.holders = offers.values().map(|(info, _)| info.key).collect();
        }
        if self.is_decided() { Ok(()) } else { Err(Refusal::Wait(self.describe_wait(offers, now))) }
    }
}

impl Node {
    /// At the first node of a restore: what it waits for, until it has decided.
    pub(crate) fn missing_shares(&self) -> Option<String> {
        let offers = self.offers.lock();
        Some(self.peers.roster().filter(|roster| !roster.is_decided())?.describe_wait(&offers, Instant::now()))
    }

    /// Answers an invited node that has a share, and has not been admitted before.
    pub(crate) fn admit_share(&self, share: &Value, from: &NodeInfo) -> Result<(), Refusal> {
        let (mut offers, refused) = (self.offers.lock(), |reason: &str| Err(Refusal::Refused(reason.to_owned())));
        let Some((mut roster, share)) = self.peers.roster().zip(Share::from_json(share)) else {
            return refused(
                "this directory holds a share of a backup, so `join` must name the node that has restored share 1",
            );
        };
        if self.peers.node_id_by_key(&from.key).is_some() {
            return refused("this directory is an old copy of a node that has joined: join with an empty directory");
        }
        roster.consider(&mut offers, &share, from, Instant::now())?;
        self.peers
            .update_identity(|identity| identity.roster = Some(roster))
            .map_err(|failure| Refusal::Wait(failure.message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_share_gets_one_node_and_only_once_all_are_offered() {
        let share = |position: &str, plan: &str| Share {
            position: position.parse().unwrap(),
            plan: plan.to_owned(),
            groups: Vec::new(),
        };
        let (mut roster, mut offers, start) = (Roster::new(&share("1/3", "x")), Offers::new(), Instant::now());
        for (second, position, plan, key, address, expected) in [
            (0, "2/3", "x", 1, "a", "to join: 3/3"),
            (0, "2/3", "x", 2, "b", "already has"),
            (0, "2/3", "x", 1, "copy of a", "already has"),
            (0, "1/3", "x", 2, "b", "already has"),
            (0, "3/3", "y", 3, "c", "is restored from x"),
            (0, "4/4", "x", 3, "c", "is restored from x"),
            // The first offer has lapsed.
            (20, "3/3", "x", 3, "c", "to join: 2/3"),
            (20, "2/3", "x", 2, "b", "Ok"),
            (40, "2/3", "x", 1, "a", "already has"),
            (40, "3/3", "x", 2, "b", "already has"),
            (40, "3/3", "x", 3, "new address of c", "Ok"),
        ] {
            let from = NodeInfo { key: [key; 32], cluster_address: address.to_owned(), ..NodeInfo::default() };
            let answer =
                roster.consider(&mut offers, &share(position, plan), &from, start + Duration::from_secs(second));
            assert!(format!("{answer:?}").contains(expected), "{position} from {address} at {second}: {answer:?}");
            roster = Roster::from_json(&roster.to_json()).unwrap();
        }
    }
}
