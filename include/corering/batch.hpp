/* Write batches. Include <corering.hpp> instead of this file. */
#ifndef CORERING_BATCH_HPP
#define CORERING_BATCH_HPP

#ifndef CORERING_HPP
#error "include <corering.hpp>"
#endif

namespace corering {

/// An atomic write batch: all of its writes take effect or none, across any shards.
class batch {
public:
    explicit batch(corering_batch *raw) noexcept : raw_(raw) {}
    batch(corering_batch *raw, const corering_db *owner) noexcept : raw_(raw), owner_(owner) {}
    /// Its database, or null if it was made from a raw handle alone.
    const corering_db *owner() const noexcept { return owner_; }
    corering_batch *raw() const noexcept { return raw_.get(); }

    result<done> try_put(corering::bytes key, corering::bytes value, const write_options &options = {}) {
        const auto raw = options.raw();
        return detail::check(corering_batch_put(raw_.get(), key.data(), key.size(), value.data(), value.size(), &raw));
    }
    result<done> try_erase(corering::bytes key, const write_options &options = {}) {
        const auto raw = options.raw();
        return detail::check(corering_batch_delete(raw_.get(), key.data(), key.size(), &raw));
    }
    /// Deletes a range like `db::erase_range`, including the batch's earlier writes in it.
    result<done> try_erase_range(const range &keys) {
        const auto raw = keys.raw();
        return detail::check(corering_batch_delete_range(raw_.get(), &raw));
    }
    /// A blind update like `db::incr`; see `committed`. Its result is the new number.
    result<update_index> try_incr(corering::bytes key, std::int64_t by = 1, const write_options &options = {}) {
        return detail::add_update(corering_batch_incr, raw_.get(), key, options, by);
    }
    /// A blind update like `db::append`. Its result is the new length.
    result<update_index> try_append(corering::bytes key, corering::bytes value, const write_options &options = {}) {
        return detail::add_update(corering_batch_append, raw_.get(), key, options, value.data(), value.size());
    }
    /// A blind update that deletes the key. If the condition does not hold, the commit fails with
    /// CORERING_ERROR_CONDITION_FAILED. Its result is 1 if the key existed, else 0.
    result<update_index> try_erase_if(corering::bytes key, const condition &condition, const write_options &options = {}) {
        return detail::add_update(corering_batch_delete_if, raw_.get(), key, options, &condition.raw());
    }
    /// A blind update like `db::put_sequential`. Its result is the number for `sequential_key`.
    result<update_index> try_put_sequential(corering::bytes prefix, corering::bytes value,
                                            const write_options &options = {}) {
        return detail::add_update(corering_batch_put_sequential, raw_.get(), prefix, options, value.data(),
                                  value.size());
    }
    /// A blind update like `db::expire`. Its result is 1 if the key existed, else 0.
    result<update_index> try_expire(corering::bytes key, const expiry &when, const write_options &options = {}) {
        auto timed = when.try_apply(options);
        if (!timed) {
            return timed.error();
        }
        return detail::add_update(corering_batch_expire, raw_.get(), key, *timed);
    }
    result<done> try_clear() { return detail::check(corering_batch_clear(raw_.get())); }
    result<std::size_t> try_size() const {
        std::size_t count = 0;
        const status code = corering_batch_len(raw_.get(), &count);
        if (code < 0) {
            return failure::last(code);
        }
        return count;
    }
    /// The size that counts towards the limit of 128 MiB: all keys and values, and 20 more bytes
    /// for each blind update.
    result<std::size_t> try_bytes() const {
        return detail::output<std::size_t>([&](std::size_t *out) { return corering_batch_bytes(raw_.get(), out); });
    }
    /// Commits all writes atomically. The batch keeps them, so that a rejected commit can be
    /// retried. Keyspace and expiry are set per write, and are rejected here if no write has them.
    result<std::uint64_t> try_commit(const write_options &options = {}) {
        const auto raw = options.raw();
        std::uint64_t version = 0;
        const status code = corering_batch_commit(raw_.get(), &raw, &version);
        if (code < 0) {
            return failure::last(code);
        }
        return version;
    }
    /// Like `try_commit`, and returns the results of the blind updates.
    result<committed> try_commit_results(const write_options &options = {}) {
        const auto raw = options.raw();
        std::uint64_t version = 0;
        corering_value results;
        const status code = corering_batch_commit_results(raw_.get(), &raw, &version, &results);
        if (code < 0) {
            return failure::last(code);
        }
        return committed{version, detail::update_results(value(results).view())};
    }
    CORERING_THROWING(
        batch &put(corering::bytes key, corering::bytes value, const write_options &options = {}) {
            (void)try_put(key, value, options).value();
            return *this;
        }
        batch &erase(corering::bytes key, const write_options &options = {}) {
            (void)try_erase(key, options).value();
            return *this;
        }
        batch &erase_range(const range &keys) {
            (void)try_erase_range(keys).value();
            return *this;
        }
        batch &incr(corering::bytes key, std::int64_t by = 1, const write_options &options = {}) {
            (void)try_incr(key, by, options).value();
            return *this;
        }
        batch &append(corering::bytes key, corering::bytes value, const write_options &options = {}) {
            (void)try_append(key, value, options).value();
            return *this;
        }
        batch &erase_if(corering::bytes key, const condition &condition, const write_options &options = {}) {
            (void)try_erase_if(key, condition, options).value();
            return *this;
        }
        batch &put_sequential(corering::bytes prefix, corering::bytes value, const write_options &options = {}) {
            (void)try_put_sequential(prefix, value, options).value();
            return *this;
        }
        batch &expire(corering::bytes key, const expiry &when, const write_options &options = {}) {
            (void)try_expire(key, when, options).value();
            return *this;
        }
        void clear() { (void)try_clear().value(); }
        std::size_t size() const { return try_size().value(); }
        std::size_t bytes() const { return try_bytes().value(); }
        committed commit_results(const write_options &options = {}) { return try_commit_results(options).value(); }
        std::uint64_t commit(const write_options &options = {}) { return try_commit(options).value(); })

private:
    detail::handle<corering_batch, corering_batch_free> raw_;
    const corering_db *owner_ = nullptr;
};

} // namespace corering

#endif /* CORERING_BATCH_HPP */
