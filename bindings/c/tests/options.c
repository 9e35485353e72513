/* Options take effect or are rejected; waits use no write slots; scans filter. Usage: options DIR */
#include "check.h"

#include <errno.h>

static corering_write_options write_options(void)
{
    corering_write_options options;
    CHECK_OK(corering_write_options_init(&options, sizeof options));
    return options;
}

static corering_session open_session(corering_db *db, uint32_t flags)
{
    corering_session_options options;
    corering_session session;
    CHECK_OK(corering_session_options_init(&options, sizeof options));
    options.ttl_ms = 3600000;
    options.flags = flags;
    CHECK_OK(corering_session_open(db, &options, &session));
    return session;
}

static bool has(corering_db *db, const char *key)
{
    uint32_t type;
    const corering_status status = corering_key_type(db, key, strlen(key), NULL, &type);
    CHECK(status == CORERING_OK ? type == CORERING_TYPE_STRING : status == CORERING_NOT_FOUND && type == 0);
    return status == CORERING_OK;
}

static corering_result reap_one(corering_queue *queue)
{
    corering_result result;
    size_t accepted, reaped;
    CHECK_OK(corering_queue_submit_and_wait(queue, NULL, 0, NULL, &accepted, 60000, &result, 1, &reaped));
    CHECK(reaped == 1);
    CHECK_OK(corering_value_free(&result.value));
    return result;
}

static void waits_use_no_write_slots(corering_db *db)
{
    enum { WATCHES = 20, LOCK = 100, LOSS, KEY, PUT };
    corering_watch *watches[WATCHES];
    corering_queue *queue;
    corering_session holder = open_session(db, 0), waiter = open_session(db, 0);
    corering_lock_options forever;
    corering_grant grant;
    corering_tx *older, *younger;
    corering_value none;
    corering_result results[4];
    corering_op op;
    size_t accepted, count, n;
    unsigned long seen = 0;

    CHECK_OK(corering_queue_new(db, 1, &queue));
    for (n = 0; n < WATCHES; n++) {
        CHECK_OK(corering_watch_new(db, NULL, &watches[n]));
        CHECK_OK(corering_queue_watch(queue, watches[n], n));
    }
    CHECK_OK(corering_lock_options_init(&forever, sizeof forever));
    forever.wait_ms = CORERING_WAIT_FOREVER;
    CHECK_OK(corering_lock_acquire(db, &holder, TEXT("lock"), NULL, &grant));
    CHECK_OK(corering_queue_acquire(queue, &waiter, TEXT("lock"), &forever, LOCK));
    CHECK_OK(corering_queue_lost(queue, &holder, LOSS));
    CHECK_OK(corering_tx_begin(db, NULL, &older));
    CHECK_OK(corering_tx_begin(db, NULL, &younger));
    CHECK_STATUS(CORERING_NOT_FOUND, corering_tx_get_for_update(older, TEXT("kept"), NULL, &none));
    CHECK_OK(corering_queue_get_for_update(queue, younger, TEXT("kept"), NULL, KEY));

    /* One put ends every watch's wait. Completions exceed the queue's capacity; each arrives once. */
    memset(&op, 0, sizeof op);
    op.kind = CORERING_OP_PUT;
    op.key = "k";
    op.key_len = 1;
    op.user_data = PUT;
    CHECK_OK(corering_queue_submit(queue, &op, 1, NULL, &accepted));
    for (n = 0; n < WATCHES + 1; n++) {
        const corering_result result = reap_one(queue);
        CHECK(result.status == CORERING_OK && (result.user_data < WATCHES || result.user_data == PUT));
        seen |= 1ul << (result.user_data == PUT ? WATCHES : result.user_data);
    }
    CHECK(seen == (1ul << (WATCHES + 1)) - 1);

    CHECK_OK(corering_tx_free(older));
    CHECK(reap_one(queue).user_data == KEY);
    CHECK_OK(corering_session_end(db, &holder));
    CHECK(reap_one(queue).user_data + reap_one(queue).user_data == LOCK + LOSS);
    /* Nothing is in flight, so this does not wait. */
    CHECK_OK(corering_queue_submit_and_wait(queue, NULL, 0, NULL, &accepted, CORERING_WAIT_FOREVER, results, 4, &count));
    CHECK(count == 0);
    CHECK_OK(corering_tx_free(younger));
    CHECK_OK(corering_session_end(db, &waiter));
    for (n = 0; n < WATCHES; n++) {
        CHECK_OK(corering_watch_free(watches[n]));
    }
    CHECK_OK(corering_queue_free(queue));
}

static void per_call_options(corering_db *db)
{
    corering_write_options five = write_options(), brief = write_options();
    corering_batch *batch;
    corering_queue *queue;
    corering_result result;
    corering_op op;
    size_t accepted;
    five.keyspace = 5;
    brief.ttl_ms = 3600000;
    memset(&op, 0, sizeof op);
    op.kind = CORERING_OP_PUT;
    op.key = "dropped";
    op.key_len = 7;
    CHECK_OK(corering_queue_new(db, 4, &queue));
    CHECK_OK(corering_batch_new(db, &batch));
    CHECK_OK(corering_batch_put(batch, TEXT("dropped"), TEXT(""), NULL));
    for (const corering_write_options *options = &five; options != NULL; options = options == &five ? &brief : NULL) {
        CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, corering_batch_commit(batch, options, NULL));
        CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, corering_queue_submit_batch(queue, batch, options, 0));
        CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, corering_execute(db, &op, 1, options, &result));
        CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, corering_queue_submit(queue, &op, 1, options, &accepted));
    }
    CHECK(!has(db, "dropped"));

    /* Passing the same options to the writes and to the call is accepted: none is ignored. */
    five.ttl_ms = op.ttl_ms = brief.ttl_ms;
    op.keyspace = 5;
    CHECK_OK(corering_batch_put(batch, TEXT("shared"), TEXT(""), &five));
    CHECK_OK(corering_batch_commit(batch, &five, NULL));
    CHECK_OK(corering_execute(db, &op, 1, &five, &result));
    CHECK_OK(result.status);
    CHECK_OK(corering_batch_clear(batch));
    CHECK_OK(corering_batch_put(batch, TEXT("dropped"), TEXT(""), NULL));
    CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, corering_batch_commit(batch, &five, NULL));
    CHECK_OK(corering_batch_free(batch));
    CHECK_OK(corering_queue_free(queue));
}

