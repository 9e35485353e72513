/* Range deletes and named keyspaces. Usage: ranges DIR */
#include "check.h"

static corering_db *db;

static corering_scan_options with_prefix(uint32_t keyspace, const char *prefix)
{
    corering_scan_options range;
    CHECK_OK(corering_scan_options_init(&range, sizeof range));
    range.keyspace = keyspace;
    range.prefix = prefix;
    range.prefix_len = strlen(prefix);
    return range;
}

static uint64_t count(uint32_t keyspace, const char *prefix)
{
    const corering_scan_options range = with_prefix(keyspace, prefix);
    uint64_t keys;
    CHECK_OK(corering_count(db, &range, &keys));
    return keys;
}

static corering_status put(uint32_t keyspace, const char *key)
{
    corering_write_options options;
    CHECK_OK(corering_write_options_init(&options, sizeof options));
    options.keyspace = keyspace;
    return corering_put(db, key, strlen(key), TEXT("v"), &options, NULL);
}

static void ranges(void)
{
    corering_scan_options range = with_prefix(0, "a");
    corering_batch *batch;
    corering_tx *tx;
    corering_watch *watch;
    corering_change change;
    uint64_t version, keys;
    CHECK_OK(put(0, "a1"));
    CHECK_OK(put(0, "b1"));
    CHECK_OK(put(1, "a1"));
    range.limit = 1;
    CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, corering_delete_range(db, &range, NULL, NULL));
    range.limit = 0;
    CHECK(count(0, "") == 2);
    CHECK_OK(corering_watch_new(db, NULL, &watch));
    CHECK_OK(corering_delete_range(db, &range, NULL, &version));
    if (has_groups()) {
        CHECK_STATUS(CORERING_ERROR_COMPACTED, corering_watch_next(watch, CORERING_WAIT_FOREVER, &change));
    } else {
        CHECK_OK(corering_watch_next(watch, CORERING_WAIT_FOREVER, &change));
        CHECK(change.flags == (CORERING_CHANGE_DELETED | CORERING_CHANGE_RANGE) && change.version == version);
        CHECK(change.key_len == 1 && change.key[0] == 'a' && change.value_len == 1 && change.value[0] == 'b');
    }
    CHECK_OK(corering_watch_free(watch));
    CHECK(version > 0 && count(0, "") == 1 && count(1, "") == 1);

    CHECK_OK(corering_batch_new(db, &batch));
    CHECK_OK(corering_batch_put(batch, TEXT("a2"), TEXT("v"), NULL));
    CHECK_OK(corering_batch_delete_range(batch, &range));
    CHECK_OK(corering_batch_put(batch, TEXT("a3"), TEXT("v"), NULL));
    CHECK_OK(corering_batch_commit(batch, NULL, NULL));
    CHECK_OK(corering_batch_free(batch));
    CHECK(count(0, "a") == 1 && count(0, "a3") == 1);

    CHECK_OK(corering_tx_begin(db, NULL, &tx));
    CHECK_OK(corering_tx_delete_range(tx, &range));
    CHECK_OK(corering_tx_count(tx, NULL, &keys));
    CHECK(keys == 1 && count(0, "") == 2);
    CHECK_OK(corering_tx_commit(tx, NULL));
    CHECK_OK(corering_tx_free(tx));
    CHECK(count(0, "") == 1);
}

/* Counts the warnings about range deletes that were logged since the last call. */
static int warnings(void)
{
    corering_message message;
    int found = 0;
    while (corering_next_message(db, 0, &message) == CORERING_OK)
        found += strstr(message.text, "without bounds") != NULL;
    return found;
}

static void forgotten_bounds(void)
{
    corering_scan_options range = with_prefix(9, "a");
    CHECK_OK(put(9, "b1"));
    range.flags = CORERING_SCAN_BOUNDED;
    CHECK_OK(corering_delete_range(db, &range, NULL, NULL));
    range.prefix_len = 0;
    CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, corering_delete_range(db, &range, NULL, NULL));
    CHECK(count(9, "") == 1 && warnings() == 0);
    range.flags = 0;
    CHECK_OK(corering_delete_range(db, &range, NULL, NULL));
    CHECK(count(9, "") == 0 && warnings() == 1);
    range.flags = CORERING_SCAN_ALL_KEYS;
    CHECK_OK(corering_delete_range(db, &range, NULL, NULL));
    CHECK(warnings() == 0);
}

static void keyspaces(void)
{
    corering_scan_options range;
    corering_value names;
    uint32_t users, other;
    uint64_t keys;
    CHECK_STATUS(CORERING_NOT_FOUND, corering_keyspace_open(db, TEXT("users"), CORERING_KEYSPACE_MUST_EXIST, &users));
    CHECK_OK(corering_keyspace_open(db, TEXT("users"), 0, &users));
    CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, corering_keyspace_open(db, TEXT("users"), CORERING_KEYSPACE_MUST_NOT_EXIST, &other));
    CHECK_OK(corering_keyspace_open(db, TEXT("ab"), CORERING_KEYSPACE_MUST_NOT_EXIST, &other));
    CHECK_OK(corering_keyspace_list(db, &names));
    CHECK(names.len == 9 && memcmp(names.data, "\002ab\005users", 9) == 0);
    CHECK_OK(corering_value_free(&names));
    CHECK_OK(put(users, "k"));
    CHECK(count(users, "") == 1 && count(other, "") == 0);

    range = with_prefix(users, "");
    CHECK_OK(corering_snapshot_new(db, &range.snapshot));
    CHECK_OK(corering_keyspace_drop(db, TEXT("users")));
    CHECK_STATUS(CORERING_NOT_FOUND, corering_keyspace_drop(db, TEXT("users")));
    CHECK_OK(corering_count(db, &range, &keys));
    CHECK(keys == 1);
    CHECK_OK(corering_snapshot_free(range.snapshot));
    range.snapshot = NULL;
    CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, corering_count(db, &range, &keys));
    CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, put(users, "k"));
    CHECK_OK(corering_keyspace_open(db, TEXT("users"), 0, &other));
    CHECK(other != users && count(other, "") == 0);
}

int main(int argc, char **argv)
{
    db = open_db(argc > 1 ? argv[1] : ".", "ranges");
    ranges();
    forgotten_bounds();
    keyspaces();
    CHECK_OK(corering_close(db));
    return 0;
}
