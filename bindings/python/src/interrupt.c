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

bool crpy_interrupt_init(void)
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
    return default_handler != NULL;
}
