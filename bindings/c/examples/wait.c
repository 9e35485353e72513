/* Asynchronous writes from a thread with no other work: one call submits many operations, writes
 * them, and waits for completions. Usage: wait DIR */
#include <corering.h>

#include <stdio.h>
#include <string.h>

enum { COUNT = 1000, IN_FLIGHT = 64 };

static int fail(const char *what)
{
    char text[512];
    (void)corering_error_message(text, sizeof text, NULL);
    fprintf(stderr, "%s: %s\n", what, text);
    return 1;
}

int main(int argc, char **argv)
{
    corering_db *db;
    corering_queue *queue;
    corering_op ops[IN_FLIGHT];
    corering_result results[IN_FLIGHT];
    char keys[IN_FLIGHT][32];
    size_t submitted = 0, finished = 0, accepted, count, n;

    if (corering_open(CORERING_ABI_VERSION, argc > 1 ? argv[1] : "wait-data", NULL, &db) < 0) return fail("open");
    if (corering_queue_new(db, IN_FLIGHT, &queue) < 0) return fail("queue");

    while (finished < COUNT) {
        /* The call copies the operations, so the array can be reused afterwards. */
        for (n = 0; n < IN_FLIGHT && submitted + n < COUNT; n++) {
            memset(&ops[n], 0, sizeof ops[n]);
            ops[n].kind = CORERING_OP_PUT;
            ops[n].key = keys[n];
            ops[n].key_len = (size_t)snprintf(keys[n], sizeof keys[n], "key %zu", submitted + n);
            ops[n].value = "value";
            ops[n].value_len = 5;
            ops[n].user_data = submitted + n;
        }
        if (corering_queue_submit_and_wait(queue, ops, n, NULL, &accepted, CORERING_WAIT_FOREVER, results, IN_FLIGHT, &count) < 0)
            return fail("submit and wait");
        submitted += accepted; /* The rest did not fit, and are submitted again. */
        for (n = 0; n < count; n++) {
            if (results[n].status < 0) {
                fprintf(stderr, "key %lu: %s\n", (unsigned long)results[n].user_data,
                        corering_status_name(results[n].status));
                return 1;
            }
            corering_value_free(&results[n].value);
        }
        finished += count;
    }
    printf("%zu puts are durable\n", finished);
    corering_queue_free(queue);
    return corering_close(db) < 0 ? fail("close") : 0;
}
