/* Sessions and locks. Include <corering.hpp> instead of this file. */
#ifndef CORERING_LOCKS_HPP
#define CORERING_LOCKS_HPP

#ifndef CORERING_HPP
#error "include <corering.hpp>"
#endif

#include <algorithm>
#include <atomic>
#include <condition_variable>
#include <map>
#include <memory>
#include <mutex>
#include <set>
#include <thread>

namespace corering {

/// How a lock is taken.
struct lock_options {
    std::uint32_t mode = CORERING_LOCK_EXCLUSIVE;
    /// For a semaphore: the total number of permits, and how many to take.
    std::uint32_t permits = 0;
    std::uint32_t units = 0;
    /// How long to wait for the grant. None: as long as the session lives; zero: not at all.
    std::optional<milliseconds> wait{};
    /// The lock is lost after this time unless the program renews it. Zero: it is held as long as
    /// the session lives.
    lifetime lease{};
    /// Like `lease`, which it overrides, but the session's keep-alive thread renews the lock three
    /// times per ttl until it is released.
    lifetime ttl{};
    corering::durability durability{};

    static lock_options shared() {
        lock_options options;
        options.mode = CORERING_LOCK_SHARED;
        return options;
    }
    static lock_options semaphore(std::uint32_t permits, std::uint32_t units = 1) {
        lock_options options;
        options.mode = CORERING_LOCK_SEMAPHORE;
        options.permits = permits;
        options.units = units;
        return options;
    }
    lock_options waiting(milliseconds longest) const {
        lock_options options = *this;
        options.wait = longest;
        return options;
    }

    corering_lock_options raw() const {
        corering_lock_options raw{};
        raw.struct_size = sizeof raw;
        raw.mode = mode;
        raw.permits = permits;
        raw.units = units;
        raw.durability = durability.level;
        raw.interval_ms = durability.interval_ms;
        raw.wait_ms = detail::wait_ms(wait);
        raw.lease_ms = ttl.given() ? ttl.raw() : lease.raw();
        return raw;
    }
};

namespace detail {

/* Declared here, because the names of <unistd.h> would collide with those of programs. */
int process_id() noexcept __asm__("getpid") __attribute__((visibility("default")));

/* What the lock objects have in common that the engine counts as one reentrant hold. */
class tenure {
public:
    using clock = std::chrono::steady_clock;

    /* The longest lease applies. Zero is no lease. */
    void extend(milliseconds lease) noexcept {
        restart();
        lease_ = std::max(lease_.load(), lease.count() > 0 ? lease : milliseconds::max());
    }
    /* Call it after the reply, so that the lease does not end here before it does in the engine. */
    void restart() noexcept { restarted_ = clock::now().time_since_epoch(); }
    bool has_expired() const noexcept {
        return std::chrono::duration_cast<milliseconds>(clock::now().time_since_epoch() - restarted_.load()) >= lease_.load();
    }

    /* The token of the latest upgrade through any of the objects, or zero. */
    std::atomic<std::uint64_t> token{0};
    /* Only then can an upgrade replace the token. */
    std::atomic<bool> was_shared{false};
    /* The upgrades in flight. */
    std::atomic<unsigned> upgrades{0};
    /* Each may have replaced the token, and added to the engine's hold count. */
    std::atomic<std::uint32_t> unknown_upgrades{0};

private:
    std::atomic<milliseconds> lease_{milliseconds(0)};
    std::atomic<clock::duration> restarted_{clock::duration(0)};
};

/* The locks that a session's keep-alive thread renews. Shared with the locks, which may outlive the
 * session object. */
class roster {
public:
    using clock = std::chrono::steady_clock;

