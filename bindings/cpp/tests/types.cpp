// Tests key types. DIR/types must hold a collection of each type, named after the type, and a long string. Usage: types DIR
#include <corering.hpp>

#include <cstdio>
#include <cstdlib>

namespace {

void check(bool holds, const char *what, int line) {
    if (!holds) {
        std::fprintf(stderr, "types.cpp:%d: %s\n", line, what);
        std::exit(1);
    }
}
#define CHECK(...) check(static_cast<bool>(__VA_ARGS__), #__VA_ARGS__, __LINE__)

std::string listed(corering::iterator entries) {
    std::string text;
    for (const auto &entry : entries) {
        text += std::string(entry.key) + "=" + std::to_string(entry.value.size()) + " ";
    }
    return text;
}

} // namespace

int main(int, char **argv) {
    using corering::key_type;
    auto db = corering::db::open(std::string(argv[1]) + "/types");
    db.put("text", "abc");
    CHECK(db.type("hash") == key_type::hash && db.type("list") == key_type::list && db.type("set") == key_type::set);
    CHECK(db.type("zset") == key_type::sorted_set && db.type("stream") == key_type::stream);
    CHECK(db.type("other") == key_type::other && db.type("pieces") == key_type::string && !db.type("none"));

    corering::range strings;
    strings.strings_only = true;
    strings.limit = 2;
    auto tx = db.begin();
    CHECK(listed(db.scan(strings)) == "pieces=1048577 text=3 " && listed(tx.scan(strings)) == "pieces=1048577 text=3 ");
    strings.keys_only = strings.reverse = true;
    CHECK(listed(db.scan(strings)) == "text=0 pieces=0 " && listed(tx.scan(strings)) == "text=0 pieces=0 ");

    const auto snapshot = db.new_snapshot();
    corering::read_options then;
    then.snapshot = &snapshot;
    db.put("list", "replaced");
    CHECK(db.type("list") == key_type::string && db.type("list", then) == key_type::list);
}
