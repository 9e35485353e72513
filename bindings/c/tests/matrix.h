/* The table for matrix.c: every function of corering.h with its pointers and lengths. The test that runs it
 * compares the rows with the header, so that no function and no parameter can be left out. */
#ifndef CORERING_TESTS_MATRIX_H
#define CORERING_TESTS_MATRIX_H

#include "check.h"

/* What a valid pointer argument points to. */
enum what {
    NOTHING,
    /* handles */
    DB, BATCH, SNAPSHOT, ITERATOR, QUEUE, WATCH, LOAD, TX, LAST_HANDLE = TX,
    /* inputs */
    KEY, NUMBER_KEY, PATH, OPTIONS, WRITE_OPTIONS, READ_OPTIONS, SCAN_OPTIONS, KEYS, OPS, CONDITION,
    SESSION, SESSION_OPTIONS, LOCK_NAME, LOCK_OPTIONS, WATCH_OPTIONS, TX_OPTIONS, TX_ID, TX_USAGE, GUARDS,
    ELEMENT, PACKED_TUPLE, EMPTY_REPORT, MASTER_KEY,
    UNSERVED_URL, CONNECT_OPTIONS, LOAD_OPTIONS, LOAD_ENTRIES, MQ_OP, SAGA_OP, CACHE_OP, LOOKUP_OP, EMPTY_REPLY,
    /* inputs that the call also writes */
    LOAD_STATS, STATS, OWNED_VALUE,
    /* outputs */
    PLAIN, NEW_DB, NEW_BATCH, NEW_SNAPSHOT, NEW_ITERATOR, NEW_QUEUE, NEW_WATCH, NEW_LOAD, NEW_TX, NEW_VALUE, NEW_RESULT, NEW_REPLY,
};

struct pointer {
    const char *name;
    enum what what;
    size_t size;       /* size of an output */
    int32_t when_null; /* the status if the pointer is null */
    bool is_zeroed;    /* an output that is zero after a failure */
    bool is_array;     /* the first length is its element count */
};

struct length {
    const char *name;
    size_t good;
    int32_t when_zero;
};

enum { POINTERS_MAX = 7, LENGTHS_MAX = 3, LOCK_NAME_LEN = 12 };

struct args {
    void *at[POINTERS_MAX];
    size_t len[LENGTHS_MAX];
};

struct function {
    const char *name;
    int32_t (*call)(struct args *args);
    int32_t good;      /* the status with valid arguments */
    int32_t db_closed; /* the status after the receiver's database is closed */
    bool ends;         /* the call closes or frees the receiver */
    struct pointer pointers[POINTERS_MAX + 1];
    struct length lengths[LENGTHS_MAX + 1];
};

/* ---- one line for each function: the call ---- */

#define CALL(name) static int32_t call_##name(struct args *a)
#define AT(n) (a->at[n])
#define LEN(n) (a->len[n])

CALL(abi_version) { (void)a; return corering_abi_version() == CORERING_ABI_VERSION ? CORERING_OK : CORERING_ERROR_PANIC; }
CALL(version) { (void)a; return corering_version()[0] != '\0' ? CORERING_OK : CORERING_ERROR_PANIC; }
CALL(status_name) { (void)a; return strcmp(corering_status_name(-3), "closed") == 0 && corering_status_name(12345) != NULL ? CORERING_OK : CORERING_ERROR_PANIC; }
CALL(status_is_retryable) { (void)a; return corering_status_is_retryable(CORERING_ERROR_BUSY) && !corering_status_is_retryable(12345) ? CORERING_OK : CORERING_ERROR_PANIC; }
CALL(status_may_have_committed) { (void)a; return corering_status_may_have_committed(CORERING_ERROR_POISONED) && !corering_status_may_have_committed(CORERING_ERROR_CLOSED) ? CORERING_OK : CORERING_ERROR_PANIC; }
CALL(error_errno) { (void)a; return corering_error_errno() >= 0 ? CORERING_OK : CORERING_ERROR_PANIC; }
CALL(error_message) { return corering_error_message(AT(0), LEN(0), AT(1)); }
CALL(options_init) { return corering_options_init(AT(0), LEN(0)); }
CALL(write_options_init) { return corering_write_options_init(AT(0), LEN(0)); }
CALL(read_options_init) { return corering_read_options_init(AT(0), LEN(0)); }
CALL(scan_options_init) { return corering_scan_options_init(AT(0), LEN(0)); }
CALL(connect_options_init) { return corering_connect_options_init(AT(0), LEN(0)); }
CALL(connect) { return corering_connect(CORERING_ABI_VERSION, AT(0), AT(1), AT(2)); }
CALL(set_deadline) { (void)a; return corering_set_deadline(CORERING_WAIT_FOREVER); }
CALL(set_interrupt_check) { (void)a; return corering_set_interrupt_check(NULL); }
CALL(open) { return corering_open(CORERING_ABI_VERSION, AT(0), AT(1), AT(2)); }
CALL(close) { return corering_close(AT(0)); }
CALL(sync) { return corering_sync(AT(0)); }
CALL(checkpoint) { return corering_checkpoint(AT(0)); }
CALL(compact) { return corering_compact(AT(0)); }
CALL(backup) { return corering_backup(AT(0), AT(1)); }
CALL(restore) { return corering_restore(AT(0), AT(1), 0, AT(2)); }
CALL(shard_count) { return corering_shard_count(AT(0), AT(1)); }
CALL(open_report) { return corering_open_report(AT(0), AT(1), LEN(0), AT(2)); }
CALL(restore_reached) { return corering_restore_reached(AT(0), AT(1), 0, AT(2), AT(3), AT(4)); }
CALL(get_stats) { return corering_get_stats(AT(0), CORERING_ALL_SHARDS, AT(1)); }
CALL(value_free) { return corering_value_free(AT(0)); }
CALL(get) { return corering_get(AT(0), AT(1), LEN(0), AT(2), AT(3)); }
CALL(get_into) { return corering_get_into(AT(0), AT(1), LEN(0), AT(2), AT(3), LEN(1), AT(4), AT(5)); }
CALL(multi_get) { return corering_multi_get(AT(0), AT(1), LEN(0), AT(2), AT(3)); }
CALL(multi_get_into) { return corering_multi_get_into(AT(0), AT(1), LEN(0), AT(2), AT(3), LEN(1), AT(4), AT(5)); }
CALL(put) { return corering_put(AT(0), AT(1), LEN(0), AT(2), LEN(1), AT(3), AT(4)); }
CALL(delete) { return corering_delete(AT(0), AT(1), LEN(0), AT(2), AT(3)); }
CALL(put_if) { return corering_put_if(AT(0), AT(1), LEN(0), AT(2), LEN(1), AT(3), AT(4), AT(5)); }
CALL(incr) { return corering_incr(AT(0), AT(1), LEN(0), 1, AT(2), AT(3)); }
CALL(batch_new) { return corering_batch_new(AT(0), AT(1)); }
CALL(batch_free) { return corering_batch_free(AT(0)); }
CALL(batch_put) { return corering_batch_put(AT(0), AT(1), LEN(0), AT(2), LEN(1), AT(3)); }
CALL(batch_delete) { return corering_batch_delete(AT(0), AT(1), LEN(0), AT(2)); }
CALL(batch_clear) { return corering_batch_clear(AT(0)); }
CALL(batch_len) { return corering_batch_len(AT(0), AT(1)); }
CALL(batch_commit) { return corering_batch_commit(AT(0), AT(1), AT(2)); }
CALL(load_options_init) { return corering_load_options_init(AT(0), LEN(0)); }
CALL(load_begin) { return corering_load_begin(AT(0), AT(1), AT(2)); }
CALL(load_put) { return corering_load_put(AT(0), AT(1), LEN(0), AT(2), LEN(1), AT(3)); }
CALL(load_put_many) { return corering_load_put_many(AT(0), AT(1), LEN(0), AT(2)); }
CALL(load_progress) { return corering_load_progress(AT(0), AT(1)); }
CALL(load_commit) { return corering_load_commit(AT(0), AT(1)); }
CALL(load_free) { return corering_load_free(AT(0)); }
CALL(execute) { return corering_execute(AT(0), AT(1), LEN(0), AT(2), AT(3)); }
CALL(snapshot_new) { return corering_snapshot_new(AT(0), AT(1)); }
CALL(snapshot_free) { return corering_snapshot_free(AT(0)); }
CALL(snapshot_version) { return corering_snapshot_version(AT(0), AT(1)); }
CALL(scan) { return corering_scan(AT(0), AT(1), AT(2)); }
CALL(iterator_next) { return corering_iterator_next(AT(0), AT(1)); }
CALL(iterator_fill) { return corering_iterator_fill(AT(0), AT(1), LEN(0), AT(2)); }
CALL(iterator_seek) { return corering_iterator_seek(AT(0), AT(1), LEN(0), CORERING_SEEK_AT_OR_AFTER); }
CALL(iterator_prev) { return corering_iterator_prev(AT(0), AT(1)); }
CALL(count) { return corering_count(AT(0), AT(1), AT(2)); }
CALL(tx_count) { return corering_tx_count(AT(0), AT(1), AT(2)); }
CALL(estimate) { return corering_estimate(AT(0), AT(1), AT(2), AT(3)); }
CALL(iterator_free) { return corering_iterator_free(AT(0)); }
CALL(queue_new) { return corering_queue_new(AT(0), 8, AT(1)); }
CALL(queue_fd) { return corering_queue_fd(AT(0), AT(1)); }
CALL(queue_submit) { return corering_queue_submit(AT(0), AT(1), LEN(0), AT(2), AT(3)); }
CALL(queue_submit_and_wait) { return corering_queue_submit_and_wait(AT(0), AT(1), LEN(1), AT(2), AT(3), 0, AT(4), LEN(0), AT(5)); }
CALL(queue_submit_batch) { return corering_queue_submit_batch(AT(0), AT(1), AT(2), 7); }
CALL(queue_reap) { return corering_queue_reap(AT(0), AT(1), LEN(0), AT(2)); }
CALL(queue_free) { return corering_queue_free(AT(0)); }

