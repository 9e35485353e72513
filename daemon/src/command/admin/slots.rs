//! The slot map for Redis Cluster clients. The leader owns all slots, and every node accepts all
//! keys, so there are no redirections.

use corering_engine::runtime::LocalFuture;
use corering_engine::slots::{SLOTS, slot_of};
use corering_exec::errors::CommandResult;
use corering_resp::Request;

use super::cluster::cluster;
use super::topology::Topology;
use crate::connection::session::Session;

pub fn keyslot(session: &mut Session, request: Request<'_>) -> CommandResult {
    cluster(session)?;
    session.reply().integer(slot_of(request.arg(2)).into());
    Ok(())
}

pub fn my_shard_id(session: &mut Session, _: Request<'_>) -> CommandResult {
    cluster(session)?;
    session.reply().bulk(&[b'0'; 40]);
    Ok(())
}

pub fn slots<'a>(session: &'a mut Session, _: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let topology = Topology::current(session).await?;
        let replicas = topology.live_replicas();
        let mut reply = session.reply();
        reply.array(1);
        reply.array(3 + replicas.len());
        reply.integer(0);
        reply.integer((SLOTS - 1).into());
        for node in std::iter::once(&topology.leader).chain(replicas) {
            let (host, port) = node.host_and_port();
            reply.array(4);
            reply.bulk(host.as_bytes());
            reply.integer(port.into());
            reply.bulk(node.id.as_bytes());
            reply.map(0);
        }
        Ok(())
    })
}

pub fn shards<'a>(session: &'a mut Session, _: Request<'a>) -> LocalFuture<'a, CommandResult> {
    Box::pin(async move {
        let topology = Topology::current(session).await?;
        let ports: &[&str] = if session.shared().tls.load().is_some() { &["port", "tls-port"] } else { &["port"] };
        let mut reply = session.reply();
        reply.array(1);
        reply.map(2);
        reply.bulk(b"slots");
        reply.array(2);
        reply.integer(0);
        reply.integer((SLOTS - 1).into());
        reply.bulk(b"nodes");
        reply.array(topology.report.nodes.len());
        for node in std::iter::once(&topology.leader).chain(topology.replicas()) {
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
        Ok(())
    })
}
