//! Fuzzes WAL records (`engine/format/src/record.rs`): an accepted record equals its re-encoding,
//! byte for byte.

use corering_engine::CommitTs;
use corering_engine::format::record::{
    ABORT_LEN, BadRecord, OpRef, RecordKind, RecordRef, encode, encode_abort, encoded_len,
};

use crate::{memory, seal};

type Walk = for<'a> fn(&RecordRef<'a>, &mut dyn FnMut(OpRef<'a>)) -> Result<(), BadRecord>;

pub fn check(input: &[u8]) {
    check_with(input, |record, each| record.for_each(each));
}

/// Planted bug: ignores bytes after the last operation.
pub fn planted(input: &[u8]) {
    check_with(input, |record, each| match record.for_each(each) {
        Err(BadRecord::TrailingBytes) => Ok(()),
        other => other,
    });
}

fn check_with(input: &[u8], walk: Walk) {
    let mut bytes = input.to_vec();
    read(&bytes, walk);
    for start in [[1, 0, 0, 0], [2, 0, 2, 0], [3, 0, 0, 0]] {
        seal::put(&mut bytes, 0, &start);
        read(&bytes, walk);
    }
}

fn read(bytes: &[u8], walk: Walk) {
    let decoded = memory::at_most(memory::ERROR_TEXT, "a record", || {
        let record = RecordRef::decode(bytes).ok()?;
        walk(&record, &mut |_| ()).ok()?;
        Some(record)
    });
    let Some(record) = decoded else { return };
    let mut ops = Vec::new();
    walk(&record, &mut |op| ops.push(op)).expect("read before");
    let commit = CommitTs(record.commit_ts.0);
    let shards = match record.kind {
        RecordKind::Write => Vec::new(),
        RecordKind::Part(shards) => shards.iter().collect(),
        RecordKind::Abort => {
            let mut again = vec![0xff; ABORT_LEN];
            encode_abort(&mut again, commit);
            return assert_eq!(again, bytes);
        }
    };
    let mut again = vec![0xff; encoded_len(&shards, ops.iter().copied())];
    encode(&mut again, commit, &shards, ops.iter().copied());
    assert_eq!(again, bytes);
}