CALL(session_options_init) { return corering_session_options_init(AT(0), LEN(0)); }
CALL(session_open) { return corering_session_open(AT(0), AT(1), AT(2)); }
CALL(session_persist) { return corering_session_persist(AT(0), AT(1)); }
CALL(session_keep_alive) { return corering_session_keep_alive(AT(0), AT(1)); }
/* A session can end only once, so each call opens a new one if it can. */
CALL(session_end)
{
    corering_session made;
    bool is_made = AT(1) != NULL && corering_session_open(AT(0), NULL, &made) == CORERING_OK;
    return corering_session_end(AT(0), is_made ? &made : AT(1));
}
CALL(session_kill)
{
    corering_session made;
    bool is_made = corering_session_open(AT(0), NULL, &made) == CORERING_OK;
    return corering_session_kill(AT(0), is_made ? made.id : 1);
}
CALL(session_list) { return corering_session_list(AT(0), AT(1), LEN(0), AT(2)); }
CALL(session_lost) { return corering_session_lost(AT(0), AT(1), 0, AT(2)); }
CALL(queue_lost) { return corering_queue_lost(AT(0), AT(1), 7); }
CALL(lock_options_init) { return corering_lock_options_init(AT(0), LEN(0)); }
CALL(lock_acquire) { return corering_lock_acquire(AT(0), AT(1), AT(2), LEN(0), AT(3), AT(4)); }
/* Tries to acquire the lock first, for calls that need it held. */
#define HOLD_FIRST (void)corering_lock_acquire(AT(0), AT(1), AT(2), LEN(0), NULL, NULL)
CALL(lock_release) { HOLD_FIRST; return corering_lock_release(AT(0), AT(1), AT(2), LEN(0), 0, AT(3), AT(4), AT(5)); }
CALL(lock_renew) { HOLD_FIRST; return corering_lock_renew(AT(0), AT(1), AT(2), LEN(0), 0, AT(3)); }
CALL(lock_downgrade) { HOLD_FIRST; return corering_lock_downgrade(AT(0), AT(1), AT(2), LEN(0), 0, AT(3), AT(4)); }
CALL(lock_info)
{
    corering_session made;
    corering_session_options lasting;
    (void)corering_session_options_init(&lasting, sizeof lasting);
    /* An earlier call's session may hold the lock, and must not expire between the next two calls. */
    lasting.ttl_ms = 3600000;
    if (corering_session_open(AT(0), &lasting, &made) == CORERING_OK) {
        (void)corering_lock_acquire(AT(0), &made, AT(1), LEN(0), NULL, NULL);
    }
    return corering_lock_info(AT(0), AT(1), LEN(0), AT(2), LEN(1), AT(3));
}
CALL(lock_scan) { return corering_lock_scan(AT(0), 0, AT(1), LEN(0), AT(2), AT(3)); }
CALL(queue_acquire) { return corering_queue_acquire(AT(0), AT(1), AT(2), LEN(0), AT(3), 7); }
/* Cancels a tag that was never submitted. */
CALL(queue_cancel) { return corering_queue_cancel(AT(0), 12345); }

