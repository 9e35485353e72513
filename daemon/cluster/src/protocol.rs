//! The request and reply that start a connection between nodes: one JSON object each way, prefixed
//! with its length (four bytes, little-endian).
//!
//! Guards: at most 64 KiB are read from an unauthenticated peer.

use std::io::{self, Read, Write};

use serde_json::{Value, json};

const LEN_MAX: u32 = 64 << 10;
/// The refusal that identifies a node of an older release. The text must not change.
pub const UNKNOWN_REQUEST: &str = "this node does not know such a wish";

pub fn is_unknown_request(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::PermissionDenied && error.to_string() == UNKNOWN_REQUEST
}

/// Why a request was rejected, as a message for the operator.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// Retrying does not help.
    Refused(String),
    /// A retry may succeed soon.
    Wait(String),
}

impl Refusal {
    pub fn to_json(&self) -> Value {
        match self {
            Refusal::Refused(reason) => json!({ "refused": reason }),
            Refusal::Wait(reason) => json!({ "wait": reason }),
        }
    }
}

impl From<io::Error> for Refusal {
    /// Converts an error of [`call`]. An unreachable node may be back soon, so that is a `Wait`.
    fn from(error: io::Error) -> Refusal {
        let is_refused = error.kind() == io::ErrorKind::PermissionDenied;
        if is_refused { Refusal::Refused(error.to_string()) } else { Refusal::Wait(error.to_string()) }
    }
}

pub fn write_message(stream: &mut dyn Write, message: &Value) -> io::Result<()> {
    let text = message.to_string();
    let mut bytes = (text.len() as u32).to_le_bytes().to_vec();
    bytes.extend_from_slice(text.as_bytes());
    stream.write_all(&bytes)?;
    stream.flush()
}

pub fn read_message(stream: &mut dyn Read) -> io::Result<Value> {
    read_limited(stream, LEN_MAX)
}

/// Only for a peer that is known to be a member.
pub fn read_long_message(stream: &mut dyn Read) -> io::Result<Value> {
    read_limited(stream, u32::MAX)
}

fn read_limited(stream: &mut dyn Read, len_max: u32) -> io::Result<Value> {
    let mut len = [0; 4];
    stream.read_exact(&mut len)?;
    let len = u32::from_le_bytes(len);
    if len > len_max {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "cluster message is too long"));
    }
    let mut text = vec![0; len as usize];
    stream.read_exact(&mut text)?;
    serde_json::from_slice(&text).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Sends a request and reads the reply. A refusal is an error: `PermissionDenied`, or `WouldBlock`
/// if it may be retried.
pub fn call(stream: &mut (impl Read + Write), message: &Value) -> io::Result<Value> {
    write_message(stream, message)?;
    let reply = read_message(stream)?;
    let refusals = [("refused", io::ErrorKind::PermissionDenied), ("wait", io::ErrorKind::WouldBlock)];
    for (name, kind) in refusals {
        if let Some(reason) = reply.get(name).and_then(Value::as_str) {
            return Err(io::Error::new(kind, reason.to_owned()));
        }
    }
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_round_trip_and_are_limited_in_size() {
        let mut bytes = Vec::new();
        write_message(&mut bytes, &json!({ "want": "frames" })).unwrap();
        assert_eq!(read_message(&mut &bytes[..]).unwrap(), json!({ "want": "frames" }));
        assert_eq!(read_message(&mut &b"GET / HTTP/1.1\r\n"[..]).unwrap_err().kind(), io::ErrorKind::InvalidData);
        assert!(read_message(&mut &bytes[..bytes.len() - 1]).is_err());
    }
}
