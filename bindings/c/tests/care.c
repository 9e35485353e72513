/* Check, salvage, destroy, log messages, pinned values, range watches and previous values. Usage: care DIR */
#include "check.h"

#include <fcntl.h>
#include <glob.h>
#include <poll.h>
#include <pthread.h>
#include <unistd.h>

enum { KEYS = 400, WAIT_MS = 60000 };

static bool is_readable(int fd) { return poll(&(struct pollfd){.fd = fd, .events = POLLIN}, 1, 0) == 1; }

static void damage_a_table(void)
{
    glob_t tables;
    int fd;
    CHECK(glob("db/shard-0000/tables/*.table", 0, NULL, &tables) == 0);
    CHECK((fd = open(tables.gl_pathv[0], O_WRONLY)) >= 0);
    CHECK(pwrite(fd, "damage", 6, 40) == 6 && close(fd) == 0);
    globfree(&tables);
}

static void *wait_for_message(void *db)
{
    corering_message message;
    return (void *)(intptr_t)corering_next_message(db, CORERING_WAIT_FOREVER, &message);
}

/* Returns the number of keys that cannot be read. */
static unsigned damage_is_logged(void)
{
    corering_db *db = open_db(".", "db");
    corering_message message;
    pthread_t waiter;
    void *status;
    unsigned lost = 0;
    size_t count;
    int32_t fd;
    CHECK_OK(corering_message_fd(db, &fd));
    CHECK(is_readable(fd));
    while (corering_next_message(db, 0, &message) == CORERING_OK) {
        CHECK(message.level < CORERING_LEVEL_ERROR && message.text_len == strlen(message.text) && message.time_ms > 0);
    }
    CHECK(!is_readable(fd));
    for (unsigned key = 0; key < KEYS; key++) {
        lost += corering_get_into(db, &key, sizeof key, NULL, NULL, 0, &count, NULL) == CORERING_ERROR_CORRUPT;
    }
    CHECK_OK(corering_message_count(db, &count));
    CHECK(lost > 0 && count == 1 && is_readable(fd));
    CHECK_OK(corering_next_message(db, 0, &message));
    CHECK(message.level == CORERING_LEVEL_ERROR && message.dropped == 0 && strstr(message.text, ".table") != NULL);
    CHECK_STATUS(CORERING_END, corering_next_message(db, 1, &message));
    CHECK(pthread_create(&waiter, NULL, wait_for_message, db) == 0);
    CHECK_OK(corering_close(db));
    CHECK(pthread_join(waiter, &status) == 0 && (intptr_t)status == CORERING_ERROR_CLOSED);
    return lost;
}

static void check_salvage_and_destroy(void)
{
    corering_db *db = open_db(".", "db");
    corering_report report, copy;
    corering_value pinned;
    const char value[200] = "value";
    unsigned key, lost;
    for (key = 0; key < KEYS; key++) {
        CHECK_OK(corering_put(db, &key, sizeof key, value, sizeof value, NULL, NULL));
    }
    key = 7;
    CHECK_OK(corering_get_pinned(db, &key, sizeof key, NULL, &pinned));
    CHECK_OK(corering_backup(db, "backup"));
    CHECK_STATUS(CORERING_ERROR_LOCKED, corering_check("db", &report));
    CHECK_STATUS(CORERING_ERROR_LOCKED, corering_salvage("db", "new", &report));
    CHECK_STATUS(CORERING_ERROR_LOCKED, corering_destroy("db", &report));
    CHECK_OK(corering_close(db));

    CHECK_OK(corering_check("backup", NULL));
    CHECK_OK(corering_check("db", &report));
    CHECK(report.problems == 0 && report.shards == 2 && report.files == 2 && report.bytes > 0);
    copy = report;
    CHECK_OK(corering_report_free(&report));
    CHECK_STATUS(CORERING_ERROR_CLOSED, corering_report_free(&copy));
    CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, corering_check(".", &report));
    CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, corering_destroy(".", &report));
    CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, corering_destroy("backup", &report));
    CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, corering_salvage("db", "backup", &report));
    CHECK_OK(corering_salvage("db", "whole", &report));
    CHECK(report.keys == KEYS && report.findings_len == 0);
    CHECK_OK(corering_report_free(&report));

    damage_a_table();
    CHECK_STATUS(CORERING_DAMAGED, corering_check("db", NULL));
    CHECK_STATUS(CORERING_DAMAGED, corering_check("db", &report));
    CHECK(report.problems == 1 && report.findings[0].kind == CORERING_FINDING_DAMAGE && report.findings[0].offset <= 40);
    CHECK(strstr(report.findings[0].path, "db/shard-0000/tables/") != NULL && report.findings[0].text[0] != '\0');
    CHECK_OK(corering_report_free(&report));
    lost = damage_is_logged();
    CHECK_STATUS(CORERING_DAMAGED, corering_salvage("db", "new", &report));
    CHECK(report.keys == KEYS - lost && report.problems == 1 && report.findings[0].kind == CORERING_FINDING_LOSS);
    CHECK(report.findings[0].first_key.data != NULL && report.findings[0].last_key.len > 0);
    CHECK_OK(corering_report_free(&report));
    CHECK_OK(corering_check("new", NULL));

    CHECK(close(creat("db/notes", 0600)) == 0);
    CHECK_OK(corering_destroy("db", &report));
    CHECK(report.files > 0 && report.problems == 0 && report.findings_len == 1);
    CHECK(report.findings[0].kind == CORERING_FINDING_KEPT && strcmp(report.findings[0].path, "db/notes") == 0);
    CHECK_OK(corering_report_free(&report));
    CHECK(unlink("db/notes") == 0);
    CHECK_STATUS(CORERING_NOT_FOUND, corering_destroy("db", NULL));
    CHECK(rmdir("db") == 0);

    CHECK(pinned.len == sizeof value && memcmp(pinned.data, value, sizeof value) == 0 && pinned.version > 0);
    CHECK_OK(corering_value_free(&pinned));
}