CALL(watch_options_init) { return corering_watch_options_init(AT(0), LEN(0)); }
CALL(watch_new) { return corering_watch_new(AT(0), AT(1), AT(2)); }
CALL(watch_next) { return corering_watch_next(AT(0), 0, AT(1)); }
CALL(watch_progress) { return corering_watch_progress(AT(0), AT(1)); }
CALL(watch_free) { return corering_watch_free(AT(0)); }
CALL(queue_watch) { return corering_queue_watch(AT(0), AT(1), 7); }
CALL(put_sequential) { return corering_put_sequential(AT(0), AT(1), LEN(0), AT(2), LEN(1), AT(3), AT(4), LEN(2), AT(5), AT(6)); }
CALL(key_type) { return corering_key_type(AT(0), AT(1), LEN(0), AT(2), AT(3)); }
CALL(key_session) { return corering_key_session(AT(0), AT(1), LEN(0), AT(2), AT(3)); }
CALL(tx_options_init) { return corering_tx_options_init(AT(0), LEN(0)); }
CALL(tx_begin) { return corering_tx_begin(AT(0), AT(1), AT(2)); }
CALL(tx_free) { return corering_tx_free(AT(0)); }
CALL(tx_get_id) { return corering_tx_get_id(AT(0), AT(1)); }
CALL(tx_number) { return corering_tx_number(AT(0), AT(1)); }
CALL(tx_get_usage) { return corering_tx_get_usage(AT(0), AT(1)); }
CALL(tx_get) { return corering_tx_get(AT(0), AT(1), LEN(0), AT(2), AT(3)); }
CALL(tx_get_for_update) { return corering_tx_get_for_update(AT(0), AT(1), LEN(0), AT(2), AT(3)); }
CALL(tx_put) { return corering_tx_put(AT(0), AT(1), LEN(0), AT(2), LEN(1), AT(3)); }
CALL(tx_delete) { return corering_tx_delete(AT(0), AT(1), LEN(0), AT(2)); }
CALL(tx_put_if) { return corering_tx_put_if(AT(0), AT(1), LEN(0), AT(2), LEN(1), AT(3), AT(4)); }
CALL(tx_scan) { return corering_tx_scan(AT(0), AT(1), AT(2)); }
CALL(tx_savepoint) { return corering_tx_savepoint(AT(0), AT(1)); }
/* The first savepoint of a transaction is 1. */
CALL(tx_rollback_to) { uint64_t at; (void)corering_tx_savepoint(AT(0), &at); return corering_tx_rollback_to(AT(0), 1); }
CALL(tx_release) { uint64_t at = 1; (void)corering_tx_savepoint(AT(0), &at); return corering_tx_release(AT(0), at); }
CALL(tx_guard) { return corering_tx_guard(AT(0), AT(1), LEN(0)); }
CALL(tx_commit) { (void)corering_tx_put(AT(0), TEXT("committed"), TEXT("v"), NULL); return corering_tx_commit(AT(0), AT(1)); }
CALL(tx_rollback) { return corering_tx_rollback(AT(0)); }
/* A name can be prepared only once, so a new one replaces each valid name. */
static inline uint64_t new_name(void) { static uint64_t last; return __atomic_add_fetch(&last, 1, __ATOMIC_RELAXED); }
static inline uint64_t prepared_name(corering_db *db)
{
    const uint64_t name = new_name();
    corering_tx *tx;
    if (corering_tx_begin(db, NULL, &tx) == CORERING_OK) {
        (void)corering_tx_prepare(tx, &name, sizeof name, NULL);
        (void)corering_tx_free(tx);
    }
    return name;
}
#define AS_NAME(name) AT(1) != NULL ? &(name) : NULL, LEN(0) == 1 ? sizeof(name) : LEN(0)
CALL(tx_prepare) {
    const uint64_t name = new_name();
    corering_write_options apart; /* Its key stays held, and other calls scan keyspace 0. */
    (void)corering_write_options_init(&apart, sizeof apart);
    apart.keyspace = 11;
    (void)corering_tx_incr(AT(0), &name, sizeof name, 1, &apart, NULL);
    return corering_tx_prepare(AT(0), AS_NAME(name), AT(2));
}
CALL(prepared_list) { uint64_t name = prepared_name(AT(0)); int32_t status = corering_prepared_list(AT(0), AT(1)); if (status >= 0) { (void)corering_prepared_rollback(AT(0), &name, sizeof name); } return status; }
CALL(prepared_commit) { uint64_t name = prepared_name(AT(0)); return corering_prepared_commit(AT(0), AS_NAME(name), AT(2)); }
CALL(prepared_rollback) { uint64_t name = prepared_name(AT(0)); return corering_prepared_rollback(AT(0), AS_NAME(name)); }
CALL(tx_fate) { return corering_tx_fate(AT(0), AT(1), AT(2)); }
/* A function pointer cannot be stored in an object pointer. */
static inline int32_t put_callback(corering_tx *tx, void *context) { (void)context; return corering_tx_put(tx, TEXT("transacted"), TEXT("v"), NULL); }
CALL(transact) { return corering_transact(AT(0), AT(1), AT(2) != NULL ? put_callback : NULL, AT(3), AT(4)); }
/* The other calls expect their key to exist. */
/* It deletes in a keyspace of its own, because other calls share the database. */
CALL(delete_range) { if (AT(1) != NULL) { ((corering_scan_options *)AT(1))->keyspace = 9; } return corering_delete_range(AT(0), AT(1), AT(2), AT(3)); }
CALL(batch_delete_range) { return corering_batch_delete_range(AT(0), AT(1)); }
CALL(tx_delete_range) { return corering_tx_delete_range(AT(0), AT(1)); }
CALL(mq_call) { return corering_mq_call(AT(0), AT(1), AT(2)); }
CALL(mq_in_tx) { return corering_mq_in_tx(AT(0), AT(1), AT(2)); }
CALL(mq_in_batch) { return corering_mq_in_batch(AT(0), AT(1), AT(2)); }
CALL(mq_submit) { return corering_mq_submit(AT(0), AT(1), 7); }
CALL(saga_call) { return corering_saga_call(AT(0), AT(1), AT(2)); }
CALL(saga_in_tx) { return corering_saga_in_tx(AT(0), AT(1), AT(2)); }
CALL(saga_in_batch) { return corering_saga_in_batch(AT(0), AT(1), AT(2)); }
CALL(saga_submit) { return corering_saga_submit(AT(0), AT(1), 7); }
CALL(cache_call) { return corering_cache_call(AT(0), AT(1), AT(2)); }
CALL(cache_in_tx) { return corering_cache_in_tx(AT(0), AT(1), AT(2)); }
CALL(cache_in_batch) { return corering_cache_in_batch(AT(0), AT(1), AT(2)); }
CALL(cache_submit) { return corering_cache_submit(AT(0), AT(1), 7); }
CALL(reply_free) { return corering_reply_free(AT(0)); }
CALL(tx_barrier) { return corering_tx_barrier(AT(0), AT(1), LEN(0), CORERING_PHASE_ACTION, 0, AT(2)); }
static int32_t load_callback(void *context, corering_bytes *value) { (void)context; *value = (corering_bytes){TEXT("v")}; return 0; }
CALL(cache_get_or_load) { return corering_cache_get_or_load(AT(0), AT(1), AT(2) != NULL ? load_callback : NULL, AT(3), AT(4)); }
CALL(keyspace_open) { return corering_keyspace_open(AT(0), AT(1), LEN(0), 0, AT(2)); }
CALL(keyspace_list) { uint32_t number; (void)corering_keyspace_open(AT(0), TEXT("listed"), 0, &number); return corering_keyspace_list(AT(0), AT(1)); }
CALL(keyspace_drop) { uint32_t number; (void)corering_keyspace_open(AT(0), AT(1), LEN(0), 0, &number); return corering_keyspace_drop(AT(0), AT(1), LEN(0)); }
CALL(append) { return corering_append(AT(0), AT(1), LEN(0), AT(2), LEN(1), AT(3), AT(4)); }
CALL(expire) { return corering_expire(AT(0), AT(1), LEN(0), AT(2)); }
CALL(delete_if) { return corering_delete_if(AT(0), AT(1), LEN(0), AT(2), AT(3), AT(4), AT(5)); }
CALL(batch_incr) { return corering_batch_incr(AT(0), AT(1), LEN(0), 1, AT(2), AT(3)); }
CALL(batch_append) { return corering_batch_append(AT(0), AT(1), LEN(0), AT(2), LEN(1), AT(3), AT(4)); }
CALL(batch_delete_if) { return corering_batch_delete_if(AT(0), AT(1), LEN(0), AT(2), AT(3), AT(4)); }
CALL(batch_put_sequential) { return corering_batch_put_sequential(AT(0), AT(1), LEN(0), AT(2), LEN(1), AT(3), AT(4)); }
CALL(batch_expire) { return corering_batch_expire(AT(0), AT(1), LEN(0), AT(2), AT(3)); }
CALL(tx_incr) { return corering_tx_incr(AT(0), AT(1), LEN(0), 1, AT(2), AT(3)); }
CALL(tx_append) { return corering_tx_append(AT(0), AT(1), LEN(0), AT(2), LEN(1), AT(3), AT(4)); }
CALL(tx_delete_if) { return corering_tx_delete_if(AT(0), AT(1), LEN(0), AT(2), AT(3), AT(4)); }
CALL(tx_put_sequential) { return corering_tx_put_sequential(AT(0), AT(1), LEN(0), AT(2), LEN(1), AT(3), AT(4)); }
CALL(tx_expire) { return corering_tx_expire(AT(0), AT(1), LEN(0), AT(2), AT(3)); }
CALL(batch_bytes) { return corering_batch_bytes(AT(0), AT(1)); }
CALL(batch_commit_results) { (void)corering_batch_incr(AT(0), TEXT("counted"), 1, NULL, NULL); return corering_batch_commit_results(AT(0), AT(1), AT(2), AT(3)); }
CALL(tx_commit_results) { (void)corering_tx_incr(AT(0), TEXT("counted"), 1, NULL, NULL); return corering_tx_commit_results(AT(0), AT(1), AT(2)); }
CALL(transact_results) { return corering_transact_results(AT(0), AT(1), AT(2) != NULL ? put_callback : NULL, AT(3), AT(4), AT(5)); }
CALL(queue_release) { return corering_queue_release(AT(0), AT(1), AT(2), LEN(0), 0, AT(3), 7); }
CALL(queue_session_open) { return corering_queue_session_open(AT(0), AT(1), 7); }
CALL(tx_pause_ns) { return corering_tx_pause_ns(AT(0), 0, 3, AT(1)); }
CALL(tx_wait_turn) { return corering_tx_wait_turn(AT(0)); }
CALL(queue_wait_turn) { return corering_queue_wait_turn(AT(0), AT(1), 7); }
CALL(queue_commit) { return corering_queue_commit(AT(0), AT(1), 7); }
CALL(queue_get_for_update) { return corering_queue_get_for_update(AT(0), AT(1), AT(2), LEN(0), AT(3), 7); }

