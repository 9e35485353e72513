// Accidental uses of corering.hpp either work, are rejected, or do not compile. Usage: accidents DIR
#include <corering.h>

#include <atomic>
#include <chrono>
#include <functional>
#include <string_view>
#include <thread>
#include <utility>

/* Faults of a connection, injected between corering.hpp and the library. */
namespace faults {

thread_local std::uint64_t deadline_ms = 0;
std::atomic<std::uint64_t> silent_ms{0}, silent_ms_before_answer{0};

corering_status set_deadline(std::uint64_t wait_ms) { return corering_set_deadline(deadline_ms = wait_ms); }

corering_status lock_renew(corering_db *db, const corering_session *session, const void *name, std::size_t name_len,
                           std::uint64_t token, std::uint64_t *current) {
    const std::string_view text(static_cast<const char *>(name), name_len);
    if (text.substr(0, 6) == "silent") {
        std::this_thread::sleep_for(std::chrono::milliseconds(deadline_ms));
        silent_ms += deadline_ms;
        return CORERING_ERROR_DISCONNECTED;
    }
    if (text == "answered" && silent_ms_before_answer == 0) {
        silent_ms_before_answer = silent_ms.load();
    }
    return corering_lock_renew(db, session, name, name_len, token, current);
}

bool loses_next_grant = false;

corering_status lock_acquire(corering_db *db, const corering_session *session, const void *name, std::size_t name_len,
                             const corering_lock_options *options, corering_grant *grant) {
    const corering_status code = corering_lock_acquire(db, session, name, name_len, options, grant);
    return std::exchange(loses_next_grant, false) ? CORERING_ERROR_OUTCOME_UNKNOWN : code;
}

std::function<void()> instead_of_next_event;

template <class... Arguments>
corering_status watch_next(Arguments... arguments) {
    if (const auto meanwhile = std::exchange(instead_of_next_event, nullptr)) {
        meanwhile();
        return CORERING_END;
    }
    return corering_watch_next(arguments...);
}

} // namespace faults

#define corering_set_deadline faults::set_deadline
#define corering_lock_acquire faults::lock_acquire
#define corering_watch_next faults::watch_next
#define corering_lock_renew faults::lock_renew
#include <corering.hpp>

#include "../../c/tests/backend.h"
#include <corering/recipes.hpp>

#include <cstdio>
#include <cstdlib>
#include <type_traits>

