/*
 * Helpers that spare Python field-by-field access: they pack the values of one call back to back,
 * so that one copy turns them into Python objects. Each uses only corering.h.
 */
#ifndef CORERING_PYTHON_HELPERS_H
#define CORERING_PYTHON_HELPERS_H

/* Non-negative results are lengths, versions or counts. These values and negative statuses are
 * not. */
#define CRPY_NOT_FOUND -1001
#define CRPY_TOO_SMALL -1002

/* A row buffer: byte strings back to back, and their lengths. */
typedef struct crpy_rows {
    char *data;
    size_t len;
    size_t *lens;
    size_t count;
    size_t data_capacity;
    size_t lens_capacity;
} crpy_rows;

int64_t crpy_put(corering_db *db, const char *key, size_t key_len, const char *value, size_t value_len);

/* Returns a value's length, or a negative code if there is no value. */
int64_t crpy_get_into(corering_db *db, const char *key, size_t key_len, uint32_t keyspace, corering_snapshot *snapshot,
                      uint64_t flags, char *buffer, size_t capacity, uint64_t *version);

/* Gets the values of `count` keys that are packed in `keys`. A length of SIZE_MAX marks a missing
 * key. */
int32_t crpy_multi_get(corering_db *db, const char *keys, const size_t *key_lens, size_t count, uint32_t keyspace,
                       corering_snapshot *snapshot, uint64_t flags, crpy_rows *rows);

/* At most `limit` rows: key, value, key, value. `metadata`, if not null, gets the version and the
 * expiry of each row. */
int32_t crpy_fill(corering_iterator *iterator, size_t limit, crpy_rows *rows, uint64_t *metadata);

/* Adds `count` entries to a load. `cells` holds key, value, key, value, and `lens` their lengths. */
int32_t crpy_load_put(corering_load *load, const char *cells, const uint64_t *lens, const uint64_t *expiries,
                      size_t count, const corering_write_options *options);

int32_t crpy_submit(corering_queue *queue, uint32_t kind, uint32_t keyspace, const char *key, size_t key_len,
                    const char *value, size_t value_len, uint64_t user_data);

/* Null if there is no memory. */
crpy_rows *crpy_rows_new(void);
void crpy_rows_free(crpy_rows *rows);

/* ---- end of declarations ---- */

#include <corering.h>

#include <stdlib.h>
#include <string.h>

crpy_rows *crpy_rows_new(void)
{
    return calloc(1, sizeof(crpy_rows));
}

void crpy_rows_free(crpy_rows *rows)
{
    if (rows != NULL) {
        free(rows->data);
        free(rows->lens);
        free(rows);
    }
}

/* Reserves space for more bytes. */
static int crpy_rows_room(crpy_rows *rows, size_t len)
{
    size_t capacity = rows->data_capacity > 0 ? rows->data_capacity : 4096;
    char *grown;
    while (capacity - rows->len < len) {
        capacity *= 2;
    }
    if (capacity == rows->data_capacity) {
        return 1;
    }
    grown = realloc(rows->data, capacity);
    if (grown == NULL) {
        return 0;
    }
    rows->data = grown;
    rows->data_capacity = capacity;
    return 1;
}

static int crpy_rows_add(crpy_rows *rows, const void *data, size_t len)
{
    if (rows->count == rows->lens_capacity) {
        const size_t capacity = rows->lens_capacity > 0 ? 2 * rows->lens_capacity : 64;
        size_t *lens = realloc(rows->lens, capacity * sizeof *lens);
        if (lens == NULL) {
            return 0;
        }
        rows->lens = lens;
        rows->lens_capacity = capacity;
    }
    rows->lens[rows->count] = data != NULL ? len : SIZE_MAX;
    rows->count++;
    if (data == NULL || len == 0) {
        return 1;
    }
    if (!crpy_rows_room(rows, len)) {
        return 0;
    }
    memcpy(rows->data + rows->len, data, len);
    rows->len += len;
    return 1;
}

static int64_t crpy_length(corering_status status, size_t len)
{
    switch (status) {
    case CORERING_OK:
        return (int64_t)len;
    case CORERING_NOT_FOUND:
        return CRPY_NOT_FOUND;
    case CORERING_BUFFER_TOO_SMALL:
        return CRPY_TOO_SMALL;
    default:
        return status;
    }
}

