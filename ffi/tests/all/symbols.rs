//! Pins what programs link against: the exported names, the numbers of the statuses, the layout of
//! the structs, the soname.

use std::collections::BTreeSet;
use std::mem::{offset_of, size_of};
use std::path::Path;
use std::process::Command;

use crate::support::{expect_success, library, root, test_dir};
use corering::*;

fn run(program: &str, args: &[&str]) -> String {
    let output = Command::new(program).args(args).arg(library()).output().expect("binutils are installed");
    assert!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("text")
}

const EXPORTED: [&str; 99] = [
    "corering_abi_version",
    "corering_batch_clear",
    "corering_batch_commit",
    "corering_batch_delete",
    "corering_batch_free",
    "corering_batch_len",
    "corering_batch_new",
    "corering_batch_put",
    "corering_checkpoint",
    "corering_compact",
    "corering_close",
    "corering_delete",
    "corering_error_message",
    "corering_execute",
    "corering_get",
    "corering_get_into",
    "corering_get_stats",
    "corering_incr",
    "corering_iterator_fill",
    "corering_iterator_free",
    "corering_iterator_next",
    "corering_key_session",
    "corering_lock_acquire",
    "corering_lock_downgrade",
    "corering_lock_info",
    "corering_lock_options_init",
    "corering_lock_release",
    "corering_lock_renew",
    "corering_lock_scan",
    "corering_multi_get",
    "corering_multi_get_into",
    "corering_open",
    "corering_open_report",
    "corering_options_init",
    "corering_put",
    "corering_put_if",
    "corering_put_sequential",
    "corering_queue_acquire",
    "corering_queue_cancel",
    "corering_queue_commit",
    "corering_queue_fd",
    "corering_queue_free",
    "corering_queue_get_for_update",
    "corering_queue_lost",
    "corering_queue_new",
    "corering_queue_reap",
    "corering_queue_submit",
    "corering_queue_submit_and_wait",
    "corering_queue_submit_batch",
    "corering_queue_wait_turn",
    "corering_queue_watch",
    "corering_read_options_init",
    "corering_scan",
    "corering_scan_options_init",
    "corering_session_end",
    "corering_session_keep_alive",
    "corering_session_kill",
    "corering_session_list",
    "corering_session_lost",
    "corering_session_open",
    "corering_session_options_init",
    "corering_shard_count",
    "corering_snapshot_free",
    "corering_snapshot_new",
    "corering_snapshot_version",
    "corering_status_is_retryable",
    "corering_status_may_have_committed",
    "corering_status_name",
    "corering_sync",
    "corering_transact",
    "corering_tx_begin",
    "corering_tx_commit",
    "corering_tx_delete",
    "corering_tx_fate",
    "corering_tx_free",
    "corering_tx_get",
    "corering_tx_get_for_update",
    "corering_tx_get_id",
    "corering_tx_get_usage",
    "corering_tx_guard",
    "corering_tx_number",
    "corering_tx_options_init",
    "corering_tx_pause_ns",
    "corering_tx_put",
    "corering_tx_put_if",
    "corering_tx_release",
    "corering_tx_rollback",
    "corering_tx_rollback_to",
    "corering_tx_savepoint",
    "corering_tx_scan",
    "corering_tx_wait_turn",
    "corering_value_free",
    "corering_version",
    "corering_watch_free",
    "corering_watch_new",
    "corering_watch_next",
    "corering_watch_options_init",
    "corering_watch_progress",
    "corering_write_options_init",
];

