//! The last log entry of a stopped node, as `corering stat` and `corering cluster alone` print it.

use std::fmt;

use corering_cluster::node_dir::NodeDir;
use corering_engine::replication::last_entry;
use corering_engine::runtime::Host;
use corering_engine::{Error, replication as copy};
use serde_json::{Value, json};

use crate::timestamp::format_timestamp;

pub struct LastEntry(copy::LastEntry);

impl LastEntry {
    /// `None` if the directory does not belong to a cluster node.
    pub fn read(dir: &NodeDir) -> Result<Option<LastEntry>, Error> {
        LastEntry::of_replica(&*dir.host()?)
    }

    pub fn of_replica(host: &dyn Host) -> Result<Option<LastEntry>, Error> {
        Ok(last_entry(&host.fs())?.map(LastEntry))
    }

    pub fn to_json(&self) -> Value {
        let copy::LastEntry { log_id: place, unix_ms } = self.0;
        json!({ "term": place.term.0, "index": place.index.0, "unix_ms": unix_ms })
    }
}

impl fmt::Display for LastEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let copy::LastEntry { log_id: place, unix_ms } = self.0;
        write!(
            f,
            "last log entry: term {}, index {}; last write at {}",
            place.term,
            place.index,
            format_timestamp(unix_ms)
        )
    }
}
