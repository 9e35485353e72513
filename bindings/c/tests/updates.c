/* Blind updates on the database, in batches, transactions and queues; sessions and releases through a queue.
 * Usage: updates DIR */
#include "check.h"

#include <inttypes.h>

static const uint64_t LATER = 4000000000000;
static corering_db *db;

static corering_write_options expiring(uint64_t at_ms)
{
    corering_write_options options;
    CHECK_OK(corering_write_options_init(&options, sizeof options));
    options.expires_at_ms = at_ms;
    return options;
}

static corering_condition equal_to(const char *text)
{
    corering_condition condition = {CORERING_IF_EQUAL, 0, text, strlen(text), 0};
    return condition;
}

static bool holds(const char *key, const char *text, uint64_t expires_at_ms)
{
    corering_value value;
    bool is_same;
    CHECK_OK(corering_get(db, key, strlen(key), NULL, &value));
    is_same = value.len == strlen(text) && memcmp(value.data, text, value.len) == 0 && value.expires_at_ms == expires_at_ms;
    CHECK_OK(corering_value_free(&value));
    return is_same;
}

static bool is_missing(const char *key)
{
    size_t len;
    return corering_get_into(db, key, strlen(key), NULL, NULL, 0, &len, NULL) == CORERING_NOT_FOUND;
}

static const char *job(int64_t number)
{
    static char key[32];
    (void)snprintf(key, sizeof key, "job-%020" PRId64, number);
    return key;
}

/* Copies exactly `count` results and frees the value. */
static void unpack(corering_value *value, int64_t *results, size_t count)
{
    CHECK(value->len == count * sizeof *results);
    memcpy(results, value->data, value->len);
    CHECK_OK(corering_value_free(value));
}

static corering_result await(corering_queue *queue, uint32_t kind, int32_t status)
{
    corering_result result;
    size_t accepted, reaped;
    CHECK_OK(corering_queue_submit_and_wait(queue, NULL, 0, NULL, &accepted, CORERING_WAIT_FOREVER, &result, 1, &reaped));
    CHECK(reaped == 1 && result.kind == kind && result.user_data == 7);
    CHECK_STATUS(status, result.status);
    return result;
}

static void single_keys(void)
{
    corering_write_options later = expiring(LATER), past = expiring(1), fenced = expiring(0);
    corering_condition wrong = equal_to("a"), right = equal_to("abc");
    corering_guard guard = {TEXT("lock"), 12345};
    size_t len;
    uint64_t current;
    bool existed;
    CHECK_STATUS(CORERING_NOT_FOUND, corering_expire(db, TEXT("k"), &later));
    CHECK_OK(corering_append(db, TEXT("k"), TEXT("a"), &later, &len));
    CHECK_OK(corering_append(db, TEXT("k"), TEXT("bc"), NULL, &len));
    CHECK(len == 3 && holds("k", "abc", LATER));
    CHECK_OK(corering_expire(db, TEXT("k"), NULL));
    fenced.guards = &guard;
    fenced.guards_len = 1;
    CHECK_STATUS(CORERING_ERROR_FENCED, corering_append(db, TEXT("k"), TEXT("d"), &fenced, NULL));
    CHECK_STATUS(CORERING_REFUSED, corering_delete_if(db, TEXT("k"), &wrong, NULL, &existed, &current));
    CHECK(!existed && current != 0 && holds("k", "abc", 0));
    CHECK_OK(corering_delete_if(db, TEXT("k"), &right, NULL, &existed, &current));
    CHECK(existed && current == 0 && is_missing("k"));
    CHECK_OK(corering_put(db, TEXT("k"), TEXT("v"), NULL, NULL));
    CHECK_OK(corering_expire(db, TEXT("k"), &past));
    CHECK(is_missing("k"));
}