namespace {

using namespace std::chrono_literals;
using corering::milliseconds;

void check(bool holds, const char *what, int line) {
    if (!holds) {
        std::fprintf(stderr, "accidents.cpp:%d: %s\n", line, what);
        std::exit(1);
    }
}
#define CHECK(...) check(static_cast<bool>(__VA_ARGS__), #__VA_ARGS__, __LINE__)

template <class Call>
corering::status refused(Call call) {
    try {
        call();
    } catch (const corering::error &error) {
        return error.code();
    }
    return CORERING_OK;
}

/* A deadline that has passed, however recently, never means "forever". */
void expired_deadlines(corering::db &db) {
    for (const std::chrono::nanoseconds over : {-1000000000ns, -1ns}) {
        corering::write_options write;
        write.ttl = over;
        CHECK(refused([&] { db.put("token", "secret", write); }) == CORERING_ERROR_INVALID_ARGUMENT);
        CHECK(!db.get("token"));
        auto queue = db.new_queue();
        queue.put(1, "token", "secret", write);
        CHECK(queue.wait().at(0).code() == CORERING_ERROR_INVALID_ARGUMENT && !db.get("token"));

        auto session = db.new_session();
        corering::lock_options leased, renewed;
        leased.lease = over;
        renewed.ttl = over;
        CHECK(refused([&] { session.acquire("l", leased); }) == CORERING_ERROR_INVALID_ARGUMENT);
        CHECK(refused([&] { session.acquire("l", renewed); }) == CORERING_ERROR_INVALID_ARGUMENT);
        CHECK(db.lock_info("l").empty());
        corering::session_options brief;
        brief.ttl = over;
        CHECK(refused([&] { db.new_session(brief); }) == CORERING_ERROR_INVALID_ARGUMENT);
        corering::transaction_options timed;
        timed.timeout = over;
        CHECK(refused([&] { db.begin(timed); }) == CORERING_ERROR_INVALID_ARGUMENT);
    }
    corering::open_options sometimes;
    sometimes.durability = corering::durability::interval(milliseconds((std::int64_t(1) << 32) + 5));
    CHECK(refused([&] { corering::db::open("never", sometimes); }) == CORERING_ERROR_INVALID_ARGUMENT);

    corering::write_options write;
    write.ttl = 500us; // rounded up
    CHECK(write.ttl == 1ms && db.put("brief", "x", write) > 0);
    write.ttl = {};
    db.put("stays", "x", write);
    CHECK(db.get("stays")->expires_at_ms() == 0);
    write.ttl += 1h;
    db.put("stays", "x", write);
    CHECK(db.get("stays")->expires_at_ms() > 0);
}

/* Options own their arguments, including those that came from temporaries. */
void temporaries(corering::db &db) {
    const std::string user = "a customer whose name is longer than a string holds in itself";
    db.put(user + "/order/1", "paid");
    corering::range orders;
    orders.prefix = user + "/order/";
    int found = 0;
    for (const auto &order : db.scan(orders)) {
        CHECK(order.value == "paid");
        found++;
    }
    CHECK(found == 1);

    corering::watch_options changes;
    changes.prefix = user + "/order/";
    auto watch = db.watch_keys(changes);
    const auto paid = corering::condition::equal(std::string("pa") + "id, and this is longer than a string holds in itself");
    CHECK(!db.put_if(user + "/order/1", "sent", paid));
    db.put(user + "/order/1", "paid, and this is longer than a string holds in itself");
    CHECK(db.put_if(user + "/order/1", "sent", paid));
    CHECK(watch.next(20s)->changes.at(0).key == user + "/order/1");

    /* Options with a guard stay valid when the lock is moved. */
    auto session = db.new_session();
    auto lock = session.acquire("short");
    const auto guarded = corering::guarded_by(lock);
    const auto moved = std::move(lock);
    CHECK(moved.owns() && db.put("k", "v", guarded) > 0);

    static_assert(!std::is_constructible_v<corering::mirror, corering::db, std::string>, "it would outlive its database");
}

/* An ended session returns errors. Its keys are deleted, including those put through a queue. */
void sessions(corering::db &db) {
    auto session = db.new_session();
    auto queue = db.new_queue();
    queue.put(1, "ephemeral", "x", corering::ephemeral(session));
    CHECK(queue.wait().at(0).ok() && *db.key_session("ephemeral") == session.key().id);
    session.end();
    session.end();
    CHECK(!db.get("ephemeral"));
    CHECK(refused([&] { session.acquire("l"); }) == CORERING_ERROR_NO_SESSION);
    CHECK(refused([&] { session.keep_alive(); }) == CORERING_ERROR_NO_SESSION);
    CHECK(refused([&] { session.next_loss(0ms); }) == CORERING_ERROR_NO_SESSION);
    CHECK(refused([&] { db.put("k", "v", corering::ephemeral(session)); }) == CORERING_ERROR_NO_SESSION);
    CHECK(refused([&] { session.granted("l", 1).unlock(); }) == CORERING_ERROR_INVALID_HANDLE);
    CHECK(session.lost() == CORERING_ERROR_NO_SESSION && session.key().id == 0 && session.detach().id == 0);

    auto own = db.new_session();
    db.put("", "the empty key");
    corering::double_barrier barrier(db, own, "party", 1);
    CHECK(refused([&] { barrier.leave(); }) == CORERING_ERROR_INVALID_ARGUMENT && db.get(""));
    CHECK(barrier.enter(20s) && barrier.leave(20s));
    CHECK(refused([&] { barrier.leave(); }) == CORERING_ERROR_INVALID_ARGUMENT);
    corering::double_barrier inner(db, own, "party/party", 1), outer(db, own, "party", 2);
    CHECK(inner.enter(20s) && !outer.enter(200ms));
}

/* Source compatibility with the forms that existing programs use. */
void source_compatibility(corering::db &db) {
    const corering::bytes lower("a", 1);
    corering::range range{0, lower, std::nullopt, std::nullopt};
    range.upper = "b";
    range.lower = lower;
    const std::optional<corering::bytes> read = range.upper;
    CHECK(read && *read == "b" && range.lower->size() == 1);
    const corering::write_options write{0, corering::durability::none(), milliseconds(5000)};
    const milliseconds ttl = write.ttl;
    CHECK(ttl == 5s && write.ttl.count() == 5000 && write.ttl > 1s && db.put("k", "v", write) > 0);
    corering::watch_options watch{};
    watch.key = lower;
    watch.prefix = corering::bytes("p");
    const corering::bytes prefix = watch.prefix;
    CHECK(prefix == "p" && (*db.get("k")).str() == "v" && db.get("k")->view() == "v" && db.get("k").value().view() == "v");
}

/* A duration of exactly zero selects the default, even when it is set explicitly. */
void zero_durations(corering::db &db) {
    corering::write_options write;
    const milliseconds copied = write.ttl;
    write.ttl = copied;
    db.put("stays", "x", write);
    CHECK(db.get("stays")->expires_at_ms() == 0);
    corering::session_options lasting;
    lasting.ttl = 0ms;
    auto session = db.new_session(lasting);
    corering::lock_options held;
    held.lease = 0ms;
    held.ttl = 0ms;
    CHECK(session.acquire("zero", held).owns());
    corering::transaction_options timed;
    timed.timeout = 0ms;
    CHECK(db.begin(timed).usage().age_ms_max == 60000);
}

void bounds_from_a_pointer_and_a_length() {
    const char key[3] = {1, 0, 2};
    corering::watch_options watched;
    watched.prefix = {key, 3};
    corering::range range;
    range.lower.emplace(key, 3);
    range.lower->remove_suffix(1);
    range.lower->remove_prefix(1);
    CHECK(watched.prefix.size() == 3 && *range.lower == std::string(1, '\0'));
}

void ephemeral_keys_of_batches_and_transactions(corering::db &db) {
    auto session = db.new_session();
    db.new_batch().put("batch", "x", corering::ephemeral(session)).put("plain", "x").commit();
    db.transact([&](corering::transaction &tx) { tx.put("tx", "x", corering::ephemeral(session)); });
    CHECK(db.type("batch") == corering::key_type::string && db.type("tx"));
    session.end();
    CHECK(!db.type("batch") && !db.type("tx") && db.type("plain"));
}

/* A get into a string writes only the value's length, not the string's whole capacity. */
void a_string_that_once_was_large(corering::db &db) {
    db.put("small", "x");
    db.put("large", std::string(100000, 'y'));
    std::string into;
    CHECK(db.get("large", into) && into == std::string(100000, 'y'));
    into.resize(1);
    corering::detail::make_room(into);
    CHECK(into.size() <= 4096);
    CHECK(db.get("small", into) && into == "x" && !db.get("none", into) && into.empty());
    CHECK(db.multi_get({"small"}, into).at(0) == "x" && into.size() <= 4096);
    CHECK(db.multi_get({"small", "large"}, into).at(1) == std::string(100000, 'y'));

    // Following a reference, the key is in the string that the get fills.
    db.put("reference", "large");
    std::string next = "reference";
    CHECK(db.get(next, next) && db.get(next, next) && next == std::string(100000, 'y'));
    std::string lent;
    const auto references = db.multi_get({"reference"}, lent);
    CHECK(db.multi_get({"small", *references.at(0)}, lent).at(1) == std::string(100000, 'y'));
}

void stop_ends_a_loop_over_a_watch(corering::db &db) {
    auto watch = db.watch_keys();
    db.put("event", "x");
    int events = 0;
    for (const auto &event : watch) {
        events += static_cast<int>(event.changes.size());
        std::thread([&] { watch.stop(); }).join();
    }
    watch.stop();
    CHECK(events == 1 && refused([&] { watch.next(); }) == CORERING_ERROR_CLOSED);
}

void a_snapshot_that_was_moved(corering::db &db) {
    auto snapshot = db.new_snapshot();
    corering::read_options then;
    corering::range range;
    then.snapshot = range.snapshot = &snapshot;
    const auto moved = std::move(snapshot);
    CHECK(refused([&] { db.get("k", then); }) == CORERING_ERROR_INVALID_HANDLE);
    CHECK(refused([&] { db.scan(range); }) == CORERING_ERROR_INVALID_HANDLE);
}

void a_transient_session_that_is_detached(const std::string &path, const corering::open_options &options) {
    auto db = corering::db::open(path, options);
    corering::session_options own;
    own.ttl = 1h;
    own.transient = true;
    auto left = db.new_session(own);
    const auto key = db.new_session(own).detach();
    db.close();
    db = corering::db::open(path, options);
    CHECK(db.sessions().size() == 1 && db.sessions().at(0).id == key.id);
}

/* Its ttl is shorter than the interval at which a session with the default ttl is renewed. */
void a_session_that_is_resumed_without_its_ttl(corering::db &db) {
    corering::session_options brief;
    brief.ttl = 3s;
    auto resumed = corering::session::attach(db.raw(), db.new_session(brief).detach());
    std::this_thread::sleep_for(3500ms);
    CHECK(resumed.try_keep_alive());
}

void unanswered_renewals_let_no_other_lock_expire(corering::db &db) {
    auto own = db.new_session();
    corering::lock_options renewed;
    renewed.ttl = 3s;
    renewed.durability = corering::durability::none();
    std::vector<corering::lock> locks;
    for (const char *name : {"silent1", "silent2", "silent3", "silent4", "silent5", "silent6", "answered"}) {
        locks.push_back(own.acquire(name, renewed));
    }
    while (faults::silent_ms_before_answer == 0) {
        std::this_thread::sleep_for(10ms);
    }
    // The first renewal is due after a third of the ttl.
    CHECK(faults::silent_ms_before_answer < 2000);
}

void a_lock_is_lost_when_its_lease_ends(corering::db &db) {
    auto own = db.new_session();
    corering::lock_options brief;
    brief.lease = 20ms;
    const auto unlimited = own.acquire("unlimited"), inner = own.acquire("unlimited", brief), leased = own.acquire("leased", brief);
    std::this_thread::sleep_for(25ms);
    CHECK(leased.lost() == CORERING_ERROR_LEASE_EXPIRED && inner.lost() == CORERING_OK);
}

void all_objects_of_a_hold_follow_an_upgrade(corering::db &db) {
    auto own = db.new_session();
    for (const bool by_acquire : {false, true}) {
        {
            auto outer = own.acquire("nested", corering::lock_options::shared());
            auto inner = own.acquire("nested", by_acquire ? corering::lock_options() : corering::lock_options::shared());
            if (!by_acquire) {
                inner.upgrade();
            }
            CHECK(outer.token() == inner.token() && db.put("k", "v", guarded_by(outer)) > 0);
            outer.downgrade();
            outer.upgrade();
            CHECK(outer.token() == inner.token());
        }
        CHECK(db.lock_info("nested").empty());
    }
    auto brief = corering::lock_options::shared();
    brief.lease = 1ms;
    const auto expired = own.acquire("nested", brief);
    (void)db.new_session().acquire("nested");
    const auto later = own.acquire("nested"), again = own.acquire("nested");
    CHECK(expired.token() < again.token());
}

void a_lock_is_released_after_an_upgrade_with_an_unknown_outcome(corering::db &db) {
    auto own = db.new_session();
    auto outer = own.acquire("unknown", corering::lock_options::shared());
    auto inner = own.acquire("unknown", corering::lock_options::shared());
    faults::loses_next_grant = true;
    CHECK(refused([&] { inner.upgrade(); }) == CORERING_ERROR_OUTCOME_UNKNOWN);
    CHECK(inner.try_unlock() && !db.lock_info("unknown").empty());
    CHECK(outer.unlock().count == 0 && db.lock_info("unknown").empty());
}

void a_participant_that_was_counted_does_not_time_out(corering::db &db) {
    auto own = db.new_session();
    corering::double_barrier first(db, own, "counted", 2), last(db, own, "counted", 2);
    faults::instead_of_next_event = [&] { CHECK(last.enter(60s)); };
    CHECK(first.enter(0ms));
    CHECK(!first.leave(0ms) && last.leave(60s) && first.leave(60s));
}

} // namespace

