//! The fuzz targets, one file per decoder.

mod aof;
mod backup;
mod batch;
mod block;
mod bloom;
mod cache_limits;
mod calls;
mod catalog;
mod compressed;
mod copy_marker;
mod der;
mod edits;
mod encryption;
mod entry;
mod entry_log;
mod ephemeral;
mod footer;
mod forwarding;
mod frame;
mod glob;
mod groups;
mod health;
mod hold;
mod journal;
mod log_archive;
mod log_buffer;
mod long_double;
mod lost_keys;
mod manifest;
mod member;
mod mirror;
mod number;
mod page;
mod peer;
mod prepared;
mod proposal;
mod range_tombstone;
mod rdb;
mod rdb_file;
mod read_index;
mod receipts;
mod record;
mod reply;
mod request;
mod segment;
mod segment_marker;
mod services;
mod snapshot_wire;
mod split;
mod staged_load;
mod superblock;
mod table_index;
mod tuple;

use crate::Target;

macro_rules! targets {
    ($($name:ident),* $(,)?) => {
        &[$(Target { name: stringify!($name), check: $name::check, planted: $name::planted }),*]
    };
}

pub const TARGETS: &[Target] = targets![
    aof,
    backup,
    batch,
    block,
    bloom,
    cache_limits,
    calls,
    catalog,
    compressed,
    copy_marker,
    der,
    edits,
    encryption,
    entry,
    entry_log,
    ephemeral,
    footer,
    forwarding,
    frame,
    glob,
    groups,
    health,
    hold,
    journal,
    log_archive,
    log_buffer,
    long_double,
    lost_keys,
    manifest,
    member,
    mirror,
    number,
    page,
    peer,
    prepared,
    proposal,
    range_tombstone,
    rdb,
    rdb_file,
    read_index,
    receipts,
    record,
    reply,
    request,
    segment,
    segment_marker,
    services,
    snapshot_wire,
    split,
    staged_load,
    superblock,
    table_index,
    tuple,
];
