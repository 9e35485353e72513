/* A read-only handle in forked children, while threads of the parent read. Usage: fork DIR */
#include "check.h"

#include <dirent.h>
#include <pthread.h>
#include <stdatomic.h>
#include <sys/wait.h>
#include <unistd.h>

/* The first keys are deleted, so that scans skip a range. The rest exceed the block cache. */
enum { KEYS = 9000, DELETED = 300, VALUE_LEN = 1000, FORKS = 40, HANG_SECONDS = 240 };

static const char *dir;
static corering_db *db;
static atomic_bool stop;

/* CHECK counts in a variable that threads cannot share. */
#define REQUIRE(condition) ((condition) ? (void)0 : fail_at(__FILE__, __LINE__, #condition))

static void name(char key[9], unsigned n) { (void)snprintf(key, 9, "k%07u", n % KEYS); }

static void fill(corering_db *writer, int shift)
{
    corering_write_options options;
    char key[9], value[VALUE_LEN];
    CHECK_OK(corering_write_options_init(&options, sizeof options));
    options.durability = CORERING_DURABILITY_NONE;
    for (unsigned n = 0; n < KEYS; n++) {
        name(key, n);
        memset(value, (int)n + shift, sizeof value);
        CHECK_OK(corering_put(writer, key, 8, value, sizeof value, &options, NULL));
    }
    CHECK_OK(corering_compact(writer));
    for (unsigned n = 0; n < DELETED; n++) {
        name(key, n);
        CHECK_OK(corering_delete(writer, key, 8, &options, NULL));
    }
}

static corering_db *open_read_only(const char *name)
{
    char path[4096];
    corering_db *opened;
    corering_options options = small_options();
    options.flags = CORERING_OPEN_READ_ONLY;
    options.shards = 0;
    options.memory_bytes = 8 << 20;
    (void)snprintf(path, sizeof path, "%s/%s", dir, name);
    CHECK_OK(corering_open(CORERING_ABI_VERSION, path, &options, &opened));
    return opened;
}

static void expect_value(corering_value *value, unsigned n)
{
    REQUIRE(value->len == VALUE_LEN && value->data[0] == (uint8_t)n && value->data[VALUE_LEN - 1] == (uint8_t)n);
    REQUIRE(corering_value_free(value) == CORERING_OK);
}

static void read_in_every_way(unsigned round)
{
    unsigned n = DELETED + round * 7919u % (KEYS - DELETED);
    char key[9], bytes[VALUE_LEN];
    corering_bytes keys[2] = {{key, 8}, {"none", 4}};
    corering_value values[2];
    corering_read_options options = {.struct_size = sizeof options};
    corering_iterator *iterator;
    corering_entry entry;
    uint32_t type;
    size_t len;
    name(key, n);
    REQUIRE(corering_get(db, key, 8, NULL, values) == CORERING_OK);
    expect_value(values, n);
    REQUIRE(corering_multi_get(db, keys, 2, NULL, values) == CORERING_OK && values[1].data == NULL);
    expect_value(values, n);
    REQUIRE(corering_get_into(db, key, 8, NULL, bytes, sizeof bytes, &len, NULL) == CORERING_OK && bytes[9] == (char)n);
    REQUIRE(corering_key_type(db, key, 8, NULL, &type) == CORERING_OK && type == CORERING_TYPE_STRING);
    REQUIRE(corering_snapshot_new(db, &options.snapshot) == CORERING_OK);
    REQUIRE(corering_get_pinned(db, key, 8, &options, values) == CORERING_OK);
    REQUIRE(corering_snapshot_free(options.snapshot) == CORERING_OK);
    expect_value(values, n);
    REQUIRE(corering_scan(db, NULL, &iterator) == CORERING_OK);
    REQUIRE(corering_iterator_next(iterator, &entry) == CORERING_OK && entry.value[0] == (uint8_t)DELETED);
    REQUIRE(corering_iterator_free(iterator) == CORERING_OK);
}

static void *read_until_stopped(void *first)
{
    for (unsigned round = (unsigned)(uintptr_t)first; !atomic_load(&stop); round++) {
        read_in_every_way(round);
    }
    return NULL;
}

