// Corering at its default settings, through the C ABI.
#pragma once

#include <corering.h>

#include "store.hpp"

// Fails with the library's message if `status` is an error, and otherwise returns it.
corering_status checked(corering_status status, const char *call);

inline std::string_view view(const uint8_t *bytes, size_t len) { return {reinterpret_cast<const char *>(bytes), len}; }

class CoreringStore final : public Store {
public:
    CoreringStore(const std::string &dir, const Dataset &data);
    CoreringStore(const CoreringStore &) = delete;
    CoreringStore &operator=(const CoreringStore &) = delete;
    ~CoreringStore() override;

    void put(uint64_t index, uint64_t seed) override;
    void write_batch(Random &random) override;
    bool get(const Key &key) override;
    void multi_get(const std::array<Key, MULTI_GET_KEYS> &keys) override;
    size_t seek(const Key &from) override;

    corering_db *handle() const { return db_; }

private:
    const Dataset &data_;
    corering_db *db_ = nullptr;
    corering_write_options unsynced_;
};
