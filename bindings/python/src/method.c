/*
 * `Method`: wraps a Python method, and runs its common calls in C (calls.c).
 *
 * Guards: the Python function defines the behaviour. It receives every call with other arguments,
 * including all invalid ones, and it supplies the attributes that `inspect` and `mock` read.
 */
#include "native.h"

#include <stddef.h>
#include <string.h>
#include <structmember.h>

enum {
    /* After the key: an optional default, or a required value. */
    TAKES_DEFAULT = 1 << 0,
    TAKES_VALUE = 1 << 1,
    TAKES_KEYSPACE = 1 << 2,
    TAKES_DURABILITY = 1 << 3,
    /* The Python function calls another method, which a subclass may override. */
    DELEGATES = 1 << 4,
};

typedef struct operation {
    const char *qualified_name;
    PyObject *(*run)(const crpy_call *call);
    unsigned flags;
} operation;

static const operation operations[] = {
    {"Reader.get", crpy_call_get, TAKES_DEFAULT | TAKES_KEYSPACE},
    {"Reader.get_buffer", crpy_call_get_buffer, TAKES_KEYSPACE},
    {"Reader.exists", crpy_call_exists, TAKES_KEYSPACE | DELEGATES},
    {"Database.put", crpy_call_put, TAKES_VALUE | TAKES_KEYSPACE | TAKES_DURABILITY},
    {"Database.__setitem__", crpy_call_setitem, TAKES_VALUE},
    {"Keyspace.get", crpy_call_get, TAKES_DEFAULT | DELEGATES},
    {"Keyspace.get_buffer", crpy_call_get_buffer, DELEGATES},
    {"Keyspace.exists", crpy_call_exists, DELEGATES},
    {"Keyspace.put", crpy_call_put, TAKES_VALUE | TAKES_DURABILITY | DELEGATES},
    {"Keyspace.__getitem__", crpy_call_getitem, DELEGATES},
    {"Keyspace.__contains__", crpy_call_exists, DELEGATES},
    {"Keyspace.__setitem__", crpy_call_setitem, TAKES_VALUE | DELEGATES},
};

typedef struct method {
    PyObject_HEAD
    PyObject *(*vectorcall)(PyObject *self, PyObject *const *args, size_t nargsf, PyObject *keywords);
    const operation *operation;
    PyObject *function;
    PyObject *weak_references;
} method;

/* Interned strings, which are compared by address. An equal string takes the Python path. */
static struct {
    PyObject *target, *default_, *keyspace, *durability, *none, *sync;
} names;
static PyObject *bound_method_type;

static bool intern(PyObject **name, const char *text)
{
    *name = PyUnicode_InternFromString(text);
    return *name != NULL;
}

bool crpy_method_init(void)
{
    PyObject *types = PyImport_ImportModule("types");
    bound_method_type = types != NULL ? PyObject_GetAttrString(types, "MethodType") : NULL;
    Py_XDECREF(types);
    return bound_method_type != NULL && intern(&names.target, "_target") && intern(&names.default_, "default") &&
           intern(&names.keyspace, "keyspace") && intern(&names.durability, "durability") &&
           intern(&names.none, "none") && intern(&names.sync, "sync");
}

/* Returns a new reference to an object's target, or null without an exception. */
static crpy_target *target_of(PyObject *object)
{
    PyObject *target = PyObject_GenericGetAttr(object, names.target);
    if (target != NULL && Py_TYPE(target) == crpy_target_type) {
        return (crpy_target *)target;
    }
    PyErr_Clear();
    Py_XDECREF(target);
    return NULL;
}

/* The parsers return false, without an exception, for a call that Python must handle. */
static bool parse_keyspace(PyObject *given, crpy_call *call)
{
    if (PyLong_CheckExact(given)) {
        int overflow;
        const long long number = PyLong_AsLongLongAndOverflow(given, &overflow);
        call->keyspace = (uint32_t)number;
        return number >= 0 && number <= UINT32_MAX;
    }
    crpy_target *named = target_of(given);
    if (named == NULL) {
        return false;
    }
    const bool is_own_keyspace = named->keyspace != 0 && named->db == call->target->db;
    call->keyspace = named->keyspace;
    Py_DECREF((PyObject *)named);
    return is_own_keyspace;
}

static bool parse_keyword(unsigned flags, PyObject *name, PyObject *given, crpy_call *call)
{
    if (name == names.keyspace && flags & TAKES_KEYSPACE) {
        return parse_keyspace(given, call);
    }
    if (name == names.durability && flags & TAKES_DURABILITY) {
        call->durability = given == names.none ? CORERING_DURABILITY_NONE : CORERING_DURABILITY_SYNC;
        return given == names.none || given == names.sync;
    }
    if (name == names.default_ && flags & TAKES_DEFAULT) {
        call->value = given;
        return true;
    }
    return false;
}

