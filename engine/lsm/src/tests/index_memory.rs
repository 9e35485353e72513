//! Reads give the same results whatever the budget leaves for fence pointers and copies of indexes.

use super::*;
use crate::file::{Table, file_name};

fn reopen(shard: &mut Shard, budget: &Arc<CacheBudget>) -> crate::table_set::Run {
    let reopen = |table: &Arc<Table>| {
        let name = file_name(table.meta().id);
        let file = corering_runtime::Fs::open(&shard.bench.fs, name.as_ref(), corering_runtime::OpenMode::Read);
        let table = Table::open_lazily(&*file.unwrap(), table.identity(), None).unwrap();
        table.cache().charge_to(budget);
        Arc::new(table)
    };
    let run = crate::table_set::Run::new(shard.tables.tables().map(reopen).collect());
    shard.tables = TableSet::new(vec![run.clone()]).into();
    run
}

#[test]
fn tables_beyond_the_budget_are_searched_in_their_index() {
    for (budget, all_have_fences) in [(1 << 30, true), (1_000, false)] {
        let mut shard = Shard::new(KeyOrder::Deferred, 64 << 10);
        for key in 0..3_000_u32 {
            shard.write(&(0, (2 * key).to_be_bytes().to_vec()), Some((vec![1; 100], 0)));
        }
        shard.seal();
        shard.flush(1);
        let budget = Arc::new(CacheBudget::new(budget));
        let run = reopen(&mut shard, &budget);
        shard.check_gets(CommitTs(shard.ts));
        let has_fences =
            Vec::from_iter(run.tables().iter().map(|table| table.sections.get().unwrap().fences.is_dense()));
        assert!(has_fences.contains(&true) && has_fences.contains(&false) != all_have_fences, "{has_fences:?}");
    }
}

#[test]
fn no_later_damage_of_an_index_or_filter_in_place_hides_a_key() {
    let mut shard = Shard::new(KeyOrder::Deferred, 1 << 20);
    // Fence pointers cannot tell these keys apart.
    for key in 0..60_u8 {
        shard.write(&(0, [&[key / 30][..], &[0; 12], &[key]].concat()), Some((vec![key; 1000], 0)));
    }
    shard.seal();
    shard.flush(1);
    let first = Arc::clone(shard.tables.tables().next().unwrap());
    let (intact, footer) = (shard.bench.fs.contents(first.path()), first.footer());
    let fence_bytes = first.block_count() as u64 * crate::fence::Fences::BYTES_PER_BLOCK;
    let (none, sparse, dense) = (0, fence_bytes / 2, fence_bytes * 5 / 4);
    for (budget, has_damaged_block) in [(none, false), (sparse, false), (dense, false), (none, true), (dense, true)] {
        let mut noticed = 0;
        for at in footer.index.clone().chain(footer.bloom.clone()) {
            let run = reopen(&mut shard, &Arc::new(CacheBudget::new(budget)));
            let (table, mut bytes) = (&run.tables()[0], intact.clone());
            table.load_index().unwrap();
            bytes[at as usize] ^= 1 << (at % 7);
            bytes[20] ^= u8::from(has_damaged_block);
            shard.bench.fs.damage_mapping(table.path(), bytes);
            if has_damaged_block {
                let state = shard.state();
                for (_, key) in shard.model.keys() {
                    let found = state.get(Keyspace(0), key, CommitTs::MAX);
                    assert!(matches!(found, Ok(Lookup::Found(_)) | Err(_)), "byte {at}: {found:?}");
                }
            } else {
                shard.check_gets(CommitTs::MAX);
                shard.check_scan(&Range::all(Keyspace(0), Direction::Forward), CommitTs::MAX);
            }
            noticed += u64::from(table.needs_replacement());
        }
        assert_eq!(noticed > (footer.index.end - footer.index.start) / 2, !has_damaged_block, "{noticed}");
    }
}