static void range_watches_and_previous_values(void)
{
    corering_db *db = open_db(".", "watched");
    corering_watch_options options;
    corering_watch *live, *replayed, *plain;
    corering_change change, previous;
    uint64_t version;
    CHECK_OK(corering_put(db, TEXT("b"), TEXT("old"), NULL, &version));
    CHECK_OK(corering_watch_options_init(&options, sizeof options));
    options.key = "b";
    options.upper = "d";
    options.key_len = options.upper_len = 1;
    CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, corering_watch_new(db, &options, &live));
    options.flags |= CORERING_WATCH_RANGE;
    CHECK_OK(corering_watch_new(db, &options, &plain));
    options.flags |= CORERING_WATCH_PREVIOUS;
    CHECK_OK(corering_watch_new(db, &options, &live));
    options.flags |= CORERING_WATCH_FROM;
    CHECK_OK(corering_watch_new(db, &options, &replayed));
    options.upper = "a";
    CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, corering_watch_new(db, &options, &(corering_watch *){NULL}));

    CHECK_OK(corering_put(db, TEXT("a"), TEXT("outside"), NULL, NULL));
    CHECK_OK(corering_put(db, TEXT("d"), TEXT("outside"), NULL, NULL));
    CHECK_OK(corering_put(db, TEXT("c"), TEXT("new"), NULL, NULL));
    CHECK_OK(corering_delete(db, TEXT("b"), NULL, NULL));
    CHECK_OK(corering_watch_next(live, WAIT_MS, &change));
    CHECK(change.key[0] == 'c');
    CHECK_STATUS(CORERING_NOT_FOUND, corering_watch_previous(live, &previous));
    CHECK_OK(corering_watch_next(live, WAIT_MS, &change));
    CHECK_OK(corering_watch_previous(live, &previous));
    CHECK(change.flags == CORERING_CHANGE_DELETED && previous.flags == 0 && previous.key[0] == 'b');
    CHECK(previous.version == version && previous.value_len == 3 && memcmp(previous.value, "old", 3) == 0);
    CHECK_STATUS(CORERING_END, corering_watch_next(live, 0, &change));
    CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, corering_watch_previous(live, &previous));
    CHECK_OK(corering_watch_next(replayed, WAIT_MS, &change));
    CHECK_STATUS(CORERING_UNAVAILABLE, corering_watch_previous(replayed, &previous));
    CHECK_OK(corering_watch_next(plain, WAIT_MS, &change));
    CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, corering_watch_previous(plain, &previous));
    CHECK_OK(corering_watch_free(live));
    CHECK_OK(corering_watch_free(replayed));
    CHECK_OK(corering_watch_free(plain));
    CHECK_OK(corering_close(db));
}

int main(int argc, char **argv)
{
    CHECK(argc == 2 && chdir(argv[1]) == 0);
    check_salvage_and_destroy();
    range_watches_and_previous_values();
    return 0;
}
