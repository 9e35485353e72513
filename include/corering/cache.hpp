/* Caches. Include <corering/services.hpp> instead of this file. */
#ifndef CORERING_CACHE_HPP
#define CORERING_CACHE_HPP

#ifndef CORERING_SERVICES_HPP
#error "include <corering/services.hpp>"
#endif

namespace corering {

/// See corering_eviction_policy.
enum class eviction_policy : std::uint32_t {
    noeviction = CORERING_POLICY_NOEVICTION,
    allkeys_lru = CORERING_POLICY_ALLKEYS_LRU,
    allkeys_lfu = CORERING_POLICY_ALLKEYS_LFU,
    allkeys_lrm = CORERING_POLICY_ALLKEYS_LRM,
    allkeys_random = CORERING_POLICY_ALLKEYS_RANDOM,
    volatile_lru = CORERING_POLICY_VOLATILE_LRU,
    volatile_lfu = CORERING_POLICY_VOLATILE_LFU,
    volatile_lrm = CORERING_POLICY_VOLATILE_LRM,
    volatile_random = CORERING_POLICY_VOLATILE_RANDOM,
    volatile_ttl = CORERING_POLICY_VOLATILE_TTL,
};

/// See corering_lookup.
enum class lookup_state : std::uint32_t {
    hit = CORERING_LOOKUP_HIT,
    load = CORERING_LOOKUP_LOAD,
    stale = CORERING_LOOKUP_STALE,
    busy = CORERING_LOOKUP_BUSY,
};

struct cache_options {
    /// How long a loaded value is fresh; zero: for ever.
    lifetime ttl{};
    /// For this much longer, one caller reloads it while the others get the old value.
    lifetime stale{};
    /// How long others leave the load to one caller; zero: 30 s.
    lifetime lease{};
    /// How long to wait for another caller's load; none: indefinitely.
    std::optional<milliseconds> wait{};
};

struct cache_lookup {
    lookup_state state;
    std::optional<std::string> value;
    /// For `load`: the lease, which the caller must fill or abandon.
    std::uint64_t token;
};

/// The recorded accesses of a key; zeroes if there are none.
struct key_access {
    std::uint64_t count;
    std::uint64_t idle_ms;
};

/// A keyspace used as a cache (docs/cache.md). `db` reads and writes its keys like any others.
class cache {
public:
    cache(const db &database, std::uint32_t keyspace, durability level = {})
        : db_(database.raw()), keyspace_(keyspace), level_(level) {}
    cache(const db &&, std::uint32_t, durability = {}) = delete;

    /// Returns the cached value, or calls `load()` and caches its string or `result<std::string>`.
    /// Concurrent callers wait for that load, and get CORERING_ERROR_LOCK_TIMEOUT after `wait`. A load
    /// that fails or throws releases its lease. A value that cannot be stored is still returned.
    template <class Load>
    result<std::string> try_get_or_load(bytes key, Load load, const cache_options &options = {}) const {
        if (options.ttl.count() < 0 || options.ttl > std::chrono::hours(100 * 365 * 24)) {
            return detail::invalid("the time to live is negative or above 100 years");
        }
        auto found = try_lookup(key, options);
        if (!found) {
            return found.error();
        }
        if (found->state == lookup_state::busy) {
            return failure{CORERING_ERROR_LOCK_TIMEOUT, "timed out while another caller was loading the key"};
        }
        if (found->state != lookup_state::load) {
            return std::move(*found->value);
        }
        lease_guard lease{abandon_call(key, found->token)};
        result<std::string> loaded(load());
        lease.is_used = loaded && try_fill(key, found->token, *loaded, options);
        return loaded;
    }
#ifndef CORERING_NO_EXCEPTIONS
    template <class Load>
    std::string get_or_load(bytes key, Load load, const cache_options &options = {}) const {
        return try_get_or_load(key, std::move(load), options).value();
    }
#endif

