/*
 * Corering for C++17: RAII over corering.h, header only.
 *
 * Every call has two forms. `try_put(...)` returns a `corering::result<T>` and throws nothing of
 * its own; `put(...)` returns the T or throws `corering::error`. With exceptions disabled (or
 * CORERING_NO_EXCEPTIONS defined), only the first form exists.
 *
 * Objects are move-only, and their destructors free what they hold. A database may be destroyed
 * before its batches, snapshots, iterators and queues, which then return `closed`.
 *
 * Thread safety is as in corering.h. Any number of threads may share a `db`, `snapshot` or
 * `completion_queue`, and a `session` except to end it. A `batch`, `iterator`, `transaction`,
 * `bulk_load` or `lock` is for one thread at a time.
 */
#ifndef CORERING_HPP
#define CORERING_HPP

/* Visual C++ reports its standard in _MSVC_LANG. */
#if __cplusplus < 201703L && (!defined(_MSVC_LANG) || _MSVC_LANG < 201703L)
#error "corering.hpp needs C++17: compile with -std=c++17 or later"
#else

#include "corering.h"

#include <algorithm>
#include <atomic>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <iterator>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <type_traits>
#include <utility>
#include <variant>
#include <vector>

#if !defined(CORERING_NO_EXCEPTIONS) && !defined(__cpp_exceptions)
#define CORERING_NO_EXCEPTIONS 1
#endif

#ifndef CORERING_NO_EXCEPTIONS
#include <exception>
#endif

/* Marks a function whose result borrows from the object. clang warns if the result outlives it. */
#if defined(__clang__) && defined(__has_cpp_attribute)
#if __has_cpp_attribute(clang::lifetimebound)
#define CORERING_LENDS [[clang::lifetimebound]]
#endif
#endif
#ifndef CORERING_LENDS
#define CORERING_LENDS
#endif

namespace corering {

using bytes = std::string_view;
using status = corering_status;

/* ---- errors ---- */

/// An error: a status for the program, and a message for people.
struct failure {
    status code = CORERING_OK;
    std::string message;
    /// The operating system's errno behind CORERING_ERROR_IO and CORERING_ERROR_NO_SPACE, else 0.
    int os_error = 0;

    /// Nothing was done, and the same call may succeed later.
    bool retryable() const noexcept { return corering_status_is_retryable(code); }
    /// Nothing was done because of contention, so an immediate retry may succeed. A full disk is
    /// retryable too, but not immediately.
    bool lost_a_race() const noexcept { return code == CORERING_ERROR_CONFLICT || code == CORERING_ERROR_BUSY; }
    /// The write was not acknowledged, but may still have committed.
    bool may_have_committed() const noexcept { return corering_status_may_have_committed(code); }

    /// The failure of this thread's last call.
    static failure last(status code) {
        std::size_t len = 0;
        std::string text(256, '\0');
        if (corering_error_message(&text[0], text.size(), &len) == CORERING_BUFFER_TOO_SMALL) {
            text.resize(len + 1);
            (void)corering_error_message(&text[0], text.size(), &len);
        }
        text.resize(len < text.size() ? len : text.size());
        return failure{code, std::move(text), corering_error_errno()};
    }
};

#ifndef CORERING_NO_EXCEPTIONS
/// The exception that carries a `failure`.
class error : public std::exception {
public:
    explicit error(failure what) : what_(std::move(what)) {}
    const char *what() const noexcept override { return what_.message.c_str(); }
    status code() const noexcept { return what_.code; }
    int os_error() const noexcept { return what_.os_error; }
    bool retryable() const noexcept { return what_.retryable(); }
    bool lost_a_race() const noexcept { return what_.lost_a_race(); }
    bool may_have_committed() const noexcept { return what_.may_have_committed(); }

private:
    failure what_;
};
#endif

/// A value of type T, or a failure.
template <class T>
class [[nodiscard]] result {
public:
    result(T value) : state_(std::in_place_index<0>, std::move(value)) {}
    result(failure why) : state_(std::in_place_index<1>, std::move(why)) {}

