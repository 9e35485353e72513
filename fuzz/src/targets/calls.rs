//! Fuzzes `connect/src/protocol.rs`: the requests, replies and results of remote calls.

use corering_connect::groups::{Command, Query, Step};
use corering_connect::op::Applied;
use corering_connect::protocol::{GroupVersion, Header, Hello, ReplyFrame, Request, WatchPage, Welcome, Write};
use corering_connect::service::Reply;
use corering_connect::stats::corering_stats;
use corering_engine::backup::Backup;
use corering_engine::wire::Wire;
use corering_engine::{Committed, Entry, Fate, LoadProgress, LockInfo, LockLost, SessionInfo, Value};

pub fn check(input: &[u8]) {
    check_with(input, |id| id);
}

/// Planted bug: truncates the id of a reply.
pub fn planted(input: &[u8]) {
    check_with(input, |id| id & 0xffff_ffff);
}

/// Times are clamped, so only the second encoding must be exact.
macro_rules! round_trips {
    ($input:expr, $($type:ty),*) => {$(
        let mut rest = $input;
        if let Some(encoded) = <$type>::decode(&mut rest).map(|value| value.to_wire()) {
            assert_eq!(encoded.len(), $input.len() - rest.len());
            assert_eq!(<$type>::from_wire(&encoded).expect("an encoded value decodes").to_wire(), encoded);
        }
    )*};
}

fn check_with(input: &[u8], alter: fn(u64) -> u64) {
    let (mut rest, mut encoded) = (input, Vec::new());
    while let Ok(Some(reply)) = ReplyFrame::take(&mut rest) {
        ReplyFrame { id: alter(reply.id), ..reply }.write(&mut encoded);
    }
    assert!(input.starts_with(&encoded));
    round_trips!(input, Hello, Header, Request, Write, Welcome, Applied, Committed, Reply, WatchPage, Backup, Fate);
    round_trips!(input, Vec<Option<Value>>, Vec<Entry>, Vec<LockInfo>, Vec<SessionInfo>, LockLost, LoadProgress);
    round_trips!(input, corering_stats, Command, Step, Query, GroupVersion);
}
