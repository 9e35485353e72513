/* Completion queues. Include <corering.hpp> instead of this file. */
#ifndef CORERING_QUEUE_HPP
#define CORERING_QUEUE_HPP

#ifndef CORERING_HPP
#error "include <corering.hpp>"
#endif

namespace corering {

/// The number of operations accepted, counted from the first, and the completions reaped.
struct submitted {
    std::size_t accepted;
    std::vector<completion> reaped;
};

/// Submit without waiting, then poll one descriptor, or wait, and reap.
class completion_queue {
public:
    explicit completion_queue(corering_queue *raw) noexcept : raw_(raw) {}
    completion_queue(corering_queue *raw, const corering_db *owner) noexcept : raw_(raw), owner_(owner) {}
    /// Its database, or null if it was made from a raw handle alone.
    const corering_db *owner() const noexcept { return owner_; }
    corering_queue *raw() const noexcept { return raw_.get(); }

    /// Readable whenever a completion can be reaped. Poll it; do not read, write or close it.
    result<int> try_fd() const {
        int fd = -1;
        const status code = corering_queue_fd(raw_.get(), &fd);
        if (code < 0) {
            return failure::last(code);
        }
        return fd;
    }
    /// Returns the number of operations accepted, counted from the first.
    result<std::size_t> try_submit(const corering_op *ops, std::size_t count, const write_options &options = {}) {
        const auto raw = options.raw();
        std::size_t accepted = 0;
        const status code = corering_queue_submit(raw_.get(), ops, count, &raw, &accepted);
        if (code < 0) {
            return failure::last(code);
        }
        return accepted;
    }
    result<done> try_get(std::uint64_t user_data, bytes key, std::uint32_t keyspace = 0) {
        return one(op(CORERING_OP_GET, user_data, key, keyspace), write_options());
    }
    result<done> try_put(std::uint64_t user_data, bytes key, bytes value, const write_options &options = {}) {
        return one(writing(op(CORERING_OP_PUT, user_data, key, options.keyspace), value, options), options);
    }
    result<done> try_erase(std::uint64_t user_data, bytes key, const write_options &options = {}) {
        return one(op(CORERING_OP_DELETE, user_data, key, options.keyspace), options);
    }
    result<done> try_put_if(std::uint64_t user_data, bytes key, bytes value, const condition &condition,
                            const write_options &options = {}) {
        auto made = writing(op(CORERING_OP_PUT_IF, user_data, key, options.keyspace), value, options);
        made.condition = condition.raw();
        return one(made, options);
    }
    result<done> try_incr(std::uint64_t user_data, bytes key, std::int64_t by, const write_options &options = {}) {
        auto made = writing(op(CORERING_OP_INCR, user_data, key, options.keyspace), bytes(), options);
        made.delta = by;
        return one(made, options);
    }
    /// The completion's `integer()` is the new length.
    result<done> try_append(std::uint64_t user_data, bytes key, bytes value, const write_options &options = {}) {
        return one(writing(op(CORERING_OP_APPEND, user_data, key, options.keyspace), value, options), options);
    }
    /// Completes with CORERING_REFUSED if the condition does not hold. Otherwise `integer()` is 1
    /// if the key existed.
    result<done> try_erase_if(std::uint64_t user_data, bytes key, const condition &condition,
                              const write_options &options = {}) {
        auto made = op(CORERING_OP_DELETE_IF, user_data, key, options.keyspace);
        made.condition = condition.raw();
        return one(made, options);
    }
    /// The completion's `value()` is the new key.
    result<done> try_put_sequential(std::uint64_t user_data, bytes prefix, bytes value,
                                    const write_options &options = {}) {
        const auto made = op(CORERING_OP_PUT_SEQUENTIAL, user_data, prefix, options.keyspace);
        return one(writing(made, value, options), options);
    }
    /// Completes with CORERING_NOT_FOUND if there is no such key.
    result<done> try_expire(std::uint64_t user_data, bytes key, const expiry &when, const write_options &options = {}) {
        auto timed = when.try_apply(options);
        if (!timed) {
            return timed.error();
        }
        return one(writing(op(CORERING_OP_EXPIRE, user_data, key, options.keyspace), bytes(), *timed), options);
    }
    result<done> try_sync(std::uint64_t user_data) {
        return one(op(CORERING_OP_SYNC, user_data, bytes(), 0), write_options());
    }
    /// Commits a copy of the batch. The completion has the version and the `results()`.
    result<done> try_submit(std::uint64_t user_data, const batch &batch, const write_options &options = {}) {
        const auto raw = options.raw();
        return detail::check(corering_queue_submit_batch(raw_.get(), batch.raw(), &raw, user_data));
    }
    /// The grant arrives as a completion, with the token in `version()`. `session::granted` turns
    /// it into a lock.
    result<done> try_acquire(std::uint64_t user_data, const session &session, bytes name,
                             const lock_options &options = {}) {
        const auto raw = options.raw();
        return detail::check(
            corering_queue_acquire(raw_.get(), &session.key(), name.data(), name.size(), &raw, user_data));
    }
    /// Releases a lock without waiting. Once this call succeeds, `held` no longer owns the lock; if
    /// it fails, as when the queue is full, `held` is unchanged. The completion's `integer()` is the
    /// remaining hold count, and its `version()` is 1 if the lease had already expired.
    result<done> try_release(std::uint64_t user_data, lock &held) {
        if (!held.owns()) {
            return failure{CORERING_ERROR_NOT_HELD, "the lock was already released or moved from"};
        }
        const auto raw = held.options_.raw();
        const status code = corering_queue_release(raw_.get(), &held.session_, held.name().data(), held.name().size(),
                                                   held.release_token(), &raw, user_data);
        if (code >= 0) {
            held.stop_renewal();
            held.db_ = nullptr;
        }
        return detail::check(code);
    }
    /// Opens a session without waiting. `db::opened_session` turns the completion into a `session`.
    result<done> try_open_session(std::uint64_t user_data, const session_options &options = {}) {
        const auto raw = options.raw();
        return detail::check(corering_queue_session_open(raw_.get(), &raw, user_data));
    }
    /// Cancels the lock waits with this tag, and returns false if there are none. Each still
    /// completes: with CORERING_ERROR_LOCK_TIMEOUT, or with the grant if that came first.
    result<bool> try_cancel(std::uint64_t user_data) {
        const status code = corering_queue_cancel(raw_.get(), user_data);
        if (code < 0) {
            return failure::last(code);
        }
        return code == CORERING_OK;
    }
    /// Completes when the session loses a hold or ends. `session::next_loss` reports which.
    result<done> try_lost(std::uint64_t user_data, const session &session) {
        return detail::check(corering_queue_lost(raw_.get(), &session.key(), user_data));
    }
    /// Commits asynchronously. The outcome arrives as a completion.
    result<done> try_commit(std::uint64_t user_data, transaction &tx) {
        const status code = corering_queue_commit(raw_.get(), tx.raw(), user_data);
        tx.committed_ = tx.committed_ || code >= 0;
        return detail::check(code);
    }
    /// Completes when a retried transaction has its turn.
    result<done> try_wait_turn(std::uint64_t user_data, const transaction &tx) {
        return detail::check(corering_queue_wait_turn(raw_.get(), tx.raw(), user_data));
    }
    /// The key lock arrives as a completion, with the value.
    result<done> try_get_for_update(std::uint64_t user_data, const transaction &tx, bytes key,
                                    std::uint32_t keyspace = 0) {
        read_options options;
        options.keyspace = keyspace;
        const auto raw = options.raw();
        return detail::check(
            corering_queue_get_for_update(raw_.get(), tx.raw(), key.data(), key.size(), &raw, user_data));
    }
    /// Reaps up to `limit` available completions without waiting.
    result<std::vector<completion>> try_reap(std::size_t limit = 256) {
        std::vector<corering_result> raw(limit);
        std::size_t count = 0;
        const status code = corering_queue_reap(raw_.get(), raw.data(), raw.size(), &count);
        if (code < 0) {
            return failure::last(code);
        }
        return completions(raw, count);
    }
    /// Like `try_reap`, but waits for the first completion: up to `wait` or, without it, as long as
    /// an operation is in flight. This thread may flush the log itself meanwhile.
    result<std::vector<completion>> try_wait(std::optional<milliseconds> wait = std::nullopt, std::size_t limit = 256) {
        auto done = try_submit_and_wait(nullptr, 0, {}, wait, limit);
        if (!done) {
            return done.error();
        }
        return std::move(done->reaped);
    }
    /// Submits as many operations as fit, then waits like `try_wait`. This is the fastest method
    /// for a thread with no other work.
    result<submitted> try_submit_and_wait(const corering_op *ops, std::size_t count, const write_options &options = {},
                                          std::optional<milliseconds> wait = std::nullopt, std::size_t limit = 256) {
        const auto raw = options.raw();
        std::vector<corering_result> results(limit);
        std::size_t accepted = 0;
        std::size_t reaped = 0;
        const status code =
            corering_queue_submit_and_wait(raw_.get(), ops, count, &raw, &accepted, detail::wait_ms(wait),
                                           results.data(), results.size(), &reaped);
        if (code < 0) {
            return failure::last(code);
        }
        return submitted{accepted, completions(results, reaped)};
    }
    CORERING_THROWING(
        int fd() const { return try_fd().value(); }
        void get(std::uint64_t user_data, bytes key, std::uint32_t keyspace = 0) {
            (void)try_get(user_data, key, keyspace).value();
        }
        void put(std::uint64_t user_data, bytes key, bytes value, const write_options &options = {}) {
            (void)try_put(user_data, key, value, options).value();
        }
        void erase(std::uint64_t user_data, bytes key, const write_options &options = {}) {
            (void)try_erase(user_data, key, options).value();
        }
        void put_if(std::uint64_t user_data, bytes key, bytes value, const condition &condition,
                    const write_options &options = {}) {
            (void)try_put_if(user_data, key, value, condition, options).value();
        }
        void incr(std::uint64_t user_data, bytes key, std::int64_t by, const write_options &options = {}) {
            (void)try_incr(user_data, key, by, options).value();
        }
        void append(std::uint64_t user_data, bytes key, bytes value, const write_options &options = {}) {
            (void)try_append(user_data, key, value, options).value();
        }
        void erase_if(std::uint64_t user_data, bytes key, const condition &condition,
                      const write_options &options = {}) {
            (void)try_erase_if(user_data, key, condition, options).value();
        }
        void put_sequential(std::uint64_t user_data, bytes prefix, bytes value, const write_options &options = {}) {
            (void)try_put_sequential(user_data, prefix, value, options).value();
        }
        void expire(std::uint64_t user_data, bytes key, const expiry &when, const write_options &options = {}) {
            (void)try_expire(user_data, key, when, options).value();
        }
        void sync(std::uint64_t user_data) { (void)try_sync(user_data).value(); }
        void submit(std::uint64_t user_data, const batch &batch, const write_options &options = {}) {
            (void)try_submit(user_data, batch, options).value();
        }
        void acquire(std::uint64_t user_data, const session &session, bytes name, const lock_options &options = {}) {
            (void)try_acquire(user_data, session, name, options).value();
        }
        void release(std::uint64_t user_data, lock &held) { (void)try_release(user_data, held).value(); }
        void open_session(std::uint64_t user_data, const session_options &options = {}) {
            (void)try_open_session(user_data, options).value();
        }
        bool cancel(std::uint64_t user_data) { return try_cancel(user_data).value(); }
        void lost(std::uint64_t user_data, const session &session) { (void)try_lost(user_data, session).value(); }
        void commit(std::uint64_t user_data, transaction &tx) { (void)try_commit(user_data, tx).value(); }
        void wait_turn(std::uint64_t user_data, const transaction &tx) { (void)try_wait_turn(user_data, tx).value(); }
        void get_for_update(std::uint64_t user_data, const transaction &tx, bytes key, std::uint32_t keyspace = 0) {
            (void)try_get_for_update(user_data, tx, key, keyspace).value();
        }
        std::vector<completion> reap(std::size_t limit = 256) { return try_reap(limit).value(); }
        std::vector<completion> wait(std::optional<milliseconds> wait = std::nullopt, std::size_t limit = 256) {
            return try_wait(wait, limit).value();
        }
        submitted submit_and_wait(const corering_op *ops, std::size_t count, const write_options &options = {},
                                  std::optional<milliseconds> wait = std::nullopt, std::size_t limit = 256) {
            return try_submit_and_wait(ops, count, options, wait, limit).value();
        })

private:
    static std::vector<completion> completions(const std::vector<corering_result> &raw, std::size_t count) {
        std::vector<completion> made;
        made.reserve(count);
        for (std::size_t n = 0; n < count; n++) {
            made.emplace_back(raw[n]);
        }
        return made;
    }
    static corering_op op(std::uint32_t kind, std::uint64_t user_data, bytes key, std::uint32_t keyspace) {
        corering_op made{};
        made.kind = kind;
        made.keyspace = keyspace;
        made.key = key.data();
        made.key_len = key.size();
        made.user_data = user_data;
        return made;
    }
    static corering_op writing(corering_op made, bytes value, const write_options &options) {
        const auto raw = options.raw();
        made.value = value.data();
        made.value_len = value.size();
        made.ttl_ms = raw.ttl_ms;
        made.expires_at_ms = raw.expires_at_ms;
        return made;
    }
    /* Expiry and keyspace are in the operation. The call gets only the durability, the guards and
     * the session. */
    result<done> one(const corering_op &made, const write_options &options) {
        write_options level;
        level.durability = options.durability;
        level.guards = options.guards;
        level.session = options.session;
        auto accepted = try_submit(&made, 1, level);
        if (!accepted) {
            return accepted.error();
        }
        return done{};
    }

    detail::handle<corering_queue, corering_queue_free> raw_;
    const corering_db *owner_ = nullptr;
};

} // namespace corering

#endif /* CORERING_QUEUE_HPP */