int64_t crpy_get_into(corering_db *db, const char *key, size_t key_len, uint32_t keyspace, corering_snapshot *snapshot,
                      uint64_t flags, char *buffer, size_t capacity, uint64_t *version)
{
    corering_read_options options = {sizeof options, keyspace, 0, snapshot, flags};
    size_t len;
    const corering_status status = corering_get_into(db, key, key_len, &options, buffer, capacity, &len, version);
    return crpy_length(status, len);
}

int64_t crpy_put(corering_db *db, const char *key, size_t key_len, const char *value, size_t value_len)
{
    uint64_t version;
    const corering_status status = corering_put(db, key, key_len, value, value_len, NULL, &version);
    return status < 0 ? status : (int64_t)version;
}

int32_t crpy_multi_get(corering_db *db, const char *keys, const size_t *key_lens, size_t count, uint32_t keyspace,
                       corering_snapshot *snapshot, uint64_t flags, crpy_rows *rows)
{
    corering_read_options options = {sizeof options, keyspace, 0, snapshot, flags};
    corering_bytes *given = calloc(count + 1, sizeof *given);
    corering_bytes *values = calloc(count + 1, sizeof *values);
    size_t *lens = realloc(rows->lens, (count + 1) * sizeof *lens);
    int32_t status = CORERING_ERROR_TOO_MANY_HANDLES;
    size_t needed = 1, n;
    rows->len = 0;
    rows->count = 0;
    if (lens != NULL) {
        rows->lens = lens;
        rows->lens_capacity = count + 1;
    }
    if (given != NULL && values != NULL && lens != NULL) {
        for (n = 0; n < count; n++) {
            given[n].data = keys;
            given[n].len = key_lens[n];
            keys += key_lens[n];
        }
        do {
            status = crpy_rows_room(rows, needed) ? corering_multi_get_into(db, given, count, &options, rows->data,
                                                                            rows->data_capacity, values, &needed)
                                                  : CORERING_ERROR_TOO_MANY_HANDLES;
        } while (status == CORERING_BUFFER_TOO_SMALL);
        for (n = 0; status == CORERING_OK && n < count; n++) {
            rows->lens[n] = values[n].data != NULL ? values[n].len : SIZE_MAX;
        }
        rows->count = status == CORERING_OK ? count : 0;
        rows->len = status == CORERING_OK ? needed : 0;
    }
    free(given);
    free(values);
    return status;
}

int32_t crpy_fill(corering_iterator *iterator, size_t limit, crpy_rows *rows, uint64_t *metadata)
{
    enum { AT_ONCE = 256 };
    corering_entry entries[AT_ONCE];
    size_t count = 0, n;
    const corering_status status =
        corering_iterator_fill(iterator, entries, limit < AT_ONCE ? limit : AT_ONCE, &count);
    rows->len = 0;
    rows->count = 0;
    for (n = 0; n < count; n++) {
        if (!crpy_rows_add(rows, entries[n].key, entries[n].key_len) ||
            !crpy_rows_add(rows, entries[n].value, entries[n].value_len)) {
            return CORERING_ERROR_TOO_MANY_HANDLES;
        }
        if (metadata != NULL) {
            metadata[2 * n] = entries[n].version;
            metadata[2 * n + 1] = entries[n].expires_at_ms;
        }
    }
    return status;
}

int32_t crpy_load_put(corering_load *load, const char *cells, const uint64_t *lens, const uint64_t *expiries,
                      size_t count, const corering_write_options *options)
{
    enum { AT_ONCE = 256 };
    corering_load_entry entries[AT_ONCE];
    corering_status status = CORERING_OK;
    while (count > 0 && status == CORERING_OK) {
        size_t n;
        for (n = 0; n < AT_ONCE && n < count; n++) {
            entries[n].key = cells;
            entries[n].key_len = *lens++;
            cells += entries[n].key_len;
            entries[n].value = cells;
            entries[n].value_len = *lens++;
            cells += entries[n].value_len;
            entries[n].expires_at_ms = *expiries++;
        }
        status = corering_load_put_many(load, entries, n, options);
        count -= n;
    }
    return status;
}

int32_t crpy_submit(corering_queue *queue, uint32_t kind, uint32_t keyspace, const char *key, size_t key_len,
                    const char *value, size_t value_len, uint64_t user_data)
{
    corering_op op;
    size_t accepted;
    memset(&op, 0, sizeof op);
    op.kind = kind;
    op.keyspace = keyspace;
    op.key = key;
    op.key_len = key_len;
    op.value = value;
    op.value_len = value_len;
    op.user_data = user_data;
    return corering_queue_submit(queue, &op, 1, NULL, &accepted);
}

#endif
