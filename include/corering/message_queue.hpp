/* Message queues. Include <corering/services.hpp> instead of this file. */
#ifndef CORERING_MESSAGE_QUEUE_HPP
#define CORERING_MESSAGE_QUEUE_HPP

#ifndef CORERING_SERVICES_HPP
#error "include <corering/services.hpp>"
#endif

namespace corering {

struct send_options {
    /// The message is not delivered before this time has passed.
    lifetime delay{};
    /// A later send with this id, within the deduplication window, sends nothing.
    std::optional<owned_bytes> dedup_id{};
    /// Messages with the same key are delivered in order, one at a time.
    std::optional<owned_bytes> ordering_key{};
};

struct new_message {
    owned_bytes body;
    send_options options{};
};

struct receive_options {
    /// The maximum number of messages: 1 to 1000.
    std::size_t count = 1;
    /// How long to wait for the first; none: indefinitely.
    std::optional<milliseconds> wait{};
    /// How long they stay hidden; zero: the queue's setting.
    lifetime visibility{};
};

struct reject_options {
    /// A dead letter keeps it.
    owned_bytes reason{};
    /// The time until the next delivery; none: the queue's backoff.
    std::optional<lifetime> delay{};
    /// If false, the message becomes a dead letter at once.
    bool retry = true;
};

/// Changes to the corering_mq_settings. None keeps a setting.
struct queue_config {
    std::optional<lifetime> visibility{};
    std::optional<std::uint32_t> max_attempts{};
    std::optional<lifetime> backoff{};
    std::optional<lifetime> backoff_max{};
    std::optional<lifetime> dedup_window{};
};

/// A received message, a dead letter or an undecided prepared message; see corering_mq_message.
struct message {
    corering_mq_receipt receipt;
    std::string body;
    /// Empty if it has none.
    std::string ordering_key;
    std::uint32_t attempt;
    std::uint64_t sent_ms;
    std::string reason;
    std::string transaction_id;
};

/// A durable message queue (docs/queues.md). Its first write creates it. corering_mq_kind lists the
/// statuses with which each operation is refused.
class message_queue {
public:
    using receipt = corering_mq_receipt;
    using sent = corering_mq_sent;

    message_queue(const db &database, bytes name, durability level = {})
        : db_(database.raw()), name_(name), level_(level) {}
    message_queue(const db &&, bytes, durability = {}) = delete;

    /// Lists up to `count` queue names that follow `after`.
    static result<std::vector<std::string>> try_list(const db &database, bytes after = {}, std::size_t count = 1000) {
        auto op = message_queue(database, after).plain(CORERING_MQ_LIST);
        op.count = count;
        return call<std::vector<std::string>>(op, detail::reply_names).try_run();
    }
    CORERING_THROWING(static auto list(const db &database, bytes after = {}, std::size_t count = 1000) {
        return try_list(database, after, count).value();
    })

