//! A random sample of bit flips and block swaps in a closed database. `make sim` covers all of
//! them.

use corering_sim::rot::{exchanges_between_tables, sample};

#[test]
fn rot_is_harmless_or_refused_by_its_place() {
    let [flips, swaps] = sample(0..600).unwrap();
    println!("{flips:?} {swaps:?}");
    assert!(flips.refused > 100 && swaps.refused > 50, "{flips:?} {swaps:?}");
}

#[test]
fn a_block_of_another_shards_table_is_never_believed() {
    let swaps = exchanges_between_tables().unwrap();
    assert!(swaps.refused >= 3, "data, index and footer: {swaps:?}");
}