    /* A forked child has no keep-alive thread, and that thread may have held the mutex. */
    bool is_inherited() const noexcept { return process_ != process_id(); }
    /* Registers a lock that is `granted`, and returns its number in the roster. */
    std::uint64_t hold(const std::string &name, std::uint64_t token, milliseconds ttl, const std::shared_ptr<tenure> &of) {
        const std::lock_guard<std::mutex> held(mutex_);
        leases_.emplace(++last_, lease(name, std::max(token, of->token.load()), ttl)).first->second.shared = of;
        holders_[name].objects[&name] = last_;
        changed_.notify_all();
        return last_;
    }
    /* Records a lock object, by the address of its name, until `forget`. */
    std::shared_ptr<tenure> granted(const std::string &name, const corering_grant &grant, milliseconds length) {
        const std::lock_guard<std::mutex> held(mutex_);
        holders &all = holders_[name];
        all.objects.emplace(&name, of_session);
        const bool is_new_token = !all.latest || grant.token > std::max(all.first_token, all.latest->token.load());
        if (is_new_token && all.latest && grant.count >= 2 && all.latest->was_shared) {
            replace_token(all, grant.token);
        } else if (is_new_token) {
            all.first_token = grant.token;
            all.latest = std::make_shared<tenure>();
        }
        const auto own = grant.token < all.first_token ? std::make_shared<tenure>() : all.latest;
        own->extend(length);
        return own;
    }
    /* Whether the session has begun a later hold, which the engine would upgrade in its place. */
    bool is_superseded(const std::string &name, std::uint64_t token) const {
        const std::lock_guard<std::mutex> held(mutex_);
        const auto found = holders_.find(name);
        return found != holders_.end() && found->second.first_token > token;
    }
    bool has_objects(const std::string &name) const {
        const std::lock_guard<std::mutex> held(mutex_);
        return holders_.count(name) != 0;
    }
    void forget(const std::string &name, std::uint64_t number) {
        const std::lock_guard<std::mutex> held(mutex_);
        const auto found = holders_.find(name);
        if (found != holders_.end() && found->second.objects.erase(&name) != 0 && found->second.objects.empty()) {
            holders_.erase(found);
        }
        if (number != of_session) {
            leases_.erase(number);
        }
    }
    /* During an upgrade, the engine may have a newer token than the roster. */
    status acquire(corering_db *db, const corering_session &session, bytes name, const corering_lock_options &options,
                   corering_grant &grant) {
        std::shared_ptr<tenure> shared;
        if (options.mode == CORERING_LOCK_EXCLUSIVE && !is_inherited()) {
            const std::lock_guard<std::mutex> held(mutex_);
            const auto found = holders_.find(name);
            if (found != holders_.end() && found->second.latest->was_shared) {
                shared = found->second.latest;
                shared->upgrades++;
            }
        }
        const status code = corering_lock_acquire(db, &session, name.data(), name.size(), &options, &grant);
        if (shared) {
            const std::lock_guard<std::mutex> held(mutex_);
            const auto found = holders_.find(name);
            if (code >= 0 && grant.count >= 2 && found != holders_.end() && found->second.latest == shared) {
                replace_token(found->second, grant.token);
            }
            shared->unknown_upgrades += code == CORERING_ERROR_OUTCOME_UNKNOWN;
            shared->upgrades--;
        }
        return code;
    }
    status lost(std::uint64_t number, bool is_held = true) const {
        if (is_inherited()) {
            return CORERING_ERROR_FORKED;
        }
        const std::lock_guard<std::mutex> held(mutex_);
        status overdue = CORERING_OK;
        for (const std::uint64_t which : {number, of_session}) {
            const auto found = leases_.find(which);
            if (found == leases_.end()) {
                continue;
            }
            const lease &one = found->second;
            if (one.lost != CORERING_OK) {
                return one.lost;
            }
            const auto age = std::chrono::duration_cast<milliseconds>(clock::now() - one.renewed);
            if (!stopped_ && one.denied) {
                overdue = CORERING_ERROR_DENIED;
            } else if (!stopped_ && (busy_ || one.failed) && age >= one.ttl) {
                overdue = CORERING_ERROR_DISCONNECTED;
            }
        }
        return ended_ && is_held ? status(CORERING_ERROR_NO_SESSION) : overdue;
    }
    /* Whether a lock's lease may be renewed without its object: by the keep-alive thread, or after `detach`. */
    bool is_renewed_elsewhere(std::uint64_t number) const {
        const std::lock_guard<std::mutex> held(mutex_);
        return stopped_ || (number != of_session && leases_.count(of_session) != 0);
    }
    /* A lock whose release was denied ends only with its session, so a denied renewal is then final. */
    void release_denied() {
        const std::lock_guard<std::mutex> held(mutex_);
        has_stranded_lock_ = true;
    }
    void stop(bool ends_session) {
        const std::lock_guard<std::mutex> held(mutex_);
        stopped_ = true;
        ended_ = ends_session;
        changed_.notify_all();
    }
    /* Runs until it is stopped, or the session cannot be kept alive. */
    void run(corering_db *db, const corering_session &session, milliseconds ttl) {
        std::unique_lock<std::mutex> held(mutex_);
        leases_.emplace(of_session, lease({}, 0, ttl));
        while (is_running()) {
            auto next = clock::time_point::max();
            auto shortest = ttl;
            for (const auto &one : leases_) {
                if (one.second.lost == CORERING_OK) {
                    next = std::min(next, one.second.due);
                    shortest = std::min(shortest, one.second.ttl);
                }
            }
            busy_ = clock::now() >= next;
            if (busy_) {
                run_pass(held, std::max(shortest / 3, milliseconds(1000)), db, session);
            } else {
                changed_.wait_until(held, next);
            }
        }
    }

private:
    static constexpr std::uint64_t of_session = 0;

