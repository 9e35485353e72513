/* Seeks and steps back, mixed with fills, limits and reverse scans; counts and estimates. Keyspace 1 already has the
 * collections a, c, e and g, and the long string d. */
#include "check.h"

enum { KEYS = 200, FILL_MAX = 40 };
static const uint64_t FAR_MS = (uint64_t)1 << 44;

static uint64_t state = 1;

static int below(int bound)
{
    state = state * 6364136223846793005u + 1442695040888963407u;
    return (int)((state >> 33) % (uint64_t)bound);
}

static corering_scan_options scan_options(uint32_t keyspace, uint32_t flags)
{
    corering_scan_options options;
    CHECK_OK(corering_scan_options_init(&options, sizeof options));
    options.keyspace = keyspace;
    options.flags = flags;
    return options;
}

static corering_write_options write_options(uint32_t keyspace, uint64_t expires_at_ms)
{
    corering_write_options options;
    CHECK_OK(corering_write_options_init(&options, sizeof options));
    options.keyspace = keyspace;
    options.expires_at_ms = expires_at_ms;
    return options;
}

/* Keyspace 0 has one-byte keys, each its own value. A version of 0 means that the key does not exist. */
static uint64_t versions[KEYS];

/* An iterator's model. Positions are in the order of the scan, from -1 to KEYS. */
struct model {
    const uint64_t *versions;
    int lower, upper, at;
    bool reverse, keys_only, is_sought;
    uint64_t limit, left;
};

static int key_at(const struct model *m, int at) { return m->reverse ? KEYS - 1 - at : at; }

/* Moves to the first entry from `at` in a direction. */
static bool find(struct model *m, int at, int by)
{
    for (; at >= 0 && at < KEYS; at += by) {
        int key = key_at(m, at);
        if (m->versions[key] != 0 && key >= m->lower && key < m->upper) {
            m->at = at;
            return true;
        }
    }
    m->at = by > 0 ? KEYS : -1;
    return false;
}

static bool step(struct model *m, int by)
{
    bool is_sought = m->is_sought;
    m->is_sought = false;
    return is_sought || find(m, m->at + by, by);
}

static void check_entry(const struct model *m, const corering_entry *entry)
{
    int key = key_at(m, m->at);
    CHECK(entry->key_len == 1 && entry->key[0] == key);
    CHECK(m->keys_only ? entry->value_len == 0 : entry->value_len == 1 && entry->value[0] == key);
    CHECK(entry->version == m->versions[key] && entry->expires_at_ms == (key % 3 ? 0 : FAR_MS + (uint64_t)key));
}

static void check_fill(corering_iterator *it, struct model *m, size_t capacity)
{
    corering_entry entries[FILL_MAX];
    size_t count = 1, n;
    int32_t status = capacity == 1 ? corering_iterator_next(it, entries) : corering_iterator_fill(it, entries, capacity, &count);
    for (n = 0; n < capacity && m->left > 0; n++, m->left--) {
        int before = m->at;
        if (!step(m, 1)) {
            m->at = n > 0 ? before : m->at;
            break;
        }
        CHECK(status == CORERING_OK && n < count);
        check_entry(m, &entries[n]);
    }
    CHECK(n == 0 ? status == CORERING_END : n == count);
}

static void write_in(corering_tx *tx, uint64_t *own, uint8_t key)
{
    corering_write_options options = write_options(0, key % 3 ? 0 : FAR_MS + key);
    own[key] = below(2) ? UINT64_MAX : 0;
    CHECK_OK(own[key] ? corering_tx_put(tx, &key, 1, &key, 1, &options) : corering_tx_delete(tx, &key, 1, NULL));
}