static void a_commit_honours_the_durability_of_its_writes(corering_db *db)
{
    corering_write_options durable = write_options(), lazy = write_options();
    corering_stats stats = {.struct_size = sizeof stats};
    corering_batch *batch;
    durable.durability = CORERING_DURABILITY_SYNC;
    lazy.durability = CORERING_DURABILITY_NONE;
    CHECK_OK(corering_sync(db));
    CHECK_OK(corering_batch_new(db, &batch));
    CHECK_OK(corering_batch_put(batch, TEXT("durable"), TEXT(""), &durable));
    CHECK_OK(corering_batch_commit(batch, &lazy, NULL));
    CHECK_OK(corering_get_stats(db, CORERING_ALL_SHARDS, &stats));
    CHECK(stats.undurable_bytes == 0);
    CHECK_OK(corering_batch_free(batch));
}

/* Returns the scan's entry count, and stores the count of its first fill in `first`. */
static size_t count_entries(corering_iterator *iterator, size_t value_len, size_t *first)
{
    corering_entry entries[64];
    size_t count, total = 0;
    while (corering_iterator_fill(iterator, entries, 64, &count) == CORERING_OK) {
        *first = total == 0 ? count : *first;
        total += count;
        while (count > 0) {
            CHECK(entries[--count].value_len == value_len);
        }
    }
    CHECK_STATUS(CORERING_END, corering_iterator_next(iterator, entries));
    CHECK_OK(corering_iterator_free(iterator));
    return total;
}

static void short_fills(corering_db *db)
{
    static char value[300 << 10];
    const uint32_t flags[] = {0, CORERING_SCAN_SHORT_FILLS, CORERING_SCAN_KEYS_ONLY, CORERING_SCAN_STRINGS_ONLY};
    corering_write_options write = write_options();
    corering_scan_options scan;
    corering_iterator *iterator;
    corering_tx *tx;
    size_t first = 0;
    write.keyspace = 9;
    for (char key = 0; key < 10; key++) {
        CHECK_OK(corering_put(db, &key, 1, value, sizeof value, &write, NULL));
    }
    CHECK_OK(corering_scan_options_init(&scan, sizeof scan));
    scan.keyspace = 9;
    CHECK_OK(corering_tx_begin(db, NULL, &tx));
    for (size_t n = 0; n < 8; n++) {
        scan.flags = flags[n % 4];
        scan.limit = 9;
        CHECK_OK(n < 4 ? corering_scan(db, &scan, &iterator) : corering_tx_scan(tx, &scan, &iterator));
        CHECK(count_entries(iterator, scan.flags == CORERING_SCAN_KEYS_ONLY ? 0 : sizeof value, &first) == 9);
        /* A transaction's or a remote scan of keys retains no values, so they do not end its fill. */
        CHECK(first == (scan.flags == 0 || ((n >= 4 || !backend_is("directory")) && scan.flags == CORERING_SCAN_KEYS_ONLY) ? 9u : 4u));
    }
    CHECK_OK(corering_tx_free(tx));
}

static void transient_sessions(const char *dir)
{
    corering_db *db = open_db(dir, "sessions");
    corering_session transient = open_session(db, CORERING_SESSION_TRANSIENT);
    corering_session persisted = open_session(db, CORERING_SESSION_TRANSIENT), stored = open_session(db, 0);
    corering_session_options unknown = {.struct_size = sizeof unknown, .flags = 2};
    corering_session refused;
    CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, corering_session_open(db, &unknown, &refused));
    CHECK_OK(corering_session_persist(db, &persisted));
    CHECK_OK(corering_session_persist(db, &stored));
    CHECK_OK(corering_close(db));
    db = open_db(dir, "sessions");
    CHECK_STATUS(CORERING_ERROR_NO_SESSION, corering_session_keep_alive(db, &transient));
    CHECK_OK(corering_session_keep_alive(db, &persisted));
    CHECK_OK(corering_session_keep_alive(db, &stored));
    CHECK_OK(corering_close(db));
}

static void error_numbers(void)
{
    corering_db *db;
    CHECK_STATUS(CORERING_ERROR_IO, corering_open(CORERING_ABI_VERSION, "/dev/null/db", NULL, &db));
    CHECK(corering_error_errno() == ENOTDIR);
    CHECK_STATUS(CORERING_ERROR_INVALID_HANDLE, corering_sync(NULL));
    CHECK(corering_error_errno() == 0);
}

int main(int argc, char **argv)
{
    const char *dir = argc > 1 ? argv[1] : ".";
    corering_db *db = open_db(dir, "options");
    waits_use_no_write_slots(db);
    per_call_options(db);
    a_commit_honours_the_durability_of_its_writes(db);
    short_fills(db);
    CHECK_OK(corering_close(db));
    if (backend_is("directory")) {
        transient_sessions(dir);
    }
    if (has_directory()) {
        error_numbers();
    }
    printf("options.c: %lu checks\n", checks_done);
    return 0;
}
