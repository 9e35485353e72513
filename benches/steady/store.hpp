// The operations that are measured. A program links one implementation, so a run of one store
// neither needs nor loads the other's library.
//
// Guards: every value that is read is checked, and any error ends the process. Writes are logged
// but not synced. All methods may be called from several threads.
#pragma once

#include <memory>

#include "data.hpp"

constexpr size_t MULTI_GET_KEYS = 32;
constexpr size_t SEEK_ROWS = 10;
constexpr size_t BATCH_PUTS = 10;

class Store {
public:
    virtual ~Store() = default;
    virtual void put(uint64_t index, uint64_t seed) = 0;
    // Overwrites BATCH_PUTS random keys atomically.
    virtual void write_batch(Random &random) = 0;
    // Returns whether the key exists.
    virtual bool get(const Key &key) = 0;
    // All keys must exist.
    virtual void multi_get(const std::array<Key, MULTI_GET_KEYS> &keys) = 0;
    // Reads up to SEEK_ROWS rows from `from` on with a new iterator. Returns their number.
    virtual size_t seek(const Key &from) = 0;
};

std::unique_ptr<Store> open_store(const Arguments &arguments, const Dataset &data);
std::string store_version();

// Single operations on uniformly chosen keys of a loaded store.

inline void overwrite_random(Store &store, const Dataset &data, Random &random) {
    const uint64_t index = random.below(data.keys);
    store.put(index, random.next());
}

inline void get_random(Store &store, const Dataset &data, Random &random) {
    const Key key = key_at(random.below(data.keys));
    if (!store.get(key)) fail("key " + std::string(view(key)) + " is missing");
}

inline void seek_random(Store &store, const Dataset &data, Random &random) {
    const Key key = key_at(random.below(data.keys));
    if (store.seek(key) == 0) fail("a seek to key " + std::string(view(key)) + " found no row");
}

inline void load(Store &store, const Dataset &data) {
    Random random("load");
    for (uint64_t index = 0; index < data.keys; index++) store.put(index, random.next());
}
