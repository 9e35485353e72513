/* Snapshots and iterators, then the other classes. Include <corering.hpp> instead of this file. */
#ifndef CORERING_OBJECTS_HPP
#define CORERING_OBJECTS_HPP

#ifndef CORERING_HPP
#error "include <corering.hpp>"
#endif

/* Wraps the throwing API: each function calls its try_ form and unwraps the result. */
#ifndef CORERING_NO_EXCEPTIONS
#define CORERING_THROWING(...) __VA_ARGS__
#else
#define CORERING_THROWING(...)
#endif

#include "locks.hpp"

namespace corering {

/// A consistent read view of the whole database.
class snapshot {
public:
    explicit snapshot(corering_snapshot *raw) noexcept : raw_(raw) {}
    corering_snapshot *raw() const noexcept { return raw_.get(); }

    result<std::uint64_t> try_version() const {
        std::uint64_t version = 0;
        const status code = corering_snapshot_version(raw_.get(), &version);
        if (code < 0) {
            return failure::last(code);
        }
        return version;
    }
    CORERING_THROWING(std::uint64_t version() const { return try_version().value(); })

private:
    detail::handle<corering_snapshot, corering_snapshot_free> raw_;
};

namespace detail {

/* A moved-from snapshot has a null handle, which in options would mean the latest state. Pass an
 * invalid handle instead, which the library rejects. */
inline corering_snapshot *handle_of(const snapshot *given) noexcept {
    if (given == nullptr) {
        return nullptr;
    }
    return given->raw() != nullptr ? given->raw() : reinterpret_cast<corering_snapshot *>(UINTPTR_MAX);
}

} // namespace detail

inline corering_read_options read_options::raw() const {
    corering_read_options raw{};
    raw.struct_size = sizeof raw;
    raw.keyspace = keyspace;
    raw.snapshot = detail::handle_of(snapshot);
    return raw;
}

inline corering_scan_options range::raw() const {
    corering_scan_options raw{};
    raw.struct_size = sizeof raw;
    raw.keyspace = keyspace;
    raw.flags = (reverse ? CORERING_SCAN_REVERSE : 0u) | (lower_exclusive ? CORERING_SCAN_LOWER_EXCLUSIVE : 0u) |
                (upper_inclusive ? CORERING_SCAN_UPPER_INCLUSIVE : 0u) | (strings_only ? CORERING_SCAN_STRINGS_ONLY : 0u) |
                (keys_only ? CORERING_SCAN_KEYS_ONLY : 0u) | (all_keys ? CORERING_SCAN_ALL_KEYS : 0u);
    const auto set = [](const std::optional<owned_bytes> &bound, const void *&data, std::size_t &len) {
        data = bound ? bound->data() : nullptr;
        len = bound ? bound->size() : 0;
    };
    set(lower, raw.lower, raw.lower_len);
    set(upper, raw.upper, raw.upper_len);
    set(prefix, raw.prefix, raw.prefix_len);
    raw.limit = limit;
    raw.snapshot = detail::handle_of(snapshot);
    return raw;
}

/// A cursor over a range of keys, on a consistent view. It starts before the first entry. "After",
/// "before", "first" and "last" refer to the order of the scan, which `range::reverse` inverts.
class iterator {
public:
    explicit iterator(corering_iterator *raw) noexcept : raw_(raw) {}
    corering_iterator *raw() const noexcept { return raw_.get(); }

    /// The next entry, or none at the end.
    result<std::optional<entry>> try_next() { return move_by(corering_iterator_next); }
    /// The entry before the one that was returned last, or none at the start. After the end it is
    /// the last entry. `range::limit` does not apply. A change of direction costs a seek.
    result<std::optional<entry>> try_prev() { return move_by(corering_iterator_prev); }
    /// Finds the first entry at or after `key`. The following `next`, `prev` or loop returns that
    /// entry first. If there is none, the result is false and the iterator is after the last entry.
    ///
    /// Every seek keeps the view and the range, and restarts `range::limit`. `key` may be outside
    /// the range, or the key of this iterator's current entry.
    result<bool> try_seek(bytes key) { return seek_to(key, CORERING_SEEK_AT_OR_AFTER); }
    /// Like `try_seek`, for the last entry at or before `key`. If there is none, the iterator is
    /// before the first entry.
    result<bool> try_seek_back(bytes key) { return seek_to(key, CORERING_SEEK_AT_OR_BEFORE); }
    /// Like `try_seek`, for the first entry of the range.
    result<bool> try_seek_first() { return seek_to(bytes(), CORERING_SEEK_FIRST); }
    /// Like `try_seek_back`, for the last entry of the range.
    result<bool> try_seek_last() { return seek_to(bytes(), CORERING_SEEK_LAST); }

#ifndef CORERING_NO_EXCEPTIONS
    std::optional<entry> next() { return try_next().value(); }
    std::optional<entry> prev() { return try_prev().value(); }
    bool seek(bytes key) { return try_seek(key).value(); }
    bool seek_back(bytes key) { return try_seek_back(key).value(); }
    bool seek_first() { return try_seek_first().value(); }
    bool seek_last() { return try_seek_last().value(); }

    /// For `for (const corering::entry &e : db.scan(...))`.
    class step {
    public:
        using iterator_category = std::input_iterator_tag;
        using value_type = entry;
        using difference_type = std::ptrdiff_t;
        using pointer = const entry *;
        using reference = const entry &;

        step() = default;
        explicit step(iterator *from) : from_(from), at_(from->next()) {}
        reference operator*() const noexcept { return *at_; }
        pointer operator->() const noexcept { return &*at_; }
        step &operator++() {
            at_ = from_->next();
            return *this;
        }
        void operator++(int) { ++*this; }
        friend bool operator==(const step &a, const step &b) noexcept {
            return a.at_.has_value() == b.at_.has_value();
        }
        friend bool operator!=(const step &a, const step &b) noexcept { return !(a == b); }

    private:
        iterator *from_ = nullptr;
        std::optional<entry> at_;
    };
    step begin() { return step(this); }
    step end() const { return step(); }
#endif

private:
    template <class Move>
    result<std::optional<entry>> move_by(Move call) {
        corering_entry raw;
        const status code = call(raw_.get(), &raw);
        if (code < 0) {
            return failure::last(code);
        }
        if (code == CORERING_END) {
            return std::optional<entry>();
        }
        return std::optional<entry>(entry{detail::view(raw.key, raw.key_len), detail::view(raw.value, raw.value_len),
                                          raw.version, raw.expires_at_ms});
    }
    result<bool> seek_to(bytes key, std::uint32_t mode) {
        return detail::found(corering_iterator_seek(raw_.get(), key.data(), key.size(), mode));
    }

    detail::handle<corering_iterator, corering_iterator_free> raw_;
};

} // namespace corering

/* Each file uses those before it. */
#include "updates.hpp"

#include "batch.hpp"
#include "load.hpp"
#include "maintenance.hpp"
#include "transactions.hpp"
#include "tuple.hpp"
#include "watch.hpp"

#include "queue.hpp"

#include "db.hpp"

#endif /* CORERING_OBJECTS_HPP */