/// Additions since the first minor version, by the minor version that introduced them. A library
/// that lacks them rejects a program that calls them. A new field in an options struct also counts.
const ADDED: [(u32, &[&str]); 2] = [
    // corering_options::memory_bytes and ::keep_log
    (2, &["corering_backup", "corering_restore"]),
    // Also new flags, operations, statuses, and fields of session and watch options.
    (
        3,
        &[
            "corering_append",
            "corering_batch_append",
            "corering_batch_bytes",
            "corering_batch_commit_results",
            "corering_batch_delete_if",
            "corering_batch_delete_range",
            "corering_batch_expire",
            "corering_batch_incr",
            "corering_batch_put_sequential",
            "corering_cache_call",
            "corering_cache_get_or_load",
            "corering_cache_in_batch",
            "corering_cache_in_tx",
            "corering_cache_submit",
            "corering_check",
            "corering_check_with_key",
            "corering_convert",
            "corering_connect",
            "corering_connect_options_init",
            "corering_count",
            "corering_set_deadline",
            "corering_set_interrupt_check",
            "corering_delete_if",
            "corering_delete_range",
            "corering_destroy",
            "corering_error_errno",
            "corering_estimate",
            "corering_expire",
            "corering_get_pinned",
            "corering_iterator_prev",
            "corering_iterator_seek",
            "corering_key_type",
            "corering_keyspace_drop",
            "corering_keyspace_list",
            "corering_prepared_commit",
            "corering_prepared_list",
            "corering_prepared_rollback",
            "corering_tx_prepare",
            "corering_keyspace_open",
            "corering_load_begin",
            "corering_load_commit",
            "corering_load_free",
            "corering_load_options_init",
            "corering_load_progress",
            "corering_load_put",
            "corering_load_put_many",
            "corering_message_count",
            "corering_message_fd",
            "corering_mq_call",
            "corering_mq_in_batch",
            "corering_mq_in_tx",
            "corering_mq_submit",
            "corering_next_message",
            "corering_queue_release",
            "corering_queue_session_open",
            "corering_reply_free",
            "corering_report_free",
            "corering_restore_reached",
            "corering_restore_with_key",
            "corering_rotate_key",
            "corering_saga_call",
            "corering_saga_in_batch",
            "corering_saga_in_tx",
            "corering_saga_submit",
            "corering_salvage",
            "corering_salvage_with_key",
            "corering_session_persist",
            "corering_transact_results",
            "corering_tuple_pack",
            "corering_tuple_unpack",
            "corering_tx_append",
            "corering_tx_barrier",
            "corering_tx_commit_results",
            "corering_tx_count",
            "corering_tx_delete_if",
            "corering_tx_delete_range",
            "corering_tx_expire",
            "corering_tx_incr",
            "corering_tx_put_sequential",
            "corering_watch_previous",
        ],
    ),
];

fn all_exported() -> BTreeSet<&'static str> {
    EXPORTED.into_iter().chain(ADDED.iter().flat_map(|(_, names)| names.iter().copied())).collect()
}

#[test]
fn the_minor_version_counts_up_with_additions() {
    let newest = ADDED.iter().map(|(minor, _)| *minor).max().unwrap_or(1);
    assert_eq!(newest, CORERING_ABI_MINOR, "a new name, status, flag or field needs a new minor version");
}

#[test]
fn exactly_these_names_are_exported() {
    let found: BTreeSet<String> = run("nm", &["-D", "--defined-only"])
        .lines()
        .filter_map(|line| line.split_whitespace().last())
        .map(|name| name.split('@').next().unwrap_or(name).to_owned())
        .collect();
    let wanted: BTreeSet<String> = all_exported().into_iter().map(str::to_owned).collect();
    let missing: Vec<_> = wanted.difference(&found).collect();
    let added: Vec<_> = found.difference(&wanted).collect();
    assert!(missing.is_empty(), "programs link against {missing:?}: an exported name must never be removed");
    assert!(added.is_empty(), "{added:?} became visible: add it to ADDED under a new minor version, or hide it");
}

/// Checks the static library that `make install` installs. It must hide all other symbols, because
/// a program may link its own io_uring or Rust library. It needs only the compiler's default
/// libraries and parts of the C library, also in a fully static link.
#[test]
fn the_static_library_shows_these_names_alone_and_links() {
    let dir = test_dir("static");
    let archive = dir.path().join("libcorering.a");
    let made = Command::new("sh")
        .arg(root().join("scripts/static-lib.sh"))
        .args([&library().with_extension("a"), &archive])
        .output()
        .expect("there is a shell");
    expect_success("static-lib.sh", &made);
    let symbols =
        Command::new("nm").args(["-g", "--defined-only"]).arg(&archive).output().expect("binutils are installed");
    expect_success("nm", &symbols);
    let symbols = String::from_utf8(symbols.stdout).expect("text");
    let found: BTreeSet<&str> =
        symbols.lines().filter(|line| line.contains(" T ")).filter_map(|line| line.split_whitespace().last()).collect();
    assert_eq!(found, all_exported());
    // Besides these lines, nm prints an empty line and the name of the single object file.
    assert_eq!(symbols.lines().count(), found.len() + 2, "{symbols}");

    for how in ["-no-pie", "-static"] {
        let program = dir.path().join("hello");
        let linked = Command::new("cc")
            .args([how, "-I"])
            .arg(root().join("include"))
            .arg(root().join("bindings/c/examples/hello.c"))
            .args([&archive, Path::new("-o"), &program])
            .args(["-lutil", "-lrt", "-lpthread", "-lm", "-ldl"])
            .output()
            .expect("a compiler is installed");
        expect_success(how, &linked);
        let output = Command::new(&program).current_dir(dir.path()).output().expect("the program can be started");
        assert_eq!(String::from_utf8_lossy(&output.stdout), "hello from C\n", "{how}");
    }
}

