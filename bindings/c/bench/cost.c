/*
 * Measures nanoseconds per call from C, by kind of call, on small values that fit in memory.
 * Usage: cost DIR [KEYS]
 */
#include <corering.h>

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

enum { VALUE_LEN = 100, BATCH_KEYS = 100 };

static void check_status(corering_status status, const char *what)
{
    char text[512];
    if (status < 0) {
        (void)corering_error_message(text, sizeof text, NULL);
        fprintf(stderr, "%s: %s\n", what, text);
        exit(1);
    }
}

static double now_ns(void)
{
    struct timespec now;
    (void)clock_gettime(CLOCK_MONOTONIC, &now);
    return (double)now.tv_sec * 1e9 + (double)now.tv_nsec;
}

static uint64_t random_state = 88172645463325252u;

static uint64_t next_random(void)
{
    random_state ^= random_state << 13;
    random_state ^= random_state >> 7;
    random_state ^= random_state << 17;
    return random_state;
}

static void key_of(char key[16], uint64_t n)
{
    n *= 0x9e3779b97f4a7c15u;
    memcpy(key, &n, 8);
    memcpy(key + 8, &n, 8);
}

static void report(const char *what, double start_ns, double count)
{
    printf("%-34s %9.0f ns\n", what, (now_ns() - start_ns) / count);
}

int main(int argc, char **argv)
{
    const uint64_t keys = argc > 2 ? strtoull(argv[2], NULL, 10) : 200000;
    char key[16], batch_keys[BATCH_KEYS][16], value[VALUE_LEN];
    corering_write_options options;
    corering_bytes requested[BATCH_KEYS];
    corering_value found, batch_values[BATCH_KEYS];
    corering_iterator *iterator;
    corering_entry entry, entries[256];
    corering_batch *batch;
    corering_db *db;
    double start_ns;
    uint64_t n, m;
    size_t len, count, rows = 0;

    memset(value, 'v', sizeof value);
    check_status(corering_open(CORERING_ABI_VERSION, argc > 1 ? argv[1] : "cost-data", NULL, &db), "open");
    check_status(corering_write_options_init(&options, sizeof options), "options");
    options.durability = CORERING_DURABILITY_NONE;

    start_ns = now_ns();
    for (n = 0; n < keys; n++) {
        key_of(key, n);
        check_status(corering_put(db, key, 16, value, sizeof value, &options, NULL), "put");
    }
    report("put, not waiting", start_ns, (double)keys);

    check_status(corering_batch_new(db, &batch), "batch");
    start_ns = now_ns();
    for (n = 0; n < keys / BATCH_KEYS; n++) {
        for (m = 0; m < BATCH_KEYS; m++) {
            char tagged[32];
            const int tagged_len = snprintf(tagged, sizeof tagged, "{%lu}%lu", (unsigned long)n, (unsigned long)m);
            check_status(corering_batch_put(batch, tagged, (size_t)tagged_len, value, sizeof value, NULL), "batch put");
        }
        check_status(corering_batch_commit(batch, &options, NULL), "commit");
        check_status(corering_batch_clear(batch), "clear");
    }
    report("put in a batch of 100, not waiting", start_ns, (double)(keys / BATCH_KEYS * BATCH_KEYS));
    check_status(corering_batch_free(batch), "batch");

    start_ns = now_ns();
    for (n = 0; n < 2000; n++) {
        key_of(key, n);
        check_status(corering_put(db, key, 16, value, sizeof value, NULL, NULL), "put");
    }
    report("put, durable", start_ns, 2000);

    start_ns = now_ns();
    for (n = 0; n < 10 * keys; n++) {
        (void)corering_batch_clear(NULL);
    }
    report("a call that is refused", start_ns, (double)(10 * keys));

    key_of(key, 7);
    start_ns = now_ns();
    for (n = 0; n < 5 * keys; n++) {
        check_status(corering_get_into(db, key, 16, NULL, value, sizeof value, &len, NULL), "get");
    }
    report("get_into, one key", start_ns, (double)(5 * keys));

    start_ns = now_ns();
    for (n = 0; n < 5 * keys; n++) {
        key_of(key, next_random() % keys);
        check_status(corering_get_into(db, key, 16, NULL, value, sizeof value, &len, NULL), "get");
    }
    report("get_into, random keys", start_ns, (double)(5 * keys));

    start_ns = now_ns();
    for (n = 0; n < 5 * keys; n++) {
        key_of(key, next_random() % keys);
        check_status(corering_get(db, key, 16, NULL, &found), "get");
        check_status(corering_value_free(&found), "free");
    }
    report("get and free, random keys", start_ns, (double)(5 * keys));

    start_ns = now_ns();
    for (n = 0; n < keys / BATCH_KEYS; n++) {
        for (m = 0; m < BATCH_KEYS; m++) {
            key_of(batch_keys[m], next_random() % keys);
            requested[m].data = batch_keys[m];
            requested[m].len = 16;
        }
        check_status(corering_multi_get(db, requested, BATCH_KEYS, NULL, batch_values), "multi_get");
        for (m = 0; m < BATCH_KEYS; m++) {
            check_status(corering_value_free(&batch_values[m]), "free");
        }
    }
    report("multi_get of 100, each", start_ns, (double)(keys / BATCH_KEYS * BATCH_KEYS));

    check_status(corering_scan(db, NULL, &iterator), "scan");
    start_ns = now_ns();
    while (corering_iterator_next(iterator, &entry) == CORERING_OK) {
        rows++;
    }
    report("iterator_next, each", start_ns, (double)rows);
    check_status(corering_iterator_free(iterator), "free");

    check_status(corering_scan(db, NULL, &iterator), "scan");
    start_ns = now_ns();
    for (rows = 0; corering_iterator_fill(iterator, entries, 256, &count) == CORERING_OK; rows += count) {
    }
    report("iterator_fill of 256, each", start_ns, (double)rows);
    check_status(corering_iterator_free(iterator), "free");
    check_status(corering_close(db), "close");
    return 0;
}
