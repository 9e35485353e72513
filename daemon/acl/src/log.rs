//! `ACL LOG`: the most recent permission denials.
//!
//! Guards: the number of entries is bounded, whatever clients do. An identical denial within a
//! minute increments a count instead of adding an entry.

use std::collections::VecDeque;

/// Identical denials within this interval share one entry.
const GROUPING_WINDOW_MS: u64 = 60_000;
/// Number of recent entries searched for an identical denial.
const GROUPING_SEARCH_LEN: usize = 10;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DenialReason {
    Command,
    Key,
    Channel,
    Auth,
}

impl DenialReason {
    pub fn name(self) -> &'static str {
        match self {
            DenialReason::Command => "command",
            DenialReason::Key => "key",
            DenialReason::Channel => "channel",
            DenialReason::Auth => "auth",
        }
    }
}

/// The context in which the command was issued.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DenialContext {
    TopLevel,
    Multi,
    Lua,
}

impl DenialContext {
    pub fn name(self) -> &'static str {
        match self {
            DenialContext::TopLevel => "toplevel",
            DenialContext::Multi => "multi",
            DenialContext::Lua => "lua",
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AclDenial {
    pub reason: DenialReason,
    pub context: DenialContext,
    /// The command, the key or the channel.
    pub object: Vec<u8>,
    pub user: Vec<u8>,
}

#[derive(Clone, Debug)]
pub struct AclLogEntry {
    pub id: u64,
    pub denial: AclDenial,
    pub count: u64,
    pub first_ms: u64,
    pub last_ms: u64,
    /// The CLIENT LIST line of the most recently denied client.
    pub client: String,
}

#[derive(Debug, Default)]
pub struct AclLog {
    /// Newest first.
    records: VecDeque<AclLogEntry>,
    next_id: u64,
    /// Denials since startup by reason, for INFO.
    counts: [u64; 4],
}

impl AclLog {
    /// Records a denial at the wall-clock time `now_ms`.
    pub fn record(&mut self, denial: AclDenial, client: String, now_ms: u64, len_max: usize) {
        if let Some(count) = self.counts.get_mut(denial.reason as usize) {
            *count += 1;
        }
        let is_same =
            |record: &AclLogEntry| record.denial == denial && now_ms.abs_diff(record.last_ms) <= GROUPING_WINDOW_MS;
        let same = self.records.iter().take(GROUPING_SEARCH_LEN).position(is_same);
        let record = match same.and_then(|index| self.records.remove(index)) {
            Some(existing) => AclLogEntry { count: existing.count + 1, last_ms: now_ms, client, ..existing },
            None => {
                self.next_id += 1;
                AclLogEntry { id: self.next_id - 1, denial, count: 1, first_ms: now_ms, last_ms: now_ms, client }
            }
        };
        self.records.push_front(record);
        self.records.truncate(len_max);
    }

    /// The entries, newest first.
    pub fn records(&self) -> impl ExactSizeIterator<Item = &AclLogEntry> {
        self.records.iter()
    }

    pub fn clear(&mut self) {
        self.records.clear();
    }

    pub fn count(&self, reason: DenialReason) -> u64 {
        self.counts.get(reason as usize).copied().unwrap_or(0)
    }
}
