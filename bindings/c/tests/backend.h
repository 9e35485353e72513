/* What corering_open opens in a test; see backend.c. */
#ifndef CORERING_TESTS_BACKEND_H
#define CORERING_TESTS_BACKEND_H

#include <stdlib.h>
#include <string.h>

static inline int backend_is(const char *name)
{
    const char *backend = getenv("CORERING_TEST_BACKEND");
    return strcmp(backend != NULL ? backend : "directory", name) == 0;
}

static inline int has_directory(void) { return backend_is("directory") || backend_is("shared"); }

/* Each of several groups has its own versions, and its own order of changes (docs/connect.md). */
static inline int has_groups(void) { return backend_is("grown") || backend_is("three-grown"); }

#endif