CALL(get_pinned) { return corering_get_pinned(AT(0), AT(1), LEN(0), AT(2), AT(3)); }
/* Until the queue is empty. */
CALL(next_message) { int32_t status; while ((status = corering_next_message(AT(0), 0, AT(1))) == CORERING_OK) {} return status; }
CALL(message_count) { return corering_message_count(AT(0), AT(1)); }
CALL(message_fd) { return corering_message_fd(AT(0), AT(1)); }
CALL(check) { return corering_check(AT(0), AT(1)); }
CALL(check_with_key) { return corering_check_with_key(AT(0), AT(1), LEN(0), AT(2)); }
CALL(salvage_with_key) { return corering_salvage_with_key(AT(0), AT(1), AT(2), LEN(0), AT(3)); }
CALL(restore_with_key) { return corering_restore_with_key(AT(0), AT(1), 0, AT(2), AT(3), LEN(0), AT(4), AT(5)); }
CALL(rotate_key) { return corering_rotate_key(AT(0), AT(1), LEN(0), AT(2), LEN(1)); }
CALL(convert) { return corering_convert(AT(0), AT(1), AT(2), LEN(0), AT(3), LEN(1)); }
CALL(salvage) { return corering_salvage(AT(0), AT(1), AT(2)); }
CALL(destroy) { return corering_destroy(AT(0), AT(1)); }
CALL(report_free) { return corering_report_free(AT(0)); }
CALL(tuple_pack) { return corering_tuple_pack(AT(0), LEN(0), AT(1), LEN(1), AT(2)); }
CALL(tuple_unpack) { return corering_tuple_unpack(AT(0), LEN(1), AT(1), AT(2), LEN(0), AT(3)); }
CALL(watch_previous) { return corering_watch_previous(AT(0), AT(1)); }

/* ---- the arguments of each function ---- */

#define INVALID CORERING_ERROR_INVALID_ARGUMENT
#define OK CORERING_OK
#define CLOSED CORERING_ERROR_CLOSED
#define SHORT CORERING_BUFFER_TOO_SMALL

#define HANDLE(name, what) {#name, what, 0, CORERING_ERROR_INVALID_HANDLE, false, false}
#define HANDLE_TO_END(name, what) {#name, what, 0, OK, false, false}
#define IN(name, what, when_null) {#name, what, 0, when_null, false, false}
#define OUT(name, what, type, when_null) {#name, what, sizeof(type), when_null, true, false}
#define OUT_ARRAY(name, what, type) {#name, what, sizeof(type), INVALID, true, true}
/* A buffer, or a struct that a failed call leaves unchanged. */
#define OUT_BUFFER(name, what, size, when_null) {#name, what, size, when_null, false, false}
#define POINTERS(...) {__VA_ARGS__}
#define LENGTHS(...) {__VA_ARGS__}
#define NONE {{0}}
#define F(name, good, db_closed, pointers, lengths) {"corering_" #name, call_##name, good, db_closed, false, pointers, lengths}
#define F_END(name, handle, what) {"corering_" #name, call_##name, OK, OK, true, {HANDLE_TO_END(handle, what)}, NONE}

