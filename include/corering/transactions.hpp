/* Transactions. Include <corering.hpp> instead of this file. */
#ifndef CORERING_TRANSACTIONS_HPP
#define CORERING_TRANSACTIONS_HPP

#ifndef CORERING_HPP
#error "include <corering.hpp>"
#endif

#include <array>

namespace corering {

/// A transaction that waits for its coordinator's decision; see `db::prepared`.
struct prepared_transaction {
    std::string name;
    std::uint64_t prepared_unix_ms = 0;
};

/// Options for beginning a transaction.
struct transaction_options {
    std::uint32_t isolation = CORERING_ISOLATION_STRICT;
    corering::durability durability{};
    /// Writes are refused; it never waits and never aborts.
    bool read_only = false;
    /// The transaction is aborted after it has been open this long; zero: a minute.
    lifetime timeout{};
    /// How long after the commit `db::fate` can report it; none: ten minutes; zero: not at all,
    /// which saves a write.
    std::optional<milliseconds> remember{};
    /// For a retry: the `number()` of the previous attempt, whose age it keeps. Zero: a new
    /// transaction.
    std::uint64_t again = 0;

    static transaction_options reading() {
        transaction_options made;
        made.read_only = true;
        return made;
    }

    corering_tx_options raw() const {
        corering_tx_options raw{};
        raw.struct_size = sizeof raw;
        raw.isolation = isolation;
        raw.durability = durability.level;
        raw.interval_ms = durability.interval_ms;
        raw.timeout_ms = timeout.raw();
        raw.remember_ms = remember ? detail::span_ms(*remember) : 0;
        raw.flags = (read_only ? CORERING_TX_READ_ONLY : 0u) |
                    (remember && remember->count() <= 0 ? CORERING_TX_NO_FATE : 0u);
        raw.again = again;
        return raw;
    }
};

/// A permanently unique transaction id.
using transaction_id = std::array<std::uint8_t, 16>;

class savepoint;

/// A transaction over any keys: its writes take effect atomically at `commit`. Destruction rolls it
/// back. For one thread at a time.
class transaction {
public:
    explicit transaction(corering_tx *raw) noexcept : raw_(raw) {}
    transaction(corering_tx *raw, const corering_db *owner) noexcept : raw_(raw), owner_(owner) {}
    /// Its database, or null if it was made from a raw handle alone.
    const corering_db *owner() const noexcept { return owner_; }
    corering_tx *raw() const noexcept { return raw_.get(); }

