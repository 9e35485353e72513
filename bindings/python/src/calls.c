/*
 * The compiled gets and puts. Each gives the same result as the Python method of its name.
 *
 * Guards: the GIL is released wherever a call can wait, which includes reading a mapped value.
 * Does not: parse arguments (method.c) or build the library's exceptions (errors.py).
 */
#include "native.h"

#include <string.h>

/* Up to this length, a second copy of a value is cheaper than pinning it. */
enum { SMALL_VALUE_MAX = 8192 };
enum { PAGE_LEN = 4096, PREFETCHED_LEN_MAX = 64 * PAGE_LEN };

/* Returns null for the defaults, which the library then need not validate, and else `storage`. */
static const corering_read_options *read_options(const crpy_call *call, corering_read_options *storage)
{
    if (call->keyspace == 0 && call->target->snapshot == NULL && call->target->read_flags == 0) {
        return NULL;
    }
    *storage = (corering_read_options){sizeof *storage, call->keyspace, 0, call->target->snapshot, call->target->read_flags};
    return storage;
}

static corering_status pin(const crpy_call *call, corering_value *value)
{
    corering_read_options storage;
    const corering_read_options *options = read_options(call, &storage);
    corering_status status;
    Py_BEGIN_ALLOW_THREADS
    status = corering_get_pinned(call->target->db, call->key, call->key_len, options, value);
    Py_END_ALLOW_THREADS
    return status;
}

/* On CORERING_OK, this and `read_large` set `bytes` to the value, or to null with a MemoryError. */
static corering_status read_small(const crpy_call *call, PyObject **bytes)
{
    corering_read_options storage;
    const corering_read_options *options = read_options(call, &storage);
    char buffer[SMALL_VALUE_MAX];
    size_t len;
    corering_status status;
    Py_BEGIN_ALLOW_THREADS
    status = corering_get_into(call->target->db, call->key, call->key_len, options, buffer, sizeof buffer, &len, NULL);
    Py_END_ALLOW_THREADS
    if (status == CORERING_OK) {
        *bytes = PyBytes_FromStringAndSize(buffer, (Py_ssize_t)len);
    }
    return status;
}

static corering_status read_large(const crpy_call *call, PyObject **bytes)
{
    corering_value value;
    const corering_status status = pin(call, &value);
    if (status != CORERING_OK) {
        return status;
    }
    /* The hardware prefetcher stops at each page. This lets the TLB misses overlap. */
    for (size_t at = 0; at < value.len && at < PREFETCHED_LEN_MAX; at += PAGE_LEN) {
        __builtin_prefetch(value.data + at);
    }
    call->target->expects_large = value.len > SMALL_VALUE_MAX;
    *bytes = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)value.len);
    char *copy = *bytes != NULL ? PyBytes_AsString(*bytes) : NULL;
    Py_BEGIN_ALLOW_THREADS
    if (copy != NULL) {
        memcpy(copy, value.data, value.len);
    }
    corering_value_free(&value);
    Py_END_ALLOW_THREADS
    return status;
}

PyObject *crpy_call_get(const crpy_call *call)
{
    PyObject *bytes = NULL;
    corering_status status = call->target->expects_large ? CORERING_BUFFER_TOO_SMALL : read_small(call, &bytes);
    if (status == CORERING_BUFFER_TOO_SMALL) {
        status = read_large(call, &bytes);
    }
    if (status == CORERING_NOT_FOUND) {
        Py_INCREF(call->value);
        return call->value;
    }
    if (status < 0) {
        crpy_target_check(call->target, status);
    }
    return bytes;
}

PyObject *crpy_call_getitem(const crpy_call *call)
{
    PyObject *value = crpy_call_get(call);
    if (value != Py_None) {
        return value;
    }
    Py_DECREF(value);
    PyErr_SetObject(PyExc_KeyError, call->key_object);
    return NULL;
}

/* Newer headers define Py_RETURN_NONE for an immortal None, whatever Py_LIMITED_API says. */
static PyObject *none(void)
{
    Py_INCREF(Py_None);
    return Py_None;
}

PyObject *crpy_call_get_buffer(const crpy_call *call)
{
    corering_value value;
    const corering_status status = pin(call, &value);
    if (!crpy_target_check(call->target, status)) {
        corering_value_free(&value);
        return NULL;
    }
    return status == CORERING_OK ? crpy_pinned_view(&value, call->target) : none();
}

PyObject *crpy_call_exists(const crpy_call *call)
{
    corering_read_options storage;
    const corering_read_options *options = read_options(call, &storage);
    uint32_t type;
    corering_status status;
    Py_BEGIN_ALLOW_THREADS
    status = corering_key_type(call->target->db, call->key, call->key_len, options, &type);
    Py_END_ALLOW_THREADS
    return crpy_target_check(call->target, status) ? PyBool_FromLong(status == CORERING_OK) : NULL;
}

static bool put(const crpy_call *call, uint64_t *version)
{
    const corering_write_options options = {
        .struct_size = sizeof options, .keyspace = call->keyspace, .durability = call->durability};
    const bool is_plain = call->keyspace == 0 && call->durability == CORERING_DURABILITY_DEFAULT;
    char *value;
    Py_ssize_t len;
    corering_status status;
    PyBytes_AsStringAndSize(call->value, &value, &len);
    Py_BEGIN_ALLOW_THREADS
    status = corering_put(call->target->db, call->key, call->key_len, value, len, is_plain ? NULL : &options, version);
    Py_END_ALLOW_THREADS
    return crpy_target_check(call->target, status);
}

PyObject *crpy_call_put(const crpy_call *call)
{
    uint64_t version;
    return put(call, &version) ? PyLong_FromUnsignedLongLong(version) : NULL;
}

PyObject *crpy_call_setitem(const crpy_call *call)
{
    return put(call, NULL) ? none() : NULL;
}
