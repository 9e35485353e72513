// Tests cursors, range deletes, keyspaces, blind updates, bulk loads and maintenance. Usage: embedded DIR
#include <corering.hpp>

#include "../../c/tests/backend.h"
#include <corering/recipes.hpp>

#include <poll.h>
#include <sys/wait.h>
#include <unistd.h>

#include <cstdio>
#include <cstdlib>
#include <filesystem>
#include <fstream>

namespace {

using namespace std::chrono_literals;
using corering::condition;
using corering::expiry;
using numbers = std::vector<std::int64_t>;
constexpr auto patience = 120s;
constexpr corering::status invalid = CORERING_ERROR_INVALID_ARGUMENT;

void check(bool holds, const char *what, int line) {
    if (!holds) {
        std::fprintf(stderr, "embedded.cpp:%d: %s\n", line, what);
        std::exit(1);
    }
}
#define CHECK(...) check(static_cast<bool>(__VA_ARGS__), #__VA_ARGS__, __LINE__)

template <class T>
corering::status code(const corering::result<T> &outcome) {
    return outcome ? corering::status(CORERING_OK) : outcome.error().code;
}

corering::db open_db(const std::string &path) {
    corering::open_options options;
    options.shards = 2;
    options.history_bytes = 1 << 20;
    options.durability = corering::durability::none();
    return corering::db::open(path, options);
}

corering::range between(const char *lower, const char *upper) {
    corering::range keys;
    keys.lower = lower;
    keys.upper = upper;
    return keys;
}

/* Puts each character as a key. */
void fill(corering::db &db, std::string_view keys) {
    for (std::size_t n = 0; n < keys.size(); n++) {
        db.put(keys.substr(n, 1), "value");
    }
}

template <class Iterator>
std::string keys_of(Iterator &&entries) {
    std::string keys;
    for (const corering::entry &entry : entries) {
        keys += entry.key;
    }
    return keys;
}

std::string key_of(const std::optional<corering::entry> &entry) { return entry ? std::string(entry->key) : "none"; }

corering::completion reap_one(corering::completion_queue &queue) { return std::move(queue.wait(patience, 1).at(0)); }

/* `it` covers the keys b, d and f. */
void steps_both_ways(corering::iterator it) {
    CHECK(!it.prev());
    CHECK(it.seek("c") && key_of(it.next()) == "d" && key_of(it.prev()) == "b" && !it.prev());
    CHECK(it.seek_back("e") && key_of(it.prev()) == "d" && key_of(it.next()) == "f" && !it.next());
    CHECK(!it.seek("g") && key_of(it.prev()) == "f");
    CHECK(!it.seek_back("a") && key_of(it.next()) == "b");
    CHECK(it.seek_last() && key_of(it.prev()) == "f");
    CHECK(it.seek_first() && keys_of(it) == "bdf");
    CHECK(it.seek(it.prev()->key) && keys_of(it) == "f");
}

void cursors_and_counts(corering::db db) {
    fill(db, "abdfh");
    steps_both_ways(db.scan(between("b", "g")));
    auto tx = db.begin();
    steps_both_ways(tx.scan(between("b", "g")));
    tx.put("c", "own");
    CHECK(tx.count() == 6 && tx.count(between("b", "d")) == 2);
    auto late = tx.scan();
    tx.rollback();
    CHECK(code(late.try_seek("a")) == CORERING_ERROR_TRANSACTION_ENDED);

    corering::range backwards;
    backwards.reverse = true;
    auto it = db.scan(backwards);
    CHECK(it.seek("e") && keys_of(it) == "dba");

    CHECK(db.count() == 5 && db.count(between("b", "f")) == 2);
    const auto size = db.estimate(between("b", "g"));
    CHECK(size.keys == 3 && size.bytes == 18);
    backwards.limit = 2;
    CHECK(db.count(backwards) == 2 && code(db.try_estimate(backwards)) == invalid);
    db.close();
    CHECK(code(it.try_prev()) == CORERING_ERROR_CLOSED);
}

void range_deletes(corering::db db) {
    fill(db, "abcdefgh");
    db.put("", "empty");
    CHECK(db.erase({}) && !db.get(""));
    db.new_batch().erase({}).commit();
    db.transact([](corering::transaction &tx) { tx.erase({}); });
    CHECK(db.count() == 8);

    corering::mirror copy(db, "");
    CHECK(db.erase_range(between("b", "d")) > 0 && keys_of(db.scan()) == "adefgh");
    CHECK(copy.next(patience) && copy.entries().size() == 6 && copy.entries().count("d") == 1);
    db.new_batch().put("b", "").erase_range(between("b", "e")).put("c", "").commit();
    CHECK(keys_of(db.scan()) == "acefgh");
    CHECK(copy.next(patience) && copy.entries().size() == 6 && copy.entries().count("c") == 1);
    corering::range tail;
    tail.lower = "f";
    db.transact([&](corering::transaction &tx) {
        tx.erase_range(tail);
        CHECK(keys_of(tx.scan()) == "ace");
    });
    CHECK(copy.next(patience) && copy.entries().size() == 3);
    tail.lower = "a";
    tail.limit = 1;
    CHECK(code(db.try_erase_range(tail)) == invalid && keys_of(db.scan()) == "ace");
}

void keyspaces(corering::db db) {
    CHECK(db.keyspaces().empty() && !db.find_keyspace("users"));
    corering::write_options in_users;
    in_users.keyspace = db.keyspace("users");
    const std::string longest(255, 'z');
    CHECK(db.create_keyspace(longest) != in_users.keyspace && code(db.try_create_keyspace("users")) == invalid);
    CHECK(db.keyspace("users") == in_users.keyspace && db.find_keyspace("users") == in_users.keyspace);
    CHECK(db.keyspaces() == std::vector<std::string>{"users", longest});
    db.put("ada", "1", in_users);
    CHECK(db.count({in_users.keyspace}) == 1 && db.count() == 0);
    CHECK(db.expire("ada", 1h, in_users) && db.get("ada", {in_users.keyspace})->expires_at_ms() != 0);
    CHECK(db.drop_keyspace("users") && !db.drop_keyspace("users"));
    CHECK(code(db.try_put("ada", "2", in_users)) == invalid);
}

void single_updates(corering::db db) {
    CHECK(db.append("k", "ab") == 2 && db.append("k", "c") == 3);
    CHECK(!db.expire("missing", 1h) && db.expire("k", 1h) && db.get("k")->expires_at_ms() != 0);
    corering::write_options timed;
    timed.ttl = 1h;
    CHECK(code(db.try_expire("k", 0s)) == invalid && code(db.try_expire("k", -1ns)) == invalid);
    CHECK(code(db.try_expire("k", expiry::never(), timed)) == invalid && db.get("k")->expires_at_ms() != 0);
    CHECK(db.expire("k", std::chrono::system_clock::time_point(5000000000s)));
    CHECK(db.get("k")->expires_at_ms() == 5000000000000);
    using in_seconds = std::chrono::time_point<std::chrono::system_clock, std::chrono::seconds>;
    for (const in_seconds late : {in_seconds(253402300799s), in_seconds::max()}) {
        CHECK(db.expire("k", late) && db.get("k") && db.get("k")->expires_at_ms() > 9000000000000);
    }
    CHECK(corering::lifetime(std::chrono::hours::max()).count() > 0);
    CHECK(db.expire("k", expiry::never()) && db.get("k")->expires_at_ms() == 0);

    const auto refused = db.erase_if("k", condition::equal("ab"));
    CHECK(!refused && !refused.existed && refused.version == db.get("k")->version());
    const auto erased = db.erase_if("k", condition::equal("abc"));
    CHECK(erased && erased.existed && !db.get("k"));
    const auto absent = db.erase_if("k", condition::absent());
    CHECK(absent && !absent.existed);
    db.put("k", "v");
    CHECK(db.expire("k", std::chrono::system_clock::now() - 1h) && !db.get("k"));
}

void buffered_updates(corering::db db) {
    fill(db, "ab");
    auto batch = db.new_batch();
    CHECK(batch.put("n", "40").bytes() == 3);
    batch.incr("n", 2).append("s", "xyz").erase_if("a", condition::present()).expire("b", 1h).put_sequential("q/", "1");
    auto commit = batch.commit_results();
    CHECK(commit.results == numbers{42, 3, 1, 1, commit.results.at(4)} && commit.version == db.get("n")->version());
    CHECK(db.get(corering::sequential_key("q/", commit.results[4]))->view() == "1");
    CHECK(!db.get("a") && db.get("b")->expires_at_ms() != 0);
    CHECK(code(batch.try_commit_results()) == CORERING_ERROR_CONDITION_FAILED && db.get("s")->view() == "xyz");

    int attempts = 0;
    corering::update_index sum{}, length{}, erased{}, missing{}, number{};
    commit = db.transact_results([&](corering::transaction &tx) {
        sum = tx.incr("n");
        length = tx.append("s", "!");
        erased = tx.erase_if("b", condition::equal("value"));
        missing = tx.expire("missing", 1h);
        number = tx.put_sequential("q/", "2");
        if (++attempts == 1) {
            throw corering::error(corering::failure{CORERING_ERROR_CONFLICT, "retry"});
        }
    });
    CHECK(attempts == 2 && commit[sum] == 43 && commit[length] == 4 && commit[erased] == 1 && commit[missing] == 0);
    CHECK(db.get(corering::sequential_key("q/", *commit[number]))->view() == "2");
    CHECK(!commit[corering::update_index{5}]);

    auto quiet = db.try_transact_results([](corering::transaction &tx) -> corering::result<corering::done> {
        CHECK(tx.try_incr("n", -50));
        return corering::done{};
    });
    CHECK(quiet && quiet->results == numbers{-7});
    auto tx = db.begin();
    CHECK(tx.commit_results().results.empty() && tx.may_have_committed());
}

void queued_updates(corering::db db) {
    auto queue = db.new_queue();
    queue.append(1, "k", "12345678");
    CHECK(reap_one(queue).integer() == 8);
    queue.get(2, "k");
    CHECK(reap_one(queue).results().empty());
    queue.expire(3, "k", 1h);
    CHECK(reap_one(queue).code() == CORERING_OK && db.get("k")->expires_at_ms() != 0);
    queue.erase_if(4, "k", condition::equal("other"));
    CHECK(reap_one(queue).code() == CORERING_REFUSED);
    queue.erase_if(5, "k", condition::equal("12345678"));
    CHECK(reap_one(queue).integer() == 1 && !db.get("k"));
    queue.put_sequential(6, "q/", "job");
    CHECK(db.get(reap_one(queue).value())->view() == "job");
    queue.submit(7, db.new_batch().incr("n", 5).incr("n"));
    CHECK(reap_one(queue).results() == numbers{5, 6});
    auto tx = db.begin();
    tx.incr("n");
    queue.commit(8, tx);
    CHECK(reap_one(queue).results() == numbers{7});
}

void queued_sessions(corering::db db) {
    auto queue = db.new_queue(1);
    corering::session_options options;
    options.ttl = patience;
    queue.open_session(1, options);
    auto session = db.opened_session(reap_one(queue), options);
    CHECK(db.sessions().size() == 1);
    auto outer = session.acquire("l");
    {
        auto inner = session.acquire("l");
        queue.sync(2);
        CHECK(code(queue.try_release(3, inner)) == CORERING_ERROR_BUSY && inner.owns());
        CHECK(code(db.try_opened_session(reap_one(queue))) == invalid);
        queue.release(3, inner);
        const auto released = reap_one(queue);
        CHECK(released.kind() == CORERING_OP_RELEASE && released.integer() == 1 && !inner.owns());
        CHECK(code(queue.try_release(4, inner)) == CORERING_ERROR_NOT_HELD);
    }
    CHECK(db.lock_info("l").size() == 1);
    CHECK(outer.unlock().count == 0);
    session.end();
    CHECK(db.sessions().empty());
}

void watches(corering::db db) {
    const auto first = db.put("b", "old");
    corering::watch_options options;
    options.lower = "b";
    options.upper = "d";
    options.previous = true;
    auto watch = db.watch_keys(options);
    fill(db, "adbc");
    db.erase_range(between("c", "z"));
    if (has_groups()) {
        for (int puts = 0; puts < 2; puts++) {
            (void)watch.try_next(patience);
        }
        CHECK(code(watch.try_next(patience)) == CORERING_ERROR_COMPACTED);
        return;
    }
    auto change = watch.next(patience)->changes.at(0);
    CHECK(change.key == "b" && change.previous->value == "old" && change.previous->version == first);
    const auto &[key, value, expires_at_ms, keyspace] = change;
    CHECK(key == "b" && value == "value" && expires_at_ms == 0 && keyspace == 0 && !change.is_range);
    change = watch.next(patience)->changes.at(0);
    CHECK(change.key == "c" && !change.previous && !change.previous_unavailable);
    change = watch.next(patience)->changes.at(0);
    CHECK(change.is_range && change.key == "c" && change.upper == "d" && !change.value);

    options.since = first;
    CHECK(db.watch_keys(options).next(patience)->changes.at(0).previous_unavailable);
    options.upper = "";
    CHECK(code(db.try_watch_keys(options)) == invalid);
    options.upper.reset();
    CHECK(db.watch_keys(options).next(patience)->changes.at(0).key == "d");
    options.prefix = "b";
    CHECK(code(db.try_watch_keys(options)) == invalid);
}

void bulk_loads(corering::db db) {
    db.new_load().put("discarded", "v");
    auto load = db.new_load();
    const corering_load_entry entries[] = {{"a", 1, "2", 1, 0}, {"c", 1, "3", 1, 0}};
    load.put("c", "1").put_many(entries, 2);
    CHECK(load.progress().entries == 3 && db.count() == 0);
    const auto version = load.commit();
    CHECK(keys_of(db.scan()) == "ac" && db.get("c")->view() == "3");
    const auto of_a = db.get("a")->version(), of_c = db.get("c")->version();
    CHECK((of_a > of_c ? of_a : of_c) == version && (of_a == of_c || has_groups()));
    CHECK(load.progress().phase == CORERING_LOAD_COMMITTED);

    corering::load_options sorted;
    sorted.sorted = true;
    load = db.new_load(sorted);
    CHECK(code(load.put("y", "").try_put("x", "")) == invalid && code(load.try_commit()) == invalid);
    CHECK(keys_of(db.scan()) == "ac");
}

void log_messages(corering::db db) {
    if (!has_directory()) {
        CHECK(db.message_count() == 0);
        return;
    }
    pollfd ready{db.message_fd(), POLLIN, 0};
    CHECK(db.message_count() > 0 && poll(&ready, 1, 0) == 1);
    const auto message = db.next_message();
    CHECK(message->level == corering::log_level::info && !message->text.empty() && message->time_ms > 0);
    while (db.next_message(0ms)) {
    }
    CHECK(db.message_count() == 0);
}

void pinned_values_and_forks(const std::string &path) {
    auto db = open_db(path);
    db.put("k", "old");
    const auto pinned = db.get_pinned("k");
    db.put("k", "new");
    CHECK(!db.get_pinned("missing"));
    db.close();
    CHECK(pinned->view() == "old");

    corering::open_options options;
    options.read_only = backend_is("directory");
    db = corering::db::open(path, options);
    const pid_t child = fork();
    if (child == 0) {
        _exit(db.get("k")->view() == "new" && keys_of(db.scan()) == "k" && db.count() == 1 ? 0 : 1);
    }
    int status = -1;
    CHECK(waitpid(child, &status, 0) == child && status == 0);
}

/* Overwrites the first block of one SSTable, and returns its path. */
std::string damage_table(const std::string &path) {
    for (const auto &file : std::filesystem::recursive_directory_iterator(path)) {
        if (file.path().extension() == ".table") {
            std::fstream(file.path(), std::ios::in | std::ios::out).seekp(100) << "damage";
            return file.path();
        }
    }
    return "";
}

void maintenance(const std::string &path) {
    using corering::db;
    using corering::finding_kind;
    auto open = open_db(path);
    for (int n = 0; n < 2000; n++) {
        open.put(corering::pack("key", n), std::to_string(n * n));
    }
    open.compact();
    CHECK(code(db::try_check(path)) == CORERING_ERROR_LOCKED && code(db::try_destroy(path)) == CORERING_ERROR_LOCKED);
    open.close();
    auto report = db::check(path);
    CHECK(report.clean() && report.shards == 2 && report.files > 0 && report.bytes > 0);

    const std::string table = damage_table(path);
    report = db::check(path);
    CHECK(!report.clean() && report.findings.at(0).kind == finding_kind::damage && report.findings[0].path == table);
    CHECK(!report.findings[0].text.empty() && !report.findings[0].first_key);
    report = db::salvage(path, path + "-new");
    CHECK(!report.clean() && report.findings.at(0).kind == finding_kind::loss && report.findings[0].last_key);
    CHECK(report.keys > 0 && report.keys < 2000 && db::open(path + "-new").count() == report.keys);

    CHECK(code(db::try_destroy(path + '\0' + "other")) == invalid);
    std::ofstream(path + "/notes") << "mine";
    report = db::destroy(path);
    CHECK(report.files > 0 && report.findings.at(0).kind == finding_kind::kept && !std::filesystem::exists(table));
    CHECK(db::destroy(path + "-missing").files == 0);
}

void tuple_keys(corering::db db) {
    for (const int id : {100, -3, 42}) {
        db.put(corering::pack("user", id), "");
    }
    db.put(corering::pack("user"), "");
    db.put(corering::pack(std::string_view("user\0s", 6), 1), "");
    numbers ids;
    for (const corering::entry &entry : db.scan(corering::tuple_range("user"))) {
        const auto [table, id] = corering::unpack<std::string, int>(entry.key);
        CHECK(table == "user" && corering::pack(corering::unpack(entry.key)) == entry.key);
        ids.push_back(id);
    }
    CHECK(ids == numbers{-3, 42, 100});
}

void encryption(const std::string &dir) {
    using corering::db;
    const corering::encryption_key first(std::string(32, '\0')), second(std::string(64, 'f') + "\n");
    const auto with = [](const corering::encryption_key &key) {
        corering::open_options options;
        options.encryption_key = key;
        return options;
    };
    db::open(dir + "-plain").put("k", "v");
    db::convert(dir + "-plain", dir, {}, first);
    CHECK(code(db::try_open(dir)) == CORERING_ERROR_WRONG_KEY);
    CHECK(code(db::try_open(dir + "-empty", with(corering::encryption_key("")))) == invalid);
    db::rotate_key(dir, first, second);
    CHECK(code(db::try_check(dir, first)) == CORERING_ERROR_WRONG_KEY && db::check(dir, second).clean());
    db::open(dir, with(second)).backup(dir + "-backup");
    db::restore(dir + "-backup", dir + "-restored", {}, {}, second);
    CHECK(db::salvage(dir + "-restored", dir + "-salvaged", second).keys == 1);
    CHECK(db::open(dir + "-salvaged", with(second)).get("k").value().view() == "v");
}

} // namespace

int main(int argc, char **argv) {
    CHECK(argc == 2);
    const std::string dir = argv[1];
    int nth = 0;
    for (const auto test : {cursors_and_counts, range_deletes, keyspaces, single_updates, buffered_updates,
                            queued_updates, queued_sessions, watches, bulk_loads, log_messages, tuple_keys}) {
        test(open_db(dir + "/db" + std::to_string(nth++)));
    }
    pinned_values_and_forks(dir + "/pinned");
    if (has_directory()) {
        maintenance(dir + "/maintenance");
        encryption(dir + "/encrypted");
    }
}
