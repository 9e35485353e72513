#include "corering_store.hpp"

corering_status checked(corering_status status, const char *call) {
    if (status >= 0) return status;
    char message[1024];
    corering_error_message(message, sizeof message, nullptr);
    fail(std::string("Corering: ") + call + ": " + message);
}

CoreringStore::CoreringStore(const std::string &dir, const Dataset &data) : data_(data) {
    checked(corering_open(CORERING_ABI_VERSION, dir.c_str(), nullptr, &db_), "open");
    checked(corering_write_options_init(&unsynced_, sizeof unsynced_), "write options");
    unsynced_.durability = CORERING_DURABILITY_NONE;
}

CoreringStore::~CoreringStore() { checked(corering_close(db_), "close"); }

void CoreringStore::put(uint64_t index, uint64_t seed) {
    const Key key = key_at(index);
    const std::string_view value = data_.value(index, seed);
    checked(corering_put(db_, key.data(), key.size(), value.data(), value.size(), &unsynced_, nullptr), "put");
}

// The keys have no hash tag, so nearly every batch spans shards.
void CoreringStore::write_batch(Random &random) {
    corering_batch *batch;
    checked(corering_batch_new(db_, &batch), "new batch");
    for (size_t i = 0; i < BATCH_PUTS; i++) {
        const uint64_t index = random.below(data_.keys);
        const Key key = key_at(index);
        const std::string_view value = data_.value(index, random.next());
        checked(corering_batch_put(batch, key.data(), key.size(), value.data(), value.size(), nullptr), "batch put");
    }
    checked(corering_batch_commit(batch, &unsynced_, nullptr), "commit");
    corering_batch_free(batch);
}

bool CoreringStore::get(const Key &key) {
    thread_local std::string buffer;
    buffer.resize(data_.value_bytes);
    size_t len;
    const corering_status status = checked(
        corering_get_into(db_, key.data(), key.size(), nullptr, buffer.data(), buffer.size(), &len, nullptr), "get");
    if (status == CORERING_NOT_FOUND) return false;
    // After BUFFER_TOO_SMALL, the check rejects the length before it reads a byte.
    data_.check(view(key), {buffer.data(), len});
    return true;
}

void CoreringStore::multi_get(const std::array<Key, MULTI_GET_KEYS> &keys) {
    corering_bytes names[MULTI_GET_KEYS];
    corering_value values[MULTI_GET_KEYS];
    for (size_t i = 0; i < keys.size(); i++) names[i] = {reinterpret_cast<const uint8_t *>(keys[i].data()), KEY_BYTES};
    checked(corering_multi_get(db_, names, keys.size(), nullptr, values), "multi-get");
    for (size_t i = 0; i < keys.size(); i++) {
        data_.check(view(keys[i]), view(values[i].data, values[i].len));
        corering_value_free(&values[i]);
    }
}

size_t CoreringStore::seek(const Key &from) {
    corering_scan_options options;
    checked(corering_scan_options_init(&options, sizeof options), "scan options");
    options.lower = from.data();
    options.lower_len = from.size();
    options.limit = SEEK_ROWS;
    corering_iterator *iterator;
    checked(corering_scan(db_, &options, &iterator), "scan");
    size_t rows = 0;
    for (corering_entry entry; checked(corering_iterator_next(iterator, &entry), "next") == CORERING_OK; rows++) {
        data_.check(view(entry.key, entry.key_len), view(entry.value, entry.value_len));
    }
    corering_iterator_free(iterator);
    return rows;
}

std::unique_ptr<Store> open_store(const Arguments &arguments, const Dataset &data) {
    return std::make_unique<CoreringStore>(arguments.text("dir"), data);
}

std::string store_version() { return std::string("Corering ") + corering_version(); }