    bool ok() const noexcept { return state_.index() == 0; }
    explicit operator bool() const noexcept { return ok(); }
    /// Only if ok().
    T &operator*() noexcept { return *std::get_if<0>(&state_); }
    T *operator->() noexcept { return std::get_if<0>(&state_); }
    /// Only if not ok().
    const corering::failure &error() const noexcept { return *std::get_if<1>(&state_); }
#ifndef CORERING_NO_EXCEPTIONS
    /// The value; throws `corering::error` if there is none.
    T value() && {
        if (!ok()) {
            throw corering::error(std::move(*std::get_if<1>(&state_)));
        }
        return std::move(*std::get_if<0>(&state_));
    }
#endif

private:
    std::variant<T, corering::failure> state_;
};

/// The value of a `result` that carries no data.
struct done {};

namespace detail {

inline result<done> check(status code) {
    if (code < 0) {
        return failure::last(code);
    }
    return done{};
}

/// Runs a C call that has one output, and returns that output.
template <class T, class Call>
result<T> output(Call call) {
    T out{};
    const status code = call(&out);
    if (code < 0) {
        return failure::last(code);
    }
    return out;
}

/// Whether a call returned OK, as opposed to a positive status such as NOT_FOUND or END.
inline result<bool> found(status code) {
    if (code < 0) {
        return failure::last(code);
    }
    return code == CORERING_OK;
}

inline failure invalid(const std::string &why) {
    return failure{CORERING_ERROR_INVALID_ARGUMENT, "invalid argument: " + why};
}

/// Owns a handle and frees it on destruction. Other threads may read it while it is released.
template <class T, corering_status (*Free)(T *)>
class handle {
public:
    handle() noexcept = default;
    explicit handle(T *raw) noexcept : raw_(raw) {}
    handle(handle &&other) noexcept : raw_(other.release()) {}
    handle &operator=(handle &&other) noexcept {
        if (this != &other) {
            (void)Free(raw_.exchange(other.release(), std::memory_order_relaxed));
        }
        return *this;
    }
    handle(const handle &) = delete;
    handle &operator=(const handle &) = delete;
    ~handle() { (void)Free(get()); }

    T *get() const noexcept { return raw_.load(std::memory_order_relaxed); }
    T *release() noexcept { return raw_.exchange(nullptr, std::memory_order_relaxed); }

private:
    std::atomic<T *> raw_{nullptr};
};

/// Converts a duration, rounding away from zero. One that `To` cannot hold becomes its limit.
template <class To, class Rep, class Period>
constexpr To saturating_cast(const std::chrono::duration<Rep, Period> &span) {
    using wide = std::chrono::duration<long double, typename To::period>;
    if (wide(span) >= wide(To::max())) {
        return To::max();
    }
    if (wide(span) <= wide(To::min())) {
        return To::min();
    }
    return span < span.zero() ? std::chrono::floor<To>(span) : std::chrono::ceil<To>(span);
}

inline std::uint64_t unix_ms(std::chrono::system_clock::time_point at) {
    const auto ms = std::chrono::duration_cast<std::chrono::milliseconds>(at.time_since_epoch()).count();
    return ms > 0 ? static_cast<std::uint64_t>(ms) : 1;
}

/// Converts a duration for the C ABI. A negative one becomes zero.
inline std::uint64_t span_ms(std::chrono::milliseconds span) noexcept {
    return span.count() > 0 ? static_cast<std::uint64_t>(span.count()) : 0;
}

inline std::uint64_t wait_ms(const std::optional<std::chrono::milliseconds> &wait) noexcept {
    return wait ? span_ms(*wait) : CORERING_WAIT_FOREVER;
}

inline bytes view(const std::uint8_t *data, std::size_t len) noexcept {
    return bytes(reinterpret_cast<const char *>(data), len);
}

/// Decodes the results of blind updates, which may be unaligned.
inline std::vector<std::int64_t> update_results(bytes encoded) {
    std::vector<std::int64_t> results(encoded.size() / sizeof(std::int64_t));
    if (!results.empty()) {
        std::memcpy(results.data(), encoded.data(), results.size() * sizeof(std::int64_t));
    }
    return results;
}

/// Sizes a string for a get to fill. Growing a string writes zeroes, so the size is based on the
/// last value, not on the full capacity.
inline void make_room(std::string &into) {
    into.resize(std::min(into.capacity(), std::max<std::size_t>(2 * into.size(), 4096)));
}

/// Whether a get that fills `into` would overwrite or move its own key.
inline bool is_inside(std::string_view key, const std::string &into) noexcept {
    return reinterpret_cast<std::uintptr_t>(key.data()) - reinterpret_cast<std::uintptr_t>(into.data()) < into.size();
}

} // namespace detail

/* ---- settings ---- */

using std::chrono::milliseconds;

/// When a write is acknowledged; see corering_durability.
struct durability {
    std::uint32_t level = CORERING_DURABILITY_DEFAULT;
    std::uint32_t interval_ms = 0;

