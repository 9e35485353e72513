/*
 * `Pinned`: the object behind the memoryview of `get_buffer`.
 *
 * Guards: the value stays pinned until the last view of it is gone.
 */
#include "native.h"

typedef struct pinned {
    PyObject_HEAD
    corering_value value;
    bool is_database_read_only;
} pinned;

PyObject *crpy_pinned_view(corering_value *value, const crpy_target *target)
{
    pinned *owner = PyObject_New(pinned, crpy_pinned_type);
    if (owner == NULL) {
        corering_value_free(value);
        return NULL;
    }
    owner->value = *value;
    owner->is_database_read_only = target->read_only;
    PyObject *view = PyMemoryView_FromObject((PyObject *)owner);
    Py_DECREF((PyObject *)owner);
    return view;
}

static int pinned_getbuffer(PyObject *self, void *view, int flags)
{
    const corering_value *value = &((pinned *)self)->value;
    return PyBuffer_FillInfo(view, self, (void *)value->data, (Py_ssize_t)value->len, 1, flags);
}

static void pinned_dealloc(PyObject *self)
{
    pinned *owner = (pinned *)self;
    if (owner->is_database_read_only) {
        corering_value_free(&owner->value);
    } else {
        /* The last pin of a deleted SSTable unmaps it, which can wait for the disk. */
        Py_BEGIN_ALLOW_THREADS
        corering_value_free(&owner->value);
        Py_END_ALLOW_THREADS
    }
    crpy_free_object(self);
}

static PyType_Slot slots[] = {{CRPY_SLOT_GETBUFFER, pinned_getbuffer}, {Py_tp_dealloc, pinned_dealloc}, {0, NULL}};

PyType_Spec crpy_pinned_spec = {"corering._native.Pinned", sizeof(pinned), 0, Py_TPFLAGS_DEFAULT, slots};
