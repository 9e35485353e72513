/* The database class. Include <corering.hpp> instead of this file. */
#ifndef CORERING_DB_HPP
#define CORERING_DB_HPP

#ifndef CORERING_HPP
#error "include <corering.hpp>"
#endif

namespace corering {

/// An open database, closed on destruction. Call `close` to see errors, which the destructor cannot
/// report.
class db {
public:
    explicit db(corering_db *raw) noexcept : raw_(raw) {}
    corering_db *raw() const noexcept { return raw_.get(); }

    static result<db> try_open(const std::string &path, const open_options &options = {}) {
        if (has_zero_byte(path) || has_zero_byte(options.keep_log)) {
            return zero_byte_failure();
        }
        corering_options raw{};
        (void)corering_options_init(&raw, sizeof raw);
        raw.shards = options.shards;
        raw.durability = options.durability.level;
        raw.interval_ms = options.durability.interval_ms;
        raw.flags = (options.must_exist ? CORERING_OPEN_MUST_EXIST : 0u) |
                    (options.must_not_exist ? CORERING_OPEN_MUST_NOT_EXIST : 0u) |
                    (options.pin_threads ? CORERING_OPEN_PIN_THREADS : 0u) | (options.shared ? CORERING_OPEN_SHARED : 0u) |
                    (options.skip_damaged_blocks ? CORERING_OPEN_SKIP_DAMAGED_BLOCKS : 0u) |
                    (options.verify_reads ? 0u : CORERING_OPEN_NO_VERIFY_READS) |
                    (options.read_only ? CORERING_OPEN_READ_ONLY : 0u) | static_cast<std::uint32_t>(options.compression);
        raw.memtable_bytes = options.memtable_bytes;
        raw.segment_bytes = options.segment_bytes;
        raw.inbox_len = options.inbox_len;
        raw.history_bytes = options.history_bytes;
        raw.memory_bytes = options.memory_bytes;
        raw.keep_log = options.keep_log.empty() ? nullptr : options.keep_log.c_str();
        raw.encryption_key = options.encryption_key.data();
        raw.encryption_key_len = options.encryption_key.size();
        return make_object<db>(
            [&](corering_db **out) { return corering_open(CORERING_ABI_VERSION, path.c_str(), &raw, out); });
    }
    /// Connects to `corering://host1,host2`, `corerings://...` with TLS, or `unix:///path`.
    static result<db> try_connect(const std::string &url, const connect_options &options = {}) {
        bool is_valid = !has_zero_byte(url);
        const auto text = [&](const std::string &given) {
            is_valid = is_valid && !has_zero_byte(given);
            return given.empty() ? nullptr : given.c_str();
        };
        corering_connect_options raw{};
        raw.struct_size = sizeof raw;
        raw.user = text(options.user);
        raw.password = text(options.password);
        raw.timeout_ms = options.timeout.raw();
        raw.durability = options.durability.level;
        raw.interval_ms = options.durability.interval_ms;
        raw.read_level = options.reads.level;
        raw.read_bound = options.reads.bound;
        raw.ca_file = text(options.ca_file);
        raw.cert_file = text(options.cert_file);
        raw.key_file = text(options.key_file);
        if (!is_valid) {
            return detail::invalid("the URL or an option contains a zero byte");
        }
        return make_object<db>(
            [&](corering_db **out) { return corering_connect(CORERING_ABI_VERSION, url.c_str(), &raw, out); });
    }
    /// Restores the backup `image` into the directory `path`, which must be missing or empty. With
    /// `log`, the log archive that `open_options::keep_log` named, it replays later commits up to
    /// `until`, or to the end of the log.
    static result<done> try_restore(const std::string &image, const std::string &path, const std::string &log = {},
                                    std::optional<std::chrono::system_clock::time_point> until = {},
                                    const encryption_key &key = {}) {
        if (has_zero_byte(image) || has_zero_byte(path) || has_zero_byte(log)) {
            return zero_byte_failure();
        }
        const auto since_1970 = until.value_or(std::chrono::system_clock::time_point{}).time_since_epoch();
        const auto until_ms = std::chrono::duration_cast<milliseconds>(since_1970).count();
        // The C call reads 0 as the end of the log.
        if (until && until_ms <= 0) {
            return detail::invalid("`until` is earlier than any backup");
        }
        return detail::check(corering_restore_with_key(image.c_str(), log.empty() ? nullptr : log.c_str(),
                                                       static_cast<std::uint64_t>(until_ms), path.c_str(), key.data(),
                                                       key.size(), nullptr, nullptr));
    }
    /// Verifies every checksum of a closed database or a backup, and changes nothing. Damage is not
    /// a failure of the call: test the report's `clean()`.
    static result<maintenance_report> try_check(const std::string &path, const encryption_key &key = {}) {
        if (has_zero_byte(path)) {
            return zero_byte_failure();
        }
        corering_report raw;
        return detail::take_report(corering_check_with_key(path.c_str(), key.data(), key.size(), &raw), raw);
    }
    /// Copies the intact data of a closed database or a backup into a new database in `new_path`,
    /// which must be missing or empty. If the report is not `clean()`, that database is usable but
    /// lacks data.
    static result<maintenance_report> try_salvage(const std::string &path, const std::string &new_path,
                                                  const encryption_key &key = {}) {
        if (has_zero_byte(path) || has_zero_byte(new_path)) {
            return zero_byte_failure();
        }
        corering_report raw;
        return detail::take_report(
            corering_salvage_with_key(path.c_str(), new_path.c_str(), key.data(), key.size(), &raw), raw);
    }
    /// Replaces the encryption key of a closed database or a backup, without rewriting its data.
    static result<done> try_rotate_key(const std::string &path, const encryption_key &from, const encryption_key &to) {
        if (has_zero_byte(path)) {
            return zero_byte_failure();
        }
        return detail::check(corering_rotate_key(path.c_str(), from.data(), from.size(), to.data(), to.size()));
    }
    /// Encrypts, decrypts or re-encrypts a closed database by copying it; see corering_convert.
    static result<done> try_convert(const std::string &path, const std::string &new_path, const encryption_key &from,
                                    const encryption_key &to) {
        if (has_zero_byte(path) || has_zero_byte(new_path)) {
            return zero_byte_failure();
        }
        return detail::check(
            corering_convert(path.c_str(), new_path.c_str(), from.data(), from.size(), to.data(), to.size()));
    }
    /// Deletes a closed database, even a damaged one. The directory stays, and so do other files in
    /// it, which the report lists. Its `files` is 0 if the directory is missing or empty.
    static result<maintenance_report> try_destroy(const std::string &path) {
        if (has_zero_byte(path)) {
            return zero_byte_failure();
        }
        corering_report raw;
        return detail::take_report(corering_destroy(path.c_str(), &raw), raw);
    }
    /// Makes all acknowledged writes durable and stops the threads. The object is empty afterwards,
    /// whatever the outcome.
    result<done> try_close() { return detail::check(corering_close(raw_.release())); }