static void batches(corering_queue *queue)
{
    corering_write_options later = expiring(LATER), owned = expiring(0);
    corering_condition condition = equal_to("x");
    corering_session_options lasting;
    corering_session session;
    corering_batch *batch;
    corering_value value;
    corering_result result;
    int64_t results[5];
    size_t index, size;
    uint64_t version, owner;
    char message[200];
    CHECK_OK(corering_session_options_init(&lasting, sizeof lasting));
    lasting.ttl_ms = 3600000;
    CHECK_OK(corering_session_open(db, &lasting, &session));
    owned.session = &session;
    CHECK_OK(corering_batch_new(db, &batch));
    CHECK_OK(corering_batch_put(batch, TEXT("n"), TEXT("40"), NULL));
    CHECK_OK(corering_batch_bytes(batch, &size));
    CHECK(size == 3);
    CHECK_OK(corering_batch_commit_results(batch, NULL, &version, &value));
    CHECK(version != 0 && value.data == NULL);
    CHECK_OK(corering_batch_incr(batch, TEXT("n"), 2, NULL, &index));
    CHECK_OK(corering_batch_bytes(batch, &size));
    CHECK(index == 0 && size == 24);
    CHECK_OK(corering_batch_append(batch, TEXT("log"), TEXT("ab"), NULL, NULL));
    CHECK_OK(corering_batch_expire(batch, TEXT("n"), &later, NULL));
    CHECK_OK(corering_batch_put_sequential(batch, TEXT("job-"), TEXT("work"), &owned, NULL));
    CHECK_OK(corering_batch_delete_if(batch, TEXT("flag"), &condition, NULL, &index));
    CHECK_OK(corering_batch_len(batch, &size));
    CHECK(index == 4 && size == 6);

    CHECK_STATUS(CORERING_ERROR_CONDITION_FAILED, corering_batch_commit(batch, NULL, NULL));
    CHECK_OK(corering_error_message(message, sizeof message, NULL));
    CHECK(strstr(message, "\"flag\"") != NULL && is_missing("log") && holds("n", "40", 0));
    CHECK_OK(corering_put(db, TEXT("flag"), TEXT("x"), NULL, NULL));
    CHECK_OK(corering_batch_commit_results(batch, NULL, &version, &value));
    unpack(&value, results, 5);
    CHECK(results[0] == 42 && results[1] == 2 && results[2] == 1 && results[4] == 1);
    CHECK(holds("n", "42", LATER) && holds(job(results[3]), "work", 0) && is_missing("flag"));
    CHECK_OK(corering_key_session(db, job(results[3]), 24, NULL, &owner));
    CHECK(owner == session.id);
    CHECK_STATUS(CORERING_NOT_FOUND, corering_key_session(db, TEXT("log"), NULL, &owner));

    CHECK_OK(corering_batch_clear(batch));
    CHECK_OK(corering_batch_incr(batch, TEXT("n"), -50, NULL, &index));
    CHECK_OK(corering_queue_submit_batch(queue, batch, NULL, 7));
    CHECK_OK(corering_batch_free(batch));
    result = await(queue, CORERING_OP_BATCH, CORERING_OK);
    unpack(&result.value, results, 1);
    CHECK(index == 0 && results[0] == -8 && result.version > version);
}

/* Loses a conflict in its first attempt. */
static int32_t enqueue(corering_tx *tx, void *context)
{
    int *attempts = context;
    corering_value value;
    CHECK_OK(corering_tx_get(tx, TEXT("log"), NULL, &value));
    CHECK_OK(corering_value_free(&value));
    if (++*attempts == 1) {
        CHECK_OK(corering_append(db, TEXT("log"), TEXT("!"), NULL, NULL));
    }
    CHECK_OK(corering_tx_incr(tx, TEXT("sent"), 1, NULL, NULL));
    return corering_tx_put_sequential(tx, TEXT("job-"), TEXT("mail"), NULL, NULL);
}

static void transactions(corering_queue *queue)
{
    corering_write_options later = expiring(LATER);
    corering_condition condition = equal_to("no");
    corering_tx *tx, *other;
    corering_value value;
    corering_result result;
    int64_t results[3];
    uint64_t savepoint, version;
    size_t index;
    int attempts = 0;
    CHECK_OK(corering_tx_begin(db, NULL, &tx));
    CHECK_OK(corering_tx_begin(db, NULL, &other));
    CHECK_OK(corering_tx_incr(tx, TEXT("hits"), 1, NULL, NULL));
    CHECK_OK(corering_tx_incr(other, TEXT("hits"), 10, NULL, NULL));
    CHECK_OK(corering_tx_savepoint(tx, &savepoint));
    CHECK_OK(corering_tx_delete_if(tx, TEXT("log"), &condition, NULL, NULL));
    CHECK_STATUS(CORERING_ERROR_CONDITION_FAILED, corering_tx_get(tx, TEXT("log"), NULL, &value));
    CHECK_OK(corering_tx_rollback_to(tx, savepoint));
    CHECK_OK(corering_tx_append(tx, TEXT("log"), TEXT("c"), NULL, &index));
    CHECK_OK(corering_tx_expire(tx, TEXT("log"), &later, NULL));
    CHECK_OK(corering_tx_get(tx, TEXT("log"), NULL, &value));
    CHECK(index == 1 && value.len == 3 && value.expires_at_ms == LATER);
    CHECK_OK(corering_value_free(&value));

    CHECK_OK(corering_queue_commit(queue, other, 7));
    CHECK_OK(corering_tx_free(other));
    result = await(queue, CORERING_OP_COMMIT, CORERING_OK);
    unpack(&result.value, results, 1);
    CHECK(results[0] == 10);
    CHECK_OK(corering_tx_commit_results(tx, &version, &value));
    CHECK_OK(corering_tx_free(tx));
    unpack(&value, results, 3);
    CHECK(results[0] == 11 && results[1] == 3 && results[2] == 1 && holds("log", "abc", LATER));

    CHECK_OK(corering_transact_results(db, NULL, enqueue, &attempts, &version, &value));
    unpack(&value, results, 2);
    CHECK(attempts == 2 && results[0] == 1 && holds(job(results[1]), "mail", 0));
}

