//! Fuzzes `format/proposal.rs`: the commits in a Raft proposal, in one piece and in several.

use corering_engine::format::cut::{CutRef, CutWriter, Joiner, begins_cut};
use corering_engine::format::record::OpRef;

use crate::input::Input;
use crate::memory;

pub fn check(input: &[u8]) {
    agree(input, 0);
}

/// Planted bug: loses the first commit.
pub fn planted(input: &[u8]) {
    agree(input, 1);
}

/// The timestamp and operations of each commit.
fn commits<'a>(cut: &CutRef<'a>) -> Option<Vec<(u64, Vec<OpRef<'a>>)>> {
    let mut commits = Vec::new();
    let read = cut.for_each(|record| {
        let mut operations = Vec::new();
        record.for_each(|operation| operations.push(operation)).expect("it was checked");
        commits.push((record.commit_ts.0, operations));
        Ok(())
    });
    read.ok().map(|()| commits)
}

fn agree(input: &[u8], commits_lost: usize) {
    memory::at_most(4 * input.len() + memory::TEXT, "pieces", || {
        let (mut entries, mut joiner) = (Input::new(input), Joiner::default());
        while !entries.is_empty() {
            let entry = entries.short();
            let _ = (begins_cut(entry), joiner.add(entry));
        }
    });
    let checked = || CutRef::decode(input).ok().filter(|cut| cut.check().is_ok());
    let Some(cut) = memory::at_most(memory::TEXT, "a proposal", checked) else { return };
    for piece_len in [17, usize::MAX] {
        let (mut writer, mut index) = (CutWriter::default(), 0);
        let written = cut.for_each(|record| {
            if index >= commits_lost {
                writer.push(&record);
            }
            index += 1;
            Ok(())
        });
        written.expect("it was checked");
        let mut joiner = Joiner::default();
        let pieces = writer.finish(cut.head, piece_len);
        let joined =
            pieces.iter().find_map(|piece| joiner.add(piece).expect("it was written")).expect("it has a last piece");
        let again = CutRef::decode(&joined).expect("it was written");
        assert_eq!((again.head, commits(&again)), (cut.head, commits(&cut)));
    }
}
