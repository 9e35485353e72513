//! The commands with which Redis Cluster clients learn of slots and their nodes.

use corering_cluster::status::ClusterReport;
use corering_engine::runtime::LocalFuture;
use corering_engine::slots::{SLOTS, SlotRange, slot_of};
use corering_engine::{Keyspace, ScanRange, ValueRef};
use corering_exec::cell::Response;
use corering_exec::errors::{CommandError, CommandResult};
use corering_exec::scan::KeyScan;
use corering_resp::Request;
use corering_types::args::integer;

use super::cluster::cluster;
use super::slot_map::{Primary, primaries};
use super::topology::Topology;
use crate::connection::session::Session;

pub fn keyslot(session: &mut Session, request: Request<'_>) -> CommandResult {
    cluster(session)?;
    session.reply().integer(slot_of(request.arg(2)).into());
    Ok(())
}

pub fn my_shard_id(session: &mut Session, _: Request<'_>) -> CommandResult {
    let report = cluster(session)?.report();
    let is_own = |it: &Primary| it.replicas.iter().chain([&it.node]).any(|node| node.id == report.own_id);
    let own = primaries(&**cluster(session)?, &report).into_iter().flatten().find(is_own);
    session.reply().bulk(own.map_or("0".repeat(40), |primary| primary.node.id).as_bytes());
    Ok(())
}

/// Which replicas a map has.
#[derive(PartialEq)]
enum Replicas {
    All,
    Live,
}

async fn current(session: &Session, wanted: Replicas) -> Result<(ClusterReport, Vec<Primary>), CommandError> {
    let report = cluster(session)?.report();
    if let Some(mut all) = primaries(&**cluster(session)?, &report) {
        all.iter_mut().for_each(|it| it.replicas.retain(|node| wanted == Replicas::All || report.is_up(node)));
        return Ok((report, all));
    }
    let topology = Topology::current(session).await?;
    let replicas = if wanted == Replicas::All { topology.replicas().collect() } else { topology.live_replicas() };
    let replicas = replicas.into_iter().cloned().collect();
    Ok((topology.report, vec![Primary { node: topology.leader, slots: vec![SlotRange::ALL], replicas }]))
}

pub fn slots<'a>(session: &'a mut Session, _: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let (_, primaries) = current(session, Replicas::Live).await?;
        let mut ranges = Vec::from_iter(primaries.iter().flat_map(|it| it.slots.iter().map(move |slots| (slots, it))));
        ranges.sort_by_key(|(slots, _)| slots.start());
        let mut reply = session.reply();
        reply.array(ranges.len());
        for (slots, primary) in ranges {
            reply.array(3 + primary.replicas.len());
            reply.integer(slots.start().into());
            reply.integer((slots.end() - 1).into());
            for node in std::iter::once(&primary.node).chain(&primary.replicas) {
                let (host, port) = node.host_and_port();
                reply.array(4);
                reply.bulk(host.as_bytes());
                reply.integer(port.into());
                reply.bulk(node.id.as_bytes());
                reply.map(0);
            }
        }
        Ok(())
    })
}

pub fn shards<'a>(session: &'a mut Session, _: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let (report, primaries) = current(session, Replicas::All).await?;
        let ports: &[&str] = if session.shared().tls.load().is_some() { &["port", "tls-port"] } else { &["port"] };
        let mut reply = session.reply();
        reply.array(primaries.len());
        for Primary { node: leader, slots, replicas } in primaries {
            let topology = Topology { report: report.clone(), leader };
            reply.map(2);
            reply.bulk(b"slots");
            reply.array(2 * slots.len());
            slots.iter().flat_map(|it| [it.start(), it.end() - 1]).for_each(|slot| reply.integer(slot.into()));
            reply.bulk(b"nodes");
            reply.array(1 + replicas.len());
            for node in std::iter::once(&topology.leader).chain(&replicas) {
                let (host, port) = node.host_and_port();
                let role = if node.id == topology.leader.id { "master" } else { "replica" };
                let health = if topology.report.is_up(node) { "online" } else { "fail" };
                reply.map(6 + ports.len());
                for (name, value) in
                    [("id", node.id.as_str()), ("ip", host), ("endpoint", host), ("role", role), ("health", health)]
                {
                    reply.bulk(name.as_bytes());
                    reply.bulk(value.as_bytes());
                }
                for name in ports {
                    reply.bulk(name.as_bytes());
                    reply.integer(port.into());
                }
                reply.bulk(b"replication-offset");
                reply.integer(topology.offset(node).cast_signed());
            }
        }
        Ok(())
    })
}

pub fn parse_slot(text: &[u8]) -> Result<u16, CommandError> {
    u16::try_from(integer(text)?).ok().filter(|slot| *slot < SLOTS).ok_or(CommandError::fixed("ERR Invalid slot"))
}

/// Counts the keys of a slot, or collects the `wanted` number of them.
struct SlotScan {
    keyspace: Keyspace,
    slot: u16,
    wanted: Option<usize>,
    count: i64,
    keys: Vec<Vec<u8>>,
}

impl KeyScan for SlotScan {
    fn begin(&mut self) -> ScanRange {
        ScanRange::all(self.keyspace)
    }

    fn visit(&mut self, key: &[u8], _: ValueRef<'_>) -> bool {
        let wants_more = self.wanted != Some(self.keys.len());
        if wants_more && slot_of(key) == self.slot {
            self.count += 1;
            self.keys.extend(self.wanted.map(|_| key.to_vec()));
        }
        wants_more
    }

    fn response(&mut self) -> Response {
        Response::Integer(self.count)
    }
}

/// COUNTKEYSINSLOT and GETKEYSINSLOT.
pub fn keys_in_slot<'a>(session: &'a mut Session, request: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        cluster(session)?;
        let parse_count = |text| {
            usize::try_from(integer(text)?).map_err(|_| CommandError::fixed("ERR Invalid slot or number of keys"))
        };
        let (slot, wanted) = (parse_slot(request.arg(2))?, request.get(3).map(parse_count).transpose()?);
        let mut scan = SlotScan { keyspace: session.keyspace(), slot, wanted, count: 0, keys: Vec::new() };
        session.scan_keys(&mut scan).await?;
        let mut reply = session.reply();
        if wanted.is_none() {
            return scan.response().write(&mut reply);
        }
        reply.array(scan.keys.len());
        scan.keys.iter().for_each(|key| reply.bulk(key));
        Ok(())
    })
}
