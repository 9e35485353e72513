//! Runs every fuzz target on its corpus and a few thousand mutations, and checks that each planted
//! bug is found within the same budget.
//!
//! A failure prints the command that replays its input. `FUZZ_MUTATIONS` sets the number of
//! mutations (default 4000).

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind, set_hook, take_hook};
use std::path::Path;
use std::sync::Once;

use corering_fuzz::mutate::mutate;
use corering_fuzz::{TARGETS, Target};

const MUTATIONS: usize = 4_000;
const SEED: u64 = 0x636f_7265;

fn target(name: &str) -> &'static Target {
    TARGETS.iter().find(|target| target.name == name).expect("a target of this name")
}

/// The committed inputs, one line of hexadecimal digits each, plus the empty input.
fn corpus(name: &str) -> Vec<Vec<u8>> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(name).with_extension("hex");
    let text = std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    let mut inputs: Vec<Vec<u8>> = text.lines().map(from_hex).collect();
    assert!(inputs.len() > 1, "{} holds no corpus", path.display());
    inputs.push(Vec::new());
    inputs
}

/// The corpus, followed by deterministic mutations of it.
fn inputs(name: &str) -> impl Iterator<Item = Vec<u8>> {
    let mutations = std::env::var("FUZZ_MUTATIONS").map_or(MUTATIONS, |n| n.parse().expect("a number of mutations"));
    let corpus = corpus(name);
    let mut rng = fastrand::Rng::with_seed(SEED);
    let mutated: Vec<Vec<u8>> = (0..mutations)
        .map(|_| {
            let (seed, other) = (rng.usize(0..corpus.len()), rng.usize(0..corpus.len()));
            mutate(&mut rng, &corpus[seed], &corpus[other])
        })
        .collect();
    corpus.into_iter().chain(mutated)
}

/// Whether a check fails on the input. Its panic message is suppressed.
fn fails(check: fn(&[u8]), input: &[u8]) -> bool {
    static QUIET: Once = Once::new();
    thread_local!(static SILENCED: std::cell::Cell<bool> = const { std::cell::Cell::new(false) });
    QUIET.call_once(|| {
        let default_hook = take_hook();
        set_hook(Box::new(move |info| {
            if !SILENCED.get() {
                default_hook(info);
            }
        }));
    });
    SILENCED.set(true);
    let failed = catch_unwind(AssertUnwindSafe(|| check(input))).is_err();
    SILENCED.set(false);
    failed
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn from_hex(text: &str) -> Vec<u8> {
    let digit = |at: usize| u8::from_str_radix(text.get(at..at + 2).expect("whole bytes"), 16).expect("hexadecimal");
    (0..text.len()).step_by(2).map(digit).collect()
}

fn holds(name: &str) {
    let target = target(name);
    if let Ok(text) = std::env::var("FUZZ_REPLAY") {
        return (target.check)(&from_hex(&text));
    }
    for input in inputs(name) {
        if fails(target.check, &input) {
            eprintln!("replay: FUZZ_REPLAY={} cargo test -p corering-fuzz --test corpus holds::{name}", hex(&input));
            (target.check)(&input);
        }
    }
}

fn finds_its_planted_bug(name: &str) {
    let planted = target(name).planted;
    let tries = inputs(name).position(|input| fails(planted, &input));
    assert!(tries.is_some(), "the planted bug of {name} was not found");
}

macro_rules! for_each_target {
    ($($name:ident),* $(,)?) => {
        mod holds {
            $(#[test] fn $name() { super::holds(stringify!($name)) })*
        }
        mod planted_bug_is_found {
            $(#[test] fn $name() { super::finds_its_planted_bug(stringify!($name)) })*
        }
        const TESTED: &[&str] = &[$(stringify!($name)),*];
    };
}

for_each_target!(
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
);

#[test]
fn every_target_is_tested() {
    assert_eq!(TARGETS.iter().map(|target| target.name).collect::<Vec<_>>(), TESTED);
}

/// The directories that hold the formats of disk files and peer messages.
const FORMAT_DIRS: [&str; 3] =
    ["../engine/format/src", "../engine/raft/src/format", "../engine/src/replication/format"];
/// Format files that another file's target covers.
const COVERED_BY: [(&str, &str); 6] = [
    ("value_reference", "block"),
    ("encrypted_record", "encryption"),
    ("keyring", "encryption"),
    ("change", "record"),
    ("le", "record"),
    ("set_backs", "proposal"),
];
/// Format files that decode nothing.
const WITHOUT_DECODER: [&str; 7] =
    ["commit_outcome", "damage", "lib", "mirror_file", "mod", "pending_load", "placement"];

/// The other decoders: those of the log buffer, of forwarding and of client input.
const OTHER_DECODERS: [&str; 16] = [
    "aof",
    "calls",
    "der",
    "forwarding",
    "glob",
    "groups",
    "log_buffer",
    "long_double",
    "number",
    "prepared",
    "rdb",
    "rdb_file",
    "receipts",
    "reply",
    "request",
    "tuple",
];

#[test]
fn every_decoder_has_a_target() {
    let files = FORMAT_DIRS.iter().flat_map(|dir| Path::new(env!("CARGO_MANIFEST_DIR")).join(dir).read_dir().unwrap());
    let names = files.map(|file| file.unwrap().path().file_stem().unwrap().to_str().unwrap().to_owned());
    let decoders = names.filter(|name| !name.ends_with("_tests") && !WITHOUT_DECODER.contains(&name.as_str()));
    let target_of = |name: String| COVERED_BY.iter().find(|pair| pair.0 == name).map_or(name, |pair| pair.1.to_owned());
    let wanted: BTreeSet<String> = decoders.map(target_of).chain(OTHER_DECODERS.map(str::to_owned)).collect();
    assert_eq!(TARGETS.iter().map(|target| target.name.to_owned()).collect::<BTreeSet<_>>(), wanted);
}
