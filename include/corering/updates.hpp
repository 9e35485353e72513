/* Types of blind updates. Include <corering.hpp> instead of this file. */
#ifndef CORERING_UPDATES_HPP
#define CORERING_UPDATES_HPP

#ifndef CORERING_HPP
#error "include <corering.hpp>"
#endif

namespace corering {

/// The new expiry of a key, for `expire`: a duration from now, a point in time, or `never()`.
class expiry {
public:
    /// A duration of zero or less is rejected with CORERING_ERROR_INVALID_ARGUMENT.
    template <class Rep, class Period>
    expiry(const std::chrono::duration<Rep, Period> &ttl) : ttl_(ttl) {}
    /// A time in the past removes the key. A time beyond the clock's range becomes its last one.
    template <class Duration>
    expiry(const std::chrono::time_point<std::chrono::system_clock, Duration> &at)
        : at_(std::chrono::system_clock::time_point(
              detail::saturating_cast<std::chrono::system_clock::duration>(at.time_since_epoch()))) {}
    /// Removes the key's expiry.
    static expiry never() { return expiry(std::nullopt); }

    /// Returns `options` with this expiry. They must not have one of their own.
    result<write_options> try_apply(write_options options) const {
        if (options.ttl.given() || options.expires_at) {
            return detail::invalid("expire takes the expiry as an argument, not in its options");
        }
        if (ttl_ && ttl_->count() <= 0) {
            return detail::invalid("the time to live is not positive; expiry::never() removes an expiry");
        }
        options.ttl = ttl_.value_or(lifetime());
        options.expires_at = at_;
        return options;
    }

private:
    explicit expiry(std::nullopt_t) {}

    std::optional<lifetime> ttl_{};
    std::optional<std::chrono::system_clock::time_point> at_{};
};

/// The position of a blind update's result: the number of earlier blind updates in its batch or
/// transaction. It is not an integer type, so that it cannot be mistaken for the result.
enum class update_index : std::size_t {};

/// A commit, and the results of its blind updates.
///
/// A blind update is computed by the commit, from the latest value and after the earlier writes of
/// its batch or transaction. If one fails, the commit fails and writes nothing.
struct committed {
    /// The commit version; 0 if nothing was written.
    std::uint64_t version = 0;
    /// One result for each blind update, in the order in which they were added. Empty if the
    /// process had reached the limit on open handles.
    std::vector<std::int64_t> results{};

    /// The result of one update; none if `results` lacks it.
    std::optional<std::int64_t> operator[](update_index update) const {
        const auto index = static_cast<std::size_t>(update);
        return index < results.size() ? std::optional<std::int64_t>(results[index]) : std::nullopt;
    }
};

/// The key that a sequential put created, given its prefix and its result.
inline std::string sequential_key(bytes prefix, std::int64_t number) {
    const std::string digits = std::to_string(static_cast<std::uint64_t>(number));
    return std::string(prefix).append(20 - digits.size(), '0').append(digits);
}

namespace detail {

/// Calls `add(owner, key, key_len, arguments..., options, &index)`, the form of all C calls that
/// add a blind update to a batch or a transaction.
template <class Add, class Owner, class... Arguments>
result<update_index> add_update(Add add, Owner *owner, bytes key, const write_options &options,
                                Arguments... arguments) {
    const auto raw = options.raw();
    std::size_t index = 0;
    const status code = add(owner, key.data(), key.size(), arguments..., &raw, &index);
    if (code < 0) {
        return failure::last(code);
    }
    return static_cast<update_index>(index);
}

} // namespace detail

} // namespace corering

#endif /* CORERING_UPDATES_HPP */