static void random_walk(corering_db *db, bool in_tx)
{
    uint64_t own[KEYS], count, wanted = 0;
    uint8_t lower = (uint8_t)below(KEYS / 2), upper = (uint8_t)(lower + below(KEYS / 2)), key;
    struct model m = {own, lower, upper, -1, below(2), below(3) == 0, false, 0, 0}, counter;
    corering_scan_options options =
        scan_options(0, (m.reverse ? CORERING_SCAN_REVERSE : 0u) | (m.keys_only ? CORERING_SCAN_KEYS_ONLY : 0u));
    corering_iterator *it;
    corering_entry entry;
    corering_tx *tx = NULL;
    bool reads_ahead = true;
    int n;
    memcpy(own, versions, sizeof own);
    options.lower = &lower;
    options.upper = &upper;
    options.lower_len = options.upper_len = 1;
    options.limit = below(3) ? 0 : 1 + (uint64_t)below(30);
    m.left = m.limit = options.limit ? options.limit : UINT64_MAX;
    if (in_tx) {
        CHECK_OK(corering_tx_begin(db, NULL, &tx));
        for (n = 0; n < 30; n++) {
            write_in(tx, own, (uint8_t)below(KEYS));
        }
    }
    for (counter = m; wanted < m.limit && step(&counter, 1);) {
        wanted++;
    }
    CHECK_OK(in_tx ? corering_tx_count(tx, &options, &count) : corering_count(db, &options, &count));
    CHECK(count == wanted);
    CHECK_OK(in_tx ? corering_tx_scan(tx, &options, &it) : corering_scan(db, &options, &it));
    for (n = 0; n < 60; n++) {
        int action = below(10), mode = below(4);
        if (action < 2) {
            int by = mode == CORERING_SEEK_AT_OR_AFTER || mode == CORERING_SEEK_FIRST ? 1 : -1;
            key = (uint8_t)below(KEYS);
            m.is_sought = find(&m, mode < CORERING_SEEK_FIRST ? key_at(&m, key) : by > 0 ? 0 : KEYS - 1, by);
            m.left = m.limit;
            CHECK_STATUS(m.is_sought ? CORERING_OK : CORERING_END, corering_iterator_seek(it, &key, 1, (uint32_t)mode));
            reads_ahead = false;
        } else if (action < 5) {
            bool is_found = step(&m, -1);
            CHECK_STATUS(is_found ? CORERING_OK : CORERING_END, corering_iterator_prev(it, &entry));
            if (is_found) {
                check_entry(&m, &entry);
            }
            reads_ahead = false;
        } else if (action < 9) {
            check_fill(it, &m, below(2) ? 1 : 1 + (size_t)below(FILL_MAX));
        } else if (in_tx && !reads_ahead && !m.is_sought) {
            int near = m.at + below(5) - 2;
            write_in(tx, own, (uint8_t)key_at(&m, near < 0 ? 0 : near >= KEYS ? KEYS - 1 : near));
        }
    }
    CHECK_OK(corering_iterator_free(it));
    CHECK_OK(corering_tx_free(tx));
}

static void collections_are_left_out(corering_db *db, corering_tx *tx)
{
    corering_scan_options options = scan_options(1, CORERING_SCAN_STRINGS_ONLY | CORERING_SCAN_KEYS_ONLY);
    corering_iterator *it;
    corering_entry entries[8], entry;
    size_t filled;
    uint64_t count;
    CHECK_OK(tx ? corering_tx_count(tx, &options, &count) : corering_count(db, &options, &count));
    CHECK(count == 3);
    CHECK_OK(tx ? corering_tx_scan(tx, &options, &it) : corering_scan(db, &options, &it));
    CHECK_OK(corering_iterator_fill(it, entries, 8, &filled));
    CHECK(filled == 3 && entries[1].key[0] == 'd' && entries[1].value_len == 0 && entries[2].key[0] == 'f');
    CHECK_OK(corering_iterator_prev(it, &entry));
    CHECK(entry.key[0] == 'd');
    /* The key of a seek may belong to the iterator. */
    CHECK_OK(corering_iterator_seek(it, entry.key, entry.key_len, CORERING_SEEK_AT_OR_AFTER));
    CHECK_OK(corering_iterator_prev(it, &entry));
    CHECK(entry.key[0] == 'd');
    CHECK_OK(corering_iterator_seek(it, TEXT("c"), CORERING_SEEK_AT_OR_BEFORE));
    CHECK_OK(corering_iterator_next(it, &entry));
    CHECK(entry.key[0] == 'b');
    CHECK_STATUS(CORERING_END, corering_iterator_prev(it, &entry));
    CHECK_STATUS(CORERING_END, corering_iterator_seek(it, TEXT("g"), CORERING_SEEK_AT_OR_AFTER));
    CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, corering_iterator_seek(it, TEXT("b"), 4));
    CHECK_OK(corering_iterator_prev(it, &entry));
    CHECK(entry.key[0] == 'f');
    CHECK_OK(corering_iterator_free(it));
}