    result<std::optional<value>> try_get(bytes key, const read_options &options = {}) const {
        return read(corering_get, key, options);
    }
    /// Like `try_get`, but without a copy. The value stays valid even if the key is overwritten or
    /// the database is closed. Until it is destroyed, it keeps the memtables, SSTables and cached
    /// blocks of its shard from being freed, so copy what you keep for long.
    result<std::optional<value>> try_get_pinned(bytes key, const read_options &options = {}) const {
        return read(corering_get_pinned, key, options);
    }
    /// Copies the value into `into` and reuses its memory, which is faster. Returns false if the
    /// key does not exist. The key may point into `into`.
    result<bool> try_get(bytes key, std::string &into, const read_options &options = {}) const {
        if (detail::is_inside(key, into)) {
            return try_get(std::string(key), into, options);
        }
        const auto raw = options.raw();
        for (detail::make_room(into);;) {
            std::size_t len = 0;
            const status code =
                corering_get_into(raw_.get(), key.data(), key.size(), &raw, &into[0], into.size(), &len, nullptr);
            if (code < 0) {
                into.clear();
                return failure::last(code);
            }
            into.resize(len);
            if (code != CORERING_BUFFER_TOO_SMALL) {
                return code == CORERING_OK;
            }
        }
    }
    result<std::vector<std::optional<value>>> try_multi_get(const std::vector<bytes> &keys,
                                                            const read_options &options = {}) const {
        const auto raw = options.raw();
        const auto given = raw_keys(keys);
        std::vector<corering_value> found(keys.size());
        const status code = corering_multi_get(raw_.get(), given.data(), given.size(), &raw, found.data());
        if (code < 0) {
            return failure::last(code);
        }
        std::vector<std::optional<value>> values;
        values.reserve(found.size());
        for (const corering_value &one : found) {
            values.push_back(one.data ? std::optional<value>(value(one)) : std::optional<value>());
        }
        return values;
    }
    /// The returned values point into `into`, as the keys may. Its memory is reused, which is faster.
    result<std::vector<std::optional<bytes>>> try_multi_get(const std::vector<bytes> &keys, std::string &into,
                                                            const read_options &options = {}) const {
        if (std::any_of(keys.begin(), keys.end(), [&](bytes key) { return detail::is_inside(key, into); })) {
            const std::vector<std::string> copies(keys.begin(), keys.end());
            return try_multi_get(std::vector<bytes>(copies.begin(), copies.end()), into, options);
        }
        const auto raw = options.raw();
        const auto given = raw_keys(keys);
        std::vector<corering_bytes> found(keys.size());
        for (detail::make_room(into);;) {
            std::size_t len = 0;
            const status code = corering_multi_get_into(raw_.get(), given.data(), given.size(), &raw, &into[0], into.size(),
                                                        found.data(), &len);
            if (code < 0) {
                into.clear();
                return failure::last(code);
            }
            if (code == CORERING_OK) {
                break;
            }
            into.resize(len);
        }
        std::vector<std::optional<bytes>> values;
        values.reserve(found.size());
        for (const corering_bytes &one : found) {
            values.push_back(one.data ? std::optional<bytes>(bytes(static_cast<const char *>(one.data), one.len))
                                      : std::optional<bytes>());
        }
        return values;
    }
    /// Returns the commit version.
    result<std::uint64_t> try_put(bytes key, bytes value, const write_options &options = {}) {
        const auto raw = options.raw();
        std::uint64_t version = 0;
        const status code =
            corering_put(raw_.get(), key.data(), key.size(), value.data(), value.size(), &raw, &version);
        if (code < 0) {
            return failure::last(code);
        }
        return version;
    }
    /// Stores a value under a new sequential key, and returns the key: `prefix` and a 20-digit
    /// number that is larger than that of any earlier sequential key.
    result<std::string> try_put_sequential(bytes prefix, bytes value, const write_options &options = {}) {
        const auto raw = options.raw();
        std::string key(prefix.size() + 20, '\0');
        std::size_t len = 0;
        const status code = corering_put_sequential(raw_.get(), prefix.data(), prefix.size(), value.data(), value.size(),
                                                    &raw, &key[0], key.size(), &len, nullptr);
        if (code < 0) {
            return failure::last(code);
        }
        return key;
    }
    /// The type of a key. For a collection, gets and scans return internal bytes; putting those
    /// back destroys it.
    result<std::optional<key_type>> try_type(bytes key, const read_options &options = {}) const {
        const auto raw = options.raw();
        std::uint32_t found = 0;
        const status code = corering_key_type(raw_.get(), key.data(), key.size(), &raw, &found);
        if (code < 0) {
            return failure::last(code);
        }
        return code == CORERING_NOT_FOUND ? std::optional<key_type>() : std::optional<key_type>(static_cast<key_type>(found));
    }
    /// Watches keys: delivers every change, in commit order.
    result<watch> try_watch_keys(const watch_options &options = {}) const { return watch::try_open(raw_.get(), options); }
    /// The id of the session that owns an ephemeral key.
    result<std::optional<std::uint64_t>> try_key_session(bytes key, const read_options &options = {}) const {
        const auto raw = options.raw();
        std::uint64_t id = 0;
        const status code = corering_key_session(raw_.get(), key.data(), key.size(), &raw, &id);
        if (code < 0) {
            return failure::last(code);
        }
        return code == CORERING_NOT_FOUND ? std::optional<std::uint64_t>() : std::optional<std::uint64_t>(id);
    }
    /// Returns whether the key existed.
    result<bool> try_erase(bytes key, const write_options &options = {}) {
        const auto raw = options.raw();
        bool existed = false;
        const status code = corering_delete(raw_.get(), key.data(), key.size(), &raw, &existed);
        if (code < 0) {
            return failure::last(code);
        }
        return existed;
    }
    /// Deletes all keys of a range atomically, in a time that does not depend on their number. A
    /// range without bounds is its whole keyspace. It must have no limit, snapshot or
    /// `strings_only`. Returns the commit version, which may be 0 if the bounds allow no key.
    result<std::uint64_t> try_erase_range(const range &keys, const write_options &options = {}) {
        const auto bounds = keys.raw();
        const auto raw = options.raw();
        return detail::output<std::uint64_t>(
            [&](std::uint64_t *out) { return corering_delete_range(raw_.get(), &bounds, &raw, out); });
    }
    /// Removes a key if the condition holds for its current value.
    result<erase_if_outcome> try_erase_if(bytes key, const condition &condition, const write_options &options = {}) {
        const auto raw = options.raw();
        return detail::output<erase_if_outcome>([&](erase_if_outcome *out) {
            const status code = corering_delete_if(raw_.get(), key.data(), key.size(), &condition.raw(), &raw,
                                                   &out->existed, &out->version);
            out->done = code == CORERING_OK;
            return code;
        });
    }
    /// Appends to a value and returns its new length. A missing key is created with the expiry and
    /// session of `options`; an existing key keeps its own.
    result<std::size_t> try_append(bytes key, bytes value, const write_options &options = {}) {
        const auto raw = options.raw();
        return detail::output<std::size_t>([&](std::size_t *out) {
            return corering_append(raw_.get(), key.data(), key.size(), value.data(), value.size(), &raw, out);
        });
    }
    /// Sets or removes the expiry of a key, which keeps its value. Returns whether the key existed.
    result<bool> try_expire(bytes key, const expiry &when, const write_options &options = {}) {
        auto timed = when.try_apply(options);
        if (!timed) {
            return timed.error();
        }
        const auto raw = timed->raw();
        return detail::found(corering_expire(raw_.get(), key.data(), key.size(), &raw));
    }
    result<put_if_outcome> try_put_if(bytes key, bytes value, const condition &condition,
                                      const write_options &options = {}) {
        const auto raw = options.raw();
        std::uint64_t version = 0;
        const status code = corering_put_if(raw_.get(), key.data(), key.size(), value.data(), value.size(),
                                            &condition.raw(), &raw, &version);
        if (code < 0) {
            return failure::last(code);
        }
        return put_if_outcome{code == CORERING_OK, version};
    }
    /// Returns the new number.
    result<std::int64_t> try_incr(bytes key, std::int64_t by = 1, const write_options &options = {}) {
        const auto raw = options.raw();
        std::int64_t number = 0;
        const status code = corering_incr(raw_.get(), key.data(), key.size(), by, &raw, &number);
        if (code < 0) {
            return failure::last(code);
        }
        return number;
    }
    /// Executes many independent operations, with one request per shard. The completions are in the
    /// order of the operations.
    result<std::vector<completion>> try_execute(const std::vector<corering_op> &ops,
                                                const write_options &options = {}) {
        const auto raw = options.raw();
        std::vector<corering_result> results(ops.size());
        const status code = corering_execute(raw_.get(), ops.data(), ops.size(), &raw, results.data());
        if (code < 0) {
            return failure::last(code);
        }
        return std::vector<completion>(results.begin(), results.end());
    }
    result<batch> try_new_batch() {
        return make_object<batch>([&](corering_batch **out) { return corering_batch_new(raw_.get(), out); }, raw_.get());
    }
    result<snapshot> try_new_snapshot() const {
        return make_object<snapshot>([&](corering_snapshot **out) { return corering_snapshot_new(raw_.get(), out); });
    }
    result<iterator> try_scan(const range &over = {}) const {
        const auto raw = over.raw();
        return make_object<iterator>([&](corering_iterator **out) { return corering_scan(raw_.get(), &raw, out); });
    }
    /// The exact number of entries that `scan` would return. It copies no value, but may visit
    /// every key; see corering_count.
    result<std::uint64_t> try_count(const range &over = {}) const {
        const auto raw = over.raw();
        return detail::output<std::uint64_t>([&](std::uint64_t *out) { return corering_count(raw_.get(), &raw, out); });
    }
    /// Estimates the size of a range from a sample, normally within 20 %; see corering_estimate.
    /// The range must have no limit or `strings_only`.
    result<size_estimate> try_estimate(const range &over = {}) const {
        const auto raw = over.raw();
        return detail::output<size_estimate>(
            [&](size_estimate *out) { return corering_estimate(raw_.get(), &raw, &out->keys, &out->bytes); });
    }
    /// The number of the keyspace with this name, which has 1 to 255 bytes. A missing keyspace is
    /// created. Use the number as `keyspace` in any options; it is stable until the keyspace is
    /// dropped. Numbers that a program chooses itself should be below 32768.
    result<std::uint32_t> try_keyspace(bytes name) { return open_keyspace(name, 0); }
    /// Like `try_keyspace`, but fails with CORERING_ERROR_INVALID_ARGUMENT if the keyspace exists.
    result<std::uint32_t> try_create_keyspace(bytes name) {
        return open_keyspace(name, CORERING_KEYSPACE_MUST_NOT_EXIST);
    }
    /// Like `try_keyspace`, but returns none instead of creating the keyspace.
    result<std::optional<std::uint32_t>> try_find_keyspace(bytes name) const {
        std::uint32_t number = 0;
        const status code =
            corering_keyspace_open(raw_.get(), name.data(), name.size(), CORERING_KEYSPACE_MUST_EXIST, &number);
        if (code < 0) {
            return failure::last(code);
        }
        return code == CORERING_NOT_FOUND ? std::optional<std::uint32_t>() : std::optional<std::uint32_t>(number);
    }
    /// The names of the named keyspaces, in order.
    result<std::vector<std::string>> try_keyspaces() const {
        corering_value raw;
        const status code = corering_keyspace_list(raw_.get(), &raw);
        if (code < 0) {
            return failure::last(code);
        }
        const value list(raw);
        std::vector<std::string> names;
        for (bytes rest = list.view(); !rest.empty(); rest.remove_prefix(1 + names.back().size())) {
            names.emplace_back(rest.substr(1, static_cast<unsigned char>(rest[0])));
        }
        return names;
    }
    /// Deletes a named keyspace with all its keys, in constant time, and returns whether it existed.
    /// Calls with its number then fail with CORERING_ERROR_INVALID_ARGUMENT, except for reads from
    /// a snapshot.
    result<bool> try_drop_keyspace(bytes name) {
        return detail::found(corering_keyspace_drop(raw_.get(), name.data(), name.size()));
    }
    /// Begins a bulk load. The database serves reads and writes meanwhile.
    result<bulk_load> try_new_load(const load_options &options = {}) {
        corering_load_options raw{};
        raw.struct_size = sizeof raw;
        raw.flags = options.sorted ? CORERING_LOAD_SORTED : 0u;
        return make_object<bulk_load>([&](corering_load **out) { return corering_load_begin(raw_.get(), &raw, out); });
    }
    result<completion_queue> try_new_queue(std::uint32_t capacity = 1024) {
        return make_object<completion_queue>(
            [&](corering_queue **out) { return corering_queue_new(raw_.get(), capacity, out); }, raw_.get());
    }
    result<transaction> try_begin(const transaction_options &options = {}) {
        const auto raw = options.raw();
        return make_object<transaction>([&](corering_tx **out) { return corering_tx_begin(raw_.get(), &raw, out); },
                                        raw_.get());
    }
    /// The commit version of a finished transaction; none if it did not commit or wrote nothing.
    /// Fails with TRANSACTION_TOO_OLD if the outcome is no longer recorded.
    result<std::optional<std::uint64_t>> try_fate(const transaction_id &id) const {
        corering_tx_id raw;
        std::copy(id.begin(), id.end(), std::begin(raw.bytes));
        std::uint64_t version = 0;
        const status code = corering_tx_fate(raw_.get(), &raw, &version);
        if (code < 0) {
            return failure::last(code);
        }
        return code == CORERING_NOT_FOUND ? std::optional<std::uint64_t>() : std::optional<std::uint64_t>(version);
    }
    /// The prepared transactions, oldest first.
    result<std::vector<prepared_transaction>> try_prepared() const {
        corering_value raw;
        const status code = corering_prepared_list(raw_.get(), &raw);
        if (code < 0) {
            return failure::last(code);
        }
        const value list(raw);
        std::vector<prepared_transaction> all;
        for (bytes rest = list.view(); !rest.empty(); rest.remove_prefix(9 + all.back().name.size())) {
            all.push_back({std::string(rest.substr(9, static_cast<unsigned char>(rest[8]))), 0});
            rest.copy(reinterpret_cast<char *>(&all.back().prepared_unix_ms), 8);
        }
        return all;
    }
    /// Commits a prepared transaction, and returns the commit version. It can be repeated.
    result<std::uint64_t> try_commit_prepared(bytes name) {
        std::uint64_t version = 0;
        const status code = corering_prepared_commit(raw_.get(), name.data(), name.size(), &version);
        if (code < 0) {
            return failure::last(code);
        }
        return version;
    }
    /// Rolls a prepared transaction back; false if the name is unknown. It can be repeated.
    result<bool> try_rollback_prepared(bytes name) {
        const status code = corering_prepared_rollback(raw_.get(), name.data(), name.size());
        if (code < 0) {
            return failure::last(code);
        }
        return code != CORERING_NOT_FOUND;
    }
    /// Backs off before retrying a transaction of age `again` (0: any) that has already failed
    /// `attempt` times. Does not sleep if the retry will wait for its turn.
    result<done> try_pause(std::uint64_t again, std::uint32_t attempt) const {
        std::uint64_t nanoseconds = 0;
        const status code = corering_tx_pause_ns(raw_.get(), again, attempt, &nanoseconds);
        std::this_thread::sleep_for(std::chrono::nanoseconds(nanoseconds));
        return detail::check(code);
    }
    /// Runs `f(transaction &)`, which returns a `result<done>`, and commits. Retries until that
    /// succeeds or fails for a reason other than contention. Does not retry after an unknown
    /// outcome, or if `f` itself committed.
    template <class F>
    result<std::uint64_t> try_transact(F f, transaction_options options = {}) {
        return try_retry(f, options, &transaction::try_commit);
    }
    /// Like `try_transact`, and returns the results of the blind updates of the attempt that
    /// committed.
    template <class F>
    result<committed> try_transact_results(F f, transaction_options options = {}) {
        return try_retry(f, options, &transaction::try_commit_results);
    }
    /// Creates a session, which owns locks: `session.acquire("name")`.
    result<session> try_new_session(const session_options &options = {}) {
        return session::try_open(raw_.get(), options);
    }
    /// Takes ownership of a session that `completion_queue::open_session` opened; see
    /// `session::opened`.
    result<session> try_opened_session(const completion &opened, const session_options &options = {}) {
        return session::try_opened(raw_.get(), opened, options);
    }
    /// The holders of a lock, then its waiters in order; empty if there are none.
    result<std::vector<corering_lock_part>> try_lock_info(bytes name) const {
        std::vector<corering_lock_part> parts(16);
        for (;;) {
            std::size_t count = 0;
            const status code =
                corering_lock_info(raw_.get(), name.data(), name.size(), parts.data(), parts.size(), &count);
            if (code < 0) {
                return failure::last(code);
            }
            parts.resize(count);
            if (code != CORERING_BUFFER_TOO_SMALL) {
                return parts;
            }
        }
    }
    /// The locks that are held or waited for, in no particular order.
    result<std::vector<lock_entry>> try_locks() const {
        std::vector<lock_entry> locks;
        std::vector<corering_lock_entry> page(64);
        std::uint64_t cursor = 0;
        do {
            std::size_t count = 0;
            const status code =
                corering_lock_scan(raw_.get(), cursor, page.data(), page.size(), &count, &cursor);
            if (code < 0) {
                return failure::last(code);
            }
            for (std::size_t n = 0; n < count; n++) {
                const corering_lock_entry &raw = page[n];
                locks.push_back({std::string(detail::view(raw.name, raw.name_len)), raw.holders, raw.waiters});
            }
        } while (cursor != 0);
        return locks;
    }
    result<std::vector<corering_session_info>> try_sessions() const {
        std::vector<corering_session_info> sessions(16);
        for (;;) {
            std::size_t count = 0;
            const status code = corering_session_list(raw_.get(), sessions.data(), sessions.size(), &count);
            if (code < 0) {
                return failure::last(code);
            }
            sessions.resize(count);
            if (code != CORERING_BUFFER_TOO_SMALL) {
                return sessions;
            }
        }
    }
    /// Ends a session by its id, without its secret.
    result<done> try_kill_session(std::uint64_t id) { return detail::check(corering_session_kill(raw_.get(), id)); }
    result<done> try_sync() { return detail::check(corering_sync(raw_.get())); }
    result<done> try_checkpoint() { return detail::check(corering_checkpoint(raw_.get())); }
    result<done> try_compact() { return detail::check(corering_compact(raw_.get())); }
    /// Takes a consistent online backup into the directory `dest`. `restore` creates a database
    /// from it.
    result<done> try_backup(const std::string &dest) {
        if (has_zero_byte(dest)) {
            return zero_byte_failure();
        }
        return detail::check(corering_backup(raw_.get(), dest.c_str()));
    }
    result<corering_stats> try_stats(std::uint32_t shard = CORERING_ALL_SHARDS) const {
        corering_stats stats{};
        stats.struct_size = sizeof stats;
        const status code = corering_get_stats(raw_.get(), shard, &stats);
        if (code < 0) {
            return failure::last(code);
        }
        return stats;
    }
    /// Takes the oldest log message, or returns nothing on timeout. Without `wait` there is no
    /// timeout. Messages report recovery, a full disk, a damaged block and the like. A program need
    /// not read them: beyond CORERING_MESSAGES_MAX, the oldest are dropped.
    result<std::optional<log_message>> try_next_message(std::optional<milliseconds> wait = std::nullopt) {
        corering_message raw;
        const status code = corering_next_message(raw_.get(), detail::wait_ms(wait), &raw);
        if (code < 0) {
            return failure::last(code);
        }
        if (code == CORERING_END) {
            return std::optional<log_message>();
        }
        return std::optional<log_message>(
            log_message{static_cast<log_level>(raw.level), std::string(raw.text, raw.text_len), raw.time_ms, raw.dropped});
    }
    /// The number of queued log messages. It takes no lock and makes no system call.
    result<std::size_t> try_message_count() const {
        return detail::output<std::size_t>([&](std::size_t *out) { return corering_message_count(raw_.get(), out); });
    }
    /// Readable while log messages are queued. Poll it; do not read or close it. Remove it from the
    /// event loop before the database closes.
    result<int> try_message_fd() const {
        return detail::output<int>([&](int *out) { return corering_message_fd(raw_.get(), out); });
    }