    struct holders {
        /* With their numbers; `of_session` for those without a ttl. */
        std::map<const std::string *, std::uint64_t> objects{};
        /* Of the session's latest hold. */
        std::uint64_t first_token = 0;
        std::shared_ptr<tenure> latest{};
    };

    struct lease {
        std::string name;
        std::uint64_t token;
        milliseconds ttl;
        /* When the last successful renewal was sent. The server counts the ttl from a later time. */
        clock::time_point renewed = clock::now();
        clock::time_point due = renewed + interval();
        bool failed = false;
        /* A renewal was denied, and none has succeeded since. */
        bool denied = false;
        status lost = CORERING_OK;
        /* Null for the session. */
        std::shared_ptr<tenure> shared{};

        lease(std::string of, std::uint64_t granted, milliseconds time) : name(std::move(of)), token(granted), ttl(time) {}
        milliseconds interval() const { return std::max(ttl / 3, milliseconds(1)); }
    };

    /* Gives the token of an upgrade to all objects of the session's latest hold. */
    void replace_token(const holders &all, std::uint64_t token) {
        all.latest->token = std::max(all.latest->token.load(), token);
        for (const auto &object : all.objects) {
            const auto found = leases_.find(object.second);
            if (found != leases_.end() && found->second.shared == all.latest && found->second.token < token) {
                found->second.token = token;
                found->second.lost = CORERING_OK;
            }
        }
        changed_.notify_all();
    }

    bool is_running() const { return !stopped_ && leases_.find(of_session)->second.lost == CORERING_OK; }

    /* A group of a cluster that does not answer must not keep the others' renewals waiting. So the
     * session comes first, failed locks come last, and after a failure the rest wait less: the locks
     * that have not failed divide the time that is left, so that each gets its turn before it expires. */
    void run_pass(std::unique_lock<std::mutex> &held, milliseconds wait, corering_db *db, const corering_session &session) {
        const auto started = clock::now();
        std::multimap<std::pair<int, clock::time_point>, std::uint64_t> due;
        auto turns_end = started + wait * 3 / 2;
        int turns = 0;
        bool failed_before = false;
        for (const auto &[number, one] : leases_) {
            failed_before = failed_before || (one.lost == CORERING_OK && one.failed);
            if (one.lost == CORERING_OK && one.due - one.interval() / 2 <= started) {
                const int rank = number == of_session ? 0 : one.failed ? 2 : 1;
                due.insert({{rank, one.due}, number});
                turns += rank == 1;
                if (rank == 1 && one.renewed + one.ttl > started) {
                    turns_end = std::min(turns_end, one.renewed + one.ttl);
                }
            }
        }
        bool failed = false;
        for (auto one = due.begin(); one != due.end() && is_running() && clock::now() < started + wait * 3 / 2; ++one) {
            milliseconds longest = failed ? wait / 5 : wait;
            if (one->first.first == 1) {
                const auto share = std::chrono::duration_cast<milliseconds>(turns_end - clock::now()) / (turns-- + 1);
                longest = failed || failed_before ? std::clamp(share, milliseconds(10), longest) : longest;
            }
            (void)corering_set_deadline(static_cast<std::uint64_t>(longest.count()));
            failed = !renew(held, one->second, db, session) || failed;
        }
    }