#[test]
fn the_soname_carries_the_abis_major_version() {
    let dynamic = run("readelf", &["-d", "-W"]);
    let soname = dynamic.lines().find(|line| line.contains("(SONAME)")).expect("the library has a soname");
    assert!(soname.contains(&format!("[libcorering.so.{CORERING_ABI_MAJOR}]")), "{soname}");
}

#[test]
fn status_numbers_are_stable() {
    let pinned = [
        (0, "ok"),
        (1, "not_found"),
        (2, "refused"),
        (3, "end"),
        (4, "buffer_too_small"),
        (5, "damaged"),
        (6, "unavailable"),
        (-1, "invalid_argument"),
        (-2, "invalid_handle"),
        (-3, "closed"),
        (-4, "forked"),
        (-5, "abi_mismatch"),
        (-6, "too_many_handles"),
        (-7, "panic"),
        (-8, "key_too_large"),
        (-9, "value_too_large"),
        (-10, "batch_too_large"),
        (-11, "cross_shard"),
        (-12, "not_an_integer"),
        (-13, "overflow"),
        (-14, "busy"),
        (-15, "no_space"),
        (-16, "poisoned"),
        (-17, "locked"),
        (-18, "corrupt"),
        (-19, "incompatible"),
        (-20, "unsupported"),
        (-21, "io"),
        (-22, "lock_held"),
        (-23, "lock_timeout"),
        (-24, "not_held"),
        (-25, "wrong_token"),
        (-26, "lease_expired"),
        (-27, "fenced"),
        (-28, "no_session"),
        (-29, "wrong_secret"),
        (-30, "deadlock"),
        (-31, "other_permits"),
        (-32, "compacted"),
        (-33, "lagged"),
        (-34, "lock_not_yet"),
        (-40, "conflict"),
        (-41, "transaction_ended"),
        (-42, "transaction_too_old"),
        (-43, "transaction_too_large"),
        (-44, "no_savepoint"),
        (-45, "read_only"),
        (-50, "condition_failed"),
        (-60, "stale"),
        (-61, "unknown_id"),
        (-62, "wrong_state"),
        (-63, "cache_full"),
        (-70, "disconnected"),
        (-71, "outcome_unknown"),
        (-72, "denied"),
        (-73, "protocol"),
        (-90, "wrong_key"),
    ];
    for (number, name) in pinned {
        let status = corering_status::from_number(number).unwrap_or_else(|| panic!("{number} is gone"));
        assert_eq!(status.name().to_str(), Ok(name), "{number}");
    }
    assert_eq!(pinned.len(), corering_status::ALL.len(), "pin the new status, too");
    let retryable: Vec<_> = corering_status::ALL.into_iter().filter(|s| s.is_retryable()).map(|s| s as i32).collect();
    let unsure: Vec<_> =
        corering_status::ALL.into_iter().filter(|s| s.may_have_committed()).map(|s| s as i32).collect();
    assert_eq!((retryable, unsure), (vec![-14, -15, -22, -23, -30, -34, -40, -70], vec![-7, -16, -71]));
}

