/* Watches. Include <corering.hpp> instead of this file. */
#ifndef CORERING_WATCH_HPP
#define CORERING_WATCH_HPP

#ifndef CORERING_HPP
#error "include <corering.hpp>"
#endif

#include <tuple>

namespace corering {

/// What is watched: one key, a range, or, by default, all keys that begin with `prefix`.
struct watch_options {
    std::uint32_t keyspace = 0;
    std::optional<owned_bytes> key{};
    owned_bytes prefix{};
    /// Deliver all changes after this version; none: start now.
    std::optional<std::uint64_t> since{};
    /// Bytes of unread changes that may queue before the watch fails as lagged; 0: 32 MiB.
    std::uint64_t limit_bytes = 0;
    /// With either bound, the keys from `lower` (inclusive) to `upper` (exclusive) are watched.
    /// They cannot be combined with `key` or `prefix`.
    std::optional<owned_bytes> lower{};
    std::optional<owned_bytes> upper{};
    /// Fills `change::previous`. Each write to a watched key then first reads that key.
    bool previous = false;
};

/// The value that a key had before a change.
struct previous_value {
    std::string value;
    std::uint64_t version;
    std::uint64_t expires_at_ms;
};

/// What happened to a key, or to a range of keys.
struct change {
    std::string key;
    /// None: the key was deleted.
    std::optional<std::string> value;
    std::uint64_t expires_at_ms;
    std::uint32_t keyspace;
    /// All keys from `key` (inclusive) to `upper` (exclusive; none: no bound) were deleted. The
    /// range is clipped to what is watched. A watch of one key gets an ordinary delete instead.
    bool is_range = false;
    std::optional<std::string> upper{};
    /// With `watch_options::previous`: the old value; none if there was none or it is unavailable.
    std::optional<previous_value> previous{};
    /// The old value is not known, as for a change that was replayed from the log.
    bool previous_unavailable = false;

    /// For structured bindings, which name the first four members.
    template <std::size_t Index>
    auto &get() noexcept {
        return std::get<Index>(std::tie(key, value, expires_at_ms, keyspace));
    }
    template <std::size_t Index>
    const auto &get() const noexcept {
        return std::get<Index>(std::tie(key, value, expires_at_ms, keyspace));
    }
};

/// All changes that one commit made to what is watched.
struct watch_event {
    std::uint64_t version;
    std::vector<change> changes;
};

/// Delivers every change once, in commit order, until it is destroyed. For one thread at a time,
/// except that another may call `stop`. It fails with CORERING_ERROR_LAGGED if its consumer falls
/// behind, and with CORERING_ERROR_COMPACTED if it starts too far back. `progress` then returns the
/// version to watch from.
class watch {
public:
    explicit watch(corering_watch *raw) noexcept : raw_(raw) {}
    corering_watch *raw() const noexcept { return raw_.get(); }

    static result<watch> try_open(corering_db *db, const watch_options &options = {}) {
        const bool is_range = options.lower || options.upper;
        if (is_range && (options.key || !options.prefix.empty())) {
            return detail::invalid("a watch with bounds takes neither a key nor a prefix");
        }
        // The C call reads an empty upper bound as none.
        if (options.upper && options.upper->empty()) {
            return detail::invalid("the upper bound of a watch is empty");
        }
        corering_watch_options raw{};
        raw.struct_size = sizeof raw;
        raw.keyspace = options.keyspace;
        const owned_bytes &watched = options.key ? *options.key : options.lower ? *options.lower : options.prefix;
        raw.key = watched.data();
        raw.key_len = watched.size();
        raw.upper = options.upper ? options.upper->data() : nullptr;
        raw.upper_len = options.upper ? options.upper->size() : 0;
        raw.flags = (options.key || is_range ? 0u : CORERING_WATCH_PREFIX) | (is_range ? CORERING_WATCH_RANGE : 0u) |
                    (options.since ? CORERING_WATCH_FROM : 0u) | (options.previous ? CORERING_WATCH_PREVIOUS : 0u);
        raw.from = options.since.value_or(0);
        raw.limit_bytes = options.limit_bytes;
        corering_watch *made = nullptr;
        const status code = corering_watch_new(db, &raw, &made);
        if (code < 0) {
            return failure::last(code);
        }
        watch opened(made);
        opened.has_previous_ = options.previous;
        return opened;
    }