    /* Sends one renewal without the mutex. Returns false if it fails. */
    bool renew(std::unique_lock<std::mutex> &held, std::uint64_t number, corering_db *db, const corering_session &session) {
        auto found = leases_.find(number);
        if (found == leases_.end()) {
            return true;
        }
        if (number == of_session && found->second.denied && has_stranded_lock_) {
            found->second.lost = CORERING_ERROR_DENIED;
            return false;
        }
        const lease then = found->second;
        const auto sent = clock::now();
        held.unlock();
        const status code = number == of_session
                                ? corering_session_keep_alive(db, &session)
                                : corering_lock_renew(db, &session, then.name.data(), then.name.size(), then.token, nullptr);
        if (code >= 0 && then.shared) {
            then.shared->restart();
        }
        held.lock();
        found = leases_.find(number);
        if (found != leases_.end()) {
            lease &one = found->second;
            const bool is_upgraded = one.token != then.token || (one.shared && one.shared->upgrades != 0);
            /* An upgrade replaces the token, and restarts the lease itself. */
            one.failed = code < 0 && !(is_upgraded && code == CORERING_ERROR_WRONG_TOKEN);
            /* An early repeat lets the lease outlast an outage that ends in time. */
            one.due = sent + (one.failed ? std::min(one.interval(), milliseconds(250)) : one.interval());
            if (!one.failed) {
                one.renewed = sent;
                one.denied = false;
            } else if (code == CORERING_ERROR_DENIED && std::chrono::duration_cast<milliseconds>(sent - one.renewed) < one.ttl) {
                /* The permission may return before the lease ends. */
                one.denied = true;
            } else if (!is_upgraded && !corering_status_is_retryable(code)) {
                one.lost = code;
            }
        }
        return code >= 0;
    }

    const int process_ = process_id();
    mutable std::mutex mutex_{};
    std::condition_variable changed_{};
    std::map<std::uint64_t, lease> leases_{};
    std::map<std::string, holders, std::less<>> holders_{};
    std::uint64_t last_ = of_session;
    bool stopped_ = false;
    bool ended_ = false;
    bool has_stranded_lock_ = false;
    /* Whether a renewal may be waiting for its turn or its reply. */
    bool busy_ = false;
};

} // namespace detail

/// The result of releasing a lock.
struct released {
    /// The session's remaining hold count.
    std::uint32_t count;
    /// The lease had already expired: others may have held the lock since.
    bool expired;
};

/// A held lock, released on destruction, except in a forked child. Its fencing token can guard writes:
/// `db.put(k, v, guarded_by(lock))`.
class lock {
public:
    /// With its session's roster, a lock that has a ttl is renewed automatically.
    lock(corering_db *db, corering_session session, bytes name, corering_grant grant, const lock_options &options = {},
         std::shared_ptr<detail::roster> roster = nullptr)
        : db_(db), session_(session), name_(std::make_shared<const std::string>(name)), grant_(grant), options_(options),
          renewals_(std::move(roster)) {
        const milliseconds length = options_.ttl.given() ? options_.ttl : options_.lease;
        if (is_renewed()) {
            tenure_ = renewals_->granted(*name_, grant, length);
            if (options_.ttl.count() > 0) {
                number_ = renewals_->hold(*name_, grant.token, options_.ttl, tenure_);
            }
        } else {
            tenure_ = std::make_shared<detail::tenure>();
            tenure_->extend(length);
        }
        if (options_.mode == CORERING_LOCK_SHARED) {
            tenure_->was_shared = true;
        }
    }
    lock(lock &&other) noexcept
        : db_(std::exchange(other.db_, nullptr)), session_(other.session_), name_(other.name_),
          grant_(other.grant_), options_(other.options_), renewals_(std::move(other.renewals_)), number_(other.number_),
          tenure_(other.tenure_), process_(other.process_), share_lost_(other.share_lost_.load()) {}
    lock &operator=(lock &&other) noexcept {
        if (this != &other) {
            release_quietly();
            db_ = std::exchange(other.db_, nullptr);
            session_ = other.session_;
            name_ = other.name_;
            grant_ = other.grant_;
            options_ = other.options_;
            renewals_ = std::move(other.renewals_);
            number_ = other.number_;
            tenure_ = other.tenure_;
            process_ = other.process_;
            share_lost_ = other.share_lost_.load();
        }
        return *this;
    }
    lock(const lock &) = delete;
    lock &operator=(const lock &) = delete;
    ~lock() { release_quietly(); }