#[test]
fn enum_and_constant_values_are_stable() {
    use corering_change_flags::*;
    use corering_condition_kind::*;
    use corering_durability::*;
    use corering_isolation::*;
    use corering_lock_mode::*;
    use corering_op_kind::*;
    use corering_open_flags::*;
    use corering_scan_flags::*;
    use corering_tx_flags::*;
    use corering_watch_flags::*;
    let conditions =
        [CORERING_IF_ALWAYS, CORERING_IF_ABSENT, CORERING_IF_PRESENT, CORERING_IF_EQUAL, CORERING_IF_VERSION];
    assert_eq!(conditions.map(|kind| kind as u32), [0, 1, 2, 3, 4]);
    let levels =
        [CORERING_DURABILITY_DEFAULT, CORERING_DURABILITY_SYNC, CORERING_DURABILITY_INTERVAL, CORERING_DURABILITY_NONE];
    assert_eq!(levels.map(|level| level as u32), [0, 1, 2, 3]);
    let ops = [
        CORERING_OP_GET,
        CORERING_OP_PUT,
        CORERING_OP_DELETE,
        CORERING_OP_PUT_IF,
        CORERING_OP_INCR,
        CORERING_OP_SYNC,
        CORERING_OP_BATCH,
        CORERING_OP_ACQUIRE,
        CORERING_OP_WATCH,
        CORERING_OP_COMMIT,
        CORERING_OP_GET_FOR_UPDATE,
        CORERING_OP_LOST,
        CORERING_OP_TURN,
        CORERING_OP_PUT_SEQUENTIAL,
        CORERING_OP_EXPIRE,
        CORERING_OP_APPEND,
        CORERING_OP_DELETE_IF,
        CORERING_OP_RELEASE,
        CORERING_OP_SESSION_OPEN,
    ];
    assert_eq!(ops.map(|op| op as u32), [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19]);
    assert_eq!([CORERING_ISOLATION_STRICT, CORERING_ISOLATION_SNAPSHOT].map(|level| level as u32), [0, 1]);
    assert_eq!([CORERING_TX_READ_ONLY, CORERING_TX_NO_FATE].map(|flag| flag as u32), [1, 2]);
    let modes = [CORERING_LOCK_EXCLUSIVE, CORERING_LOCK_SHARED, CORERING_LOCK_SEMAPHORE];
    assert_eq!(modes.map(|mode| mode as u32), [0, 1, 2]);
    let open =
        [CORERING_OPEN_MUST_EXIST, CORERING_OPEN_MUST_NOT_EXIST, CORERING_OPEN_PIN_THREADS, CORERING_OPEN_READ_ONLY];
    assert_eq!(open.map(|flag| flag as u32), [1, 2, 4, 8]);
    let scan = [CORERING_SCAN_REVERSE, CORERING_SCAN_LOWER_EXCLUSIVE, CORERING_SCAN_UPPER_INCLUSIVE];
    assert_eq!(scan.map(|flag| flag as u32), [1, 2, 4]);
    let watch = [CORERING_WATCH_PREFIX, CORERING_WATCH_FROM];
    assert_eq!(watch.map(|flag| flag as u32), [1, 2]);
    let change = [CORERING_CHANGE_DELETED, CORERING_CHANGE_MORE];
    assert_eq!(change.map(|flag| flag as u32), [1, 2]);
    assert_eq!((CORERING_KEY_LEN_MAX, CORERING_VALUE_LEN_MAX), (64 << 10, 512 << 20));
    assert_eq!((CORERING_LOCK_NAME_MAX, CORERING_SESSION_LABEL_MAX), (1024, 256));
    assert_eq!(CORERING_WAIT_FOREVER, u64::MAX);
}

