//! The RESP wire protocol: parses requests and encodes replies, without interpreting them.
//!
//! Guards: for any input, however it is fragmented, [`Limits`] bounds the memory held for a peer,
//! no call recurses, and the same bytes give the same requests.
//! Does not: know about the engine or commands. It is a separate crate so that its instructions can
//! be counted without building the daemon, Lua and TLS.

#![deny(unsafe_code)]

mod c_float;
pub mod direct;
mod inline;
pub mod long_double;
pub mod lookahead;
pub mod number;
pub mod reader;
pub mod reply;
mod request;

pub use self::c_float::{parse_bound, parse_float};
pub use self::inline::split_inline;
pub use self::number::{parse_i64, parse_u64};
pub use self::reader::{ReplyReader, Value};
pub use self::reply::{Protocol, Reply, ReplyFormat, double_text};
pub use self::request::{Decoded, Decoder, Limits, Oversized, OwnedRequest, ProtocolError, Request};
