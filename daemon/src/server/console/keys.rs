//! Keys by prefix: one step of a scan, grouped by the part of each name up to the next colon.

use std::collections::BTreeMap;

use serde_json::{Value as Json, json};

use super::client::Client;
use super::text::{SHOWN_BYTES_MAX, bytes, escape, items, prefix_pattern, to_json};
use super::views::ROWS_MAX;
use super::{HttpError, Query};

/// Each examines [`ROWS_MAX`] keys, so that other clients never wait long.
const SCANS_MAX: usize = 250;

pub fn scan(client: &mut Client<'_>, query: Query<'_>) -> Result<Json, HttpError> {
    let (prefix, database) = (query.bytes("prefix")?, query.number("db")?);
    if database != 0 {
        client.call(&[b"SELECT", database.to_string().as_bytes()])?;
    }
    let (pattern, count) = (prefix_pattern(&prefix), ROWS_MAX.to_string());
    let mut cursor = query.number("cursor")?.to_string();
    let (mut prefixes, mut keys) = (BTreeMap::<Vec<u8>, u64>::new(), Vec::new());
    for _ in 0..SCANS_MAX {
        let reply = client.call(&[b"SCAN", cursor.as_bytes(), b"MATCH", &pattern, b"COUNT", count.as_bytes()])?;
        let [next, names] = items(&reply) else { return Err(HttpError::unavailable("SCAN returned no cursor.")) };
        for name in items(names).iter().map(bytes) {
            if !client.may_read(name) {
                continue;
            }
            match name.iter().take(SHOWN_BYTES_MAX).skip(prefix.len()).position(|byte| *byte == b':') {
                Some(colon) => *prefixes.entry(name[..=prefix.len() + colon].to_vec()).or_default() += 1,
                None => keys.push(describe(client, name)?),
            }
        }
        cursor = escape(bytes(next));
        if cursor == "0" || prefixes.len() + keys.len() >= ROWS_MAX {
            break;
        }
    }
    let prefixes: Json = prefixes.iter().map(|(name, count)| json!({ "name": escape(name), "count": count })).collect();
    Ok(json!({ "prefixes": prefixes, "keys": keys, "cursor": cursor }))
}

/// Neither command counts as an access for eviction.
fn describe(client: &mut Client<'_>, name: &[u8]) -> Result<Json, HttpError> {
    let kind = client.call_if_allowed(&[b"TYPE", name])?;
    let ttl_ms = client.call_if_allowed(&[b"PTTL", name])?;
    Ok(json!({ "name": escape(name), "type": to_json(&kind), "ttl-ms": to_json(&ttl_ms) }))
}
