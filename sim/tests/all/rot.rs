//! A random sample of bit flips and block swaps in a closed database. `make sim` covers all of
//! them.

use corering_sim::Storage;
use corering_sim::rot::{sample, swap_blocks_between_tables, swap_keyring_blocks};

#[test]
fn bit_rot_is_harmless_or_reported_with_its_location() {
    let [flips, swaps] = sample(Storage::Plain, 0..600).unwrap();
    println!("{flips:?} {swaps:?}");
    assert!(flips.detected > 100 && swaps.detected > 50, "{flips:?} {swaps:?}");
}

#[test]
fn a_block_of_another_shards_table_is_never_accepted() {
    let swaps = swap_blocks_between_tables(Storage::Plain).unwrap();
    assert!(swaps.detected >= 3, "data, index and footer: {swaps:?}");
}

#[test]
fn bit_rot_in_an_encrypted_database_is_harmless_or_reported_as_damage() {
    let [flips, swaps] = sample(Storage::Encrypted, 0..300).unwrap();
    assert!(flips.detected > 50 && swaps.detected > 25, "{flips:?} {swaps:?}");
    assert!(swap_blocks_between_tables(Storage::Encrypted).unwrap().detected >= 3);
}

#[test]
fn a_foreign_block_in_the_keyring_is_not_taken_for_a_wrong_key() {
    assert!(swap_keyring_blocks().unwrap().detected > 0);
}
