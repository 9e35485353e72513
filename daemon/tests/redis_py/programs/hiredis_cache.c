/* Client-side caching with hiredis: one connection reads, and a second one hears what to forget. */
#include <assert.h>
#include <hiredis/hiredis.h>
#include <stdio.h>
#include <stdlib.h>

static redisContext *connected(const char *port) {
    redisContext *context = redisConnect("127.0.0.1", atoi(port));
    assert(context && !context->err);
    return context;
}

static long long done(redisReply *reply) {
    assert(reply && reply->type != REDIS_REPLY_ERROR);
    const long long number = reply->integer;
    freeReplyObject(reply);
    return number;
}

int main(int argc, char **argv) {
    assert(argc == 2);
    redisContext *reader = connected(argv[1]), *listener = connected(argv[1]), *writer = connected(argv[1]);
    const long long id = done(redisCommand(listener, "CLIENT ID"));
    done(redisCommand(listener, "SUBSCRIBE __redis__:invalidate"));
    done(redisCommand(reader, "CLIENT TRACKING ON REDIRECT %lld", id));
    done(redisCommand(writer, "SET colour red"));
    const char *changes[] = {"SET colour blue", "DEL colour", "FLUSHALL"};
    for (int i = 0; i < 3; i++) {
        redisReply *reply = redisCommand(reader, "GET colour");
        printf("read %s\n", reply->type == REDIS_REPLY_NIL ? "nothing" : reply->str);
        done(reply);
        done(redisCommand(writer, changes[i]));
        if (redisGetReply(listener, (void **)&reply) != REDIS_OK || reply->elements != 3) return 1;
        const redisReply *keys = reply->element[2];
        printf("forget %s\n", keys->type == REDIS_REPLY_NIL ? "all" : keys->element[0]->str);
        done(reply);
    }
    return 0;
}