    /// Whether this object has neither released the lock nor been moved from.
    bool owns() const noexcept { return db_ != nullptr; }
    const std::string &name() const noexcept CORERING_LENDS { return *name_; }
    /// The fencing token: larger than that of every earlier grant.
    std::uint64_t token() const noexcept { return std::max(grant_.token, tenure_->token.load()); }
    /// The session's hold count when the lock was granted to this object.
    std::uint32_t count() const noexcept { return grant_.count; }
    /// The error with which renewing the lock or its session failed; OK if there was none. A loss
    /// is detected with a delay, and not after `session::detach`. CORERING_ERROR_LEASE_EXPIRED means
    /// that the `lease` has ended, by this process's clock.
    status lost() const noexcept {
        if (share_lost_) {
            return CORERING_ERROR_NOT_HELD;
        }
        const status code = renewals_ ? renewals_->lost(number_, owns()) : CORERING_OK;
        if (code == CORERING_OK && owns() && tenure_->has_expired() && !(renewals_ && renewals_->is_renewed_elsewhere(number_))) {
            return CORERING_ERROR_LEASE_EXPIRED;
        }
        return code;
    }
    /// For `write_options::guards`. It borrows the name, whose address is stable when the lock
    /// moves.
    corering_guard guard() const noexcept { return corering_guard{name_->data(), name_->size(), token()}; }
    /// What a guard's name points to.
    const std::shared_ptr<const std::string> &shared_name() const noexcept { return name_; }

    /// Releases the lock now, with the durability that it was acquired with. The release is not
    /// retried, whatever the outcome. An expired lease gives `expired` at first, and
    /// CORERING_ERROR_NOT_HELD once the engine has removed the hold.
    result<released> try_unlock() {
        released left{};
        const status code = release(left);
        if (code < 0) {
            return failure::last(code);
        }
        return left;
    }
    /// Renews the lease. A lock with a ttl is renewed automatically.
    result<done> try_renew() {
        const status code = corering_lock_renew(db_, &session_, name_->data(), name_->size(), token(), nullptr);
        if (code >= 0) {
            tenure_->restart();
        }
        return detail::check(code);
    }
    /// Downgrades from exclusive to shared without releasing the lock.
    result<done> try_downgrade() {
        const auto raw = options_.raw();
        tenure_->was_shared = true;
        return detail::check(
            corering_lock_downgrade(db_, &session_, name_->data(), name_->size(), token(), &raw, nullptr));
    }
    /// Upgrades from shared to exclusive, which gives all of the session's objects for the lock a
    /// new token. Waits for the other holders, ahead of all other waiters, and keeps the shared hold
    /// meanwhile. Two concurrent upgrades deadlock: one of them gets that error and should release its lock.
    /// CORERING_ERROR_NOT_HELD means that the shared hold was lost: others may have held the lock
    /// since, and it is not held now.
    result<done> try_upgrade(std::optional<milliseconds> wait = std::nullopt) {
        if (share_lost_ || (owns() && is_renewed() && renewals_->is_superseded(*name_, token()))) {
            return lose_share();
        }
        lock_options options = options_;
        options.mode = CORERING_LOCK_EXCLUSIVE;
        options.wait = wait;
        const auto raw = options.raw();
        corering_grant upgraded{};
        status code = renewals_ ? renewals_->acquire(db_, session_, *name_, raw, upgraded)
                                : corering_lock_acquire(db_, &session_, name_->data(), name_->size(), &raw, &upgraded);
        if (code >= 0) {
            share_lost_ = upgraded.count < 2;
            if (!share_lost_) {
                tenure_->restart();
            }
            // The shared hold and the grant are one hold with a count of two, so release it once.
            // If the shared hold was lost, this releases the lock.
            grant_.token = upgraded.token;
            code = corering_lock_release(db_, &session_, name_->data(), name_->size(), grant_.token, &raw,
                                         &grant_.count, nullptr);
            // The grant's count may include an earlier request with an unknown outcome, which was undone since.
            if (code >= 0 && (share_lost_ || grant_.count == 0)) {
                return lose_share();
            }
        }
        return detail::check(code);
    }
    CORERING_THROWING(
        void upgrade(std::optional<milliseconds> wait = std::nullopt) { (void)try_upgrade(wait).value(); }
        released unlock() { return try_unlock().value(); }
        void renew() { (void)try_renew().value(); }
        void downgrade() { (void)try_downgrade().value(); })

private:
    friend class completion_queue;