int main(int argc, char **argv) {
    const std::string dir = argc > 1 ? argv[1] : ".";
    corering::open_options small;
    small.shards = 2;
    auto db = corering::db::open(dir + "/accidents", small);
    expired_deadlines(db);
    temporaries(db);
    sessions(db);
    source_compatibility(db);
    zero_durations(db);
    bounds_from_a_pointer_and_a_length();
    ephemeral_keys_of_batches_and_transactions(db);
    a_string_that_once_was_large(db);
    stop_ends_a_loop_over_a_watch(db);
    a_snapshot_that_was_moved(db);
    unanswered_renewals_let_no_other_lock_expire(db);
    a_lock_is_lost_when_its_lease_ends(db);
    all_objects_of_a_hold_follow_an_upgrade(db);
    a_lock_is_released_after_an_upgrade_with_an_unknown_outcome(db);
    a_participant_that_was_counted_does_not_time_out(db);
    if (backend_is("directory")) {
        a_session_that_is_resumed_without_its_ttl(db);
        a_transient_session_that_is_detached(dir + "/transient", small);
    }
    CHECK(refused([&] { corering::db::open(dir + std::string("/cut\0here", 9)); }) == CORERING_ERROR_INVALID_ARGUMENT);
    std::puts("accidents.cpp: all well");
}
