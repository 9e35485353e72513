//! Fuzzes `engine/format/src/proposal.rs`: the commits in a Raft proposal, in one piece and in
//! several.

use corering_engine::format::proposal::{ProposalAssembler, ProposalRef, ProposalWriter, proposal_end};
use corering_engine::format::record::OpRef;

use crate::input::Input;
use crate::memory;

pub fn check(input: &[u8]) {
    check_with(input, 0);
}

/// Planted bug: loses the first commit.
pub fn planted(input: &[u8]) {
    check_with(input, 1);
}

/// The timestamp and operations of each commit.
fn commits<'a>(proposal: &ProposalRef<'a>) -> Option<Vec<(u64, Vec<OpRef<'a>>)>> {
    let mut commits = Vec::new();
    let read = proposal.for_each(|record| {
        let mut operations = Vec::new();
        record.for_each(|operation| operations.push(operation)).expect("it was checked");
        commits.push((record.commit_ts.0, operations));
        Ok(())
    });
    read.ok().map(|()| commits)
}

fn check_with(input: &[u8], commits_lost: usize) {
    memory::at_most(4 * input.len() + memory::ERROR_TEXT, "pieces", || {
        let (mut entries, mut assembler) = (Input::new(input), ProposalAssembler::default());
        while !entries.is_empty() {
            let entry = entries.short_slice();
            let _ = (proposal_end(entry), assembler.add(entry));
        }
    });
    let checked = || ProposalRef::decode(input).ok().filter(|proposal| proposal.check().is_ok());
    let Some(proposal) = memory::at_most(memory::ERROR_TEXT, "a proposal", checked) else { return };
    for piece_len in [17, usize::MAX] {
        let (mut writer, mut index) = (ProposalWriter::default(), 0);
        let written = proposal.for_each(|record| {
            if index >= commits_lost {
                writer.push(&record);
            }
            index += 1;
            Ok(())
        });
        written.expect("it was checked");
        let mut assembler = ProposalAssembler::default();
        let pieces = writer.finish(proposal.head, piece_len);
        let joined =
            pieces.iter().find_map(|piece| assembler.add(piece).expect("it was written")).expect("it has a last piece");
        let again = ProposalRef::decode(&joined).expect("it was written");
        assert_eq!((again.head, commits(&again)), (proposal.head, commits(&proposal)));
    }
}
