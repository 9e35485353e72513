/* Options for connections. Include <corering.hpp> instead of this file. */
#ifndef CORERING_CONNECT_HPP
#define CORERING_CONNECT_HPP

#ifndef CORERING_HPP
#error "include <corering.hpp>"
#endif

#include <set>

namespace corering {

/// What a get sees in a cluster; see `corering_read_level`.
struct read_level {
    std::uint32_t level = CORERING_READ_STRONG;
    std::uint64_t bound = 0;

    static read_level strong() noexcept { return {}; }
    static read_level stale(lifetime at_most) noexcept { return {CORERING_READ_STALE, at_most.raw()}; }
    static read_level own() noexcept { return {CORERING_READ_OWN, 0}; }
    static read_level since(std::uint64_t version) noexcept { return {CORERING_READ_SINCE, version}; }
    static read_level any() noexcept { return {CORERING_READ_ANY, 0}; }
};

/// Options of `db::connect`. Zero or empty means the default of `corering_connect_options`.
struct connect_options {
    std::string user{};
    std::string password{};
    /// How long a call may take with all its retries, beyond a wait that it asks for.
    lifetime timeout{};
    corering::durability durability{};
    read_level reads{};
    std::string ca_file{};
    std::string cert_file{};
    std::string key_file{};
};

/// While it exists, limits the total time of this thread's calls on connected and shared databases.
/// An inner deadline cannot extend an outer one. It must be destroyed on the same thread.
class deadline {
public:
    explicit deadline(lifetime within) noexcept
        : end_(clock::now() + std::clamp<milliseconds>(within, milliseconds(0), std::chrono::hours(24 * 365 * 100))) {
        if (current() == nullptr) {
            current() = new ends();
        }
        current()->emplace(end_, this);
        apply();
    }
    ~deadline() {
        if (current() != nullptr && current()->erase({end_, this}) != 0) {
            apply();
        }
    }
    deadline(const deadline &) = delete;
    deadline &operator=(const deadline &) = delete;

private:
    using clock = std::chrono::steady_clock;
    using ends = std::set<std::pair<clock::time_point, const deadline *>>;

    /* The thread's deadlines, which end in any order. A plain pointer stays usable in static destructors. */
    static ends *&current() noexcept {
        static thread_local ends *all = nullptr;
        return all;
    }
    static void apply() noexcept {
        if (current()->empty()) {
            delete std::exchange(current(), nullptr);
            (void)corering_set_deadline(CORERING_WAIT_FOREVER);
        } else {
            const auto left = std::chrono::ceil<milliseconds>(current()->begin()->first - clock::now());
            (void)corering_set_deadline(static_cast<std::uint64_t>(std::max(milliseconds(0), left).count()));
        }
    }

    clock::time_point end_;
};

} // namespace corering

#endif
