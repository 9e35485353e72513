/* The load of queues.py. Each client repeats: send BATCH messages, receive BATCH, acknowledge them. Prints the messages per second.
 *
 * Usage: queue_load mq|stream|floor PORT CLIENTS BATCH SECONDS BACKLOG
 *        queue_load embedded DIRECTORY CLIENTS BATCH SECONDS BACKLOG
 *
 * BACKLOG messages are sent first. One thread drives all connections, and parses replies without allocating, so that the server is the
 * bottleneck. Embedded clients are threads. `floor` replaces each step with one SET, the first with all bodies: no queue does less. */
#include <arpa/inet.h>
#include <corering.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <pthread.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

enum { BODY = 100, BATCH_MAX = 1000, CLIENTS_MAX = 256, BUFFER = 512 * BATCH_MAX };
enum step { SEND, RECEIVE, ACK };

struct client {
    enum step step;
    uint64_t random;
    long done;
    size_t filled;
    char input[BUFFER];
};

static struct client clients[CLIENTS_MAX];
static struct pollfd sockets[CLIENTS_MAX];
static corering_bytes receipts[BATCH_MAX];
static char output[BUFFER], *out = output;
static int batch, receipt_count;
static bool is_stream, is_floor;
static corering_db *db;
static double deadline;

static void require(bool holds, const char *what) {
    if (holds) return;
    fprintf(stderr, "queue_load: %.200s\n", what);
    exit(1);
}

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return (double)time.tv_sec + (double)time.tv_nsec / 1e9;
}

static char *random_body(struct client *client, char *body) {
    for (int at = 0; at < BODY; at += 4) {
        client->random = client->random * 6364136223846793005u + 1442695040888963407u;
        memcpy(body + at, (char *)&client->random + 4, 4);
    }
    return body;
}

static void digits(size_t number) {
    if (number >= 10) digits(number / 10);
    *out++ = (char)('0' + number % 10);
}

static void text(const char *encoded) { out = stpcpy(out, encoded); }
static void header(char type, size_t number) { *out++ = type, digits(number), text("\r\n"); }
static void bulk(const void *data, size_t len) { header('$', len), memcpy(out, data, len), out += len, text("\r\n"); }

static void send_request(int at, int count) {
    char body[BODY];
    if (is_floor) {
        int bodies = clients[at].step == SEND ? count : 0;
        text("*3\r\n$3\r\nSET\r\n"), bulk(&at, sizeof at), header('$', bodies * BODY);
        for (int n = 0; n < bodies; n++) out = random_body(&clients[at], out) + BODY;
        text("\r\n");
    } else if (clients[at].step == SEND) {
        if (!is_stream) header('*', 2 + count), text(count == 1 ? "$7\r\nMQ.SEND\r\n$1\r\nq\r\n" : "$8\r\nMQ.MSEND\r\n$1\r\nq\r\n");
        for (int n = 0; n < count; n++) {
            if (is_stream) text("*5\r\n$4\r\nXADD\r\n$1\r\nq\r\n$1\r\n*\r\n$1\r\nb\r\n");
            bulk(random_body(&clients[at], body), BODY);
        }
    } else if (clients[at].step == RECEIVE) {
        text(is_stream ? "*9\r\n$10\r\nXREADGROUP\r\n$5\r\nGROUP\r\n$1\r\ng\r\n$1\r\nc\r\n" : "*4\r\n$10\r\nMQ.RECEIVE\r\n$1\r\nq\r\n");
        text("$5\r\nCOUNT\r\n"), bulk(body, sprintf(body, "%d", count));
        if (is_stream) text("$7\r\nSTREAMS\r\n$1\r\nq\r\n$1\r\n>\r\n");
    } else {
        require(receipt_count == count, "a receive returned too few messages");
        header('*', 2 + is_stream + count), text(is_stream ? "$4\r\nXACK\r\n$1\r\nq\r\n$1\r\ng\r\n" : "$6\r\nMQ.ACK\r\n$1\r\nq\r\n");
        for (int n = 0; n < count; n++) bulk(receipts[n].data, receipts[n].len);
    }
    require(write(sockets[at].fd, output, out - output) == out - output, "cannot write");
    out = output;
}

/* Returns the end of a reply, or NULL if it is incomplete. The first element of each array at `depth` is a receipt. */
static char *parse(char *at, char *end, int depth, bool is_first) {
    char *next = memchr(at, '\n', end - at);
    if (!next) return NULL;
    require(*at != '-', at);
    next++;
    if (*at != '$' && *at != '*') return next;
    if (at[1] == '-') return next;
    long len = 0;
    for (char *digit = at + 1; *digit != '\r'; digit++) len = len * 10 + (*digit - '0');
    if (*at == '$') {
        if (depth == 0 && is_first) receipts[receipt_count++] = (corering_bytes){next, len};
        return len + 2 <= end - next ? next + len + 2 : NULL;
    }
    for (long n = 0; n < len && next; n++) next = parse(next, end, depth - 1, n == 0);
    return next;
}

