/*
 * Coordination recipes built from locks, ephemeral keys and watches: leader election, a read-write
 * lock, barriers, group membership and a service registry. Include it after <corering.hpp>.
 *
 * The recipes are short because they rely on the engine: lock queues are fair, a session's ttl
 * detects a dead member, fencing tokens stop a stale holder's writes, and a watch misses no change.
 */
#ifndef CORERING_RECIPES_HPP
#define CORERING_RECIPES_HPP

#include <corering.hpp>

#include <map>
#include <random>
#include <set>

/* The recipes need C++17 and exceptions. */
#if defined(CORERING_OBJECTS_HPP) && !defined(CORERING_NO_EXCEPTIONS)

namespace corering {

/// A local copy of the keys under a prefix, kept current by a watch. `entries` passes through every
/// state in order. For one thread. Unless `recursive`, it omits the keys that have a slash after the prefix.
class mirror {
public:
    mirror(const db &database, std::string prefix) : mirror(database, std::move(prefix), true) {}
    mirror(const db &&, std::string) = delete;
    mirror(const db &database, std::string prefix, bool recursive)
        : db_(database), prefix_(std::move(prefix)), recursive_(recursive) {
        begin();
    }
    mirror(const db &&, std::string, bool) = delete;

    const std::map<std::string, std::string> &entries() const noexcept { return entries_; }

    /// Waits for the next change and applies it. Returns false on timeout. Once the watch has ended, it reads all keys again.
    bool next(std::optional<milliseconds> wait = std::nullopt) {
        if (must_begin_) {
            begin();
            return true;
        }
        const auto until = std::chrono::steady_clock::now() + wait.value_or(milliseconds(0));
        for (;;) {
            std::optional<milliseconds> left;
            if (wait) {
                left = std::max(milliseconds(0), std::chrono::duration_cast<milliseconds>(until - std::chrono::steady_clock::now()));
            }
            auto event = watch_->try_next(left);
            must_begin_ =
                !event && (event.error().code == CORERING_ERROR_DISCONNECTED || event.error().code == CORERING_ERROR_DENIED);
            if (!event && event.error().code == CORERING_ERROR_LAGGED) {
                watch_options options;
                options.prefix = prefix_;
                options.since = watch_->progress();
                watch_ = db_.watch_keys(options);
                continue;
            }
            if (!event && event.error().code == CORERING_ERROR_COMPACTED) {
                begin();
                return true;
            }
            const std::optional<watch_event> found = std::move(event).value();
            if (!found) {
                return false;
            }
            if (found->version <= seen_) {
                continue;
            }
            bool has_changed = false;
            for (const change &one : found->changes) {
                if (!one.is_range && !admits(one.key)) {
                    continue;
                }
                has_changed = true;
                if (one.value) {
                    entries_[one.key] = *one.value;
                } else if (one.is_range) {
                    entries_.erase(entries_.lower_bound(one.key),
                                   one.upper ? entries_.lower_bound(*one.upper) : entries_.end());
                } else {
                    entries_.erase(one.key);
                }
            }
            if (has_changed) {
                return true;
            }
        }
    }

private:
    /// A snapshot of several groups has a version below this.
    static constexpr std::uint64_t group_versions_end = std::uint64_t{1} << 48;
    static constexpr int read_attempts = 5;

    friend class election;
    struct one_key {};
    mirror(one_key, const db &database, std::string key)
        : db_(database), prefix_(std::move(key)), recursive_(false), is_exact_(true) {
        begin();
    }

    bool admits(std::string_view key) const {
        return is_exact_ ? key == prefix_ : recursive_ || key.find('/', prefix_.size()) == key.npos;
    }

    void begin() {
        must_begin_ = true;
        watch_options options;
        options.prefix = prefix_;
        watch_ = db_.watch_keys(options);
        for (int attempt = 1; !read(db_.new_snapshot(), attempt == read_attempts); attempt++) {
        }
        if (seen_ < group_versions_end) {
            // Events cannot be compared with that version, but a watch can start from it.
            options.since = seen_;
            watch_ = db_.watch_keys(options);
        }
        must_begin_ = false;
    }