    /// Returns the next event, or nothing on timeout. Without `wait` there is no timeout.
    result<std::optional<watch_event>> try_next(std::optional<milliseconds> wait = std::nullopt) {
        const std::uint64_t wait_ms = detail::wait_ms(wait);
        watch_event event{0, {}};
        for (;;) {
            corering_change raw;
            const status code = corering_watch_next(raw_.get(), wait_ms, &raw);
            if (code < 0) {
                return failure::last(code);
            }
            if (code == CORERING_END) {
                return std::optional<watch_event>();
            }
            event.version = raw.version;
            change made{std::string(detail::view(raw.key, raw.key_len)), std::nullopt, raw.expires_at_ms, raw.keyspace};
            made.is_range = (raw.flags & CORERING_CHANGE_RANGE) != 0;
            if ((raw.flags & CORERING_CHANGE_DELETED) == 0) {
                made.value = std::string(detail::view(raw.value, raw.value_len));
            } else if (made.is_range && raw.value_len != 0) {
                made.upper = std::string(detail::view(raw.value, raw.value_len));
            }
            if (const status added = add_previous(made); added < 0) {
                return failure::last(added);
            }
            event.changes.push_back(std::move(made));
            if ((raw.flags & CORERING_CHANGE_MORE) == 0) {
                return std::optional<watch_event>(std::move(event));
            }
        }
    }
    /// The version up to which all changes were read. A new watch from it misses nothing.
    result<std::uint64_t> try_progress() const {
        std::uint64_t version = 0;
        const status code = corering_watch_progress(raw_.get(), &version);
        if (code < 0) {
            return failure::last(code);
        }
        return version;
    }
    /// Stops the watch. Blocked and later calls return CORERING_ERROR_CLOSED. A second stop does
    /// nothing.
    result<done> try_stop() {
        /* Keep the freed handle: another thread may be reading it, and the library returns CLOSED
         * for it. */
        const status code = corering_watch_free(raw_.get());
        return detail::check(code == CORERING_ERROR_CLOSED ? status(CORERING_OK) : code);
    }

    CORERING_THROWING(
        std::optional<watch_event> next(std::optional<milliseconds> wait = std::nullopt) {
            return try_next(wait).value();
        }
        std::uint64_t progress() const { return try_progress().value(); }
        void stop() { (void)try_stop().value(); })

#ifndef CORERING_NO_EXCEPTIONS
    /// `for (const auto &event : watch)`: waits for each, and ends with `stop` or with its database.
    class events {
    public:
        using iterator_category = std::input_iterator_tag;
        using value_type = watch_event;
        using difference_type = std::ptrdiff_t;
        using pointer = const watch_event *;
        using reference = const watch_event &;

        explicit events(watch *of) : watch_(of) { step(); }
        reference operator*() const noexcept { return event_; }
        pointer operator->() const noexcept { return &event_; }
        events &operator++() {
            step();
            return *this;
        }
        bool operator==(const events &other) const noexcept { return watch_ == other.watch_; }
        bool operator!=(const events &other) const noexcept { return watch_ != other.watch_; }

    private:
        void step() {
            if (watch_ == nullptr) {
                return;
            }
            auto next = watch_->try_next();
            if (!next && next.error().code == CORERING_ERROR_CLOSED) {
                watch_ = nullptr;
                return;
            }
            event_ = *std::move(next).value();
        }

        watch *watch_;
        watch_event event_{0, {}};
    };
    events begin() { return events(this); }
    events end() { return events(nullptr); }
#endif

private:
    status add_previous(change &to) const {
        if (!has_previous_) {
            return CORERING_OK;
        }
        corering_change raw;
        const status code = corering_watch_previous(raw_.get(), &raw);
        if (code == CORERING_OK) {
            to.previous =
                previous_value{std::string(detail::view(raw.value, raw.value_len)), raw.version, raw.expires_at_ms};
        }
        to.previous_unavailable = code == CORERING_UNAVAILABLE;
        return code;
    }

    detail::handle<corering_watch, corering_watch_free> raw_;
    bool has_previous_ = false;
};

} // namespace corering

namespace std {

template <>
struct tuple_size<corering::change> : integral_constant<size_t, 4> {};
template <size_t Index>
struct tuple_element<Index, corering::change> {
    using type = remove_reference_t<decltype(declval<corering::change &>().get<Index>())>;
};

} // namespace std

#endif /* CORERING_WATCH_HPP */