    CORERING_THROWING(
        static db open(const std::string &path, const open_options &options = {}) {
            return try_open(path, options).value();
        }
        static db connect(const std::string &url, const connect_options &options = {}) {
            return try_connect(url, options).value();
        }
        static void restore(const std::string &image, const std::string &path, const std::string &log = {},
                            std::optional<std::chrono::system_clock::time_point> until = {},
                            const encryption_key &key = {}) {
            (void)try_restore(image, path, log, until, key).value();
        }
        [[nodiscard]] static maintenance_report check(const std::string &path, const encryption_key &key = {}) {
            return try_check(path, key).value();
        }
        [[nodiscard]] static maintenance_report salvage(const std::string &path, const std::string &new_path,
                                                  const encryption_key &key = {}) {
            return try_salvage(path, new_path, key).value();
        }
        static void rotate_key(const std::string &path, const encryption_key &from, const encryption_key &to) {
            (void)try_rotate_key(path, from, to).value();
        }
        static void convert(const std::string &path, const std::string &new_path, const encryption_key &from,
                            const encryption_key &to) {
            (void)try_convert(path, new_path, from, to).value();
        }
        static maintenance_report destroy(const std::string &path) { return try_destroy(path).value(); }
        void close() { (void)try_close().value(); }
        std::optional<value> get(bytes key, const read_options &options = {}) const {
            return try_get(key, options).value();
        }
        std::optional<value> get_pinned(bytes key, const read_options &options = {}) const {
            return try_get_pinned(key, options).value();
        }
        bool get(bytes key, std::string &into, const read_options &options = {}) const {
            return try_get(key, into, options).value();
        }
        std::vector<std::optional<value>> multi_get(const std::vector<bytes> &keys,
                                                    const read_options &options = {}) const {
            return try_multi_get(keys, options).value();
        }
        std::vector<std::optional<bytes>> multi_get(const std::vector<bytes> &keys, std::string &into,
                                                    const read_options &options = {}) const {
            return try_multi_get(keys, into, options).value();
        }
        std::uint64_t put(bytes key, bytes value, const write_options &options = {}) {
            return try_put(key, value, options).value();
        }
        std::string put_sequential(bytes prefix, bytes value, const write_options &options = {}) {
            return try_put_sequential(prefix, value, options).value();
        }
        std::optional<key_type> type(bytes key, const read_options &options = {}) const {
            return try_type(key, options).value();
        }
        corering::watch watch_keys(const watch_options &options = {}) const { return try_watch_keys(options).value(); }
        std::optional<std::uint64_t> key_session(bytes key, const read_options &options = {}) const {
            return try_key_session(key, options).value();
        }
        bool erase(bytes key, const write_options &options = {}) { return try_erase(key, options).value(); }
        std::uint64_t erase_range(const range &keys, const write_options &options = {}) {
            return try_erase_range(keys, options).value();
        }
        erase_if_outcome erase_if(bytes key, const condition &condition, const write_options &options = {}) {
            return try_erase_if(key, condition, options).value();
        }
        std::size_t append(bytes key, bytes value, const write_options &options = {}) {
            return try_append(key, value, options).value();
        }
        bool expire(bytes key, const expiry &when, const write_options &options = {}) {
            return try_expire(key, when, options).value();
        }
        put_if_outcome put_if(bytes key, bytes value, const condition &condition, const write_options &options = {}) {
            return try_put_if(key, value, condition, options).value();
        }
        std::int64_t incr(bytes key, std::int64_t by = 1, const write_options &options = {}) {
            return try_incr(key, by, options).value();
        }
        std::vector<completion> execute(const std::vector<corering_op> &ops, const write_options &options = {}) {
            return try_execute(ops, options).value();
        }
        batch new_batch() { return try_new_batch().value(); }
        snapshot new_snapshot() const { return try_new_snapshot().value(); }
        iterator scan(const range &over = {}) const { return try_scan(over).value(); }
        std::uint64_t count(const range &over = {}) const { return try_count(over).value(); }
        size_estimate estimate(const range &over = {}) const { return try_estimate(over).value(); }
        std::uint32_t keyspace(bytes name) { return try_keyspace(name).value(); }
        std::uint32_t create_keyspace(bytes name) { return try_create_keyspace(name).value(); }
        std::optional<std::uint32_t> find_keyspace(bytes name) const { return try_find_keyspace(name).value(); }
        std::vector<std::string> keyspaces() const { return try_keyspaces().value(); }
        bool drop_keyspace(bytes name) { return try_drop_keyspace(name).value(); }
        bulk_load new_load(const load_options &options = {}) { return try_new_load(options).value(); }
        completion_queue new_queue(std::uint32_t capacity = 1024) { return try_new_queue(capacity).value(); }
        transaction begin(const transaction_options &options = {}) { return try_begin(options).value(); }
        std::vector<prepared_transaction> prepared() const { return try_prepared().value(); }
        std::uint64_t commit_prepared(bytes name) { return try_commit_prepared(name).value(); }
        bool rollback_prepared(bytes name) { return try_rollback_prepared(name).value(); }
        std::optional<std::uint64_t> fate(const transaction_id &id) const { return try_fate(id).value(); }
        void pause(std::uint64_t again, std::uint32_t attempt) const { (void)try_pause(again, attempt).value(); }
        /// Runs `f(transaction &)`, commits, and returns the result of `f`. Retries after a
        /// `corering::error` caused by contention. Any other exception propagates, as does any
        /// after an unknown outcome or after `f` itself committed. It commits whatever `f` returns:
        /// use `try_transact` to roll back on a failed `result`.
        template <class F>
        auto transact(F f, transaction_options options = {}) -> decltype(f(std::declval<transaction &>())) {
            return retry(options, [&](transaction &tx) {
                if constexpr (std::is_void_v<decltype(f(tx))>) {
                    f(tx);
                    (void)tx.commit();
                } else {
                    auto returned = f(tx);
                    (void)tx.commit();
                    return returned;
                }
            });
        }
        /// Like `transact`, for an `f` that returns nothing. Returns the results of the blind
        /// updates of the attempt that committed.
        template <class F>
        committed transact_results(F f, transaction_options options = {}) {
            static_assert(std::is_void_v<decltype(f(std::declval<transaction &>()))>, "`f` must return nothing");
            return retry(options, [&](transaction &tx) {
                f(tx);
                return tx.commit_results();
            });
        }
        session opened_session(const completion &opened, const session_options &options = {}) {
            return try_opened_session(opened, options).value();
        }
        session new_session(const session_options &options = {}) { return try_new_session(options).value(); }
        std::vector<corering_lock_part> lock_info(bytes name) const { return try_lock_info(name).value(); }
        std::vector<lock_entry> locks() const { return try_locks().value(); }
        std::vector<corering_session_info> sessions() const { return try_sessions().value(); }
        void kill_session(std::uint64_t id) { (void)try_kill_session(id).value(); }
        void sync() { (void)try_sync().value(); }
        void checkpoint() { (void)try_checkpoint().value(); }
        void compact() { (void)try_compact().value(); }
        void backup(const std::string &dest) { (void)try_backup(dest).value(); }
        std::optional<log_message> next_message(std::optional<milliseconds> wait = std::nullopt) {
            return try_next_message(wait).value();
        }
        std::size_t message_count() const { return try_message_count().value(); }
        int message_fd() const { return try_message_fd().value(); }
        corering_stats stats(std::uint32_t shard = CORERING_ALL_SHARDS) const { return try_stats(shard).value(); })

private:
    template <class Get>
    result<std::optional<value>> read(Get call, bytes key, const read_options &options) const {
        const auto raw = options.raw();
        corering_value found;
        const status code = call(raw_.get(), key.data(), key.size(), &raw, &found);
        if (code < 0) {
            return failure::last(code);
        }
        return code == CORERING_NOT_FOUND ? std::optional<value>() : std::optional<value>(value(found));
    }
    result<std::uint32_t> open_keyspace(bytes name, std::uint32_t flags) {
        return detail::output<std::uint32_t>([&](std::uint32_t *out) {
            return corering_keyspace_open(raw_.get(), name.data(), name.size(), flags, out);
        });
    }

