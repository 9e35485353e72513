//! Reads give the same results whatever the budget leaves for fence pointers and copies of indexes.

use super::*;
use crate::file::{Table, file_name};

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
        let reopen = |table: &Arc<Table>| {
            let name = file_name(table.meta().id);
            let file = corering_runtime::Fs::open(&shard.bench.fs, name.as_ref(), corering_runtime::OpenMode::Read);
            let table = Table::open_lazily(&*file.unwrap(), table.identity(), None).unwrap();
            table.cache().charge_to(&budget);
            Arc::new(table)
        };
        let run = crate::table_set::Run::new(shard.tables.tables().map(reopen).collect());
        shard.tables = TableSet::new(vec![run.clone()]).into();
        shard.check_gets(CommitTs(shard.ts));
        let has_fences =
            Vec::from_iter(run.tables().iter().map(|table| !table.sections.get().unwrap().fences.is_empty()));
        assert!(has_fences.contains(&true) && has_fences.contains(&false) != all_have_fences, "{has_fences:?}");
    }
}