static bool read_replies(int at, int count) {
    struct client *client = &clients[at];
    ssize_t len = read(sockets[at].fd, client->input + client->filled, BUFFER - 1 - client->filled);
    require(len > 0, "cannot read");
    char *next = client->input, *end = next + (client->filled += len);
    receipt_count = 0;
    for (int n = is_stream && client->step == SEND ? count : 1; n > 0 && next; n--) next = parse(next, end, is_stream ? 4 : 2, false);
    if (next) client->filled = 0;
    return next;
}

static void run_connections(int count) {
    for (int at = 0; at < count; at++) send_request(at, batch);
    for (int running = count; running > 0;) {
        require(poll(sockets, count, 60000) > 0, "no reply");
        for (int at = 0; at < count; at++) {
            if (!sockets[at].revents || !read_replies(at, batch)) continue;
            clients[at].step = (clients[at].step + 1) % 3;
            if (clients[at].step == SEND) clients[at].done += batch;
            if (clients[at].step == SEND && now() >= deadline) running--;
            else send_request(at, batch);
        }
    }
}

static void send_embedded(struct client *client, int count) {
    corering_mq_new_message messages[BATCH_MAX];
    for (int n = 0; n < count; n++) messages[n] = (corering_mq_new_message){.body = {random_body(client, client->input + n * BODY), BODY}};
    corering_mq_op op = {sizeof op, CORERING_MQ_SEND, .queue = {"q", 1}, .count = count, .messages = messages};
    require(corering_mq_call(db, &op, NULL) >= 0, "cannot send");
}

static void *run_thread(void *argument) {
    corering_mq_receipt own[BATCH_MAX];
    corering_mq_op receive = {sizeof receive, CORERING_MQ_RECEIVE, .queue = {"q", 1}, .count = batch};
    corering_mq_op ack = {sizeof ack, CORERING_MQ_ACK, .queue = {"q", 1}, .count = batch, .receipts = own};
    for (struct client *client = argument; now() < deadline; client->done += batch) {
        corering_reply reply;
        send_embedded(client, batch);
        require(corering_mq_call(db, &receive, &reply) >= 0 && reply.count == (size_t)batch, "cannot receive");
        for (int n = 0; n < batch; n++) own[n] = reply.messages[n].receipt;
        corering_reply_free(&reply);
        require(corering_mq_call(db, &ack, NULL) >= 0, "cannot acknowledge");
    }
    return NULL;
}

static void run_threads(int count) {
    pthread_t threads[CLIENTS_MAX];
    for (int at = 0; at < count; at++) require(pthread_create(&threads[at], NULL, run_thread, &clients[at]) == 0, "no thread");
    for (int at = 0; at < count; at++) pthread_join(threads[at], NULL);
}

int main(int argc, char **argv) {
    require(argc == 7, "usage: queue_load mq|stream|floor|embedded PORT|DIRECTORY CLIENTS BATCH SECONDS BACKLOG");
    int count = atoi(argv[3]), on = 1;
    is_stream = strcmp(argv[1], "stream") == 0, is_floor = strcmp(argv[1], "floor") == 0, batch = atoi(argv[4]);
    require(0 < count && count <= CLIENTS_MAX && 0 < batch && batch <= BATCH_MAX, "CLIENTS or BATCH is out of range");
    if (strcmp(argv[1], "embedded") == 0) require(corering_open(CORERING_ABI_VERSION, argv[2], NULL, &db) >= 0, "cannot open");
    for (int at = 0; at < count; at++) {
        clients[at].random = (uint64_t)getpid() << 16 | (uint64_t)at;
        if (db) continue;
        struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(atoi(argv[2])), .sin_addr = {htonl(INADDR_LOOPBACK)}};
        sockets[at] = (struct pollfd){.fd = socket(AF_INET, SOCK_STREAM, 0), .events = POLLIN};
        require(connect(sockets[at].fd, (struct sockaddr *)&address, sizeof address) == 0, "cannot connect");
        setsockopt(sockets[at].fd, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
    }
    for (long left = atol(argv[6]); left > 0; left -= BATCH_MAX) {
        if (db) send_embedded(clients, BATCH_MAX);
        else send_request(0, BATCH_MAX);
        while (!db && !read_replies(0, BATCH_MAX)) {}
    }
    double began = now(), done = 0;
    deadline = began + atof(argv[5]);
    (db ? run_threads : run_connections)(count);
    for (int at = 0; at < count; at++) done += (double)clients[at].done;
    printf("%.0f\n", done / (now() - began));
    return db && corering_close(db) < 0;
}
