//! The JSON behind each part of the page.
//!
//! Guards: only reading commands are sent. Names that the user may not read are left out, although
//! the commands that list them return all.

use corering_resp::Value;
use hyper::StatusCode;
use serde_json::{Value as Json, json};

use super::client::Client;
use super::text::{bytes, escape, items, prefix_pattern, to_json};
use super::{HttpError, Query, keys};
use crate::process::Process;

pub const ROWS_MAX: usize = 200;

type View = fn(&mut Client<'_>, Query<'_>) -> Result<Json, HttpError>;

pub fn find(name: &str) -> Option<View> {
    Some(match name {
        "user" => |client, _| Ok(json!({ "name": escape(client.user.name()) })),
        "server" => server,
        "storage" => storage,
        "ring" => ring,
        "locks" => locks,
        "queues" => |client, query| services(client, query, b"MQ.LIST", b"MQ.INFO"),
        "sagas" => |client, query| services(client, query, b"SAGA.LIST", b"SAGA.INFO"),
        "slow" => |client, _| Ok(to_json(&client.call(&[b"SLOWLOG", b"GET", ROWS_MAX.to_string().as_bytes()])?)),
        "keys" => keys::scan,
        _ => return None,
    })
}

/// This process's own figures, which need no leader.
fn server(client: &mut Client<'_>, query: Query<'_>) -> Result<Json, HttpError> {
    client.authorize(&[b"INFO"])?;
    let server = client.console.server().ok_or_else(HttpError::not_serving)?;
    let (settings, memory) = (server.services.settings(), Process::memory());
    Ok(json!({
        "version": settings.server_version,
        "uptime-ms": server.services.monotonic_ms(),
        "clients": server.registry.count().saturating_sub(1),
        "memory": { "used": memory.anonymous, "size": memory.system },
        "disk": Process::disk(&settings.dir).map(|disk| json!({ "free": disk.free, "size": disk.size })),
        "samples": client.console.history.after(query.number("after")?),
    }))
}

fn storage(client: &mut Client<'_>, _: Query<'_>) -> Result<Json, HttpError> {
    let info = client.call(&[b"INFO", b"persistence"])?;
    Ok(String::from_utf8_lossy(bytes(&info)).lines().filter_map(|line| line.split_once(':')).collect())
}

/// With several groups, the status lists them. A single group is shown as Redis Cluster clients see it.
fn ring(client: &mut Client<'_>, _: Query<'_>) -> Result<Json, HttpError> {
    let server = client.console.server().ok_or_else(HttpError::not_serving)?;
    if server.cluster.is_none() {
        client.authorize(&[b"INFO"])?;
        return Ok(json!({ "shards": server.thread_count, "source-link-down": server.replica.is_link_down() }));
    }
    let status = to_json(&client.call(&[b"CLUSTER", b"STATUS"])?);
    let has_leader = status["nodes"].as_array().into_iter().flatten().any(|node| node["does"] == "leads");
    let groups = if has_leader && status["groups"].is_null() {
        to_json(&client.call(&[b"CLUSTER", b"SHARDS"])?)
    } else {
        json!([])
    };
    Ok(json!({ "status": status, "groups": groups }))
}

fn locks(client: &mut Client<'_>, query: Query<'_>) -> Result<Json, HttpError> {
    let pattern = prefix_pattern(&query.bytes("prefix")?);
    let (mut rows, mut cursor) = (Vec::new(), b"0".to_vec());
    loop {
        let reply = client.call(&[b"LOCK.SCAN", &cursor, b"MATCH", &pattern, b"COUNT", b"1000"])?;
        let [next, locks] = items(&reply) else { return Err(HttpError::unavailable("LOCK.SCAN returned no cursor.")) };
        let is_readable = |lock: &&Value| match lock {
            Value::Map(fields) => {
                fields.iter().any(|(field, name)| bytes(field) == b"name" && client.may_read(bytes(name)))
            }
            _ => false,
        };
        rows.extend(items(locks).iter().filter(is_readable).map(to_json));
        cursor = bytes(next).to_vec();
        if cursor == b"0" || rows.len() > ROWS_MAX {
            return Ok(listing(rows));
        }
    }
}

/// Lists queues or sagas.
fn services(client: &mut Client<'_>, query: Query<'_>, list: &[u8], info: &[u8]) -> Result<Json, HttpError> {
    let (prefix, mut rows) = (query.bytes("prefix")?, Vec::new());
    let mut page = client.call(&[list])?;
    while let Some(last) = items(&page).last() {
        for name in items(&page).iter().map(bytes).filter(|name| name.starts_with(&prefix)) {
            if !client.may_read(name) {
                continue;
            }
            let mut row = match client.call(&[info, name]) {
                Ok(Value::Null) => continue,
                Ok(fields) => to_json(&fields),
                // One that is damaged or held by a transaction does not hide the others.
                Err(HttpError(status, error))
                    if matches!(status, StatusCode::INTERNAL_SERVER_ERROR | StatusCode::FORBIDDEN)
                        || error.starts_with("TRYAGAIN") =>
                {
                    json!({ "error": error })
                }
                Err(error) => return Err(error),
            };
            row["name"] = escape(name).into();
            rows.push(row);
            if rows.len() > ROWS_MAX {
                return Ok(listing(rows));
            }
        }
        page = client.call(&[list, b"AFTER", bytes(last)])?;
    }
    Ok(listing(rows))
}

fn listing(rows: Vec<Json>) -> Json {
    json!({ "rows": rows[..rows.len().min(ROWS_MAX)], "more": rows.len() > ROWS_MAX })
}