/// Sizes and offsets as a C compiler sees them on a 64-bit machine. Option structs may grow at the
/// end; the others may not.
#[test]
fn the_numbers_of_services_are_stable() {
    macro_rules! pinned {
        ($type:ident: $($name:ident $number:literal),*) => { $(assert_eq!($type::$name as u32, $number);)* };
    }
    pinned! { corering_mq_kind:
        CORERING_MQ_SEND 1, CORERING_MQ_RECEIVE 2, CORERING_MQ_ACK 3, CORERING_MQ_REJECT 4, CORERING_MQ_EXTEND 5,
        CORERING_MQ_PREPARE 6, CORERING_MQ_COMMIT 7, CORERING_MQ_ROLLBACK 8, CORERING_MQ_CHECK 9,
        CORERING_MQ_DEAD_LETTERS 10, CORERING_MQ_REDRIVE 11, CORERING_MQ_DISCARD 12, CORERING_MQ_CONFIGURE 13,
        CORERING_MQ_STATS 14, CORERING_MQ_PURGE 15, CORERING_MQ_DELETE 16, CORERING_MQ_LIST 17,
        CORERING_MQ_RELEASE 18
    }
    pinned! { corering_mq_retry:
        CORERING_MQ_RETRY_BACKOFF 0, CORERING_MQ_RETRY_AFTER 1, CORERING_MQ_RETRY_NEVER 2
    }
    pinned! { corering_mq_changes:
        CORERING_MQ_SET_VISIBILITY 1, CORERING_MQ_SET_MAX_ATTEMPTS 2, CORERING_MQ_SET_BACKOFF 4,
        CORERING_MQ_SET_BACKOFF_MAX 8, CORERING_MQ_SET_DEDUP_WINDOW 16
    }
    pinned! { corering_saga_kind:
        CORERING_SAGA_START 1, CORERING_SAGA_CLAIM 2, CORERING_SAGA_COMPLETE 3, CORERING_SAGA_FAIL 4,
        CORERING_SAGA_EXTEND 5, CORERING_SAGA_ABORT 6, CORERING_SAGA_RESUME 7, CORERING_SAGA_GET 8,
        CORERING_SAGA_RUNS 9, CORERING_SAGA_STATS 10, CORERING_SAGA_DELETE 11, CORERING_SAGA_LIST 12,
        CORERING_SAGA_RELEASE 13, CORERING_SAGA_BARRIERS 14, CORERING_SAGA_FORGET 15
    }
    pinned! { corering_saga_flags:
        CORERING_SAGA_TCC 1, CORERING_SAGA_PERMANENT 2, CORERING_SAGA_SKIP 4, CORERING_SAGA_ONLY_PARKED 8,
        CORERING_SAGA_FORCE 16
    }
    pinned! { corering_phase:
        CORERING_PHASE_ACTION 1, CORERING_PHASE_CONFIRM 2, CORERING_PHASE_COMPENSATE 3
    }
    pinned! { corering_run_state:
        CORERING_RUN_RUNNING 1, CORERING_RUN_CONFIRMING 2, CORERING_RUN_COMPENSATING 3, CORERING_RUN_PARKED 4,
        CORERING_RUN_COMPLETED 5, CORERING_RUN_COMPENSATED 6
    }
    pinned! { corering_cache_kind:
        CORERING_CACHE_LOOKUP 1, CORERING_CACHE_FILL 2, CORERING_CACHE_ABANDON 3, CORERING_CACHE_INVALIDATE 4,
        CORERING_CACHE_REVOKE 5, CORERING_CACHE_SET_LIMIT 6, CORERING_CACHE_STATS 7, CORERING_CACHE_ACCESS 8
    }
    pinned! { corering_lookup:
        CORERING_LOOKUP_HIT 1, CORERING_LOOKUP_LOAD 2, CORERING_LOOKUP_STALE 3, CORERING_LOOKUP_BUSY 4
    }
    pinned! { corering_eviction_policy:
        CORERING_POLICY_NOEVICTION 0, CORERING_POLICY_ALLKEYS_LRU 1, CORERING_POLICY_ALLKEYS_LFU 2,
        CORERING_POLICY_ALLKEYS_RANDOM 3, CORERING_POLICY_VOLATILE_LRU 4, CORERING_POLICY_VOLATILE_LFU 5,
        CORERING_POLICY_VOLATILE_RANDOM 6, CORERING_POLICY_VOLATILE_TTL 7, CORERING_POLICY_ALLKEYS_LRM 8,
        CORERING_POLICY_VOLATILE_LRM 9
    }
    pinned! { corering_verdict:
        CORERING_VERDICT_PROCEED 1, CORERING_VERDICT_REPEATED 2, CORERING_VERDICT_NOTHING_TO_COMPENSATE 3,
        CORERING_VERDICT_ALREADY_COMPENSATED 4
    }
}