    /// Returns false if the snapshot has ended with its connection.
    bool read(const corering::snapshot &view, bool is_last_attempt) {
        range over;
        over.prefix = prefix_;
        over.snapshot = &view;
        seen_ = view.version();
        entries_.clear();
        try {
            for (const entry &one : db_.scan(over)) {
                if (admits(one.key)) {
                    entries_.emplace(std::string(one.key), std::string(one.value));
                }
            }
        } catch (const error &failed) {
            if (failed.code() != CORERING_ERROR_DISCONNECTED || is_last_attempt) {
                throw;
            }
            return false;
        }
        return true;
    }

    const db &db_;
    std::string prefix_;
    bool recursive_;
    bool is_exact_ = false;
    std::optional<corering::watch> watch_;
    std::uint64_t seen_ = 0;
    bool must_begin_ = true;
    std::map<std::string, std::string> entries_;
};

/// Leader election: one leader at a time among the candidates for a name, in order of arrival.
class election {
public:
    election(db &database, session &own, std::string name)
        : db_(database), session_(own), name_(std::move(name)), key_(name_ + "/leader") {}

    /// Waits to become the leader, and publishes `who` as its identity. The leadership ends with
    /// the returned lock, or with the session. Guard every leader-only write with that lock.
    lock campaign(bytes who, std::optional<milliseconds> wait = std::nullopt) {
        lock_options options;
        options.wait = wait;
        lock won = session_.acquire(name_, options);
        // The key is deleted with the session that wrote it last, not with an earlier leader's.
        auto published = db_.try_put(key_, who, ephemeral(session_, guarded_by(won)));
        if (!published) {
            // The caller never gets the lock, so it could not resign.
            const corering::deadline limit(milliseconds(1000));
            if (won.count() == 1) {
                (void)db_.try_erase(key_, guarded_by(won));
            }
            throw error(published.error());
        }
        return won;
    }
    /// Gives up the leadership. There is no leader until the next candidate takes over.
    void resign(lock leadership) {
        db_.erase(key_, guarded_by(leadership));
        leadership.unlock();
    }
    /// Follows the leader, which is the mirror's only entry, if it has one.
    mirror observe() const { return mirror(mirror::one_key{}, db_, key_); }
    /// The current leader. One that released its lock without `resign` is shown until the next
    /// takes over.
    std::optional<std::string> leader() const {
        const auto found = db_.get(key_);
        return found ? std::optional<std::string>(found->str()) : std::nullopt;
    }

private:
    db &db_;
    session &session_;
    std::string name_;
    std::string key_;
};

/// Many readers or one writer. Writers do not starve: later readers wait behind them.
class read_write_lock {
public:
    read_write_lock(session &own, std::string name) : session_(own), name_(std::move(name)) {}

    lock read(std::optional<milliseconds> wait = std::nullopt) {
        lock_options options = lock_options::shared();
        options.wait = wait;
        return session_.acquire(name_, options);
    }
    /// For a current reader, this is an upgrade.
    lock write(std::optional<milliseconds> wait = std::nullopt) {
        lock_options options;
        options.wait = wait;
        return session_.acquire(name_, options);
    }

private:
    session &session_;
    std::string name_;
};

/// A barrier that blocks all waiters until its holder, in any process, opens it or dies.
class barrier {
public:
    explicit barrier(std::string name) : name_(std::move(name)) {}

    /// Closes the barrier until the returned lock is released.
    lock close(session &keeper) { return keeper.acquire(name_); }
    /// Waits until the barrier is open. Returns false on timeout.
    bool pass(session &waiter, std::optional<milliseconds> wait = std::nullopt) {
        lock_options options = lock_options::shared();
        options.wait = wait;
        auto open = waiter.try_acquire(name_, options);
        if (!open && (open.error().code == CORERING_ERROR_LOCK_TIMEOUT || open.error().code == CORERING_ERROR_LOCK_HELD)) {
            return false;
        }
        (void)std::move(open).value();
        return true;
    }

private:
    std::string name_;
};

/// A double barrier: `parties` participants enter together and leave together. A participant that
/// dies counts as present until its session ends, and then as having left; so restart one only after
/// its session's ttl. After an exception, repeat the call. A new participant also counts those that
/// are inside; from its second round on, it counts only those that wait.
class double_barrier {
public:
    double_barrier(db &database, session &own, const std::string &name, std::size_t parties)
        : db_(database), session_(own), prefix_(name + "/party/"), parties_(parties) {}