    static durability sync() noexcept { return {CORERING_DURABILITY_SYNC, 0}; }
    static durability interval(milliseconds within) noexcept {
        /* An out-of-range interval becomes a value that the library rejects. */
        const bool fits = within.count() > 0 && within.count() < UINT32_MAX;
        return {CORERING_DURABILITY_INTERVAL, fits ? static_cast<std::uint32_t>(within.count()) : UINT32_MAX};
    }
    static durability none() noexcept { return {CORERING_DURABILITY_NONE, 0}; }
};

/// The compression of new SSTables. Existing tables are readable whatever is chosen.
enum class compression : std::uint32_t { lz4 = 0, none = CORERING_OPEN_COMPRESS_NONE, zstd = CORERING_OPEN_COMPRESS_ZSTD };

/// The key for encryption at rest: 32 random bytes or 64 hexadecimal digits. The default is no key.
class encryption_key {
public:
    encryption_key() = default;
    explicit encryption_key(std::string contents) : contents_(std::move(contents)) {}
    const void *data() const noexcept { return contents_ ? contents_->data() : nullptr; }
    std::size_t size() const noexcept { return contents_ ? contents_->size() : 0; }

private:
    std::optional<std::string> contents_{};
};

/// How a database is opened; zero means the engine's default.
struct open_options {
    std::uint32_t shards = 0;
    corering::durability durability = corering::durability::sync();
    bool must_exist = false;
    bool must_not_exist = false;
    bool pin_threads = false;
    std::uint64_t memtable_bytes = 0;
    std::uint64_t segment_bytes = 0;
    std::uint32_t inbox_len = 0;
    /// Bytes of each shard's log that are retained beyond what recovery needs, for watches that
    /// start in the past.
    std::uint64_t history_bytes = 0;
    /// The memory budget of all shards; 0: half of what the machine or the process's cgroup grants.
    std::uint64_t memory_bytes = 0;
    /// The directory of the log archive, with which `restore` can roll a backup forward to any
    /// point in time; empty: no archive.
    std::string keep_log{};
    /// Changes nothing in the directory, which may be on a read-only file system. Writes and locks
    /// are rejected. A forked child may use the handle for gets, snapshots and scans.
    bool read_only = false;
    corering::compression compression = corering::compression::lz4;
    /// Shares the directory with other processes; see CORERING_OPEN_SHARED.
    bool shared = false;
    /// A database that is created with a key is encrypted, and opens only with that key.
    corering::encryption_key encryption_key{};
    /// Lets scans, counts and backups omit the keys of a damaged block, instead of failing.
    bool skip_damaged_blocks = false;
    /// Verifies uncompressed blocks whenever they enter the block cache; see CORERING_OPEN_NO_VERIFY_READS.
    bool verify_reads = true;
};

/// A duration in options. Each option documents what zero means. A negative duration, such as
/// `deadline - now` after the deadline, is rejected with CORERING_ERROR_INVALID_ARGUMENT.
class lifetime : public milliseconds {
public:
    constexpr lifetime() noexcept : milliseconds(0) {}
    /// Rounds away from zero to milliseconds, so that a non-zero duration never becomes zero.
    template <class Rep, class Period>
    constexpr lifetime(const std::chrono::duration<Rep, Period> &span)
        : milliseconds(detail::saturating_cast<milliseconds>(span)) {}