    CORERING_OPERATION(done, configure, (const queue_config &config), (config)) {
        auto op = write(CORERING_MQ_CONFIGURE);
        const auto given = [&](const auto &setting, std::uint32_t flag) {
            op.changes |= setting ? flag : 0;
            return setting ? *setting : std::decay_t<decltype(*setting)>{};
        };
        op.settings = {given(config.visibility, CORERING_MQ_SET_VISIBILITY).raw(),
                       given(config.max_attempts, CORERING_MQ_SET_MAX_ATTEMPTS),
                       given(config.backoff, CORERING_MQ_SET_BACKOFF).raw(),
                       given(config.backoff_max, CORERING_MQ_SET_BACKOFF_MAX).raw(),
                       given(config.dedup_window, CORERING_MQ_SET_DEDUP_WINDOW).raw()};
        return {op, detail::reply_done};
    }
    CORERING_OPERATION(sent, send, (bytes body, const send_options &options = {}), (body, options)) {
        return {outgoing(CORERING_MQ_SEND, {{body, options}}), first_sent};
    }
    /// Sends up to 1000 messages, in order and atomically.
    CORERING_OPERATION(std::vector<sent>, send_many, (const std::vector<new_message> &all), (all)) {
        return {outgoing(CORERING_MQ_SEND, all),
                [](const corering_reply &reply) { return std::vector<sent>(reply.sent, reply.sent + reply.count); }};
    }
    /// The result is empty after the timeout.
    CORERING_OPERATION(std::vector<message>, receive, (const receive_options &options = {}), (options)) {
        return poll(CORERING_MQ_RECEIVE, options);
    }
    /// Deletes a received message.
    CORERING_OPERATION(done, ack, (receipt delivery), (delivery)) { return ack_many_call({delivery}); }
    /// Deletes received messages: all, or none if a receipt is stale.
    CORERING_OPERATION(done, ack_many, (const std::vector<receipt> &all), (all)) {
        auto op = write(CORERING_MQ_ACK);
        op.receipts = op.keep(all);
        op.count = all.size();
        return {op, detail::reply_done};
    }
    /// Ends a delivery as failed. Returns whether the message will be delivered again.
    CORERING_OPERATION(bool, reject, (receipt delivery, const reject_options &options = {}), (delivery, options)) {
        auto op = write(CORERING_MQ_REJECT);
        const auto when = options.delay ? CORERING_MQ_RETRY_AFTER : CORERING_MQ_RETRY_BACKOFF;
        op.receipt = delivery;
        op.reason = op.copy(options.reason);
        op.retry = options.retry ? when : CORERING_MQ_RETRY_NEVER;
        op.delay_ms = options.delay.value_or(lifetime()).raw();
        return {op, detail::reply_flag};
    }
    /// Restarts the visibility timeout of a delivery; zero: with the queue's setting.
    CORERING_OPERATION(done, extend, (receipt delivery, lifetime visibility = {}), (delivery, visibility)) {
        auto op = write(CORERING_MQ_EXTEND);
        op.receipt = delivery;
        op.visibility_ms = visibility.raw();
        return {op, detail::reply_done};
    }
    /// Stores a message that only `commit` sends. If it is undecided after `check_after` (zero: the
    /// visibility timeout), `check` returns it. False if `id` is prepared or committed already.
    CORERING_OPERATION(bool, prepare, (bytes id, bytes body, lifetime check_after = {}, const send_options &options = {}),
                       (id, body, check_after, options)) {
        auto op = outgoing(CORERING_MQ_PREPARE, {{body, options}});
        op.transaction_id = op.copy(id);
        op.visibility_ms = check_after.raw();
        return {op, detail::reply_flag};
    }
    /// Sends a prepared message, once.
    CORERING_OPERATION(sent, commit, (bytes id), (id)) { return {decision(CORERING_MQ_COMMIT, id), first_sent}; }
    /// Discards a prepared message. Returns whether there was one.
    CORERING_OPERATION(bool, rollback, (bytes id), (id)) {
        return {decision(CORERING_MQ_ROLLBACK, id), detail::reply_flag};
    }
    /// Like `receive`, for prepared messages whose decision is overdue.
    CORERING_OPERATION(std::vector<message>, check, (const receive_options &options = {}), (options)) {
        return poll(CORERING_MQ_CHECK, options);
    }
    /// Lists up to `count` dead letters with ids above `after`.
    CORERING_OPERATION(std::vector<message>, dead_letters, (std::uint64_t after = 0, std::size_t count = 100),
                       (after, count)) {
        auto op = plain(CORERING_MQ_DEAD_LETTERS);
        op.after = after;
        op.count = count;
        return {op, messages};
    }
    /// Sends dead letters again. Returns their number.
    CORERING_OPERATION(std::uint64_t, redrive, (const std::vector<std::uint64_t> &ids), (ids)) {
        return select(CORERING_MQ_REDRIVE, ids.size(), ids);
    }
    CORERING_OPERATION(std::uint64_t, redrive_oldest, (std::size_t count), (count)) {
        return select(CORERING_MQ_REDRIVE, count, {});
    }
    /// Deletes dead letters. Returns their number.
    CORERING_OPERATION(std::uint64_t, discard, (const std::vector<std::uint64_t> &ids), (ids)) {
        return select(CORERING_MQ_DISCARD, ids.size(), ids);
    }
    CORERING_OPERATION(std::uint64_t, discard_oldest, (std::size_t count), (count)) {
        return select(CORERING_MQ_DISCARD, count, {});
    }
    /// None if the queue does not exist.
    CORERING_OPERATION(std::optional<corering_mq_stats>, stats, (), ()) {
        return {plain(CORERING_MQ_STATS), [](const corering_reply &reply) { return detail::optional_of(reply.mq_stats); }};
    }
    /// Deletes all messages, including dead and prepared ones. Returns their number.
    CORERING_OPERATION(std::uint64_t, purge, (), ()) { return {plain(CORERING_MQ_PURGE), detail::reply_number}; }
    /// Deletes the queue with its messages and settings. Returns whether it existed.
    CORERING_OPERATION(bool, erase, (), ()) { return {plain(CORERING_MQ_DELETE), detail::reply_flag}; }

private:
    using operation = detail::operation<corering_mq_op>;

    operation plain(std::uint32_t kind, durability level = {}) const {
        operation op(db_, kind, level);
        op.queue = op.copy(name_);
        return op;
    }
    operation write(std::uint32_t kind) const { return plain(kind, level_); }
    operation outgoing(std::uint32_t kind, const std::vector<new_message> &all) const {
        auto op = write(kind);
        std::vector<corering_mq_new_message> raw;
        for (const auto &[body, how] : all) {
            raw.push_back({op.copy(body), how.delay.raw(), op.copy_if(how.dedup_id), op.copy_if(how.ordering_key), {}});
        }
        op.count = raw.size();
        op.messages = op.keep(std::move(raw));
        return op;
    }
    operation decision(std::uint32_t kind, bytes id) const {
        auto op = write(kind);
        op.transaction_id = op.copy(id);
        return op;
    }
    call<std::vector<message>> poll(std::uint32_t kind, const receive_options &options) const {
        auto op = write(kind);
        op.count = options.count;
        op.wait_ms = detail::wait_ms(options.wait);
        op.visibility_ms = options.visibility.raw();
        return {op, messages};
    }
    call<std::uint64_t> select(std::uint32_t kind, std::size_t count, const std::vector<std::uint64_t> &ids) const {
        auto op = write(kind);
        op.count = count;
        op.ids = ids.empty() ? nullptr : op.keep(ids);
        return {op, detail::reply_number};
    }
    static sent first_sent(const corering_reply &reply) { return detail::optional_of(reply.sent).value_or(sent{}); }
    static std::vector<message> messages(const corering_reply &reply) {
        using detail::string_of;
        std::vector<message> all;
        for (std::size_t n = 0; n < reply.count; n++) {
            const corering_mq_message &raw = reply.messages[n];
            all.push_back({raw.receipt, string_of(raw.body), string_of(raw.ordering_key), raw.attempt, raw.sent_ms,
                           string_of(raw.reason), string_of(raw.transaction_id)});
        }
        return all;
    }

    corering_db *db_;
    std::string name_;
    durability level_;
};

} // namespace corering

#endif /* CORERING_MESSAGE_QUEUE_HPP */
