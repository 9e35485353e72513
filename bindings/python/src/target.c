/*
 * `Target`: the handles of a database, snapshot or keyspace, in a form that C reads directly.
 */
#include "native.h"

#include <time.h>

bool crpy_target_check(crpy_target *target, corering_status status)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC_COARSE, &now);
    const int64_t now_ns = (int64_t)now.tv_sec * 1000000000 + now.tv_nsec;
    /* After a success `check` only polls for messages, and less often than this clock ticks. */
    if (status >= 0 && now_ns == target->checked_at_ns) {
        return true;
    }
    target->checked_at_ns = now_ns;
    PyObject *result = PyObject_CallFunction(target->check, "i", (int)status);
    Py_XDECREF(result);
    return result != NULL;
}

static PyObject *target_new(PyTypeObject *type, PyObject *args, PyObject *keywords)
{
    static char *names[] = {"owner_class", "check", "db", "snapshot", "keyspace", "read_only", "read_flags", NULL};
    PyObject *owner_class, *check;
    unsigned long long db, snapshot;
    unsigned int keyspace, read_flags;
    int read_only;
    if (!PyArg_ParseTupleAndKeywords(args, keywords, "OOKKIpI", names, &owner_class, &check, &db, &snapshot, &keyspace,
                                     &read_only, &read_flags)) {
        return NULL;
    }
    crpy_target *target = (crpy_target *)PyType_GenericAlloc(type, 0);
    if (target == NULL) {
        return NULL;
    }
    Py_INCREF(owner_class);
    Py_INCREF(check);
    target->owner_class = owner_class;
    target->check = check;
    target->db = (corering_db *)(uintptr_t)db;
    target->snapshot = (corering_snapshot *)(uintptr_t)snapshot;
    target->keyspace = keyspace;
    target->read_only = read_only;
    target->read_flags = read_flags;
    return (PyObject *)target;
}

static void target_dealloc(PyObject *self)
{
    Py_DECREF(((crpy_target *)self)->owner_class);
    Py_DECREF(((crpy_target *)self)->check);
    crpy_free_object(self);
}

static PyType_Slot slots[] = {{Py_tp_new, target_new}, {Py_tp_dealloc, target_dealloc}, {0, NULL}};

PyType_Spec crpy_target_spec = {"corering._native.Target", sizeof(crpy_target), 0, Py_TPFLAGS_DEFAULT, slots};
