/* Tests message queues, sagas and caches: what only C can get wrong. Usage: services DIR */
#include "check.h"

#include <pthread.h>

#define MQ(what, ...) &(corering_mq_op){sizeof(corering_mq_op), CORERING_MQ_##what, .queue = {TEXT("jobs")}, __VA_ARGS__}
#define SAGA(what, ...) &(corering_saga_op){sizeof(corering_saga_op), CORERING_SAGA_##what, .saga = {TEXT("order")}, __VA_ARGS__}
#define CACHE(what, ...) &(corering_cache_op){sizeof(corering_cache_op), CORERING_CACHE_##what, .keyspace = 3, __VA_ARGS__}
#define INVALID(call) CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, call)
#define BLOCKING_RECEIVE MQ(RECEIVE, .count = 1, .wait_ms = CORERING_WAIT_FOREVER)

static const corering_mq_new_message hello = {.body = {TEXT("hello")}};

static bool equals(corering_bytes bytes, const char *text)
{
    return bytes.len == strlen(text) && memcmp(bytes.data, text, bytes.len) == 0;
}

static corering_result next_completion(corering_queue *queue)
{
    corering_result done;
    size_t accepted, reaped;
    CHECK_OK(corering_queue_submit_and_wait(queue, NULL, 0, NULL, &accepted, 120000, &done, 1, &reaped));
    CHECK(reaped == 1 && done.kind == CORERING_OP_SERVICE);
    return done;
}

static void fields_take_effect_or_are_refused(corering_db *db)
{
    corering_batch *batch;
    INVALID(corering_mq_call(db, &(corering_mq_op){.kind = CORERING_MQ_LIST, .count = 1}, NULL));
    INVALID(corering_mq_call(db, &(corering_mq_op){sizeof(corering_mq_op), .kind = 99}, NULL));
    INVALID(corering_mq_call(db, MQ(SEND, .count = 1), NULL));
    INVALID(corering_mq_call(db, MQ(SEND, .count = 1, .messages = &hello, .delay_ms = 5), NULL));
    INVALID(corering_mq_call(db, MQ(RECEIVE, .count = 1, .wait_ms = (uint64_t)-5), NULL));
    INVALID(corering_mq_call(db, MQ(CONFIGURE, .settings = {.max_attempts = 3}), NULL));
    INVALID(corering_saga_call(db, SAGA(CLAIM, .count = 1, .flags = CORERING_SAGA_TCC), NULL));
    INVALID(corering_cache_call(db, CACHE(SET_LIMIT, .limit_bytes = 1, .policy = 99), NULL));
    INVALID(corering_cache_call(db, CACHE(SET_LIMIT, .policy = CORERING_POLICY_ALLKEYS_LRU), NULL));
    CHECK_OK(corering_batch_new(db, &batch));
    INVALID(corering_mq_in_batch(batch, MQ(RECEIVE, .count = 1), NULL));
    INVALID(corering_mq_in_batch(batch, MQ(SEND, .count = 1, .messages = &hello, .durability = CORERING_DURABILITY_SYNC), NULL));
    CHECK_OK(corering_batch_free(batch));
    CHECK_STATUS(CORERING_NOT_FOUND, corering_mq_call(db, MQ(STATS, .count = 0), NULL));
}

static void refusals_have_their_own_statuses(corering_db *db)
{
    CHECK_STATUS(CORERING_ERROR_STALE, corering_mq_call(db, MQ(EXTEND, .receipt = {1, 1}), NULL));
    CHECK_STATUS(CORERING_ERROR_UNKNOWN_ID, corering_saga_call(db, SAGA(ABORT, .id = {TEXT("7")}), NULL));
    CHECK_OK(corering_mq_call(db, MQ(ROLLBACK, .transaction_id = {TEXT("t")}), NULL));
    CHECK_STATUS(CORERING_ERROR_WRONG_STATE, corering_mq_call(db, MQ(COMMIT, .transaction_id = {TEXT("t")}), NULL));
}

