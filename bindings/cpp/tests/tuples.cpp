// Tests the tuple encoding against the golden vectors and the C library. It uses no exceptions.
// Usage: tuples VECTORS
#include <corering.hpp>

#include <cstdio>
#include <cstdlib>
#include <fstream>
#include <random>
#include <sstream>

namespace {

using corering::element;
using corering::nested;
using corering::try_pack;
using corering::try_unpack;

/* The input that is being tested. */
std::string context;

void check(bool holds, const char *what, int line) {
    if (!holds) {
        std::fprintf(stderr, "tuples.cpp:%d: %s (%s)\n", line, what, context.c_str());
        std::exit(1);
    }
}
#define CHECK(...) check(static_cast<bool>(__VA_ARGS__), #__VA_ARGS__, __LINE__)

std::string from_hex(const std::string &hex) {
    std::string data;
    for (std::size_t at = 0; at + 1 < hex.size(); at += 2) {
        data.push_back(static_cast<char>(std::stoi(hex.substr(at, 2), nullptr, 16)));
    }
    return data;
}

template <class... Elements>
std::string packed(const Elements &...elements) {
    auto key = try_pack(elements...);
    CHECK(key);
    return *key;
}

element parse_scalar(const std::string &token) {
    if (token == "null") return nullptr;
    if (token == "false" || token == "true") return token == "true";
    const std::string body = token.substr(2);
    if (token[0] == 'b') return corering::tuple_bytes{from_hex(body)};
    if (token[0] == 's') return from_hex(body);
    if (token[0] == 'd') return std::strtod(body.c_str(), nullptr);
    if (token[0] == 'i') return corering::tuple_integer{body[0] == '-', std::stoull(body.substr(body[0] == '-'))};
    corering::tuple_uuid id{};
    CHECK(token[0] == 'u' && body.size() == 2 * id.size());
    std::memcpy(id.data(), from_hex(body).data(), id.size());
    return id;
}

std::vector<element> parse_tuple(std::istream &tokens) {
    std::vector<element> elements;
    for (std::string token; tokens >> token && token != ")";) {
        elements.push_back(token == "(" ? nested(parse_tuple(tokens)) : parse_scalar(token));
    }
    return elements;
}

/* Returns the valid keys. */
std::vector<std::string> golden_vectors(const char *path) {
    std::vector<std::string> keys;
    int rejected = 0;
    for (std::ifstream file(path); std::getline(file, context);) {
        std::istringstream tokens(context);
        std::string hex;
        if (!(tokens >> hex) || hex[0] == '#') {
            continue;
        }
        if (hex == "invalid") {
            CHECK(tokens >> hex && !try_unpack(from_hex(hex)));
            rejected++;
            continue;
        }
        keys.push_back(from_hex(hex));
        auto unpacked = try_unpack(keys.back());
        CHECK(packed(parse_tuple(tokens)) == keys.back() && unpacked && packed(*unpacked) == keys.back());
    }
    CHECK(keys.size() > 40 && rejected > 10 && std::is_sorted(keys.begin(), keys.end()));
    return keys;
}

void agrees_with_library(const std::string &key) {
    std::string buffer(key.size(), '\0');
    std::vector<corering_element> elements(key.size());
    std::size_t count = 0;
    const auto code = corering_tuple_unpack(key.data(), key.size(), buffer.data(), elements.data(), key.size(), &count);
    auto unpacked = try_unpack(key);
    CHECK(unpacked.ok() == (code == CORERING_OK));
    CHECK(unpacked ? packed(*unpacked) == key : unpacked.error().message == corering::failure::last(code).message);
}

void mutated_keys(const std::vector<std::string> &keys) {
    std::mt19937 random(1);
    for (int round = 0; round < 5000; round++) {
        context = "round " + std::to_string(round);
        std::string key = keys[random() % keys.size()];
        key += keys[1 + random() % (keys.size() - 1)];
        const std::size_t at = random() % key.size();
        key[at] = static_cast<char>(random());
        agrees_with_library(key);
        agrees_with_library(key.substr(0, at));
    }
    // The edges of UTF-8: overlong forms, surrogates, the last code point and truncation.
    for (const char *text : {"80", "c1bf", "c280", "c2", "e09fbf", "e0a080", "ed9fbf", "edbfbf", "ee8080", "f08fbfbf",
                             "f0908080", "f48fbfbf", "f4908080", "f8888080", "e282"}) {
        context = text;
        agrees_with_library(from_hex("02" + context + "00"));
    }
}

static_assert(!std::is_constructible_v<element, char> && !std::is_constructible_v<element, const int *>);

void native_types() {
    context.clear();
    CHECK(packed().empty());
    CHECK(packed("a", std::string("b"), std::string_view("c")) == from_hex("026100026200026300"));
    CHECK(packed(0, std::int8_t(-1), 255u, true, nullptr, 1.5f) == from_hex("1413fe15ff270021bff8000000000000"));
    CHECK(packed(INT64_MIN, UINT64_MAX) == from_hex("0c7fffffffffffffff1cffffffffffffffff"));
    CHECK(packed(corering::tuple_integer{true, 0}) == packed(0));
    CHECK(packed(nested(nested(1)), 2) == from_hex("0505150100001502"));
    CHECK(!try_pack("\xff") && !corering::try_tuple_range(nested("\xff")));

    element deep = nested();
    for (std::size_t depth = 1; depth < CORERING_TUPLE_DEPTH_MAX; depth++) {
        deep = nested(deep);
    }
    CHECK(try_unpack(packed(deep)) && !try_pack(nested(deep)));

    auto typed = try_unpack<std::int64_t, std::uint64_t, bool, double>(packed(INT64_MIN, UINT64_MAX, true, -2.5));
    CHECK(typed && *typed == std::make_tuple(INT64_MIN, UINT64_MAX, true, -2.5));
    CHECK(element(-128).as<std::int8_t>() == -128 && !element(128).as<std::int8_t>() && !element(-129).as<std::int8_t>());
    CHECK(!element(-1).as<std::uint64_t>() && !element(UINT64_MAX).as<std::int64_t>());
    CHECK(!element(corering::tuple_integer{true, UINT64_MAX}).as<std::int64_t>());
    CHECK(!try_unpack<int>(packed(1, 2)) && !try_unpack<int, int>(packed(1)) && !try_unpack<int>(packed("1")));
}

} // namespace

int main(int argc, char **argv) {
    CHECK(argc == 2);
    mutated_keys(golden_vectors(argv[1]));
    native_types();
}
