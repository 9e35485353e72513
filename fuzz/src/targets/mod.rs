//! The fuzz targets, one file per decoder.

mod batch;
mod begun;
mod block;
mod bloom;
mod cut;
mod der;
mod edits;
mod entry;
mod entry_log;
mod ephemeral;
mod fill;
mod footer;
mod frame;
mod glob;
mod health;
mod hold;
mod image;
mod index;
mod journal;
mod kept;
mod long_double;
mod lost_keys;
mod manifest;
mod member;
mod mirror;
mod number;
mod packed;
mod page;
mod peer;
mod pulse;
mod rdb;
mod record;
mod reply;
mod request;
mod segment;
mod stage;
mod superblock;

use crate::Target;

macro_rules! targets {
    ($($name:ident),* $(,)?) => {
        &[$(Target { name: stringify!($name), check: $name::check, planted: $name::planted }),*]
    };
}

pub const TARGETS: &[Target] = targets![
    batch,
    begun,
    block,
    bloom,
    cut,
    der,
    edits,
    entry,
    entry_log,
    ephemeral,
    fill,
    footer,
    frame,
    glob,
    health,
    hold,
    image,
    index,
    journal,
    kept,
    long_double,
    lost_keys,
    manifest,
    member,
    mirror,
    number,
    packed,
    page,
    peer,
    pulse,
    rdb,
    record,
    reply,
    request,
    segment,
    stage,
    superblock,
];