#[test]
fn struct_layouts_are_stable() {
    assert_eq!(size_of::<corering_mq_op>(), 200);
    assert_eq!(size_of::<corering_saga_op>(), 160);
    assert_eq!(size_of::<corering_cache_op>(), 112);
    assert_eq!(size_of::<corering_reply>(), 144);
    assert_eq!(size_of::<corering_mq_new_message>(), 72);
    assert_eq!(size_of::<corering_mq_message>(), 112);
    assert_eq!(size_of::<corering_mq_sent>(), 16);
    assert_eq!(size_of::<corering_saga_step>(), 32);
    assert_eq!(size_of::<corering_saga_run>(), 168);
    assert_eq!(size_of::<corering_value>(), 40);
    assert_eq!(offset_of!(corering_value, owner), 32);
    assert_eq!(size_of::<corering_entry>(), 48);
    assert_eq!(offset_of!(corering_entry, version), 32);
    assert_eq!(size_of::<corering_bytes>(), 16);
    assert_eq!(size_of::<corering_condition>(), 32);
    assert_eq!(offset_of!(corering_condition, version), 24);
    assert_eq!(size_of::<corering_op>(), 128);
    assert_eq!(offset_of!(corering_op, condition), 40);
    assert_eq!(offset_of!(corering_op, user_data), 96);
    assert_eq!(size_of::<corering_result>(), 88);
    assert_eq!(offset_of!(corering_result, value), 32);
    assert!(size_of::<corering_options>() >= 48);
    assert_eq!(offset_of!(corering_options, inbox_len), 40);
    assert!(size_of::<corering_write_options>() >= 40);
    assert_eq!(offset_of!(corering_write_options, ttl_ms), 32);
    assert!(size_of::<corering_write_options>() >= 56);
    assert_eq!(offset_of!(corering_write_options, guards_len), 48);
    assert_eq!(size_of::<corering_session>(), 24);
    assert_eq!(size_of::<corering_session_info>(), 288);
    assert_eq!(offset_of!(corering_session_info, label), 32);
    assert_eq!(size_of::<corering_loss>(), 1040);
    assert_eq!(offset_of!(corering_loss, name), 16);
    assert!(size_of::<corering_session_options>() >= 32);
    assert_eq!(offset_of!(corering_session_options, label_len), 24);
    assert_eq!(offset_of!(corering_session_options, flags), 32);
    assert!(size_of::<corering_lock_options>() >= 48);
    assert_eq!(offset_of!(corering_lock_options, lease_ms), 40);
    assert_eq!(size_of::<corering_grant>(), 16);
    assert_eq!(size_of::<corering_guard>(), 24);
    assert_eq!((size_of::<corering_lock_entry>(), offset_of!(corering_lock_entry, name)), (1048, 24));
    assert_eq!(size_of::<corering_lock_part>(), 64);
    assert_eq!(offset_of!(corering_lock_part, waited_ms), 48);
    assert!(size_of::<corering_stats>() >= 144);
    assert_eq!(offset_of!(corering_stats, snapshots), 136);
    assert_eq!(offset_of!(corering_stats, applied), 144 + 4 * 40);
    assert!(size_of::<corering_stats>() >= 432);
    assert_eq!(offset_of!(corering_stats, tx_oldest_ms), 424);
    assert_eq!((offset_of!(corering_stats, tx_retried), offset_of!(corering_stats, lock_fenced)), (432, 568));
    assert!(size_of::<corering_tx_options>() >= 48);
    assert_eq!(offset_of!(corering_tx_options, again), 40);
    assert!(size_of::<corering_tx_usage>() >= 56);
    assert_eq!(offset_of!(corering_tx_usage, age_ms_max), 48);
    assert_eq!(size_of::<corering_tx_id>(), 16);
    assert!(size_of::<corering_read_options>() >= 24);
    assert_eq!(offset_of!(corering_read_options, snapshot), 16);
    assert!(size_of::<corering_write_options>() >= 64);
    assert_eq!(offset_of!(corering_write_options, session), 56);
    assert_eq!(offset_of!(corering_options, history_bytes), 48);
    assert_eq!(offset_of!(corering_options, memory_bytes), 56);
    assert_eq!(offset_of!(corering_options, keep_log), 64);
    assert!(size_of::<corering_watch_options>() >= 48);
    assert_eq!(offset_of!(corering_watch_options, limit_bytes), 40);
    assert_eq!(size_of::<corering_change>(), 56);
    assert_eq!(offset_of!(corering_change, flags), 52);
    assert!(size_of::<corering_scan_options>() >= 80);
    assert_eq!(offset_of!(corering_scan_options, snapshot), 72);
}
