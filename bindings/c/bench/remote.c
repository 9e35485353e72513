/* Blocking gets and puts per second through corering_connect and through hiredis, in alternating
 * rounds against one server on this host. It overwrites the keys bench:0 to bench:999.
 *
 * cc -O2 remote.c -lcorering -lhiredis && ./a.out PORT */
#include <corering.h>
#include <hiredis/hiredis.h>

#include <stdio.h>
#include <stdlib.h>
#include <time.h>

enum { KEYS = 1000, ROUNDS = 10, VALUE_WORDS = 25 };

static double now(void)
{
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return (double)time.tv_sec + (double)time.tv_nsec / 1e9;
}

/* Uses hiredis if `db` is null. Returns the seconds for one call on each key. */
static double pass(corering_db *db, redisContext *redis, bool is_put)
{
    const double start = now();
    for (int number = 0; number < KEYS; number++) {
        char key[32];
        int value[VALUE_WORDS];
        size_t len = (size_t)snprintf(key, sizeof key, "bench:%d", number);
        bool is_done;
        for (int at = 0; is_put && at < VALUE_WORDS; at++) {
            value[at] = rand();
        }
        if (db != NULL) {
            is_done = CORERING_OK == (is_put ? corering_put(db, key, len, value, sizeof value, NULL, NULL)
                                             : corering_get_into(db, key, len, NULL, value, sizeof value, &len, NULL));
        } else {
            const char *words[] = {is_put ? "SET" : "GET", key, (const char *)value};
            redisReply *reply = redisCommandArgv(redis, is_put ? 3 : 2, words, (size_t[]){3, len, sizeof value});
            is_done = reply != NULL && reply->type == (is_put ? REDIS_REPLY_STATUS : REDIS_REPLY_STRING);
            freeReplyObject(reply);
        }
        if (!is_done) {
            fprintf(stderr, "a call on %s failed\n", key);
            exit(1);
        }
    }
    return now() - start;
}

int main(int argc, char **argv)
{
    char url[64];
    corering_db *db;
    if (argc != 2 || snprintf(url, sizeof url, "corering://127.0.0.1:%s", argv[1]) < 0 ||
        corering_connect(CORERING_ABI_VERSION, url, NULL, &db) != CORERING_OK) {
        fputs("give the port of a running server\n", stderr);
        return 2;
    }
    redisContext *redis = redisConnect("127.0.0.1", atoi(argv[1]));
    for (int is_put = 1; is_put >= 0; is_put--) {
        double own = 0, peer = 0;
        for (int round = 0; round < ROUNDS; round++) {
            own += pass(db, NULL, is_put);
            peer += pass(NULL, redis, is_put);
        }
        printf("%s: corering %.0f/s, hiredis %.0f/s\n", is_put ? "put" : "get", KEYS * ROUNDS / own, KEYS * ROUNDS / peer);
    }
    redisFree(redis);
    return corering_close(db);
}