    /// The first half of `get_or_load`: reads a key, and takes its lease if it is missing or stale.
    CORERING_OPERATION(cache_lookup, lookup, (bytes key, const cache_options &options = {}), (key, options)) {
        auto op = keyed(CORERING_CACHE_LOOKUP, key);
        op.stale_ms = options.stale.raw();
        op.lease_ms = options.lease.raw();
        op.wait_ms = detail::wait_ms(options.wait);
        return {op, [](const corering_reply &reply) {
                    auto found = reply.data.data ? std::optional(detail::string_of(reply.data)) : std::nullopt;
                    return cache_lookup{static_cast<lookup_state>(reply.number), std::move(found), reply.token};
                }};
    }
    /// Stores a loaded value. Returns false instead if the key has changed since the lookup.
    CORERING_OPERATION(bool, fill, (bytes key, std::uint64_t token, bytes loaded, const cache_options &options = {}),
                       (key, token, loaded, options)) {
        auto op = keyed(CORERING_CACHE_FILL, key, level_);
        op.token = token;
        op.value = op.copy(loaded);
        op.ttl_ms = options.ttl.raw();
        op.stale_ms = options.stale.raw();
        return {op, detail::reply_flag};
    }
    /// Ends a lease after a failed load. Returns whether it was valid.
    CORERING_OPERATION(bool, abandon, (bytes key, std::uint64_t token), (key, token)) {
        auto op = keyed(CORERING_CACHE_ABANDON, key, level_);
        op.token = token;
        return {op, detail::reply_flag};
    }
    /// Deletes a key, or keeps it for at most `stale`, and refuses its refills that have begun.
    /// Returns whether it existed.
    CORERING_OPERATION(bool, invalidate, (bytes key, lifetime stale = {}), (key, stale)) {
        auto op = keyed(CORERING_CACHE_INVALIDATE, key, level_);
        op.stale_ms = stale.raw();
        return {op, detail::reply_flag};
    }
    /// Refuses all refills of the keyspace that have begun.
    CORERING_OPERATION(done, revoke_refills, (), ()) { return {plain(CORERING_CACHE_REVOKE), detail::reply_done}; }
    /// Stores a limit in bytes on the keyspace's keys and values.
    CORERING_OPERATION(done, set_limit, (std::uint64_t limit, eviction_policy policy = eviction_policy::allkeys_lru),
                       (limit, policy)) {
        auto op = plain(CORERING_CACHE_SET_LIMIT);
        op.limit_bytes = limit;
        op.policy = static_cast<std::uint32_t>(policy);
        return {op, detail::reply_done};
    }
    CORERING_OPERATION(done, remove_limit, (), ()) { return set_limit_call(0, eviction_policy::noeviction); }
    CORERING_OPERATION(corering_cache_stats, stats, (), ()) {
        return {plain(CORERING_CACHE_STATS), [](const corering_reply &reply) { return *reply.cache_stats; }};
    }
    CORERING_OPERATION(key_access, access, (bytes key), (key)) {
        return {keyed(CORERING_CACHE_ACCESS, key),
                [](const corering_reply &reply) { return key_access{reply.number, reply.idle_ms}; }};
    }

private:
    using operation = detail::operation<corering_cache_op>;

    struct lease_guard {
        call<bool> release;
        bool is_used = false;
        ~lease_guard() {
            if (!is_used) {
                (void)release.try_run();
            }
        }
    };

    operation plain(std::uint32_t kind, durability level = {}) const {
        operation op(db_, kind, level);
        op.keyspace = keyspace_;
        return op;
    }
    operation keyed(std::uint32_t kind, bytes key, durability level = {}) const {
        auto op = plain(kind, level);
        op.key = op.copy(key);
        return op;
    }

    corering_db *db_;
    std::uint32_t keyspace_;
    durability level_;
};

} // namespace corering

#endif /* CORERING_CACHE_HPP */
