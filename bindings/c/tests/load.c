/* Bulk load from C: sorted and unsorted input, progress, and the errors that leave the database unchanged. */
#include "check.h"

/* Each of four groups buffers its own part of a load. */
#define KEYS (has_groups() ? 80000u : 20000u)

enum { AT_ONCE = 100, KEY_LEN = 8, VALUE_LEN = 100, KEYSPACE = 3 };

static const uint64_t FAR_FUTURE_MS = 4000000000000;

static corering_load *begin(corering_db *db, uint32_t flags)
{
    corering_load_options options;
    corering_load *load;
    CHECK_OK(corering_load_options_init(&options, sizeof options));
    options.flags = flags;
    CHECK_OK(corering_load_begin(db, &options, &load));
    return load;
}

static corering_load_stats progress(corering_load *load)
{
    corering_load_stats stats;
    stats.struct_size = sizeof stats;
    CHECK_OK(corering_load_progress(load, &stats));
    return stats;
}

static corering_write_options in_keyspace(void)
{
    corering_write_options options;
    CHECK_OK(corering_write_options_init(&options, sizeof options));
    options.keyspace = KEYSPACE;
    return options;
}

/* Puts all keys with values of `fill`, in steps of `stride`. Every tenth key expires. */
static void put_all(corering_load *load, unsigned stride, char fill)
{
    corering_write_options options = in_keyspace();
    corering_load_entry entries[AT_ONCE];
    char keys[AT_ONCE][KEY_LEN + 1], value[VALUE_LEN];
    unsigned n;
    memset(value, fill, sizeof value);
    for (n = 0; n < KEYS; n++) {
        unsigned number = n * stride % KEYS, at = n % AT_ONCE;
        corering_load_entry entry = {keys[at], KEY_LEN, value, VALUE_LEN, number % 10 == 0 ? FAR_FUTURE_MS : 0};
        (void)snprintf(keys[at], sizeof keys[at], "%08u", number);
        entries[at] = entry;
        if (at == AT_ONCE - 1) {
            CHECK_OK(corering_load_put_many(load, entries, AT_ONCE, &options));
        }
    }
}

static void expect_all(corering_db *db, char fill, uint64_t version)
{
    corering_read_options options;
    corering_value value;
    char key[KEY_LEN + 1];
    unsigned n;
    CHECK_OK(corering_read_options_init(&options, sizeof options));
    options.keyspace = KEYSPACE;
    for (n = 0; n < KEYS; n++) {
        (void)snprintf(key, sizeof key, "%08u", n);
        CHECK_OK(corering_get(db, key, KEY_LEN, &options, &value));
        CHECK(value.len == VALUE_LEN && ((const char *)value.data)[0] == fill);
        CHECK(value.version == version || (has_groups() && value.version < version));
        CHECK(value.expires_at_ms == (n % 10 == 0 ? FAR_FUTURE_MS : 0));
        CHECK_OK(corering_value_free(&value));
    }
}

static uint64_t load_all(corering_db *db, uint32_t flags, unsigned stride, char fill)
{
    corering_load *load = begin(db, flags);
    corering_load_stats stats;
    uint64_t version, again;
    put_all(load, stride, fill);
    stats = progress(load);
    CHECK(stats.phase == CORERING_LOAD_RECEIVING && stats.entries == KEYS && stats.bytes == KEYS * (KEY_LEN + VALUE_LEN));
    CHECK(stats.written_bytes > 0 && stats.written_bytes < stats.bytes);
    CHECK_OK(corering_load_commit(load, &version));
    stats = progress(load);
    CHECK(stats.phase == CORERING_LOAD_COMMITTED && stats.written_bytes == stats.bytes);
    CHECK_OK(corering_load_commit(load, &again));
    CHECK(again == version);
    CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, corering_load_put(load, TEXT("late"), TEXT("v"), NULL));
    CHECK_OK(corering_load_free(load));
    expect_all(db, fill, version);
    return version;
}

static void a_key_out_of_order_fails_the_load(corering_db *db)
{
    corering_write_options options = in_keyspace();
    corering_load *load = begin(db, CORERING_LOAD_SORTED);
    char message[512];
    put_all(load, 1, 'x');
    CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, corering_load_put(load, TEXT("0"), TEXT("v"), &options));
    CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, corering_load_commit(load, NULL));
    CHECK_OK(corering_error_message(message, sizeof message, NULL));
    CHECK(strstr(message, "declared sorted") != NULL && strstr(message, has_groups() ? "entry 80001" : "entry 20001") != NULL);
    CHECK(progress(load).phase == CORERING_LOAD_FAILED);
    CHECK_OK(corering_load_free(load));
}

static void invalid_arguments_have_no_effect(corering_db *db)
{
    corering_write_options options = in_keyspace();
    corering_load_entry entries[2] = {{"a", 1, "v", 1, 0}, {NULL, 1, "v", 1, 0}};
    corering_load_options unknown = {sizeof unknown, 2, 0};
    corering_load *load;
    corering_session session;
    uint64_t version;
    CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, corering_load_begin(db, &unknown, &load));
    load = begin(db, 0);
    CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, corering_load_put_many(load, entries, 2, NULL));
    CHECK_OK(corering_session_open(db, NULL, &session));
    options.session = &session;
    CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, corering_load_put(load, TEXT("a"), TEXT("v"), &options));
    CHECK(progress(load).entries == 0);
    CHECK_OK(corering_load_commit(load, &version));
    CHECK(version == 0);
    CHECK_OK(corering_load_free(load));
}

int main(int argc, char **argv)
{
    const char *dir = argc > 1 ? argv[1] : ".";
    corering_db *db = open_db(dir, "load");
    corering_load *abandoned;
    uint64_t sorted = load_all(db, CORERING_LOAD_SORTED, 1, 's'), unsorted = load_all(db, 0, 7919, 'u');
    CHECK(unsorted > sorted);
    a_key_out_of_order_fails_the_load(db);
    invalid_arguments_have_no_effect(db);
    abandoned = begin(db, 0);
    put_all(abandoned, 7919, 'a');
    CHECK_OK(corering_close(db));
    CHECK_STATUS(CORERING_ERROR_CLOSED, corering_load_commit(abandoned, NULL));
    CHECK_OK(corering_load_free(abandoned));
    db = open_db(dir, "load");
    expect_all(db, 'u', unsorted);
    CHECK_OK(corering_close(db));
    return 0;
}