static const struct function functions[] = {
    F(abi_version, OK, OK, NONE, NONE),
    F(error_errno, OK, OK, NONE, NONE),
    F(version, OK, OK, NONE, NONE),
    F(status_name, OK, OK, NONE, NONE),
    F(status_is_retryable, OK, OK, NONE, NONE),
    F(status_may_have_committed, OK, OK, NONE, NONE),
    F(error_message, OK, OK, POINTERS(OUT_BUFFER(buffer, PLAIN, 512, INVALID), OUT(len, PLAIN, size_t, OK)), LENGTHS({"capacity", 512, SHORT})),
    F(options_init, OK, OK, POINTERS(OUT_BUFFER(options, PLAIN, sizeof(corering_options), INVALID)), LENGTHS({"struct_size", sizeof(corering_options), INVALID})),
    F(write_options_init, OK, OK, POINTERS(OUT_BUFFER(options, PLAIN, sizeof(corering_write_options), INVALID)), LENGTHS({"struct_size", sizeof(corering_write_options), INVALID})),
    F(read_options_init, OK, OK, POINTERS(OUT_BUFFER(options, PLAIN, sizeof(corering_read_options), INVALID)), LENGTHS({"struct_size", sizeof(corering_read_options), INVALID})),
    F(scan_options_init, OK, OK, POINTERS(OUT_BUFFER(options, PLAIN, sizeof(corering_scan_options), INVALID)), LENGTHS({"struct_size", sizeof(corering_scan_options), INVALID})),
    F(connect_options_init, OK, OK, POINTERS(OUT_BUFFER(options, PLAIN, sizeof(corering_connect_options), INVALID)), LENGTHS({"struct_size", sizeof(corering_connect_options), INVALID})),
    F(connect, CORERING_ERROR_DISCONNECTED, OK, POINTERS(IN(url, UNSERVED_URL, INVALID), IN(options, CONNECT_OPTIONS, CORERING_ERROR_DISCONNECTED), OUT(db, NEW_DB, void *, INVALID)), NONE),
    F(set_deadline, OK, OK, NONE, NONE),
    F(set_interrupt_check, OK, OK, NONE, NONE),
    F(open, OK, OK, POINTERS(IN(path, PATH, INVALID), IN(options, OPTIONS, OK), OUT(db, NEW_DB, void *, INVALID)), NONE),
    F_END(close, db, DB),
    F(sync, OK, CLOSED, POINTERS(HANDLE(db, DB)), NONE),
    F(checkpoint, OK, CLOSED, POINTERS(HANDLE(db, DB)), NONE),
    F(compact, OK, CLOSED, POINTERS(HANDLE(db, DB)), NONE),
    F(backup, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(dest, PATH, INVALID)), NONE),
    F(restore, CORERING_ERROR_IO, CORERING_ERROR_IO, POINTERS(IN(image, PATH, INVALID), IN(log, PATH, CORERING_ERROR_IO), IN(dir, PATH, INVALID)), NONE),
    F(shard_count, OK, CLOSED, POINTERS(HANDLE(db, DB), OUT(count, PLAIN, uint32_t, INVALID)), NONE),
    F(open_report, OK, CLOSED, POINTERS(HANDLE(db, DB), OUT_BUFFER(buffer, PLAIN, 4096, INVALID), OUT(len, PLAIN, size_t, OK)), LENGTHS({"capacity", 4096, SHORT})),
    F(restore_reached, CORERING_ERROR_IO, CORERING_ERROR_IO, POINTERS(IN(image, PATH, INVALID), IN(log, PATH, CORERING_ERROR_IO), IN(dir, PATH, INVALID), OUT(version, PLAIN, uint64_t, CORERING_ERROR_IO), OUT(time_ms, PLAIN, uint64_t, CORERING_ERROR_IO)), NONE),
    F(get_stats, OK, CLOSED, POINTERS(HANDLE(db, DB), OUT_BUFFER(stats, STATS, sizeof(corering_stats), INVALID)), NONE),
    F(value_free, OK, OK, POINTERS(IN(value, OWNED_VALUE, OK)), NONE),
    F(get, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(key, KEY, INVALID), IN(options, READ_OPTIONS, OK), OUT(value, NEW_VALUE, corering_value, INVALID)), LENGTHS({"key_len", 1, CORERING_NOT_FOUND})),
    F(get_into, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(key, KEY, INVALID), IN(options, READ_OPTIONS, OK), OUT_BUFFER(buffer, PLAIN, 8, INVALID), OUT(value_len, PLAIN, size_t, INVALID), OUT(version, PLAIN, uint64_t, OK)), LENGTHS({"key_len", 1, CORERING_NOT_FOUND}, {"capacity", 8, SHORT})),
    F(multi_get, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(keys, KEYS, INVALID), IN(options, READ_OPTIONS, OK), OUT_ARRAY(values, NEW_VALUE, corering_value)), LENGTHS({"count", 1, OK})),
    F(multi_get_into, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(keys, KEYS, INVALID), IN(options, READ_OPTIONS, OK), OUT_BUFFER(buffer, PLAIN, 8, INVALID), OUT_ARRAY(values, PLAIN, corering_bytes), OUT(values_len, PLAIN, size_t, INVALID)), LENGTHS({"count", 1, OK}, {"capacity", 8, SHORT})),
    F(put, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(key, KEY, INVALID), IN(value, KEY, INVALID), IN(options, WRITE_OPTIONS, OK), OUT(version, PLAIN, uint64_t, OK)), LENGTHS({"key_len", 1, OK}, {"value_len", 1, OK})),
    F(delete, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(key, NUMBER_KEY, INVALID), IN(options, WRITE_OPTIONS, OK), OUT(existed, PLAIN, bool, OK)), LENGTHS({"key_len", 1, OK})),
    F(put_if, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(key, KEY, INVALID), IN(value, KEY, INVALID), IN(condition, CONDITION, INVALID), IN(options, WRITE_OPTIONS, OK), OUT(version, PLAIN, uint64_t, OK)), LENGTHS({"key_len", 1, OK}, {"value_len", 1, OK})),
    F(incr, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(key, NUMBER_KEY, INVALID), IN(options, WRITE_OPTIONS, OK), OUT(result, PLAIN, int64_t, OK)), LENGTHS({"key_len", 1, CORERING_ERROR_NOT_AN_INTEGER})),
    F(batch_new, OK, CLOSED, POINTERS(HANDLE(db, DB), OUT(batch, NEW_BATCH, void *, INVALID)), NONE),
    F_END(batch_free, batch, BATCH),
    F(batch_put, OK, OK, POINTERS(HANDLE(batch, BATCH), IN(key, KEY, INVALID), IN(value, KEY, INVALID), IN(options, WRITE_OPTIONS, OK)), LENGTHS({"key_len", 1, OK}, {"value_len", 1, OK})),
    F(batch_delete, OK, OK, POINTERS(HANDLE(batch, BATCH), IN(key, KEY, INVALID), IN(options, WRITE_OPTIONS, OK)), LENGTHS({"key_len", 1, OK})),
    F(batch_clear, OK, OK, POINTERS(HANDLE(batch, BATCH)), NONE),
    F(batch_len, OK, OK, POINTERS(HANDLE(batch, BATCH), OUT(count, PLAIN, size_t, INVALID)), NONE),
    F(batch_commit, OK, CLOSED, POINTERS(HANDLE(batch, BATCH), IN(options, WRITE_OPTIONS, OK), OUT(version, PLAIN, uint64_t, OK)), NONE),
    F(load_options_init, OK, OK, POINTERS(OUT_BUFFER(options, PLAIN, sizeof(corering_load_options), INVALID)), LENGTHS({"struct_size", sizeof(corering_load_options), INVALID})),
    F(load_begin, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(options, LOAD_OPTIONS, OK), OUT(load, NEW_LOAD, void *, INVALID)), NONE),
    F(load_put, OK, CLOSED, POINTERS(HANDLE(load, LOAD), IN(key, KEY, INVALID), IN(value, KEY, INVALID), IN(options, WRITE_OPTIONS, OK)), LENGTHS({"key_len", 1, OK}, {"value_len", 1, OK})),
    F(load_put_many, OK, CLOSED, POINTERS(HANDLE(load, LOAD), IN(entries, LOAD_ENTRIES, INVALID), IN(options, WRITE_OPTIONS, OK)), LENGTHS({"count", 1, OK})),
    F(load_progress, OK, OK, POINTERS(HANDLE(load, LOAD), IN(stats, LOAD_STATS, INVALID)), NONE),
    F(load_commit, OK, CLOSED, POINTERS(HANDLE(load, LOAD), OUT(version, PLAIN, uint64_t, OK)), NONE),
    F_END(load_free, load, LOAD),
    F(execute, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(ops, OPS, INVALID), IN(options, WRITE_OPTIONS, OK), OUT_ARRAY(results, NEW_RESULT, corering_result)), LENGTHS({"count", 1, OK})),
    F(snapshot_new, OK, CLOSED, POINTERS(HANDLE(db, DB), OUT(snapshot, NEW_SNAPSHOT, void *, INVALID)), NONE),
    F_END(snapshot_free, snapshot, SNAPSHOT),
    F(snapshot_version, OK, OK, POINTERS(HANDLE(snapshot, SNAPSHOT), OUT(version, PLAIN, uint64_t, INVALID)), NONE),
    F(scan, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(options, SCAN_OPTIONS, OK), OUT(iterator, NEW_ITERATOR, void *, INVALID)), NONE),
    F(iterator_next, OK, CLOSED, POINTERS(HANDLE(iterator, ITERATOR), OUT(entry, PLAIN, corering_entry, INVALID)), NONE),
    F(iterator_fill, OK, CLOSED, POINTERS(HANDLE(iterator, ITERATOR), OUT_ARRAY(entries, PLAIN, corering_entry), OUT(count, PLAIN, size_t, INVALID)), LENGTHS({"capacity", 1, INVALID})),
    F(iterator_seek, OK, CLOSED, POINTERS(HANDLE(iterator, ITERATOR), IN(key, KEY, INVALID)), LENGTHS({"key_len", 1, OK})),
    F(iterator_prev, CORERING_END, CLOSED, POINTERS(HANDLE(iterator, ITERATOR), OUT(entry, PLAIN, corering_entry, INVALID)), NONE),
    F(count, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(options, SCAN_OPTIONS, OK), OUT(count, PLAIN, uint64_t, INVALID)), NONE),
    F(tx_count, OK, CLOSED, POINTERS(HANDLE(tx, TX), IN(options, SCAN_OPTIONS, OK), OUT(count, PLAIN, uint64_t, INVALID)), NONE),
    F(estimate, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(options, SCAN_OPTIONS, OK), OUT(keys, PLAIN, uint64_t, OK), OUT(bytes, PLAIN, uint64_t, OK)), NONE),
    F_END(iterator_free, iterator, ITERATOR),
    F(queue_new, OK, CLOSED, POINTERS(HANDLE(db, DB), OUT(queue, NEW_QUEUE, void *, INVALID)), NONE),
    F(queue_fd, OK, OK, POINTERS(HANDLE(queue, QUEUE), OUT(fd, PLAIN, int32_t, INVALID)), NONE),
    F(queue_submit, OK, CLOSED, POINTERS(HANDLE(queue, QUEUE), IN(ops, OPS, INVALID), IN(options, WRITE_OPTIONS, OK), OUT(accepted, PLAIN, size_t, INVALID)), LENGTHS({"count", 1, OK})),
    F(queue_submit_and_wait, OK, CLOSED, POINTERS(HANDLE(queue, QUEUE), IN(ops, OPS, INVALID), IN(options, WRITE_OPTIONS, OK), OUT(accepted, PLAIN, size_t, INVALID), OUT_ARRAY(results, NEW_RESULT, corering_result), OUT(reaped, PLAIN, size_t, INVALID)), LENGTHS({"capacity", 1, OK}, {"count", 1, OK})),
    F(queue_submit_batch, OK, CLOSED, POINTERS(HANDLE(queue, QUEUE), HANDLE(batch, BATCH), IN(options, WRITE_OPTIONS, OK)), NONE),
    F(queue_reap, OK, OK, POINTERS(HANDLE(queue, QUEUE), OUT_ARRAY(results, NEW_RESULT, corering_result), OUT(count, PLAIN, size_t, INVALID)), LENGTHS({"capacity", 1, OK})),
    F_END(queue_free, queue, QUEUE),
    F(session_options_init, OK, OK, POINTERS(OUT_BUFFER(options, PLAIN, sizeof(corering_session_options), INVALID)), LENGTHS({"struct_size", sizeof(corering_session_options), INVALID})),
    F(session_open, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(options, SESSION_OPTIONS, OK), OUT(session, PLAIN, corering_session, INVALID)), NONE),
    F(session_persist, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(session, SESSION, INVALID)), NONE),
    F(session_keep_alive, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(session, SESSION, INVALID)), NONE),
    F(session_end, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(session, SESSION, INVALID)), NONE),
    F(session_kill, OK, CLOSED, POINTERS(HANDLE(db, DB)), NONE),
    /* Several sessions exist by now. */
    F(session_list, SHORT, CLOSED, POINTERS(HANDLE(db, DB), OUT_ARRAY(sessions, PLAIN, corering_session_info), OUT(count, PLAIN, size_t, INVALID)), LENGTHS({"capacity", 1, SHORT})),
    /* The session holds no locks. */
    F(session_lost, CORERING_END, CLOSED, POINTERS(HANDLE(db, DB), IN(session, SESSION, INVALID), OUT(loss, PLAIN, corering_loss, INVALID)), NONE),
    F(queue_lost, OK, CLOSED, POINTERS(HANDLE(queue, QUEUE), IN(session, SESSION, INVALID)), NONE),
    F(lock_options_init, OK, OK, POINTERS(OUT_BUFFER(options, PLAIN, sizeof(corering_lock_options), INVALID)), LENGTHS({"struct_size", sizeof(corering_lock_options), INVALID})),
    F(lock_acquire, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(session, SESSION, INVALID), IN(name, LOCK_NAME, INVALID), IN(options, LOCK_OPTIONS, OK), OUT(grant, PLAIN, corering_grant, OK)), LENGTHS({"name_len", LOCK_NAME_LEN, INVALID})),
    F(lock_release, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(session, SESSION, INVALID), IN(name, LOCK_NAME, INVALID), IN(options, LOCK_OPTIONS, OK), OUT(count, PLAIN, uint32_t, OK), OUT(expired, PLAIN, bool, OK)), LENGTHS({"name_len", LOCK_NAME_LEN, INVALID})),
    F(lock_renew, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(session, SESSION, INVALID), IN(name, LOCK_NAME, INVALID), OUT(current, PLAIN, uint64_t, OK)), LENGTHS({"name_len", LOCK_NAME_LEN, INVALID})),
    F(lock_downgrade, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(session, SESSION, INVALID), IN(name, LOCK_NAME, INVALID), IN(options, LOCK_OPTIONS, OK), OUT(grant, PLAIN, corering_grant, OK)), LENGTHS({"name_len", LOCK_NAME_LEN, INVALID})),
    F(lock_info, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(name, LOCK_NAME, INVALID), OUT_BUFFER(parts, PLAIN, sizeof(corering_lock_part), INVALID), OUT(count, PLAIN, size_t, INVALID)), LENGTHS({"name_len", LOCK_NAME_LEN, INVALID}, {"capacity", 1, SHORT})),
    F(lock_scan, OK, CLOSED, POINTERS(HANDLE(db, DB), OUT_ARRAY(locks, PLAIN, corering_lock_entry), OUT(count, PLAIN, size_t, INVALID), OUT(next, PLAIN, uint64_t, INVALID)), LENGTHS({"capacity", 1, INVALID})),
    F(queue_acquire, OK, CLOSED, POINTERS(HANDLE(queue, QUEUE), IN(session, SESSION, INVALID), IN(name, LOCK_NAME, INVALID), IN(options, LOCK_OPTIONS, OK)), LENGTHS({"name_len", LOCK_NAME_LEN, INVALID})),
    F(queue_cancel, CORERING_NOT_FOUND, CLOSED, POINTERS(HANDLE(queue, QUEUE)), NONE),
    F(watch_options_init, OK, OK, POINTERS(OUT_BUFFER(options, PLAIN, sizeof(corering_watch_options), INVALID)), LENGTHS({"struct_size", sizeof(corering_watch_options), INVALID})),
    F(watch_new, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(options, WATCH_OPTIONS, OK), OUT(watch, NEW_WATCH, void *, INVALID)), NONE),
    /* The watched key is never written. */
    F(watch_next, CORERING_END, CLOSED, POINTERS(HANDLE(watch, WATCH), OUT(change, PLAIN, corering_change, INVALID)), NONE),
    F(watch_progress, OK, OK, POINTERS(HANDLE(watch, WATCH), OUT(version, PLAIN, uint64_t, INVALID)), NONE),
    F_END(watch_free, watch, WATCH),
    F(queue_watch, OK, CLOSED, POINTERS(HANDLE(queue, QUEUE), HANDLE(watch, WATCH)), NONE),
    F(put_sequential, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(prefix, KEY, INVALID), IN(value, KEY, INVALID), IN(options, WRITE_OPTIONS, OK), OUT_BUFFER(key, PLAIN, 21, INVALID), OUT(key_len, PLAIN, size_t, INVALID), OUT(version, PLAIN, uint64_t, OK)), LENGTHS({"prefix_len", 1, OK}, {"value_len", 1, OK}, {"capacity", 21, SHORT})),
    F(key_type, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(key, KEY, INVALID), IN(options, READ_OPTIONS, OK), OUT(key_type, PLAIN, uint32_t, INVALID)), LENGTHS({"key_len", 1, OK})),
    F(key_session, CORERING_NOT_FOUND, CLOSED, POINTERS(HANDLE(db, DB), IN(key, KEY, INVALID), IN(options, READ_OPTIONS, CORERING_NOT_FOUND), OUT(session_id, PLAIN, uint64_t, INVALID)), LENGTHS({"key_len", 1, CORERING_NOT_FOUND})),
    F(tx_options_init, OK, OK, POINTERS(OUT_BUFFER(options, PLAIN, sizeof(corering_tx_options), INVALID)), LENGTHS({"struct_size", sizeof(corering_tx_options), INVALID})),
    F(tx_begin, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(options, TX_OPTIONS, OK), OUT(tx, NEW_TX, void *, INVALID)), NONE),
    F_END(tx_free, tx, TX),
    F(tx_get_id, OK, OK, POINTERS(HANDLE(tx, TX), OUT(id, PLAIN, corering_tx_id, INVALID)), NONE),
    F(tx_number, OK, OK, POINTERS(HANDLE(tx, TX), OUT(number, PLAIN, uint64_t, INVALID)), NONE),
    F(tx_get_usage, OK, CLOSED, POINTERS(HANDLE(tx, TX), OUT_BUFFER(usage, TX_USAGE, sizeof(corering_tx_usage), INVALID)), NONE),
    F(tx_get, OK, CLOSED, POINTERS(HANDLE(tx, TX), IN(key, KEY, INVALID), IN(options, READ_OPTIONS, OK), OUT(value, NEW_VALUE, corering_value, INVALID)), LENGTHS({"key_len", 1, OK})),
    F(tx_get_for_update, CORERING_NOT_FOUND, CLOSED, POINTERS(HANDLE(tx, TX), IN(key, LOCK_NAME, INVALID), IN(options, READ_OPTIONS, CORERING_NOT_FOUND), OUT(value, NEW_VALUE, corering_value, INVALID)), LENGTHS({"key_len", LOCK_NAME_LEN, OK})),
    F(tx_put, OK, CLOSED, POINTERS(HANDLE(tx, TX), IN(key, KEY, INVALID), IN(value, KEY, INVALID), IN(options, WRITE_OPTIONS, OK)), LENGTHS({"key_len", 1, OK}, {"value_len", 1, OK})),
    F(tx_delete, OK, CLOSED, POINTERS(HANDLE(tx, TX), IN(key, KEY, INVALID), IN(options, WRITE_OPTIONS, OK)), LENGTHS({"key_len", 1, OK})),
    F(tx_put_if, OK, CLOSED, POINTERS(HANDLE(tx, TX), IN(key, KEY, INVALID), IN(value, KEY, INVALID), IN(condition, CONDITION, INVALID), IN(options, WRITE_OPTIONS, OK)), LENGTHS({"key_len", 1, OK}, {"value_len", 1, OK})),
    F(tx_scan, OK, CLOSED, POINTERS(HANDLE(tx, TX), IN(options, SCAN_OPTIONS, OK), OUT(iterator, NEW_ITERATOR, void *, INVALID)), NONE),
    F(tx_savepoint, OK, CLOSED, POINTERS(HANDLE(tx, TX), OUT(savepoint, PLAIN, uint64_t, INVALID)), NONE),
    F(tx_rollback_to, OK, CLOSED, POINTERS(HANDLE(tx, TX)), NONE),
    F(tx_release, OK, CLOSED, POINTERS(HANDLE(tx, TX)), NONE),
    F(tx_guard, OK, CLOSED, POINTERS(HANDLE(tx, TX), IN(guards, GUARDS, INVALID)), LENGTHS({"count", 1, OK})),
    F(tx_commit, OK, CLOSED, POINTERS(HANDLE(tx, TX), OUT(version, PLAIN, uint64_t, OK)), NONE),
    F(tx_rollback, OK, CLOSED, POINTERS(HANDLE(tx, TX)), NONE),
    /* No transaction has the all-zero id. */
    F(tx_fate, CORERING_NOT_FOUND, CLOSED, POINTERS(HANDLE(db, DB), IN(id, TX_ID, INVALID), OUT(version, PLAIN, uint64_t, CORERING_NOT_FOUND)), NONE),
    F(transact, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(options, TX_OPTIONS, OK), IN(function, KEY, INVALID), IN(context, KEY, OK), OUT(version, PLAIN, uint64_t, OK)), NONE),
    F(delete_range, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(range, SCAN_OPTIONS, INVALID), IN(options, WRITE_OPTIONS, OK), OUT(version, PLAIN, uint64_t, OK)), NONE),
    F(batch_delete_range, OK, OK, POINTERS(HANDLE(batch, BATCH), IN(range, SCAN_OPTIONS, INVALID)), NONE),
    F(tx_delete_range, OK, CLOSED, POINTERS(HANDLE(tx, TX), IN(range, SCAN_OPTIONS, INVALID)), NONE),
    F(keyspace_open, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(name, KEY, INVALID), OUT(keyspace, PLAIN, uint32_t, INVALID)), LENGTHS({"name_len", 1, INVALID})),
    F(tx_prepare, OK, CLOSED, POINTERS(HANDLE(tx, TX), IN(name, KEY, INVALID), OUT(results, NEW_VALUE, corering_value, OK)), LENGTHS({"name_len", 1, INVALID})),
    F(prepared_list, OK, CLOSED, POINTERS(HANDLE(db, DB), OUT(list, NEW_VALUE, corering_value, INVALID)), NONE),
    F(prepared_commit, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(name, KEY, INVALID), OUT(version, PLAIN, uint64_t, OK)), LENGTHS({"name_len", 1, INVALID})),
    F(prepared_rollback, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(name, KEY, INVALID)), LENGTHS({"name_len", 1, INVALID})),
    F(keyspace_list, OK, CLOSED, POINTERS(HANDLE(db, DB), OUT(names, NEW_VALUE, corering_value, INVALID)), NONE),
    F(keyspace_drop, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(name, KEY, INVALID)), LENGTHS({"name_len", 1, INVALID})),
    F(append, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(key, LOCK_NAME, INVALID), IN(value, KEY, INVALID), IN(options, WRITE_OPTIONS, OK), OUT(new_len, PLAIN, size_t, OK)), LENGTHS({"key_len", LOCK_NAME_LEN, OK}, {"value_len", 1, OK})),
    F(expire, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(key, KEY, INVALID), IN(options, WRITE_OPTIONS, OK)), LENGTHS({"key_len", 1, OK})),
    F(delete_if, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(key, LOCK_NAME, INVALID), IN(condition, CONDITION, INVALID), IN(options, WRITE_OPTIONS, OK), OUT(existed, PLAIN, bool, OK), OUT(current, PLAIN, uint64_t, OK)), LENGTHS({"key_len", LOCK_NAME_LEN, OK})),
    F(batch_incr, OK, OK, POINTERS(HANDLE(batch, BATCH), IN(key, KEY, INVALID), IN(options, WRITE_OPTIONS, OK), OUT(index, PLAIN, size_t, OK)), LENGTHS({"key_len", 1, OK})),
    F(batch_append, OK, OK, POINTERS(HANDLE(batch, BATCH), IN(key, KEY, INVALID), IN(value, KEY, INVALID), IN(options, WRITE_OPTIONS, OK), OUT(index, PLAIN, size_t, OK)), LENGTHS({"key_len", 1, OK}, {"value_len", 1, OK})),
    F(batch_delete_if, OK, OK, POINTERS(HANDLE(batch, BATCH), IN(key, KEY, INVALID), IN(condition, CONDITION, INVALID), IN(options, WRITE_OPTIONS, OK), OUT(index, PLAIN, size_t, OK)), LENGTHS({"key_len", 1, OK})),
    F(batch_put_sequential, OK, OK, POINTERS(HANDLE(batch, BATCH), IN(prefix, KEY, INVALID), IN(value, KEY, INVALID), IN(options, WRITE_OPTIONS, OK), OUT(index, PLAIN, size_t, OK)), LENGTHS({"prefix_len", 1, OK}, {"value_len", 1, OK})),
    F(batch_expire, OK, OK, POINTERS(HANDLE(batch, BATCH), IN(key, KEY, INVALID), IN(options, WRITE_OPTIONS, OK), OUT(index, PLAIN, size_t, OK)), LENGTHS({"key_len", 1, OK})),
    F(tx_incr, OK, CLOSED, POINTERS(HANDLE(tx, TX), IN(key, KEY, INVALID), IN(options, WRITE_OPTIONS, OK), OUT(index, PLAIN, size_t, OK)), LENGTHS({"key_len", 1, OK})),
    F(tx_append, OK, CLOSED, POINTERS(HANDLE(tx, TX), IN(key, KEY, INVALID), IN(value, KEY, INVALID), IN(options, WRITE_OPTIONS, OK), OUT(index, PLAIN, size_t, OK)), LENGTHS({"key_len", 1, OK}, {"value_len", 1, OK})),
    F(tx_delete_if, OK, CLOSED, POINTERS(HANDLE(tx, TX), IN(key, KEY, INVALID), IN(condition, CONDITION, INVALID), IN(options, WRITE_OPTIONS, OK), OUT(index, PLAIN, size_t, OK)), LENGTHS({"key_len", 1, OK})),
    F(tx_put_sequential, OK, CLOSED, POINTERS(HANDLE(tx, TX), IN(prefix, KEY, INVALID), IN(value, KEY, INVALID), IN(options, WRITE_OPTIONS, OK), OUT(index, PLAIN, size_t, OK)), LENGTHS({"prefix_len", 1, OK}, {"value_len", 1, OK})),
    F(tx_expire, OK, CLOSED, POINTERS(HANDLE(tx, TX), IN(key, KEY, INVALID), IN(options, WRITE_OPTIONS, OK), OUT(index, PLAIN, size_t, OK)), LENGTHS({"key_len", 1, OK})),
    F(batch_bytes, OK, OK, POINTERS(HANDLE(batch, BATCH), OUT(bytes, PLAIN, size_t, INVALID)), NONE),
    F(batch_commit_results, OK, CLOSED, POINTERS(HANDLE(batch, BATCH), IN(options, WRITE_OPTIONS, OK), OUT(version, PLAIN, uint64_t, OK), OUT(results, NEW_VALUE, corering_value, INVALID)), NONE),
    F(tx_commit_results, OK, CLOSED, POINTERS(HANDLE(tx, TX), OUT(version, PLAIN, uint64_t, OK), OUT(results, NEW_VALUE, corering_value, INVALID)), NONE),
    F(transact_results, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(options, TX_OPTIONS, OK), IN(function, KEY, INVALID), IN(context, KEY, OK), OUT(version, PLAIN, uint64_t, OK), OUT(results, NEW_VALUE, corering_value, INVALID)), NONE),
    F(queue_release, OK, CLOSED, POINTERS(HANDLE(queue, QUEUE), IN(session, SESSION, INVALID), IN(name, LOCK_NAME, INVALID), IN(options, LOCK_OPTIONS, OK)), LENGTHS({"name_len", LOCK_NAME_LEN, INVALID})),
    F(queue_session_open, OK, CLOSED, POINTERS(HANDLE(queue, QUEUE), IN(options, SESSION_OPTIONS, OK)), NONE),
    F(tx_pause_ns, OK, CLOSED, POINTERS(HANDLE(db, DB), OUT(nanoseconds, PLAIN, uint64_t, INVALID)), NONE),
    F(tx_wait_turn, OK, CLOSED, POINTERS(HANDLE(tx, TX)), NONE),
    F(queue_wait_turn, OK, CLOSED, POINTERS(HANDLE(queue, QUEUE), HANDLE(tx, TX)), NONE),
    F(queue_commit, OK, CLOSED, POINTERS(HANDLE(queue, QUEUE), HANDLE(tx, TX)), NONE),
    F(queue_get_for_update, OK, CLOSED, POINTERS(HANDLE(queue, QUEUE), HANDLE(tx, TX), IN(key, LOCK_NAME, INVALID), IN(options, READ_OPTIONS, OK)), LENGTHS({"key_len", LOCK_NAME_LEN, OK})),
    F(get_pinned, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(key, KEY, INVALID), IN(options, READ_OPTIONS, OK), OUT(value, NEW_VALUE, corering_value, INVALID)), LENGTHS({"key_len", 1, CORERING_NOT_FOUND})),
    F(next_message, CORERING_END, CLOSED, POINTERS(HANDLE(db, DB), OUT(message, PLAIN, corering_message, INVALID)), NONE),
    F(message_count, OK, CLOSED, POINTERS(HANDLE(db, DB), OUT(count, PLAIN, size_t, INVALID)), NONE),
    F(message_fd, OK, CLOSED, POINTERS(HANDLE(db, DB), OUT(fd, PLAIN, int32_t, INVALID)), NONE),
    /* The paths do not exist. */
    F(check, CORERING_ERROR_IO, CORERING_ERROR_IO, POINTERS(IN(dir, PATH, INVALID), OUT(report, PLAIN, corering_report, CORERING_ERROR_IO)), NONE),
    F(check_with_key, CORERING_ERROR_IO, CORERING_ERROR_IO, POINTERS(IN(dir, PATH, INVALID), IN(key, MASTER_KEY, INVALID), OUT(report, PLAIN, corering_report, CORERING_ERROR_IO)), LENGTHS({"key_len", 32, INVALID})),
    F(salvage_with_key, CORERING_ERROR_IO, CORERING_ERROR_IO, POINTERS(IN(dir, PATH, INVALID), IN(new_dir, PATH, INVALID), IN(key, MASTER_KEY, INVALID), OUT(report, PLAIN, corering_report, CORERING_ERROR_IO)), LENGTHS({"key_len", 32, INVALID})),
    F(restore_with_key, CORERING_ERROR_IO, CORERING_ERROR_IO, POINTERS(IN(image, PATH, INVALID), IN(log, PATH, CORERING_ERROR_IO), IN(dir, PATH, INVALID), IN(key, MASTER_KEY, INVALID), OUT(version, PLAIN, uint64_t, CORERING_ERROR_IO), OUT(time_ms, PLAIN, uint64_t, CORERING_ERROR_IO)), LENGTHS({"key_len", 32, INVALID})),
    F(rotate_key, CORERING_ERROR_IO, CORERING_ERROR_IO, POINTERS(IN(dir, PATH, INVALID), IN(old_key, MASTER_KEY, INVALID), IN(new_key, MASTER_KEY, INVALID)), LENGTHS({"old_key_len", 32, INVALID}, {"new_key_len", 32, INVALID})),
    F(convert, CORERING_ERROR_IO, CORERING_ERROR_IO, POINTERS(IN(dir, PATH, INVALID), IN(new_dir, PATH, INVALID), IN(old_key, MASTER_KEY, INVALID), IN(new_key, MASTER_KEY, INVALID)), LENGTHS({"old_key_len", 32, INVALID}, {"new_key_len", 32, INVALID})),
    F(salvage, CORERING_ERROR_IO, CORERING_ERROR_IO, POINTERS(IN(dir, PATH, INVALID), IN(new_dir, PATH, INVALID), OUT(report, PLAIN, corering_report, CORERING_ERROR_IO)), NONE),
    F(destroy, CORERING_NOT_FOUND, CORERING_NOT_FOUND, POINTERS(IN(dir, PATH, INVALID), OUT(report, PLAIN, corering_report, CORERING_NOT_FOUND)), NONE),
    F(report_free, OK, OK, POINTERS(IN(report, EMPTY_REPORT, OK)), NONE),
    F(tuple_pack, OK, OK, POINTERS(IN(elements, ELEMENT, INVALID), OUT_BUFFER(buffer, PLAIN, 1, INVALID), OUT(len, PLAIN, size_t, INVALID)), LENGTHS({"count", 1, OK}, {"capacity", 1, SHORT})),
    F(tuple_unpack, OK, OK, POINTERS(IN(key, PACKED_TUPLE, INVALID), OUT_BUFFER(buffer, PLAIN, 3, INVALID), OUT_ARRAY(elements, PLAIN, corering_element), OUT(count, PLAIN, size_t, INVALID)), LENGTHS({"capacity", 1, SHORT}, {"key_len", 3, OK})),
    /* It has no current change. */
    F(watch_previous, INVALID, INVALID, POINTERS(HANDLE(watch, WATCH), OUT(previous, PLAIN, corering_change, INVALID)), NONE),
    F(mq_call, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(op, MQ_OP, INVALID), OUT(reply, NEW_REPLY, corering_reply, OK)), NONE),
    F(mq_in_tx, OK, CLOSED, POINTERS(HANDLE(tx, TX), IN(op, MQ_OP, INVALID), OUT(index, PLAIN, size_t, OK)), NONE),
    F(mq_in_batch, OK, CLOSED, POINTERS(HANDLE(batch, BATCH), IN(op, MQ_OP, INVALID), OUT(index, PLAIN, size_t, OK)), NONE),
    F(mq_submit, OK, CLOSED, POINTERS(HANDLE(queue, QUEUE), IN(op, MQ_OP, INVALID)), NONE),
    F(saga_call, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(op, SAGA_OP, INVALID), OUT(reply, NEW_REPLY, corering_reply, OK)), NONE),
    F(saga_in_tx, OK, CLOSED, POINTERS(HANDLE(tx, TX), IN(op, SAGA_OP, INVALID), OUT(index, PLAIN, size_t, OK)), NONE),
    F(saga_in_batch, OK, CLOSED, POINTERS(HANDLE(batch, BATCH), IN(op, SAGA_OP, INVALID), OUT(index, PLAIN, size_t, OK)), NONE),
    F(saga_submit, OK, CLOSED, POINTERS(HANDLE(queue, QUEUE), IN(op, SAGA_OP, INVALID)), NONE),
    F(cache_call, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(op, CACHE_OP, INVALID), OUT(reply, NEW_REPLY, corering_reply, OK)), NONE),
    F(cache_in_tx, OK, CLOSED, POINTERS(HANDLE(tx, TX), IN(op, CACHE_OP, INVALID), OUT(index, PLAIN, size_t, OK)), NONE),
    F(cache_in_batch, OK, CLOSED, POINTERS(HANDLE(batch, BATCH), IN(op, CACHE_OP, INVALID), OUT(index, PLAIN, size_t, OK)), NONE),
    F(cache_submit, OK, CLOSED, POINTERS(HANDLE(queue, QUEUE), IN(op, CACHE_OP, INVALID)), NONE),
    F(reply_free, OK, OK, POINTERS(IN(reply, EMPTY_REPLY, OK)), NONE),
    F(tx_barrier, OK, CLOSED, POINTERS(HANDLE(tx, TX), IN(id, KEY, INVALID), OUT(verdict, PLAIN, uint32_t, INVALID)), LENGTHS({"id_len", 1, INVALID})),
    F(cache_get_or_load, OK, CLOSED, POINTERS(HANDLE(db, DB), IN(op, LOOKUP_OP, INVALID), IN(load, KEY, INVALID), IN(context, KEY, OK), OUT(value, NEW_VALUE, corering_value, INVALID)), NONE),
};

enum { FUNCTIONS = sizeof functions / sizeof functions[0] };

#endif
