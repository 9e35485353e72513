/*
 * `Pinned`: the object behind the memoryview of `get_buffer`.
 *
 * Guards: the value stays pinned until the last view of it is gone.
 */
#include "native.h"

typedef struct pinned {
    PyObject_HEAD
    corering_value value;
} pinned;

PyObject *crpy_pinned_view(corering_value *value)
{
    pinned *owner = PyObject_New(pinned, crpy_pinned_type);
    if (owner == NULL) {
        corering_value_free(value);
        return NULL;
    }
    owner->value = *value;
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
    /* The last pin of a deleted SSTable unmaps it, which can wait for the disk. */
    Py_BEGIN_ALLOW_THREADS
    corering_value_free(&((pinned *)self)->value);
    Py_END_ALLOW_THREADS
    crpy_free_object(self);
}

static PyType_Slot slots[] = {{CRPY_SLOT_GETBUFFER, pinned_getbuffer}, {Py_tp_dealloc, pinned_dealloc}, {0, NULL}};

PyType_Spec crpy_pinned_spec = {"corering._native.Pinned", sizeof(pinned), 0, Py_TPFLAGS_DEFAULT, slots};
