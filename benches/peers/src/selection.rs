//! The selection `core`: the main embedded and Python rows, each beside its fastest peers only.

use crate::work::Group;

pub const NAME: &str = "core";

pub const WORKLOADS: &[&str] = &[
    "put_durable_1",
    "put_durable_8",
    "put_durable_64",
    "get_1m_uniform_1",
    "get_1m_uniform_2",
    "get_10m_uniform_1",
    "scan_first",
    "queue_fresh",
    "queue_aged",
    "overwrite",
    "python_put_nowait",
    "python_get",
];

pub fn systems(group: Group) -> &'static [&'static str] {
    match group {
        Group::Durable => &["corering", "rocksdb", "fjall", "disk"],
        Group::Small => &["corering", "corering-tuned", "lmdb", "memory"],
        Group::Large | Group::Scans => &["corering", "lmdb"],
        _ => group.systems(),
    }
}

/// A round of the overwrite measures for minutes, and the others for a fraction of a second.
pub fn rounds_min(group: Group) -> u32 {
    if group == Group::Overwrite { 1 } else { 3 }
}