static void a_transaction_validates_and_ends_its_iterator(corering_db *db)
{
    corering_scan_options options = scan_options(1, 0);
    corering_write_options in_one = write_options(1, 0);
    corering_iterator *it;
    corering_entry entry;
    corering_tx *tx;
    CHECK_OK(corering_tx_begin(db, NULL, &tx));
    collections_are_left_out(db, tx);
    CHECK_OK(corering_tx_free(tx));
    CHECK_OK(corering_tx_begin(db, NULL, &tx));
    CHECK_OK(corering_tx_scan(tx, &options, &it));
    CHECK_OK(corering_iterator_seek(it, TEXT("e1"), CORERING_SEEK_AT_OR_AFTER));
    CHECK_OK(corering_tx_put(tx, TEXT("z"), TEXT(""), &in_one));
    CHECK_OK(corering_put(db, TEXT("e2"), TEXT(""), &in_one, NULL));
    CHECK_STATUS(CORERING_ERROR_CONFLICT, corering_tx_commit(tx, NULL));
    CHECK_STATUS(CORERING_ERROR_TRANSACTION_ENDED, corering_iterator_next(it, &entry));
    CHECK_STATUS(CORERING_ERROR_TRANSACTION_ENDED, corering_iterator_prev(it, &entry));
    CHECK_STATUS(CORERING_ERROR_TRANSACTION_ENDED, corering_iterator_seek(it, NULL, 0, CORERING_SEEK_FIRST));
    CHECK_OK(corering_tx_free(tx));
    CHECK_STATUS(CORERING_ERROR_CLOSED, corering_iterator_prev(it, &entry));
    CHECK_OK(corering_iterator_free(it));
}

static void counts_and_estimates_take_a_snapshot(corering_db *db, uint64_t wanted)
{
    corering_scan_options options = scan_options(0, 0);
    uint64_t count, keys, bytes;
    CHECK_OK(corering_snapshot_new(db, &options.snapshot));
    CHECK_OK(corering_put(db, TEXT("later"), TEXT("value"), NULL, NULL));
    CHECK_OK(corering_count(db, &options, &count));
    CHECK_OK(corering_estimate(db, &options, &keys, &bytes));
    CHECK(count == wanted && keys == wanted && bytes == 2 * wanted);
    CHECK_OK(corering_count(db, NULL, &count));
    CHECK_OK(corering_estimate(db, NULL, &keys, &bytes));
    CHECK(count == wanted + 1 && keys == wanted + 1 && bytes == 2 * wanted + 10);
    options.limit = 1;
    CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, corering_estimate(db, &options, &keys, &bytes));
    CHECK_OK(corering_snapshot_free(options.snapshot));
}

int main(int argc, char **argv)
{
    corering_db *db;
    corering_write_options in_one = write_options(1, 0);
    uint64_t stored = 0;
    int n;
    CHECK(argc == 2);
    db = open_db(argv[1], "cursors");
    for (n = 0; n < KEYS; n += 1 + below(2), stored++) {
        uint8_t key = (uint8_t)n;
        corering_write_options options = write_options(0, key % 3 ? 0 : FAR_MS + key);
        CHECK_OK(corering_put(db, &key, 1, &key, 1, &options, &versions[key]));
    }
    for (n = 0; n < 600; n++) {
        random_walk(db, n % 2);
    }
    CHECK_OK(corering_put(db, TEXT("b"), TEXT("1"), &in_one, NULL));
    CHECK_OK(corering_put(db, TEXT("f"), TEXT("2"), &in_one, NULL));
    collections_are_left_out(db, NULL);
    a_transaction_validates_and_ends_its_iterator(db);
    counts_and_estimates_take_a_snapshot(db, stored);
    CHECK_OK(corering_close(db));
    return 0;
}