    bool is_renewed() const noexcept { return renewals_ && !renewals_->is_inherited(); }

    failure lose_share() {
        share_lost_ = true;
        stop_renewal();
        return failure{CORERING_ERROR_NOT_HELD, "the shared lock was lost before the upgrade and is not held; acquire it again"};
    }

    void release_quietly() noexcept {
        if (db_ != nullptr && process_ == detail::process_id()) {
            released left{};
            (void)release(left);
        }
    }

    /* Zero, which is whatever the session holds, if the token is in doubt and the session has no later hold. */
    std::uint64_t release_token() const noexcept {
        const bool is_in_doubt = tenure_->unknown_upgrades != 0 && !share_lost_ && is_renewed();
        return is_in_doubt && !renewals_->is_superseded(*name_, token()) ? 0 : token();
    }

    status release(released &left) noexcept {
        const std::uint64_t own = release_token();
        stop_renewal();
        corering_db *const db = std::exchange(db_, nullptr);
        const auto raw = options_.raw();
        const status code = corering_lock_release(db, &session_, name_->data(), name_->size(), own, &raw, &left.count, &left.expired);
        note_release(code);
        // The last object also releases what unknown upgrades have added.
        if (code >= 0 && own == 0 && is_renewed() && !renewals_->has_objects(*name_)) {
            for (auto surplus = std::min(left.count, tenure_->unknown_upgrades.load()); surplus != 0; surplus--) {
                (void)corering_lock_release(db, &session_, name_->data(), name_->size(), 0, &raw, &left.count, nullptr);
            }
        }
        return code;
    }

    void note_release(status code) noexcept {
        if (code == CORERING_ERROR_DENIED && is_renewed()) {
            renewals_->release_denied();
        }
    }

    void stop_renewal() noexcept {
        if (is_renewed()) {
            renewals_->forget(*name_, number_);
        }
    }

    corering_db *db_;
    corering_session session_;
    std::shared_ptr<const std::string> name_;
    corering_grant grant_;
    /* The options of the acquire, reused to change and release the lock. */
    lock_options options_;
    /* Null: the lock is not renewed automatically. */
    std::shared_ptr<detail::roster> renewals_;
    std::uint64_t number_ = 0;
    std::shared_ptr<detail::tenure> tenure_{};
    int process_ = detail::process_id();
    std::atomic<bool> share_lost_{false};
};

/// Options for a write that takes effect only while `held` is held.
inline write_options guarded_by(const lock &held, write_options options = {}) {
    options.guards.push_back(held.guard());
    options.guard_names.push_back(held.shared_name());
    return options;
}

/// A lock that is held or waited for.
struct lock_entry {
    std::string name;
    /// The number of holders and of waiters.
    std::uint64_t holders;
    std::uint64_t waiters;
};

/// A hold that ended without being released: its lease expired, or its session ended.
struct loss {
    std::string name;
    /// The fencing token, which no longer permits writes.
    std::uint64_t token;
};

/// Options for creating a session.
struct session_options {
    /// The session ends after this time without a keep-alive; zero: ten seconds.
    lifetime ttl{milliseconds(10000)};
    /// A description for operators who inspect locks.
    std::string label{};
    /// Starts a thread that renews the session, and its locks that have a ttl, three times per ttl.
    /// Without it, the program must renew them.
    bool keep_alive = true;
    /// The session ends at the next open of the database, with its locks and keys, unless `persist`
    /// or `detach` was called. Otherwise each open restarts its ttl and its leases, even if its
    /// process was killed.
    bool transient = false;