    /// Waits until all participants have entered. Returns false on timeout, and has then not been
    /// counted, provided that the users may run transactions. Throws if the session ends.
    bool enter(std::optional<milliseconds> wait = std::nullopt) {
        const auto until = deadline(wait);
        if (mirror_) {
            withdraw();
        }
        // A repeated call writes the same key, because the first may have written it.
        if (name_.empty()) {
            name_ = random_name();
        }
        mirror seen(db_, prefix_, false);
        bool is_late = false;
        for (std::optional<time> recheck_at;;) {
            const bool is_missing = seen.entries().count(prefix_ + name_) == 0;
            if (!recheck_at || (is_missing && std::chrono::steady_clock::now() >= *recheck_at)) {
                db_.put(prefix_ + name_, "", ephemeral(session_));
                recheck_at = deadline(recheck);
            }
            round_ = listed_round(seen.entries());
            if (round_.empty() && (is_late || !new_round(seen.entries()).empty())) {
                round_ = settle(seen, is_late);
            }
            if (!round_.empty()) {
                break;
            }
            if (is_late) {
                name_.clear();
                return false;
            }
            is_late = !seen.next(std::min(left(wait, until).value_or(recheck), recheck)) && wait &&
                      std::chrono::steady_clock::now() >= until;
        }
        db_.put(prefix_ + name_, inside_mark + round_, ephemeral(session_));
        has_left_ = is_new_ = false;
        mirror_.emplace(std::move(seen));
        return true;
    }
    /// Waits until all participants that entered together have left. Returns false on timeout,
    /// and can then be called again. Requires a successful `enter`.
    bool leave(std::optional<milliseconds> wait = std::nullopt) {
        if (!mirror_) {
            throw error(failure{CORERING_ERROR_INVALID_ARGUMENT, "leave() requires a successful enter()"});
        }
        const auto until = deadline(wait);
        if (!has_left_) {
            auto written = db_.try_put(prefix_ + name_, left_mark + round_, ephemeral(session_));
            if (!written && written.error().code != CORERING_ERROR_NO_SESSION) {
                throw error(written.error());
            }
            has_left_ = true;
        }
        while (has_participants()) {
            if (!mirror_->next(left(wait, until))) {
                return false;
            }
        }
        withdraw();
        return true;
    }

private:
    // A participant's key is empty while it waits. It then has a mark and the participants of its round,
    // and stays until all of them have left. So one that has missed changes still learns that it may pass.
    static constexpr char inside_mark = '+', left_mark = '-';

    using time = std::chrono::steady_clock::time_point;

    /// How long the own key may be missing before it is written again.
    static constexpr milliseconds recheck{1000};

