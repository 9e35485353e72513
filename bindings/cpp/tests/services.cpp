// Tests message queues, sagas, caches and prepared transactions. Usage: services DIR
#include <corering/services.hpp>

#include <cstdio>
#include <cstdlib>
#include <stdexcept>

namespace {

using namespace std::chrono_literals;
using namespace corering;

void check(bool holds, const char *what, int line) {
    if (!holds) {
        std::fprintf(stderr, "services.cpp:%d: %s\n", line, what);
        std::exit(1);
    }
}
#define CHECK(...) check(static_cast<bool>(__VA_ARGS__), #__VA_ARGS__, __LINE__)

template <class T>
status code(const result<T> &outcome) {
    return outcome ? status(CORERING_OK) : outcome.error().code;
}

void a_call_stays_in_its_database(db &database, db other) {
    const auto send = message_queue(database, "jobs").send_call("a");
    auto writes = other.new_batch();
    auto tx = other.begin();
    auto completions = other.new_queue();
    CHECK(!send.try_add_to(writes) && !send.try_add_to(tx) && !send.try_submit(completions, 1));
}

void messages_commit_with_other_writes(db &database) {
    const message_queue jobs(database, "jobs", durability::none());
    CHECK(!jobs.stats());
    jobs.configure({1h, 2});
    CHECK(jobs.stats()->settings.max_attempts == 2 && jobs.stats()->settings.backoff_ms == 1000);
    auto writes = database.new_batch();
    jobs.send_call(std::string("a"), {0s, "once", "key"}).add_to(writes);
    writes.commit();
    CHECK(jobs.send_many({{"a", {0s, "once"}}, {"b"}}).at(0).is_duplicate);
    const auto first = jobs.receive().at(0);
    CHECK(first.body == "a" && first.ordering_key == "key");
    jobs.extend(first.receipt);
    const auto consume = [&](transaction &tx) {
        tx.incr("effects", 1);
        jobs.ack_call(first.receipt).add_to(tx);
        return result<done>(done{});
    };
    CHECK(database.try_transact(consume) && code(database.try_transact(consume)) == CORERING_ERROR_STALE);
    CHECK(database.get("effects")->view() == "1");

    CHECK(jobs.reject(jobs.receive().at(0).receipt, {"", 0s}) && !jobs.reject(jobs.receive().at(0).receipt, {"bad"}));
    const auto dead = jobs.dead_letters().at(0);
    CHECK(dead.reason == "bad" && jobs.discard({99}) == 0 && jobs.redrive({dead.receipt.id}) == 1);
    CHECK(jobs.redrive_oldest(5) == 0 && jobs.discard_oldest(5) == 0 && jobs.purge() == 1);

    auto completions = database.new_queue(4);
    const auto receive = jobs.receive_call();
    receive.submit(completions, 1);
    CHECK(jobs.prepare("t", "prepared", 1ms) && jobs.check().at(0).transaction_id == "t" && jobs.commit("t").id);
    CHECK(receive.finish(completions.wait().at(0)).at(0).body == "prepared");
    CHECK(code(jobs.try_rollback("t")) == CORERING_ERROR_WRONG_STATE);
    CHECK(message_queue::list(database).at(0) == "jobs" && jobs.erase());
}

void a_tcc_confirms_or_cancels(db &database) {
    std::string log;
    const auto note = [&](const char *what) { return [&log, what](const saga_task &) { log += what; }; };
    const auto charge = [](const saga_task &task) {
        if (task.input == "poor") {
            throw permanent_failure("declined");
        }
        if (task.attempt == 1) {
            throw std::runtime_error("unreachable");
        }
        return task.results.at("hold") + " paid";
    };
    saga pay(database, "pay", {1ms});
    pay.tcc_step("hold", [](auto &) { return "seat"; }, note("confirm "), note("cancel ")).step("charge", charge, note("refund "));
    std::thread worker([&] { pay.work(); });
    CHECK(pay.wait(pay.start("rich").id)->results.at("charge") == "seat paid");
    CHECK(pay.wait(pay.start("poor", "7").id)->cause == "declined" && pay.start("", "7").is_duplicate);
    CHECK(pay.stats()->compensated == 1 && pay.erase());
    database.close();
    worker.join();
    CHECK(log == "confirm refund cancel ");
}

void an_unknown_compensation_parks_the_run(db &database) {
    saga old(database, "order", {1ms, 1ms, 1});
    old.step("gone", {}, {}).step("next", {}, {}).start("", "7");
    const auto task = old.claim().at(0);
    old.extend(task, 1h);
    database.transact([&](transaction &tx) {
        CHECK(pass_barrier(tx, task.barrier_id, task.phase) == verdict::proceed);
        CHECK(pass_barrier(tx, task.barrier_id, task.phase) == verdict::repeated);
        old.complete_call(task).add_to(tx);
    });
    CHECK(saga::barriers(database, "order", 1) == std::vector<std::string>{task.barrier_id});
    CHECK(saga::forget_barrier(database, task.barrier_id) && !saga::forget_barrier(database, task.barrier_id));
    old.abort("7");
    saga other(database, "order");
    other.step("other", nothing_to_do, [](auto &) { return permanent_failure("no"); }).work(0ms);
    CHECK(old.parked().at(0).step == "gone" && code(old.try_erase()) == CORERING_ERROR_WRONG_STATE);
    old.resume("7");
    CHECK(old.work_one() && old.runs().at(0).state == run_state::parked);
    old.skip("7");
    CHECK(old.get("7")->state == run_state::compensated && !old.get("8"));
    CHECK(saga::list(database).size() == 1 && old.force_erase());
}

void a_load_that_throws_releases_its_lease(db &database) {
    const cache pages(database, database.keyspace("pages"));
    const cache_options impatient{1h, 0s, 1h, 0ms};
    try {
        pages.get_or_load("k", []() -> std::string { throw 7; }, impatient);
        CHECK(false);
    } catch (int) {
    }
    CHECK(pages.get_or_load("k", [] { return "first"; }, impatient) == "first");
    CHECK(pages.get_or_load("k", [] { return "second"; }) == "first" && pages.invalidate("k"));
    const auto lease = pages.lookup("k", impatient);
    CHECK(code(pages.try_get_or_load("k", [] { return ""; }, impatient)) == CORERING_ERROR_LOCK_TIMEOUT);
    pages.revoke_refills();
    CHECK(!pages.fill("k", lease.token, "late") && pages.access("k").count == 0);
    pages.set_limit(1 << 20, eviction_policy::volatile_ttl);
    CHECK(pages.stats().policy == CORERING_POLICY_VOLATILE_TTL);
    pages.remove_limit();
    CHECK(pages.stats().limit_bytes == 0);
}

void a_prepared_transaction_holds_its_keys_until_it_is_resolved(db &database) {
    for (const char *name : {"first", "second"}) {
        auto tx = database.begin();
        tx.put(name, "v");
        tx.prepare(name);
    }
    const auto all = database.prepared();
    CHECK(all.size() == 2 && all[0].name == "first" && all[1].name == "second" && all[1].prepared_unix_ms >> 40 == 1);
    CHECK(code(database.try_get("first")) == CORERING_ERROR_BUSY);
    CHECK(database.commit_prepared("first") > 0 && database.rollback_prepared("second") && !database.rollback_prepared("third"));
    CHECK(code(database.try_commit_prepared("second")) == CORERING_ERROR_WRONG_STATE);
    CHECK(database.get("first") && !database.get("second") && database.prepared().empty());
}

} // namespace

int main(int argc, char **argv) {
    auto database = db::open(std::string(argc > 1 ? argv[1] : ".") + "/services-db", {2});
    a_call_stays_in_its_database(database, db::open(std::string(argc > 1 ? argv[1] : ".") + "/other-db", {1}));
    a_prepared_transaction_holds_its_keys_until_it_is_resolved(database);
    messages_commit_with_other_writes(database);
    an_unknown_compensation_parks_the_run(database);
    a_load_that_throws_releases_its_lease(database);
    a_tcc_confirms_or_cancels(database);
}
