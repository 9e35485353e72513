// Generates keys and values, identical for every store, and checks the values that are read.
//
// Guards: every byte of a value follows from its first 16, which name the key. A read therefore
// detects a damaged, torn or misplaced value without a copy of the data.
// Does not: detect a stale version of the right key.
#pragma once

#include <array>
#include <cstring>
#include <string_view>

#include "program.hpp"

// The finalizer of MurmurHash3. It is a bijection, so distinct indexes give distinct keys.
inline uint64_t mix(uint64_t x) {
    x = (x ^ (x >> 33)) * 0xff51afd7ed558ccdULL;
    x = (x ^ (x >> 33)) * 0xc4ceb9fe1a85ec53ULL;
    return x ^ (x >> 33);
}

// A repeatable sequence of random numbers for each name and thread.
class Random {
public:
    explicit Random(std::string_view name, uint64_t thread = 0) : state_(mix(thread + 1)) {
        for (const unsigned char letter : name) state_ = mix(state_ + letter);
    }
    uint64_t next() { return mix(state_++); }
    uint64_t below(uint64_t bound) { return next() % bound; }

private:
    uint64_t state_;
};

constexpr size_t KEY_BYTES = 16;
using Key = std::array<char, KEY_BYTES>;

// Consecutive indexes are far apart in key order.
inline Key key_at(uint64_t index) {
    Key key;
    uint64_t digits = mix(index);
    for (size_t i = KEY_BYTES; i-- > 0; digits >>= 4) key[i] = "0123456789abcdef"[digits & 15];
    return key;
}

inline std::string_view view(const Key &key) { return {key.data(), key.size()}; }

// The rows of a database. A value consists of chunks of 64 random bytes and 64 bytes of text, so
// it compresses to about half. Its first two words are the key's index and the seed of the rest.
class Dataset {
public:
    const uint64_t keys;
    const size_t value_bytes;

    explicit Dataset(const Arguments &arguments)
        : keys(arguments.integer("keys")), value_bytes(arguments.integer("value_bytes")) {
        if (keys == 0) fail("keys must be positive");
        if (value_bytes == 0 || value_bytes % sizeof(Chunk) != 0) fail("value_bytes must be a multiple of 128");
    }

    double live_bytes() const { return static_cast<double>(keys) * (KEY_BYTES + value_bytes); }

    // The result is valid until this thread's next call.
    std::string_view value(uint64_t index, uint64_t seed) const {
        thread_local std::string buffer;
        buffer.resize(value_bytes);
        for (size_t offset = 0; offset < value_bytes; offset += sizeof(Chunk)) {
            const Chunk chunk = chunk_at({index, seed}, offset);
            std::memcpy(&buffer[offset], &chunk, sizeof chunk);
        }
        return buffer;
    }

    // Fails unless `value` was generated for `key`.
    void check(std::string_view key, std::string_view value) const {
        if (value.size() != value_bytes) reject(key, "has " + std::to_string(value.size()) + " bytes");
        Header header;
        std::memcpy(&header, value.data(), sizeof header);
        if (key != view(key_at(header.index))) reject(key, "belongs to another key");
        for (size_t offset = 0; offset < value_bytes; offset += sizeof(Chunk)) {
            const Chunk chunk = chunk_at(header, offset);
            if (std::memcmp(&value[offset], &chunk, sizeof chunk) != 0) {
                reject(key, "is wrong in the chunk at byte " + std::to_string(offset));
            }
        }
    }

private:
    struct Header {
        uint64_t index;
        uint64_t seed;
    };
    struct Chunk {
        uint64_t random[8];
        char text[64];
    };

    static Chunk chunk_at(Header header, size_t offset) {
        static constexpr char TEXT[] = "The parcel left the warehouse on Monday and arrives in two days.";
        static_assert(sizeof TEXT == sizeof Chunk::text + 1);
        Chunk chunk;
        std::memcpy(chunk.text, TEXT, sizeof chunk.text);
        uint64_t counter = (header.seed ^ header.index) + offset;
        for (uint64_t &word : chunk.random) word = mix(counter++);
        if (offset == 0) std::memcpy(chunk.random, &header, sizeof header);
        return chunk;
    }

    [[noreturn]] static void reject(std::string_view key, const std::string &problem) {
        fail("the value of key " + std::string(key) + " " + problem);
    }
};
