//! Fuzzes recovery from the log buffer, the memory that outlives a process. It must find exactly
//! the batches appended in the last epoch.

use corering_engine::format::batch::BATCH_HEADER_LEN;
use corering_engine::runtime::BLOCK;
use corering_engine::wal::LogIdentity;
use corering_engine::wal::log_buffer::{BufferedBatch, SLOT_BATCH_AT, find_slots, start_slot};
use corering_engine::{Epoch, Lsn, ShardId};

use super::frame::framed;
use crate::input::Input;
use crate::memory;

const ID: LogIdentity = LogIdentity { db_id: 21, shard: ShardId(2) };
const EPOCH: Epoch = Epoch(6);
const SLOT_LEN: usize = SLOT_BATCH_AT + BLOCK;
const SLOTS: usize = 3;

type Find = fn(&[u8], LogIdentity, Epoch, Lsn) -> Vec<BufferedBatch>;

pub fn check(input: &[u8]) {
    check_with(input, find_slots);
}

/// Planted bug: also accepts slots of the previous epoch.
pub fn planted(input: &[u8]) {
    check_with(input, |log_buffer, id, epoch, end| {
        let mut found = find_slots(log_buffer, id, epoch, end);
        found.extend(find_slots(log_buffer, id, Epoch(epoch.0 - 1), end));
        found.sort_by_key(|batch| batch.lsn);
        found
    });
}

/// Fills a log buffer of a few slots from the input, then corrupts bytes that the input selects.
fn check_with(input: &[u8], find: Find) {
    let mut input = Input::new(input);
    let mut log_buffer = vec![0; SLOTS * SLOT_LEN];
    let mut written = Vec::new();
    for (i, slot) in log_buffer.as_chunks_mut::<SLOT_LEN>().0.iter_mut().enumerate() {
        written.extend(fill_slot(slot, i as u64, &mut input));
    }
    written.sort_by_key(|batch: &BufferedBatch| batch.lsn);
    // At most the contents of the slots, plus a vector's growth.
    let budget = 2 * log_buffer.len() + memory::ERROR_TEXT;
    assert_eq!(memory::at_most(budget, "a log buffer", || find(&log_buffer, ID, EPOCH, Lsn::ZERO)), written);
    if let Some(last) = written.last() {
        assert_eq!(find(&log_buffer, ID, EPOCH, last.lsn), std::slice::from_ref(last), "the log has the others");
    }

    for change in input.rest().as_chunks::<3>().0 {
        let at = usize::from(u16::from_le_bytes([change[0], change[1]])) % log_buffer.len();
        log_buffer[at] ^= change[2];
    }
    let found = memory::at_most(budget, "a corrupted log buffer", || find(&log_buffer, ID, EPOCH, Lsn::ZERO));
    for batch in &found {
        // Corruption can only truncate or remove a batch.
        let original = written.iter().find(|original| original.lsn == batch.lsn).expect("no slot was invented");
        assert!(original.payload.starts_with(&batch.payload), "frames that were never appended");
        assert!(batch.frames <= original.frames && batch.frames > 0);
        assert_eq!((batch.epoch, batch.previous), (EPOCH, original.previous));
    }
    assert!(found.is_sorted_by_key(|batch| batch.lsn));
}

/// Starts a slot and appends frames. Returns the batch that recovery must find in it, if any.
fn fill_slot(slot: &mut [u8], number: u64, input: &mut Input<'_>) -> Option<BufferedBatch> {
    let selector = input.u8();
    if selector & 3 == 0 {
        return None;
    }
    let (id, epoch) = match selector & 12 {
        4 => (LogIdentity { db_id: 22, ..ID }, EPOCH),
        8 => (LogIdentity { shard: ShardId(3), ..ID }, EPOCH),
        12 => (ID, Epoch(EPOCH.0 - 1)),
        _ => (ID, EPOCH),
    };
    // The slots of one log have distinct LSNs.
    let lsn = Lsn(u64::from(input.u8()) << 56 | number << 12);
    let previous = Lsn(u64::from(input.u8()) << 56);
    start_slot(slot, id, epoch, lsn, previous);
    let (mut at, mut frames) = (SLOT_BATCH_AT + BATCH_HEADER_LEN, 0);
    let begin = at;
    for _ in 0..selector >> 6 {
        let payload = input.short_slice();
        if payload.is_empty() {
            continue;
        }
        let bytes = framed(payload, Lsn(lsn.0.wrapping_add((at - SLOT_BATCH_AT) as u64)), epoch);
        slot[at..at + bytes.len()].copy_from_slice(&bytes);
        at += bytes.len();
        frames += 1;
    }
    let is_recoverable = id == ID && epoch == EPOCH && frames > 0 && lsn.max(previous) <= Lsn::LIMIT;
    is_recoverable.then(|| BufferedBatch { epoch, lsn, previous, frames, payload: slot[begin..at].to_vec() })
}