    /// The result borrows the label.
    corering_session_options raw() const {
        corering_session_options raw{};
        raw.struct_size = sizeof raw;
        raw.ttl_ms = ttl.raw();
        raw.label = label.data();
        raw.label_len = label.size();
        raw.flags = transient ? CORERING_SESSION_TRANSIENT : 0u;
        return raw;
    }
};

/// The owner of locks. Destruction ends the session and releases all that it holds; `detach` keeps
/// it alive instead. After it has ended or was moved from, its calls return
/// CORERING_ERROR_NO_SESSION.
class session {
public:
    static result<session> try_open(corering_db *db, const session_options &options = {}) {
        const auto raw = options.raw();
        corering_session key{};
        const status code = corering_session_open(db, &raw, &key);
        if (code < 0) {
            return failure::last(code);
        }
        return session(db, key, options);
    }
    /// Resumes a session that `detach` returned, possibly in another process. The shorter of
    /// its own ttl and `options.ttl` sets the keep-alive interval. A user who may not list
    /// sessions must repeat the session's ttl.
    static result<session> try_attach(corering_db *db, corering_session key, const session_options &options = {}) {
        const status code = corering_session_keep_alive(db, &key);
        if (code < 0) {
            return failure::last(code);
        }
        session_options resumed = options;
        if (const auto own = options.keep_alive ? stored_ttl(db, key.id) : std::nullopt) {
            resumed.ttl = std::min<milliseconds>(*own, options.ttl.given() ? options.ttl : session_options().ttl);
        }
        return session(db, key, resumed);
    }
    /// Takes ownership of the session in a completion of `completion_queue::open_session`, or
    /// returns the completion's error. Pass the options that the queue was given. Does not wait.
    static result<session> try_opened(corering_db *db, const completion &opened, const session_options &options = {}) {
        if (!opened.ok()) {
            return opened.error();
        }
        corering_session key{};
        if (opened.kind() != CORERING_OP_SESSION_OPEN || opened.value().size() != sizeof key) {
            return detail::invalid("the completion is not that of open_session");
        }
        std::memcpy(&key, opened.value().data(), sizeof key);
        return session(db, key, options);
    }

    session(session &&) noexcept = default;
    session &operator=(session &&other) noexcept {
        if (this != &other) {
            end_quietly();
            state_ = std::move(other.state_);
        }
        return *this;
    }
    session(const session &) = delete;
    session &operator=(const session &) = delete;
    ~session() { end_quietly(); }

    /// The credentials for resuming the session elsewhere. All zeroes, which match no session, once
    /// it has ended.
    const corering_session &key() const noexcept {
        static constexpr corering_session none{};
        return state_ ? state_->key : none;
    }
    /// The error with which the keep-alive thread failed; OK if there was none.
    status lost() const noexcept { return state_ ? state_->roster->lost(0) : status(CORERING_ERROR_NO_SESSION); }
    /// Returns the next hold that the session lost, or nothing on timeout. Without `wait` there is
    /// no timeout. Losses are recorded from the first call of this function or of
    /// `completion_queue::lost`. Once the session has ended, all its holds are lost and the result
    /// is CORERING_ERROR_NO_SESSION.
    result<std::optional<loss>> try_next_loss(std::optional<milliseconds> wait = std::nullopt) const {
        if (!state_) {
            return ended();
        }
        corering_loss raw;
        const status code = corering_session_lost(state_->db, &state_->key, detail::wait_ms(wait), &raw);
        if (code < 0) {
            return failure::last(code);
        }
        if (code == CORERING_END) {
            return std::optional<loss>();
        }
        return std::optional<loss>(loss{std::string(detail::view(raw.name, raw.name_len)), raw.token});
    }
    result<done> try_keep_alive() {
        if (!state_) {
            return ended();
        }
        return detail::check(corering_session_keep_alive(state_->db, &state_->key));
    }
    /// Makes a transient session outlive restarts; needed before its `key` goes to a later process.
    result<done> try_persist() {
        if (!state_) {
            return ended();
        }
        return detail::check(corering_session_persist(state_->db, &state_->key));
    }
    /// Ends the session, with all its holds and waits. The object is empty afterwards, whatever the
    /// outcome; a second call does nothing.
    result<done> try_end() {
        if (!state_) {
            return done{};
        }
        const std::unique_ptr<session_state> last = std::move(state_);
        last->stop(true);
        return detail::check(corering_session_end(last->db, &last->key));
    }
    /// Gives up ownership without ending the session, and returns its credentials (zeroes if it has
    /// ended). The session lives on for its ttl, and its locks for theirs. A transient session is
    /// persisted; call `persist` first to see errors from that.
    corering_session detach() {
        if (!state_) {
            return corering_session{};
        }
        const std::unique_ptr<session_state> last = std::move(state_);
        if (last->transient) {
            (void)corering_session_persist(last->db, &last->key);
        }
        last->stop(false);
        return last->key;
    }