static void *read_some(void *rounds)
{
    for (unsigned round = 0; round < (uintptr_t)rounds; round++) {
        read_in_every_way(round);
    }
    return NULL;
}

static pid_t start(void (*body)(void))
{
    pid_t child = fork();
    REQUIRE(child >= 0);
    if (child == 0) {
        (void)alarm(HANG_SECONDS);
        body();
        _exit(0);
    }
    return child;
}

static void join(pid_t child)
{
    int status;
    REQUIRE(waitpid(child, &status, 0) == child && WIFEXITED(status) && WEXITSTATUS(status) == 0);
}

static void read_with_two_threads_and_close(void)
{
    pthread_t other;
    corering_value value;
    CHECK(pthread_create(&other, NULL, read_some, (void *)50) == 0);
    read_some((void *)50);
    CHECK(pthread_join(other, NULL) == 0);
    CHECK_OK(corering_close(db));
    CHECK_STATUS(CORERING_ERROR_CLOSED, corering_get(db, TEXT("k"), NULL, &value));
    CHECK_STATUS(CORERING_ERROR_CLOSED, corering_close(db));
}

static void only_reads_are_allowed(void)
{
    corering_tx *tx;
    corering_watch *watch;
    corering_message message;
    unsigned entries = 0;
    DIR *tasks;
    read_some((void *)3000);
    CHECK((tasks = opendir("/proc/self/task")) != NULL);
    while (readdir(tasks) != NULL) {
        entries++;
    }
    CHECK(entries == 3); /* ".", ".." and this thread */
    CHECK_STATUS(CORERING_ERROR_FORKED, corering_put(db, TEXT("k"), TEXT("v"), NULL, NULL));
    CHECK_STATUS(CORERING_ERROR_FORKED, corering_tx_begin(db, NULL, &tx));
    CHECK_STATUS(CORERING_ERROR_FORKED, corering_watch_new(db, NULL, &watch));
    CHECK_STATUS(CORERING_ERROR_FORKED, corering_next_message(db, 0, &message));
    join(start(read_with_two_threads_and_close));
    read_some((void *)10);
}

static void open_again(void)
{
    db = open_read_only("data");
    read_some((void *)10);
    CHECK_OK(corering_close(db));
}

static void a_writable_handle_is_refused(void)
{
    corering_value value;
    CHECK_STATUS(CORERING_ERROR_FORKED, corering_get(db, TEXT("k"), NULL, &value));
    CHECK_STATUS(CORERING_ERROR_FORKED, corering_close(db));
}

static int pipe_ends[2];

static void read_after_the_rewrite(void)
{
    char byte;
    CHECK(read(pipe_ends[0], &byte, 1) == 1);
    read_some((void *)3000);
}

int main(int argc, char **argv)
{
    pthread_t readers[3];
    pid_t first, second;
    dir = argc > 1 ? argv[1] : ".";
    (void)alarm(HANG_SECONDS);
    db = open_db(dir, "data");
    fill(db, 0);
    join(start(a_writable_handle_is_refused));
    CHECK_OK(corering_close(db));

    db = open_read_only("data");
    first = start(open_again);
    second = start(open_again);
    join(first);
    join(second);
    for (uintptr_t n = 0; n < 3; n++) {
        CHECK(pthread_create(&readers[n], NULL, read_until_stopped, (void *)(n * 1000)) == 0);
    }
    for (int n = 0; n < FORKS; n++) {
        join(start(read_with_two_threads_and_close));
    }
    join(start(only_reads_are_allowed));
    atomic_store(&stop, true);
    for (int n = 0; n < 3; n++) {
        CHECK(pthread_join(readers[n], NULL) == 0);
    }

    /* A child keeps its view while a writer replaces every table. */
    CHECK(pipe(pipe_ends) == 0);
    first = start(read_after_the_rewrite);
    CHECK_OK(corering_close(db));
    db = open_db(dir, "data");
    fill(db, 1);
    CHECK_OK(corering_compact(db));
    CHECK_OK(corering_close(db));
    CHECK(write(pipe_ends[1], "x", 1) == 1);
    join(first);
    return 0;
}