    /// For `db::fate`.
    result<transaction_id> try_id() const {
        corering_tx_id raw;
        const status code = corering_tx_get_id(raw_.get(), &raw);
        if (code < 0) {
            return failure::last(code);
        }
        transaction_id id;
        std::copy(std::begin(raw.bytes), std::end(raw.bytes), id.begin());
        return id;
    }
    /// Its age, for `transaction_options::again`.
    result<std::uint64_t> try_number() const {
        std::uint64_t number = 0;
        const status code = corering_tx_number(raw_.get(), &number);
        if (code < 0) {
            return failure::last(code);
        }
        return number;
    }
    /// For a retry: waits until it has locked the keys on which earlier attempts conflicted.
    /// `db::transact` calls this.
    result<done> try_wait_turn() { return detail::check(corering_tx_wait_turn(raw_.get())); }
    /// The value as the transaction sees it, own writes included.
    result<std::optional<value>> try_get(bytes key, std::uint32_t keyspace = 0) {
        return read(corering_tx_get, key, keyspace);
    }
    /// Locks the key and returns its latest value. No other transaction can change or lock the key
    /// until this one ends.
    result<std::optional<value>> try_get_for_update(bytes key, std::uint32_t keyspace = 0) {
        return read(corering_tx_get_for_update, key, keyspace);
    }
    result<done> try_put(bytes key, bytes value, const write_options &options = {}) {
        const auto raw = options.raw();
        return detail::check(corering_tx_put(raw_.get(), key.data(), key.size(), value.data(), value.size(), &raw));
    }
    result<done> try_erase(bytes key, const write_options &options = {}) {
        const auto raw = options.raw();
        return detail::check(corering_tx_delete(raw_.get(), key.data(), key.size(), &raw));
    }
    /// Whether the condition held.
    result<bool> try_put_if(bytes key, bytes value, const condition &condition, const write_options &options = {}) {
        const auto raw = options.raw();
        const status code = corering_tx_put_if(raw_.get(), key.data(), key.size(), value.data(), value.size(),
                                               &condition.raw(), &raw);
        if (code < 0) {
            return failure::last(code);
        }
        return code == CORERING_OK;
    }
    /// Deletes a range like `db::erase_range`, including the transaction's earlier writes in it. It is not
    /// a read: the commit also deletes keys that others have written in the meantime.
    result<done> try_erase_range(const range &keys) {
        const auto raw = keys.raw();
        return detail::check(corering_tx_delete_range(raw_.get(), &raw));
    }
    /// A blind update like `db::incr`; see `committed`. Its result is the new number.
    ///
    /// A blind update is not a read, so transactions that only update a key do not conflict over
    /// it. A later get or scan of the key sees the update, and is a read.
    result<update_index> try_incr(bytes key, std::int64_t by = 1, const write_options &options = {}) {
        return detail::add_update(corering_tx_incr, raw_.get(), key, options, by);
    }
    /// A blind update like `db::append`. Its result is the new length.
    result<update_index> try_append(bytes key, bytes value, const write_options &options = {}) {
        return detail::add_update(corering_tx_append, raw_.get(), key, options, value.data(), value.size());
    }
    /// A blind update that deletes the key. If the condition does not hold, the commit fails with
    /// CORERING_ERROR_CONDITION_FAILED. Its result is 1 if the key existed, else 0.
    result<update_index> try_erase_if(bytes key, const condition &condition, const write_options &options = {}) {
        return detail::add_update(corering_tx_delete_if, raw_.get(), key, options, &condition.raw());
    }
    /// A blind update like `db::put_sequential`. Its result is the number for `sequential_key`.
    /// The transaction's own reads do not see the new key.
    result<update_index> try_put_sequential(bytes prefix, bytes value, const write_options &options = {}) {
        return detail::add_update(corering_tx_put_sequential, raw_.get(), prefix, options, value.data(),
                                  value.size());
    }
    /// A blind update like `db::expire`. Its result is 1 if the key existed, else 0.
    result<update_index> try_expire(bytes key, const expiry &when, const write_options &options = {}) {
        auto timed = when.try_apply(options);
        if (!timed) {
            return timed.error();
        }
        return detail::add_update(corering_tx_expire, raw_.get(), key, *timed);
    }
    /// The number of entries that `scan` would return. The range counts as read.
    result<std::uint64_t> try_count(const range &over = {}) {
        const auto raw = over.raw();
        return detail::output<std::uint64_t>(
            [&](std::uint64_t *out) { return corering_tx_count(raw_.get(), &raw, out); });
    }
    /// Entries as the transaction sees them, read a page at a time until the first seek or `prev`.
    result<iterator> try_scan(const range &over = {}) {
        const auto raw = over.raw();
        corering_iterator *made = nullptr;
        const status code = corering_tx_scan(raw_.get(), &raw, &made);
        if (code < 0) {
            return failure::last(code);
        }
        return iterator(made);
    }
    /// The commit fails as fenced unless this lock is held then.
    result<done> try_guard(const lock &lock) {
        const corering_guard guard = lock.guard();
        return detail::check(corering_tx_guard(raw_.get(), &guard, 1));
    }
    inline result<savepoint> try_new_savepoint();
    result<corering_tx_usage> try_usage() const {
        corering_tx_usage usage{};
        usage.struct_size = sizeof usage;
        const status code = corering_tx_get_usage(raw_.get(), &usage);
        if (code < 0) {
            return failure::last(code);
        }
        return usage;
    }
    /// Returns the commit version; 0 if it wrote nothing. The transaction ends, whatever the
    /// outcome.
    result<std::uint64_t> try_commit() {
        std::uint64_t version = 0;
        const status code = corering_tx_commit(raw_.get(), &version);
        committed_ = committed_ || code >= 0 || corering_status_may_have_committed(code);
        if (code < 0) {
            return failure::last(code);
        }
        return version;
    }
    /// The first phase of a two-phase commit: stores the transaction durably under `name`, and ends
    /// it. Its keys are held until `db::commit_prepared` or `db::rollback_prepared`.
    result<done> try_prepare(bytes name) {
        const status code = corering_tx_prepare(raw_.get(), name.data(), name.size(), nullptr);
        committed_ = committed_ || code >= 0 || corering_status_may_have_committed(code);
        return detail::check(code);
    }
    /// Like `try_commit`, and returns the results of the blind updates. Updates that were rolled
    /// back to a savepoint have none, and later ones reuse their indexes.
    result<committed> try_commit_results() {
        std::uint64_t version = 0;
        corering_value results;
        const status code = corering_tx_commit_results(raw_.get(), &version, &results);
        committed_ = committed_ || code >= 0 || corering_status_may_have_committed(code);
        if (code < 0) {
            return failure::last(code);
        }
        return committed{version, detail::update_results(value(results).view())};
    }
    /// Whether it was committed, was submitted to a queue for commit, or has an unknown outcome.
    /// `db::transact` then does not retry it.
    bool may_have_committed() const noexcept { return committed_; }
    result<done> try_rollback() { return detail::check(corering_tx_rollback(raw_.get())); }