    /// Acquires a lock. Locks are reentrant.
    result<lock> try_acquire(bytes name, const lock_options &options = {}) {
        if (!state_) {
            return ended();
        }
        const auto raw = options.raw();
        corering_grant grant{};
        const status code = state_->roster->acquire(state_->db, state_->key, name, raw, grant);
        if (code < 0) {
            return failure::last(code);
        }
        return lock(state_->db, state_->key, name, grant, options, state_->roster);
    }
    /// Wraps a grant that arrived as a completion, with the token from `version()` and the count
    /// from `integer()`. Pass the options that were given to `completion_queue::acquire`.
    lock granted(bytes name, std::uint64_t token, std::uint32_t count = 1, const lock_options &options = {}) const {
        return lock(state_ ? state_->db : nullptr, key(), name, corering_grant{token, count, 0}, options,
                    state_ ? state_->roster : nullptr);
    }
    CORERING_THROWING(
        static session open(corering_db *db, const session_options &options = {}) {
            return try_open(db, options).value();
        }
        static session attach(corering_db *db, corering_session key, const session_options &options = {}) {
            return try_attach(db, key, options).value();
        }
        static session opened(corering_db *db, const completion &opened, const session_options &options = {}) {
            return try_opened(db, opened, options).value();
        }
        void keep_alive() { (void)try_keep_alive().value(); }
        std::optional<loss> next_loss(std::optional<milliseconds> wait = std::nullopt) const {
            return try_next_loss(wait).value();
        }
        void persist() { (void)try_persist().value(); }
        void end() { (void)try_end().value(); }
        lock acquire(bytes name, const lock_options &options = {}) { return try_acquire(name, options).value(); })

private:
    /* On the heap, so that its address is stable when the session moves. */
    struct session_state {
        corering_db *db;
        corering_session key;
        std::shared_ptr<detail::roster> roster = std::make_shared<detail::roster>();
        std::thread thread{};
        bool transient = false;

        session_state(corering_db *of, corering_session session) : db(of), key(session) {}
        void stop(bool ends_session) {
            if (roster->is_inherited()) {
                /* Leaked, because their destructors would wait for the parent's thread. */
                (void)new auto(std::make_pair(roster, std::move(thread)));
                return;
            }
            roster->stop(ends_session);
            if (thread.joinable()) {
                thread.join();
            }
        }
    };

    session(corering_db *db, corering_session key, const session_options &options)
        : state_(std::make_unique<session_state>(db, key)) {
        state_->transient = options.transient;
        if (options.keep_alive) {
            session_state *const own = state_.get();
            const milliseconds ttl = options.ttl.given() ? options.ttl : session_options().ttl;
            state_->thread = std::thread([own, ttl] { own->roster->run(own->db, own->key, ttl); });
        }
    }
    /* None if the listing fails or lacks the session. */
    static std::optional<milliseconds> stored_ttl(corering_db *db, std::uint64_t id) {
        std::vector<corering_session_info> all;
        std::size_t count = 0;
        status code = CORERING_BUFFER_TOO_SMALL;
        while (code == CORERING_BUFFER_TOO_SMALL) {
            all.resize(count + 16);
            code = corering_session_list(db, all.data(), all.size(), &count);
        }
        for (std::size_t at = 0; code >= 0 && at < count; ++at) {
            if (all[at].id == id) {
                return milliseconds(static_cast<milliseconds::rep>(all[at].ttl_ms));
            }
        }
        return std::nullopt;
    }
    static failure ended() { return failure{CORERING_ERROR_NO_SESSION, "the session has ended"}; }
    void end_quietly() noexcept {
        if (state_) {
            state_->stop(true);
            if (!state_->roster->is_inherited()) {
                (void)corering_session_end(state_->db, &state_->key);
            }
            state_.reset();
        }
    }

    std::unique_ptr<session_state> state_;
};

/// Options for a write whose keys are deleted when the session ends.
inline write_options ephemeral(const session &own, write_options options = {}) {
    options.session = own.key();
    return options;
}

} // namespace corering

#endif /* CORERING_LOCKS_HPP */
