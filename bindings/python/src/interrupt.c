/*
 * Lets Ctrl-C end the main thread's wait for a server.
 *
 * Guards: no Python code runs within a call of the library. The signal stays pending, so the
 * interpreter raises KeyboardInterrupt once the call has returned.
 * Does not: end a call under any other handler, which may not raise.
 */
#include "native.h"

#include <signal.h>

static PyObject *getsignal, *default_handler;

static bool is_interrupted(void)
{
    /* A database may be closed while the interpreter shuts down. */
    if (!Py_IsInitialized()) {
        return false;
    }
    const PyGILState_STATE state = PyGILState_Ensure();
    PyObject *handler = PyObject_CallFunction(getsignal, "i", SIGINT);
    const bool is_pending = handler == default_handler && PyOS_InterruptOccurred();
    if (handler == NULL) {
        PyErr_Clear();
    } else if (is_pending) {
        PyErr_SetInterrupt();
    }
    Py_XDECREF(handler);
    PyGILState_Release(state);
    return is_pending;
}

static int install(void *Py_UNUSED(unused))
{
    corering_set_interrupt_check(is_interrupted);
    return 0;
}

static PyObject *install_in_child(PyObject *Py_UNUSED(self), PyObject *Py_UNUSED(args))
{
    return PyLong_FromLong(install(NULL));
}

/* The thread that forks becomes the child's main thread. */
static PyMethodDef functions[] = {{"check_interrupts_in_this_thread", install_in_child, METH_NOARGS, NULL}, {0}};

bool crpy_interrupt_init(PyObject *own_module)
{
    /* Unlike `signal`, this module is compiled. */
    PyObject *module = PyImport_ImportModule("_signal");
    getsignal = module != NULL ? PyObject_GetAttrString(module, "getsignal") : NULL;
    default_handler = getsignal != NULL ? PyObject_GetAttrString(module, "default_int_handler") : NULL;
    Py_XDECREF(module);
    if (default_handler != NULL) {
        /* It runs in the main thread, whichever thread imports the package. */
        Py_AddPendingCall(install, NULL);
    }
    return default_handler != NULL && PyModule_AddFunctions(own_module, functions) == 0;
}