    CORERING_THROWING(
        transaction_id id() const { return try_id().value(); }
        std::uint64_t number() const { return try_number().value(); }
        void wait_turn() { (void)try_wait_turn().value(); }
        std::optional<value> get(bytes key, std::uint32_t keyspace = 0) { return try_get(key, keyspace).value(); }
        std::optional<value> get_for_update(bytes key, std::uint32_t keyspace = 0) {
            return try_get_for_update(key, keyspace).value();
        }
        void put(bytes key, bytes value, const write_options &options = {}) {
            (void)try_put(key, value, options).value();
        }
        void erase(bytes key, const write_options &options = {}) { (void)try_erase(key, options).value(); }
        bool put_if(bytes key, bytes value, const condition &condition, const write_options &options = {}) {
            return try_put_if(key, value, condition, options).value();
        }
        void erase_range(const range &keys) {
            (void)try_erase_range(keys).value();
        }
        update_index incr(bytes key, std::int64_t by = 1, const write_options &options = {}) {
            return try_incr(key, by, options).value();
        }
        update_index append(bytes key, bytes value, const write_options &options = {}) {
            return try_append(key, value, options).value();
        }
        update_index erase_if(bytes key, const condition &condition, const write_options &options = {}) {
            return try_erase_if(key, condition, options).value();
        }
        update_index put_sequential(bytes prefix, bytes value, const write_options &options = {}) {
            return try_put_sequential(prefix, value, options).value();
        }
        update_index expire(bytes key, const expiry &when, const write_options &options = {}) {
            return try_expire(key, when, options).value();
        }
        std::uint64_t count(const range &over = {}) { return try_count(over).value(); }
        iterator scan(const range &over = {}) { return try_scan(over).value(); }
        void guard(const lock &lock) { (void)try_guard(lock).value(); }
        inline savepoint new_savepoint();
        corering_tx_usage usage() const { return try_usage().value(); }
        std::uint64_t commit() { return try_commit().value(); }
        committed commit_results() { return try_commit_results().value(); }
        void prepare(bytes name) { (void)try_prepare(name).value(); }
        void rollback() { (void)try_rollback().value(); })

private:
    template <class Get>
    result<std::optional<value>> read(Get call, bytes key, std::uint32_t keyspace) {
        read_options options;
        options.keyspace = keyspace;
        const auto raw = options.raw();
        corering_value found;
        const status code = call(raw_.get(), key.data(), key.size(), &raw, &found);
        if (code < 0) {
            return failure::last(code);
        }
        return code == CORERING_NOT_FOUND ? std::optional<value>() : std::optional<value>(value(found));
    }

    friend class completion_queue;

    detail::handle<corering_tx, corering_tx_free> raw_;
    const corering_db *owner_ = nullptr;
    bool committed_ = false;
};

/// A savepoint. Destruction discards the writes made since, unless `keep` was called. Its
/// transaction must not be destroyed or moved first.
class savepoint {
public:
    savepoint(corering_tx *tx, std::uint64_t number) noexcept : tx_(tx), number_(number) {}
    savepoint(savepoint &&other) noexcept : tx_(std::exchange(other.tx_, nullptr)), number_(other.number_) {}
    savepoint(const savepoint &) = delete;
    savepoint &operator=(const savepoint &) = delete;
    ~savepoint() { (void)roll_back_once(); }

    /// Releases the savepoint and keeps the writes made since.
    result<done> try_keep() { return detail::check(corering_tx_release(std::exchange(tx_, nullptr), number_)); }
    /// Discards the writes made since the savepoint.
    result<done> try_rollback() { return detail::check(roll_back_once()); }

    CORERING_THROWING(
        void keep() { (void)try_keep().value(); }
        void rollback() { (void)try_rollback().value(); })

private:
    status roll_back_once() {
        if (tx_ == nullptr) {
            return CORERING_OK;
        }
        const status code = corering_tx_rollback_to(tx_, number_);
        return code < 0 ? code : corering_tx_release(std::exchange(tx_, nullptr), number_);
    }

    corering_tx *tx_;
    std::uint64_t number_;
};

inline result<savepoint> transaction::try_new_savepoint() {
    std::uint64_t number = 0;
    const status code = corering_tx_savepoint(raw_.get(), &number);
    if (code < 0) {
        return failure::last(code);
    }
    return savepoint(raw_.get(), number);
}

CORERING_THROWING(inline savepoint transaction::new_savepoint() { return try_new_savepoint().value(); })

} // namespace corering

#endif /* CORERING_TRANSACTIONS_HPP */