    constexpr bool given() const noexcept { return count() != 0; }
    /// The value for the options of corering.h: 0 if unset, and a value that the library rejects if
    /// negative.
    constexpr std::uint64_t raw() const noexcept { return count() >= 0 ? static_cast<std::uint64_t>(count()) : UINT64_MAX; }
};

/// An owned copy of some bytes.
class owned_bytes : public std::string {
public:
    owned_bytes() = default;
    owned_bytes(std::string from) noexcept : std::string(std::move(from)) {}
    owned_bytes(bytes from) : std::string(from) {}
    owned_bytes(const char *from) : std::string(from) {}
    owned_bytes(const char *from, std::size_t len) : std::string(bytes(from, len)) {}

    /// Like the functions of `bytes`.
    void remove_prefix(std::size_t len) { erase(0, len); }
    void remove_suffix(std::size_t len) { erase(size() - len); }
};

/// How a write is done.
struct write_options {
    std::uint32_t keyspace = 0;
    corering::durability durability{};
    /// The time to live; zero: no expiry.
    lifetime ttl{};
    /// The expiry time. Cannot be combined with `ttl`.
    std::optional<std::chrono::system_clock::time_point> expires_at{};
    /// The write takes effect only if all these guards hold at that moment, and otherwise fails as
    /// fenced. See `guarded_by`.
    std::vector<corering_guard> guards{};
    /// Keys that are put are deleted when this session ends; none: they persist. See `ephemeral`.
    std::optional<corering_session> session{};
    /// Keeps alive the names that `guarded_by` put in `guards`.
    std::vector<std::shared_ptr<const std::string>> guard_names{};

    /// The result borrows the guards and the session.
    corering_write_options raw() const {
        corering_write_options raw{};
        raw.struct_size = sizeof raw;
        raw.keyspace = keyspace;
        raw.durability = durability.level;
        raw.interval_ms = durability.interval_ms;
        raw.ttl_ms = ttl.raw();
        raw.expires_at_ms = expires_at ? detail::unix_ms(*expires_at) : 0;
        raw.guards = guards.data();
        raw.guards_len = guards.size();
        raw.session = session ? &*session : nullptr;
        return raw;
    }
};

class snapshot;

/// How a read is done.
struct read_options {
    std::uint32_t keyspace = 0;
    /// Read as of this snapshot; none: the latest state.
    const corering::snapshot *snapshot = nullptr;

    inline corering_read_options raw() const;
};

/// A range of keys to scan, count or erase, and the options of a scan.
struct range {
    std::uint32_t keyspace = 0;
    std::optional<owned_bytes> lower{};
    std::optional<owned_bytes> upper{};
    std::optional<owned_bytes> prefix{};
    bool lower_exclusive = false;
    bool upper_inclusive = false;
    bool reverse = false;
    /// The maximum number of entries; 0: no limit.
    std::uint64_t limit = 0;
    const corering::snapshot *snapshot = nullptr;
    /// Leaves out the collections of Redis clients; see `db::type`.
    bool strings_only = false;
    /// Every value is empty.
    bool keys_only = false;
    /// `erase_range` may cover the whole keyspace without logging a warning.
    bool all_keys = false;

