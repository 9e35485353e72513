//! The slot map for Redis Cluster clients. The leader owns all slots, and every node accepts all
//! keys, so there are no redirections.

use corering_engine::runtime::LocalFuture;
use corering_exec::errors::CommandResult;
use corering_resp::Request;

use super::cluster::cluster;
use super::topology::Topology;
use crate::connection::session::Session;

/// Number of hash slots in Redis Cluster.
pub const SLOTS: u16 = 16_384;

/// CRC-16/XMODEM of the key, or of its first `{tag}` unless that is empty.
fn key_slot(key: &[u8]) -> u16 {
    let after_brace = memchr::memchr(b'{', key).map(|open| &key[open + 1..]);
    let tag = after_brace.and_then(|rest| Some(&rest[..memchr::memchr(b'}', rest)?]));
    let shift = |crc: u16, _| (crc << 1) ^ if crc & 0x8000 == 0 { 0 } else { 0x1021 };
    let hashed = tag.filter(|tag| !tag.is_empty()).unwrap_or(key);
    hashed.iter().fold(0, |crc, byte| (0..8).fold(crc ^ (u16::from(*byte) << 8), shift)) % SLOTS
}

pub fn keyslot(session: &mut Session, request: Request<'_>) -> CommandResult {
    cluster(session)?;
    session.reply().integer(key_slot(request.arg(2)).into());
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
        let replicas: Vec<_> = topology.replicas().filter(|node| topology.report.is_up(node)).collect();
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