static void cancelled_and_orphaned_waits_take_no_message(corering_db *db)
{
    corering_queue *queue;
    corering_result done;
    CHECK_OK(corering_queue_new(db, 1, &queue));
    CHECK_OK(corering_mq_submit(queue, BLOCKING_RECEIVE, 1));
    CHECK_OK(corering_queue_free(queue));

    CHECK_OK(corering_queue_new(db, 1, &queue));
    CHECK_OK(corering_mq_submit(queue, BLOCKING_RECEIVE, 2));
    CHECK_OK(corering_mq_submit(queue, BLOCKING_RECEIVE, 3));
    CHECK_OK(corering_queue_cancel(queue, 2));
    done = next_completion(queue);
    CHECK(done.user_data == 2 && ((const corering_reply *)done.value.data)->count == 0);
    CHECK_OK(corering_value_free(&done.value));
    CHECK_STATUS(CORERING_NOT_FOUND, corering_queue_cancel(queue, 2));

    CHECK_OK(corering_mq_call(db, MQ(SEND, .count = 1, .messages = &hello), NULL));
    done = next_completion(queue);
    const corering_mq_message *message = ((const corering_reply *)done.value.data)->messages;
    CHECK(done.user_data == 3 && equals(message->body, "hello") && message->attempt == 1);
    CHECK_OK(corering_mq_call(db, MQ(ACK, .count = 1, .receipts = &message->receipt), NULL));
    CHECK_OK(corering_value_free(&done.value));
    CHECK_OK(corering_queue_free(queue));
}

static int32_t load(void *text, corering_bytes *value)
{
    *value = (corering_bytes){text, text ? strlen(text) : 0};
    return text ? CORERING_OK : CORERING_ERROR_IO;
}

static void a_failed_load_releases_its_lease(corering_db *db)
{
    const corering_cache_op *op = CACHE(LOOKUP, .key = {TEXT("k")}, .lease_ms = 3600000, .wait_ms = 1);
    corering_value value;
    CHECK_STATUS(CORERING_ERROR_IO, corering_cache_get_or_load(db, op, load, NULL, &value));
    for (int n = 0; n < 2; n++) {
        CHECK_OK(corering_cache_get_or_load(db, op, load, n == 0 ? "first" : "second", &value));
        CHECK(equals((corering_bytes){value.data, value.len}, "first"));
        CHECK_OK(corering_value_free(&value));
    }
    CHECK_OK(corering_cache_call(db, CACHE(INVALIDATE, .key = {TEXT("k")}), NULL));
    CHECK_OK(corering_cache_call(db, op, NULL));
    CHECK_STATUS(CORERING_ERROR_LOCK_TIMEOUT, corering_cache_get_or_load(db, op, load, "third", &value));
}

static void *receive_until_closed(void *db)
{
    return corering_mq_call(db, BLOCKING_RECEIVE, NULL) == CORERING_ERROR_CLOSED ? db : NULL;
}

static void closing_ends_waits_and_keeps_replies(corering_db *db)
{
    corering_queue *queue;
    corering_reply reply, copy;
    corering_result done;
    pthread_t thread;
    void *was_closed;
    CHECK(pthread_create(&thread, NULL, receive_until_closed, db) == 0);
    CHECK_OK(corering_mq_call(db, MQ(STATS, .count = 0), &reply));
    CHECK_OK(corering_queue_new(db, 1, &queue));
    CHECK_OK(corering_mq_submit(queue, BLOCKING_RECEIVE, 1));
    CHECK_OK(corering_mq_call(db, MQ(RECEIVE, .count = 1, .wait_ms = 20), NULL));
    CHECK_OK(corering_close(db));
    CHECK(pthread_join(thread, &was_closed) == 0 && was_closed);
    done = next_completion(queue);
    CHECK(done.status == CORERING_ERROR_CLOSED && reply.mq_stats->acknowledged == 1);
    copy = reply;
    CHECK_OK(corering_reply_free(&reply));
    CHECK_STATUS(CORERING_ERROR_CLOSED, corering_reply_free(&copy));
    CHECK_OK(corering_value_free(&done.value));
    CHECK_OK(corering_queue_free(queue));
}

int main(int argc, char **argv)
{
    corering_db *db = open_db(argc > 1 ? argv[1] : ".", "services-db");
    fields_take_effect_or_are_refused(db);
    refusals_have_their_own_statuses(db);
    cancelled_and_orphaned_waits_take_no_message(db);
    a_failed_load_releases_its_lease(db);
    closing_ends_waits_and_keeps_replies(db);
    return 0;
}
