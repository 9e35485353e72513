/* Preloaded into a test program, this turns each corering_open into a connection. It asks
 * bindings/python/tests/native_suites.py for the URL that serves the path, or "shared". */
#include <corering.h>

#include <dlfcn.h>
#include <stdio.h>
#include <string.h>

corering_status corering_open(uint32_t abi, const char *path, const corering_options *options, corering_db **db)
{
    char url[512];
    corering_status status;
    corering_options given = options != NULL ? *options : (corering_options){.struct_size = sizeof given};
    if (printf("open %s\n", path) < 0 || fflush(stdout) != 0 || scanf("%511s", url) != 1) {
        return CORERING_ERROR_IO;
    }
    if (strcmp(url, "shared") == 0 || strcmp(url, "directory") == 0) {
        __typeof__(corering_open) *real = dlsym(RTLD_NEXT, "corering_open");
        given.flags |= url[0] == 's' ? CORERING_OPEN_SHARED : 0;
        return real(abi, path, &given, db);
    }
    const corering_connect_options connect = {
        .struct_size = sizeof connect, .durability = given.durability, .interval_ms = given.interval_ms};
    status = corering_connect(abi, url, &connect, db);
    return puts("connected") < 0 || fflush(stdout) != 0 || scanf("%511s", url) != 1 ? CORERING_ERROR_IO : status;
}