/* `args` begins with the receiver and the key. */
static bool parse(unsigned flags, PyObject *const *args, Py_ssize_t count, PyObject *keywords, crpy_call *call)
{
    if (flags & DELEGATES && (PyObject *)Py_TYPE(args[0]) != call->target->owner_class) {
        return false;
    }
    if (count == 3 && flags & (TAKES_DEFAULT | TAKES_VALUE)) {
        call->value = args[2];
        flags &= ~TAKES_DEFAULT;
    } else if (count != 2) {
        return false;
    }
    if (!PyBytes_CheckExact(args[1]) || (flags & TAKES_VALUE && !PyBytes_CheckExact(call->value))) {
        return false;
    }
    call->key_object = args[1];
    PyBytes_AsStringAndSize(args[1], &call->key, &call->key_len);
    for (Py_ssize_t n = keywords != NULL ? PyTuple_Size(keywords) : 0; n-- > 0;) {
        if (!parse_keyword(flags, PyTuple_GetItem(keywords, n), args[count + n], call)) {
            return false;
        }
    }
    return true;
}

static PyObject *call_function(PyObject *self, PyObject *args, PyObject *keywords)
{
    return PyObject_Call(((method *)self)->function, args, keywords);
}

static PyObject *fall_back(PyObject *self, PyObject *const *args, Py_ssize_t count, PyObject *keywords)
{
    PyObject *positional = PyTuple_New(count);
    PyObject *named = positional != NULL ? PyDict_New() : NULL;
    bool ok = named != NULL;
    for (Py_ssize_t n = 0; ok && n < count; n++) {
        Py_INCREF(args[n]);
        ok = PyTuple_SetItem(positional, n, args[n]) == 0;
    }
    for (Py_ssize_t n = 0; ok && keywords != NULL && n < PyTuple_Size(keywords); n++) {
        ok = PyDict_SetItem(named, PyTuple_GetItem(keywords, n), args[count + n]) == 0;
    }
    PyObject *result = ok ? call_function(self, positional, named) : NULL;
    Py_XDECREF(positional);
    Py_XDECREF(named);
    return result;
}

static PyObject *method_vectorcall(PyObject *self, PyObject *const *args, size_t nargsf, PyObject *keywords)
{
    const operation *op = ((method *)self)->operation;
    const Py_ssize_t count = CRPY_VECTORCALL_NARGS(nargsf);
    crpy_target *target = count >= 2 ? target_of(args[0]) : NULL;
    if (target == NULL) {
        return fall_back(self, args, count, keywords);
    }
    crpy_call call = {
        .target = target, .value = Py_None, .keyspace = target->keyspace, .durability = CORERING_DURABILITY_DEFAULT};
    PyObject *result =
        parse(op->flags, args, count, keywords, &call) ? op->run(&call) : fall_back(self, args, count, keywords);
    Py_DECREF((PyObject *)target);
    return result;
}

static PyObject *method_bind(PyObject *self, PyObject *receiver, PyObject *Py_UNUSED(type))
{
    if (receiver == NULL) {
        Py_INCREF(((method *)self)->function);
        return ((method *)self)->function;
    }
    return PyObject_CallFunctionObjArgs(bound_method_type, self, receiver, NULL);
}

static PyObject *method_getattr(PyObject *self, PyObject *name)
{
    return PyObject_GetAttr(((method *)self)->function, name);
}

static const operation *find_operation(const char *qualified_name)
{
    for (size_t n = 0; n < sizeof operations / sizeof *operations; n++) {
        if (strcmp(operations[n].qualified_name, qualified_name) == 0) {
            return &operations[n];
        }
    }
    PyErr_Format(PyExc_ValueError, "%s has no compiled version", qualified_name);
    return NULL;
}

static PyObject *method_new(PyTypeObject *type, PyObject *args, PyObject *keywords)
{
    static char *parameters[] = {"function", "qualified_name", NULL};
    PyObject *function;
    const char *qualified_name;
    if (!PyArg_ParseTupleAndKeywords(args, keywords, "Os", parameters, &function, &qualified_name)) {
        return NULL;
    }
    const operation *op = find_operation(qualified_name);
    method *self = op != NULL ? (method *)PyType_GenericAlloc(type, 0) : NULL;
    if (self != NULL) {
        Py_INCREF(function);
        self->vectorcall = method_vectorcall;
        self->operation = op;
        self->function = function;
    }
    return (PyObject *)self;
}

/* The function refers to its module, and so to the class that holds this method. */
static int method_traverse(PyObject *self, visitproc visit, void *arg)
{
    Py_VISIT(Py_TYPE(self));
    Py_VISIT(((method *)self)->function);
    return 0;
}

static void method_dealloc(PyObject *self)
{
    PyObject_GC_UnTrack(self);
    PyObject_ClearWeakRefs(self);
    Py_DECREF(((method *)self)->function);
    crpy_free_object(self);
}

static PyMemberDef members[] = {
    {"__vectorcalloffset__", T_PYSSIZET, offsetof(method, vectorcall), READONLY, NULL},
    {"__weaklistoffset__", T_PYSSIZET, offsetof(method, weak_references), READONLY, NULL},
    {NULL, 0, 0, 0, NULL},
};

static PyType_Slot slots[] = {
    {Py_tp_new, method_new},
    {Py_tp_dealloc, method_dealloc},
    {Py_tp_traverse, method_traverse},
    {Py_tp_call, call_function},
    {Py_tp_descr_get, method_bind},
    {Py_tp_getattro, method_getattr},
    {Py_tp_members, members},
    {0, NULL},
};

PyType_Spec crpy_method_spec = {
    "corering._native.Method", sizeof(method), 0,
    Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC | Py_TPFLAGS_METHOD_DESCRIPTOR | CRPY_TPFLAGS_HAVE_VECTORCALL, slots};