    template <class F, class T>
    result<T> try_retry(F &f, transaction_options options, result<T> (transaction::*commit)()) {
        for (std::uint32_t attempt = 0;; attempt++) {
            failure why;
            {
                auto tx = try_begin(options);
                if (!tx) {
                    return tx.error();
                }
                auto number = tx->try_number();
                if (!number) {
                    return number.error();
                }
                options.again = *number;
                result<done> outcome = tx->try_wait_turn();
                if (outcome) {
                    outcome = f(*tx);
                }
                if (outcome) {
                    auto ended = ((*tx).*commit)();
                    if (ended) {
                        return ended;
                    }
                    why = ended.error();
                } else {
                    why = outcome.error();
                }
                if (tx->may_have_committed() || !why.lost_a_race()) {
                    return why;
                }
            }
            auto paused = try_pause(options.again, attempt);
            if (!paused) {
                return paused.error();
            }
        }
    }
#ifndef CORERING_NO_EXCEPTIONS
    /* `run` also commits. */
    template <class Run>
    auto retry(transaction_options options, Run run) -> decltype(run(std::declval<transaction &>())) {
        for (std::uint32_t attempt = 0;; attempt++) {
            {
                std::optional<transaction> tx;
                try {
                    tx.emplace(begin(options));
                    options.again = tx->number();
                    tx->wait_turn();
                    return run(*tx);
                } catch (const error &why) {
                    if ((tx && tx->may_have_committed()) || !why.lost_a_race()) {
                        throw;
                    }
                }
            } // Releases its key locks before the backoff.
            pause(options.again, attempt);
        }
    }
#endif

    static bool has_zero_byte(const std::string &path) { return path.find('\0') != std::string::npos; }
    static failure zero_byte_failure() { return detail::invalid("the path has a zero byte"); }

    static std::vector<corering_bytes> raw_keys(const std::vector<bytes> &keys) {
        std::vector<corering_bytes> raw;
        raw.reserve(keys.size());
        for (const bytes key : keys) {
            raw.push_back(corering_bytes{key.data(), key.size()});
        }
        return raw;
    }

    template <class Object, class Make, class... Owner>
    static result<Object> make_object(Make make, Owner... owner) {
        decltype(std::declval<Object &>().raw()) raw = nullptr;
        const status code = make(&raw);
        if (code < 0) {
            return failure::last(code);
        }
        return Object(raw, owner...);
    }

    detail::handle<corering_db, corering_close> raw_;
};

} // namespace corering

#undef CORERING_THROWING

#endif /* CORERING_DB_HPP */