    static std::string random_name() {
        std::random_device source;
        std::string name(20, '0');
        for (char &digit : name) {
            digit = "0123456789abcdef"[source() % 16];
        }
        return name;
    }
    static time deadline(std::optional<milliseconds> wait) {
        return std::chrono::steady_clock::now() + wait.value_or(milliseconds(0));
    }
    static std::optional<milliseconds> left(std::optional<milliseconds> wait, time until) {
        if (!wait) {
            return std::nullopt;
        }
        return std::chrono::duration_cast<milliseconds>(until - std::chrono::steady_clock::now());
    }
    void withdraw() {
        db_.erase(prefix_ + name_);
        name_.clear();
        mirror_.reset();
    }
    std::string settle(const mirror &seen, bool withdraws) const {
        try {
            return db_.transact([&](transaction &tx) { return decide(tx, withdraws); });
        } catch (const error &failed) {
            if (failed.code() != CORERING_ERROR_DENIED) {
                throw;
            }
        }
        std::string found = new_round(seen.entries());
        if (found.empty()) {
            db_.erase(prefix_ + name_);
        }
        return found;
    }
    /// Returns the round, or none. Rounds begin and participants withdraw only here, so none is counted and gives up too.
    std::string decide(transaction &tx, bool withdraws) const {
        range over;
        over.prefix = prefix_;
        std::map<std::string, std::string> entries;
        for (const entry &one : tx.scan(over)) {
            if (std::string_view(one.key).find('/', prefix_.size()) == std::string_view::npos) {
                entries.emplace(std::string(one.key), std::string(one.value));
            }
        }
        std::string found = listed_round(entries);
        if (!found.empty()) {
            return found;
        }
        found = new_round(entries);
        if (!found.empty()) {
            tx.put(prefix_ + name_, inside_mark + found, ephemeral(session_));
        } else if (withdraws) {
            tx.erase(prefix_ + name_);
        }
        return found;
    }
    /// The round in which this participant was counted, as names separated by spaces, or none.
    std::string listed_round(const std::map<std::string, std::string> &entries) const {
        for (const auto &one : entries) {
            if (one.second.find(name_) != std::string::npos) {
                return one.second.substr(1);
            }
        }
        return {};
    }
    /// The participants with which this one may begin a round, or none.
    std::string new_round(const std::map<std::string, std::string> &entries) const {
        std::string present;
        std::size_t count = 0;
        for (const auto &one : entries) {
            if (one.second.empty() || (is_new_ && one.second[0] == inside_mark)) {
                present += (count++ == 0 ? "" : " ") + one.first.substr(prefix_.size());
            }
        }
        return count >= parties_ && present.find(name_) != std::string::npos ? present : std::string();
    }
    bool has_participants() const {
        for (const auto &one : mirror_->entries()) {
            if (one.second[0] != left_mark && round_.find(one.first.substr(prefix_.size())) != std::string::npos) {
                return true;
            }
        }
        // The mirror can lag behind the transaction that began the round.
        for (std::size_t at = 0, end = 0; at < round_.size(); at = end + 1) {
            end = std::min(round_.find(' ', at), round_.size());
            const std::string key = prefix_ + round_.substr(at, end - at);
            if (mirror_->entries().count(key) == 0) {
                const auto mark = db_.get(key);
                if (mark && mark->str()[0] != left_mark) {
                    return true;
                }
            }
        }
        return false;
    }

    db &db_;
    session &session_;
    std::string prefix_;
    std::size_t parties_;
    std::string name_;
    std::string round_;
    bool has_left_ = false;
    bool is_new_ = true;
    std::optional<mirror> mirror_;
};

/// Group membership. Members join with some data, and are removed when they leave or their session
/// ends.
class group {
public:
    group(db &database, const std::string &name) : db_(database), prefix_(name + "/member/") {}

    /// Joins the group and returns the member's key, for `leave`.
    std::string join(const session &own, bytes about = {}) { return db_.put_sequential(prefix_, about, ephemeral(own)); }
    /// Returns false if the member was already gone.
    bool leave(const std::string &member) { return db_.erase(member); }
    /// Follows the members and their data, by key, in the order in which they joined.
    mirror members() const { return mirror(db_, prefix_, false); }

private:
    db &db_;
    std::string prefix_;
};

/// Service discovery: the addresses of each service's live instances. A service name must not
/// contain a slash.
class registry {
public:
    explicit registry(db &database, const std::string &name = "services") : db_(database), prefix_(name + "/") {}

    /// Registers an instance's address. Registering it again replaces the address.
    void add(const session &own, const std::string &service, const std::string &instance, bytes at) {
        db_.put(prefix_ + service + "/" + instance, at, ephemeral(own));
    }
    /// Returns false if the instance was already gone.
    bool withdraw(const std::string &service, const std::string &instance) {
        return db_.erase(prefix_ + service + "/" + instance);
    }
    /// Follows the addresses of a service's instances. The entries' keys are those that `key`
    /// returns.
    mirror discover(const std::string &service) const { return mirror(db_, prefix_ + service + "/"); }
    std::string key(const std::string &service, const std::string &instance) const {
        return prefix_ + service + "/" + instance;
    }

private:
    db &db_;
    std::string prefix_;
};

} // namespace corering

#endif

#endif /* CORERING_RECIPES_HPP */