    /// The result borrows the bounds.
    inline corering_scan_options raw() const;
};

/// What a conditional write requires of the current value.
class condition {
public:
    static condition absent() { return condition(CORERING_IF_ABSENT); }
    static condition present() { return condition(CORERING_IF_PRESENT); }
    static condition equal(bytes expected) {
        condition made(CORERING_IF_EQUAL);
        made.expected_ = std::make_shared<const std::string>(expected);
        made.raw_.expected = made.expected_->data();
        made.raw_.expected_len = made.expected_->size();
        return made;
    }
    static condition version(std::uint64_t version) {
        condition made(CORERING_IF_VERSION);
        made.raw_.version = version;
        return made;
    }
    const corering_condition &raw() const noexcept { return raw_; }

private:
    explicit condition(std::uint32_t kind) { raw_.kind = kind; }
    corering_condition raw_{};
    /* Shared, so that its address is stable while any copy of the condition exists. */
    std::shared_ptr<const std::string> expected_{};
};

/* ---- results ---- */

/// A value in memory allocated by the library, freed on destruction.
class value {
public:
    explicit value(corering_value raw) noexcept : raw_(raw) {}
    value(value &&other) noexcept : raw_(std::exchange(other.raw_, corering_value{})) {}
    value &operator=(value &&other) noexcept {
        std::swap(raw_, other.raw_);
        return *this;
    }
    value(const value &) = delete;
    value &operator=(const value &) = delete;
    ~value() { (void)corering_value_free(&raw_); }

    /// Valid as long as this object. `str` copies.
    bytes view() const noexcept CORERING_LENDS { return detail::view(raw_.data, raw_.len); }
    std::string str() const { return std::string(detail::view(raw_.data, raw_.len)); }
    std::uint64_t version() const noexcept { return raw_.version; }
    /// Expiry time in milliseconds since 1970; 0: never.
    std::uint64_t expires_at_ms() const noexcept { return raw_.expires_at_ms; }

private:
    corering_value raw_;
};

/// What a key holds; see corering_type.
enum class key_type : std::uint32_t {
    string = CORERING_TYPE_STRING,
    hash = CORERING_TYPE_HASH,
    list = CORERING_TYPE_LIST,
    set = CORERING_TYPE_SET,
    sorted_set = CORERING_TYPE_SORTED_SET,
    stream = CORERING_TYPE_STREAM,
    other = CORERING_TYPE_OTHER,
};

/// The outcome of a conditional write. `version` is the commit version or, if it was refused, the
/// version of the current value (0: there is none).
struct put_if_outcome {
    bool done;
    std::uint64_t version;
    explicit operator bool() const noexcept { return done; }
};

/// The outcome of a conditional delete.
struct erase_if_outcome {
    /// The condition held.
    bool done;
    /// A key was removed.
    bool existed;
    /// If it was refused, the version of the current value (0: there is none).
    std::uint64_t version;
    explicit operator bool() const noexcept { return done; }
};

/// The approximate size of a range.
struct size_estimate {
    std::uint64_t keys;
    /// The lengths of these keys and their values, before compression.
    std::uint64_t bytes;
};

/// A key and its value, in the iterator's memory. Valid until the iterator moves.
struct entry {
    bytes key;
    bytes value;
    std::uint64_t version;
    std::uint64_t expires_at_ms;
};

/// The outcome of one operation of a queue.
class completion {
public:
    explicit completion(const corering_result &raw) noexcept : raw_(raw), value_(raw.value) {}

    std::uint64_t user_data() const noexcept { return raw_.user_data; }
    /// A `corering_op_kind`.
    std::uint32_t kind() const noexcept { return raw_.kind; }
    status code() const noexcept { return raw_.status; }
    bool ok() const noexcept { return raw_.status >= 0; }
    std::uint64_t version() const noexcept { return raw_.version; }
    std::int64_t integer() const noexcept { return raw_.integer; }
    /// The value that a get found, or the key of a sequential put. Valid as long as this object.
    bytes value() const noexcept CORERING_LENDS { return ok() ? value_.view() : bytes(); }
    /// For the commit of a batch or transaction: the results of its blind updates; see `committed`.
    std::vector<std::int64_t> results() const {
        const bool is_commit = kind() == CORERING_OP_BATCH || kind() == CORERING_OP_COMMIT;
        return detail::update_results(is_commit ? value() : bytes());
    }
    /// Only if not ok().
    failure error() const { return failure{raw_.status, value_.str(), static_cast<int>(raw_.integer)}; }

private:
    corering_result raw_;
    corering::value value_;
};

} // namespace corering

#include "corering/connect.hpp"
#include "corering/objects.hpp"

#endif /* C++17 */

#endif /* CORERING_HPP */
