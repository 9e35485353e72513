/*
 * Clients for the history checker: threads that make blocking calls, and one thread that keeps a call in flight for each of
 * several clients on a completion queue. Each call is logged to standard output, in the line format of the crate
 * corering-proof, before it starts and again when it returns. The program can therefore be killed at any moment.
 *
 *   history DIR sync|interval|none SEED
 */
#include "check.h"

#include <poll.h>
#include <pthread.h>
#include <time.h>
#include <unistd.h>

enum { THREADS = 3, IN_FLIGHT = 4, KEYS = 5 };

/* One client: its random state and its call in flight. */
typedef struct {
    unsigned number;
    uint64_t random;
    int64_t written;
    int64_t seen;
    corering_op op;
    char key[16], value[24], expected[24];
} client;

static corering_db *db;
static corering_write_options level;
static client clients[THREADS + IN_FLIGHT];

static uint64_t now(void)
{
    struct timespec time;
    CHECK(clock_gettime(CLOCK_MONOTONIC, &time) == 0);
    return (uint64_t)time.tv_sec * 1000000000u + (uint64_t)time.tv_nsec;
}

/* One write call per line: pipe writes are atomic, so lines of threads do not interleave. */
static void log_line(const char *line, int len)
{
    CHECK(write(STDOUT_FILENO, line, (size_t)len) == len);
}

static uint64_t random_below(client *caller, uint64_t n)
{
    caller->random = caller->random * 6364136223846793005u + 1442695040888963407u;
    return (caller->random >> 33) % n;
}

/* Generates a value that no other call writes. */
static size_t next_value(client *caller)
{
    caller->written += 1000;
    return (size_t)snprintf(caller->value, sizeof caller->value, "%lld",
                            (long long)(caller->number + 1) * 1000000000000 + (long long)caller->written);
}

/* Picks a random call and logs its invocation. */
static void log_invocation(client *caller)
{
    char line[160];
    const uint64_t key = random_below(caller, KEYS), choice = random_below(caller, 100);
    const char *name = "get", *first = "", *second = "";
    corering_op *op = &caller->op;
    memset(op, 0, sizeof *op);
    op->key = caller->key;
    op->key_len = (size_t)snprintf(caller->key, sizeof caller->key, "register:%u", (unsigned)key);
    op->value = caller->value;
    op->user_data = (uint64_t)(caller - clients);
    if (choice < 40) {
        op->kind = CORERING_OP_GET;
    } else if (choice < 62) {
        op->kind = CORERING_OP_PUT;
        op->value_len = next_value(caller);
        name = "put";
        first = caller->value;
    } else if (choice < 72) {
        op->kind = CORERING_OP_DELETE;
        name = "delete";
    } else if (choice < 90) {
        op->kind = CORERING_OP_PUT_IF;
        op->value_len = next_value(caller);
        op->condition.kind = choice < 80 ? CORERING_IF_ABSENT : choice < 85 ? CORERING_IF_PRESENT : CORERING_IF_EQUAL;
        name = choice < 80 ? "absent" : choice < 85 ? "present" : "equal";
        first = caller->value;
        if (choice >= 85) {
            op->condition.expected = caller->expected;
            op->condition.expected_len =
                (size_t)snprintf(caller->expected, sizeof caller->expected, "%lld", (long long)caller->seen);
            first = caller->expected;
            second = caller->value;
        }
    } else {
        op->kind = CORERING_OP_INCR;
        op->delta = (int64_t)random_below(caller, 4) + 1;
        (void)snprintf(caller->value, sizeof caller->value, "%lld", (long long)op->delta);
        name = "add";
        first = caller->value;
    }
    if (op->kind == CORERING_OP_GET || op->kind == CORERING_OP_DELETE || op->kind == CORERING_OP_INCR) {
        op->value = NULL;
    }
    log_line(line, snprintf(line, sizeof line, "ask %u %llu %u %s %s %s\n", caller->number, (unsigned long long)now(),
                        (unsigned)key, name, first, second));
}