static corering_op op_of(uint32_t kind, const char *key, const char *value)
{
    corering_op op;
    memset(&op, 0, sizeof op);
    op.kind = kind;
    op.key = key;
    op.key_len = strlen(key);
    op.value = value;
    op.value_len = strlen(value);
    op.user_data = 7;
    return op;
}

/* Runs an operation through the queue, or through corering_execute if there is none. */
static corering_result run(corering_queue *queue, corering_op op, int32_t status)
{
    corering_result result;
    size_t accepted;
    if (queue != NULL) {
        CHECK_OK(corering_queue_submit(queue, &op, 1, NULL, &accepted));
        return await(queue, op.kind, status);
    }
    CHECK_OK(corering_execute(db, &op, 1, NULL, &result));
    CHECK_STATUS(status, result.status);
    return result;
}

static void operations(corering_queue *queue)
{
    corering_op expire = op_of(CORERING_OP_EXPIRE, "q", ""), delete_if = op_of(CORERING_OP_DELETE_IF, "q", "");
    corering_result made = run(queue, op_of(CORERING_OP_PUT_SEQUENTIAL, "job-", "queued"), CORERING_OK);
    uint64_t version;
    size_t len;
    CHECK(made.version != 0 && made.value.len == 24 && memcmp(made.value.data, job(made.integer), 24) == 0);
    CHECK(holds(job(made.integer), "queued", 0));
    CHECK_OK(corering_value_free(&made.value));
    expire.expires_at_ms = LATER;
    (void)run(queue, expire, CORERING_NOT_FOUND);
    CHECK(run(queue, op_of(CORERING_OP_APPEND, "q", "ab"), CORERING_OK).integer == 2);
    (void)run(queue, expire, CORERING_OK);
    CHECK(holds("q", "ab", LATER));
    delete_if.condition = equal_to("a");
    CHECK_STATUS(CORERING_BUFFER_TOO_SMALL, corering_get_into(db, TEXT("q"), NULL, NULL, 0, &len, &version));
    CHECK(run(queue, delete_if, CORERING_REFUSED).version == version && (version > made.version || has_groups()));
    delete_if.condition = equal_to("ab");
    CHECK(run(queue, delete_if, CORERING_OK).integer == 1 && is_missing("q"));
}

static void sessions_and_locks(corering_queue *queue, uint32_t flags)
{
    corering_session_options options;
    corering_session session;
    corering_result result;
    corering_grant grant;
    CHECK_OK(corering_session_options_init(&options, sizeof options));
    options.flags = flags;
    options.ttl_ms = 3600000;
    CHECK_OK(corering_queue_session_open(queue, &options, 7));
    /* The queue has one slot. */
    CHECK_STATUS(CORERING_ERROR_BUSY, corering_queue_session_open(queue, &options, 7));
    result = await(queue, CORERING_OP_SESSION_OPEN, CORERING_OK);
    CHECK(result.value.len == sizeof session);
    memcpy(&session, result.value.data, sizeof session);
    CHECK_OK(corering_value_free(&result.value));
    CHECK(session.id == result.version);

    CHECK_OK(corering_lock_acquire(db, &session, TEXT("lock"), NULL, &grant));
    CHECK_OK(corering_lock_acquire(db, &session, TEXT("lock"), NULL, &grant));
    CHECK_OK(corering_queue_release(queue, &session, TEXT("lock"), grant.token, NULL, 7));
    result = await(queue, CORERING_OP_RELEASE, CORERING_OK);
    CHECK(result.integer == 1 && result.version == 0);
    CHECK_OK(corering_queue_release(queue, &session, TEXT("lock"), 0, NULL, 7));
    CHECK(await(queue, CORERING_OP_RELEASE, CORERING_OK).integer == 0);
    CHECK_OK(corering_queue_release(queue, &session, TEXT("lock"), 0, NULL, 7));
    result = await(queue, CORERING_OP_RELEASE, CORERING_ERROR_NOT_HELD);
    CHECK_OK(corering_value_free(&result.value));
}

int main(int argc, char **argv)
{
    corering_queue *queue;
    db = open_db(argc > 1 ? argv[1] : ".", "updates");
    CHECK_OK(corering_queue_new(db, 1, &queue));
    single_keys();
    batches(queue);
    transactions(queue);
    operations(queue);
    operations(NULL);
    sessions_and_locks(queue, 0);
    sessions_and_locks(queue, CORERING_SESSION_TRANSIENT);
    CHECK_OK(corering_queue_free(queue));
    CHECK_OK(corering_close(db));
    return 0;
}
