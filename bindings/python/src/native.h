/*
 * Declarations shared by the hand-written parts of the extension module.
 */
#ifndef CORERING_PYTHON_NATIVE_H
#define CORERING_PYTHON_NATIVE_H

#define Py_LIMITED_API 0x03090000
#include <Python.h>

#include <corering.h>

/* The buffer protocol joined the stable ABI in Python 3.11, and vectorcall in 3.12. Both have had
 * the same binary interface since 3.9, but the limited headers hide them. */
#define CRPY_SLOT_GETBUFFER 1
#define CRPY_TPFLAGS_HAVE_VECTORCALL (1UL << 11)
#define CRPY_VECTORCALL_NARGS(nargsf) ((Py_ssize_t)((nargsf) & (SIZE_MAX >> 1)))
PyAPI_FUNC(int) PyBuffer_FillInfo(void *view, PyObject *owner, void *data, Py_ssize_t len, int readonly, int flags);

#pragma GCC visibility push(hidden)

/* What the compiled methods of one database, snapshot or keyspace operate on. It does not own its
 * handles: the library rejects them once they are closed. */
typedef struct crpy_target {
    PyObject_HEAD
    /* The package's class that created it. An object of a subclass may override methods. */
    PyObject *owner_class;
    /* Raises for a negative status, and forwards the engine's messages. */
    PyObject *check;
    corering_db *db;
    corering_snapshot *snapshot;
    uint32_t keyspace;
    uint32_t read_flags;
    /* The database is known to be read-only, so it deletes no SSTable. */
    bool read_only;
    /* The last value that was read did not fit on the stack. */
    bool expects_large;
    /* The coarse time of the last call of `check`. */
    int64_t checked_at_ns;
} crpy_target;

/* The parsed arguments of a call. All references are borrowed. */
typedef struct crpy_call {
    crpy_target *target;
    PyObject *key_object;
    char *key;
    Py_ssize_t key_len;
    /* The value of a put, which is `bytes`, or the default of a get. */
    PyObject *value;
    uint32_t keyspace;
    uint32_t durability;
} crpy_call;

/* calls.c */
PyObject *crpy_call_get(const crpy_call *call);
PyObject *crpy_call_getitem(const crpy_call *call);
PyObject *crpy_call_get_buffer(const crpy_call *call);
PyObject *crpy_call_exists(const crpy_call *call);
PyObject *crpy_call_put(const crpy_call *call);
PyObject *crpy_call_setitem(const crpy_call *call);

/* interrupt.c */
bool crpy_interrupt_init(PyObject *module);

/* method.c */
extern PyType_Spec crpy_method_spec;
bool crpy_method_init(void);

/* pinned.c */
extern PyType_Spec crpy_pinned_spec;
/* Returns a read-only memoryview that owns `value`. Frees the value on failure. */
PyObject *crpy_pinned_view(corering_value *value, const crpy_target *target);

/* target.c */
extern PyType_Spec crpy_target_spec;
/* Passes a status to the target's `check`. Returns false if that raised. */
bool crpy_target_check(crpy_target *target, corering_status status);

/* module.c */
extern PyTypeObject *crpy_pinned_type, *crpy_target_type;
/* The last step of a destructor. */
void crpy_free_object(PyObject *object);

#pragma GCC visibility pop

#endif