/* Logs the result of the call in flight. */
static void log_result(client *caller, corering_status status, const corering_value *value, int64_t integer)
{
    char line[160], what[64];
    const uint64_t at = now();
    if (status == CORERING_ERROR_BUSY) {
        log_line(line, snprintf(line, sizeof line, "ref %u\n", caller->number));
        return;
    }
    switch (caller->op.kind) {
    case CORERING_OP_GET:
        CHECK(status == CORERING_OK || status == CORERING_NOT_FOUND);
        (void)snprintf(what, sizeof what, "nothing");
        if (status == CORERING_OK) {
            CHECK(value->len < sizeof what);
            memcpy(what, value->data, value->len);
            what[value->len] = '\0';
            caller->seen = strtoll(what, NULL, 10);
        }
        break;
    case CORERING_OP_PUT:
        CHECK_OK(status);
        (void)snprintf(what, sizeof what, "done");
        break;
    case CORERING_OP_DELETE:
        CHECK_OK(status);
        (void)snprintf(what, sizeof what, "existed %d", integer != 0);
        break;
    case CORERING_OP_PUT_IF:
        CHECK(status == CORERING_OK || status == CORERING_REFUSED);
        (void)snprintf(what, sizeof what, "taken %d", status == CORERING_OK);
        break;
    default:
        CHECK_OK(status);
        (void)snprintf(what, sizeof what, "sum %lld", (long long)integer);
        break;
    }
    log_line(line, snprintf(line, sizeof line, "ans %u %llu %s\n", caller->number, (unsigned long long)at, what));
}

static void *call_and_wait(void *argument)
{
    client *caller = argument;
    const corering_op *op = &caller->op;
    for (;;) {
        corering_value value;
        corering_status status;
        int64_t integer = 0;
        bool existed = false;
        memset(&value, 0, sizeof value);
        log_invocation(caller);
        switch (op->kind) {
        case CORERING_OP_GET:
            status = corering_get(db, op->key, op->key_len, NULL, &value);
            break;
        case CORERING_OP_PUT:
            status = corering_put(db, op->key, op->key_len, op->value, op->value_len, &level, NULL);
            break;
        case CORERING_OP_DELETE:
            status = corering_delete(db, op->key, op->key_len, &level, &existed);
            integer = existed;
            break;
        case CORERING_OP_PUT_IF:
            status = corering_put_if(db, op->key, op->key_len, op->value, op->value_len, &op->condition, &level, NULL);
            break;
        default:
            status = corering_incr(db, op->key, op->key_len, op->delta, &level, &integer);
            break;
        }
        log_result(caller, status, &value, integer);
        CHECK_OK(corering_value_free(&value));
    }
    return NULL;
}

static void submit(corering_queue *queue, client *caller)
{
    size_t accepted;
    log_invocation(caller);
    CHECK_OK(corering_queue_submit(queue, &caller->op, 1, &level, &accepted));
    CHECK(accepted == 1);
}

static void *submit_and_reap(void *unused)
{
    corering_queue *queue;
    corering_result results[IN_FLIGHT];
    struct pollfd readable;
    size_t n, count;
    (void)unused;
    CHECK_OK(corering_queue_new(db, IN_FLIGHT, &queue));
    CHECK_OK(corering_queue_fd(queue, &readable.fd));
    readable.events = POLLIN;
    for (n = 0; n < IN_FLIGHT; n++) {
        submit(queue, &clients[THREADS + n]);
    }
    for (;;) {
        CHECK(poll(&readable, 1, -1) == 1);
        CHECK_OK(corering_queue_reap(queue, results, IN_FLIGHT, &count));
        for (n = 0; n < count; n++) {
            client *caller = &clients[results[n].user_data];
            log_result(caller, results[n].status, &results[n].value, results[n].integer);
            CHECK_OK(corering_value_free(&results[n].value));
            submit(queue, caller);
        }
    }
    return NULL;
}

int main(int argc, char **argv)
{
    pthread_t threads[THREADS + 1];
    corering_options options = small_options();
    unsigned n;
    if (argc != 4) {
        fprintf(stderr, "usage: history DIR sync|interval|none SEED\n");
        return 2;
    }
    CHECK_OK(corering_write_options_init(&level, sizeof level));
    if (strcmp(argv[2], "interval") == 0) {
        level.durability = CORERING_DURABILITY_INTERVAL;
        level.interval_ms = 20;
    } else {
        level.durability = strcmp(argv[2], "none") == 0 ? CORERING_DURABILITY_NONE : CORERING_DURABILITY_SYNC;
    }
    CHECK_OK(corering_open(CORERING_ABI_VERSION, argv[1], &options, &db));
    for (n = 0; n < THREADS + IN_FLIGHT; n++) {
        clients[n].number = (unsigned)strtoul(argv[3], NULL, 10) * (THREADS + IN_FLIGHT) + n;
        clients[n].random = clients[n].number + 1;
    }
    for (n = 0; n < THREADS; n++) {
        CHECK(pthread_create(&threads[n], NULL, call_and_wait, &clients[n]) == 0);
    }
    CHECK(pthread_create(&threads[THREADS], NULL, submit_and_reap, NULL) == 0);
    for (n = 0; n <= THREADS; n++) {
        CHECK(pthread_join(threads[n], NULL) == 0);
    }
    return 0;
}
