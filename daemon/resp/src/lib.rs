//! The wire: requests in, replies out, and nothing of what they mean.
//!
//! Guards: whatever bytes a peer sends, and however they are cut into pieces, the memory held for it is bounded by
//! [`Limits`], no call recurses, and the same bytes give the same requests.
//! Knows no engine and no command. It is a crate of its own, so that its instructions are counted
//! without a build of the daemon, Lua and TLS.

#![deny(unsafe_code)]

pub mod ahead;
mod c_float;
pub mod direct;
mod inline;
pub mod long_double;
pub mod number;
pub mod reader;
pub mod reply;
mod request;

pub use self::c_float::{parse_bound, parse_float};
pub use self::inline::split_inline;
pub use self::number::{parse_i64, parse_u64};
pub use self::reader::{ReplyReader, Value};
pub use self::reply::{Form, Protocol, Reply, double_text};
pub use self::request::{Decoder, KeptRequest, Limits, Next, ProtocolError, Refusal, Request};
