/* Bulk loads. Include <corering.hpp> instead of this file. */
#ifndef CORERING_LOAD_HPP
#define CORERING_LOAD_HPP

#ifndef CORERING_HPP
#error "include <corering.hpp>"
#endif

namespace corering {

/// How a bulk load is done.
struct load_options {
    /// The keys of each keyspace arrive in strictly ascending order, and any other key fails the
    /// load. Otherwise they may come in any order, and the last put of a key wins.
    bool sorted = false;
};

/// Any number of puts that become durable and visible as one commit. Loaded keys replace existing
/// ones, and other keys stay. Destruction discards a load that was not committed. For one thread at
/// a time, except that any may call `progress`. See corering_load_begin for its limits.
class bulk_load {
public:
    explicit bulk_load(corering_load *raw) noexcept : raw_(raw) {}
    corering_load *raw() const noexcept { return raw_.get(); }

    /// Blocks while the disk is behind. Keyspace and expiry apply; guards and sessions are
    /// rejected. Invalid options or sizes have no effect. Any other failure discards the whole
    /// load, and later puts and the commit repeat it.
    result<done> try_put(bytes key, bytes value, const write_options &options = {}) {
        const auto raw = options.raw();
        return detail::check(corering_load_put(raw_.get(), key.data(), key.size(), value.data(), value.size(), &raw));
    }
    /// Puts `count` entries in one call. If any has an invalid size, none is added.
    result<done> try_put_many(const corering_load_entry *entries, std::size_t count,
                              const write_options &options = {}) {
        const auto raw = options.raw();
        return detail::check(corering_load_put_many(raw_.get(), entries, count, &raw));
    }
    /// Never blocks, also while another thread puts or commits.
    result<corering_load_stats> try_progress() const {
        return detail::output<corering_load_stats>([&](corering_load_stats *out) {
            out->struct_size = sizeof *out;
            return corering_load_progress(raw_.get(), out);
        });
    }
    /// Returns the commit version; 0 for an empty load. A load cannot be retried: a second call
    /// repeats the result of the first.
    result<std::uint64_t> try_commit() {
        return detail::output<std::uint64_t>([&](std::uint64_t *out) { return corering_load_commit(raw_.get(), out); });
    }

    CORERING_THROWING(
        bulk_load &put(bytes key, bytes value, const write_options &options = {}) {
            (void)try_put(key, value, options).value();
            return *this;
        }
        bulk_load &put_many(const corering_load_entry *entries, std::size_t count, const write_options &options = {}) {
            (void)try_put_many(entries, count, options).value();
            return *this;
        }
        corering_load_stats progress() const { return try_progress().value(); }
        std::uint64_t commit() { return try_commit().value(); })

private:
    detail::handle<corering_load, corering_load_free> raw_;
};

} // namespace corering

#endif /* CORERING_LOAD_HPP */
