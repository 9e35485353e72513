// A tuned RocksDB, through its C API.

#include <rocksdb/c.h>
#include <rocksdb/version.h>

#include "store.hpp"

#if ROCKSDB_MAJOR < 9
#error "the tuning needs RocksDB 9 or later"
#endif

namespace {

// Values of this size or more are stored in blob files.
constexpr size_t BLOB_BYTES_MIN = 4096;

void check_error(const char *error, const char *call) {
    if (error != nullptr) fail(std::string("RocksDB: ") + call + ": " + error);
}

void tune_tables(rocksdb_options_t *options, size_t cache_bytes) {
    rocksdb_block_based_table_options_t *tables = rocksdb_block_based_options_create();
    // An entry charge of 0 selects the variant that sizes its hash table automatically.
    rocksdb_cache_t *cache = rocksdb_cache_create_hyper_clock(cache_bytes, 0);
    rocksdb_block_based_options_set_block_cache(tables, cache);
    rocksdb_block_based_options_set_filter_policy(tables, rocksdb_filterpolicy_create_bloom_full(10));
    rocksdb_options_set_block_based_table_factory(options, tables);
    rocksdb_cache_destroy(cache);
    rocksdb_block_based_options_destroy(tables);
}

rocksdb_t *open_tuned(const Arguments &arguments, const Dataset &data) {
    rocksdb_options_t *options = rocksdb_options_create();
    rocksdb_options_set_create_if_missing(options, 1);
    rocksdb_options_set_max_background_jobs(options, 4);
    rocksdb_options_set_compression(options, rocksdb_lz4_compression);
    rocksdb_options_set_bytes_per_sync(options, 1 << 20);
    tune_tables(options, arguments.integer("cache_bytes"));
    if (data.value_bytes >= BLOB_BYTES_MIN) {
        rocksdb_options_set_enable_blob_files(options, 1);
        rocksdb_options_set_enable_blob_gc(options, 1);
        rocksdb_options_set_blob_compression_type(options, rocksdb_lz4_compression);
    }
    char *error = nullptr;
    rocksdb_t *db = rocksdb_open(options, arguments.text("dir").c_str(), &error);
    check_error(error, "open");
    rocksdb_options_destroy(options);
    return db;
}

class RocksDbStore final : public Store {
public:
    RocksDbStore(const Arguments &arguments, const Dataset &data) : data_(data), db_(open_tuned(arguments, data)) {}
    RocksDbStore(const RocksDbStore &) = delete;
    RocksDbStore &operator=(const RocksDbStore &) = delete;

    ~RocksDbStore() override {
        rocksdb_close(db_);
        rocksdb_readoptions_destroy(read_options_);
        rocksdb_writeoptions_destroy(unsynced_);
    }

    void put(uint64_t index, uint64_t seed) override {
        const Key key = key_at(index);
        const std::string_view value = data_.value(index, seed);
        char *error = nullptr;
        rocksdb_put(db_, unsynced_, key.data(), key.size(), value.data(), value.size(), &error);
        check_error(error, "put");
    }

    void write_batch(Random &random) override {
        rocksdb_writebatch_t *batch = rocksdb_writebatch_create();
        for (size_t i = 0; i < BATCH_PUTS; i++) {
            const uint64_t index = random.below(data_.keys);
            const Key key = key_at(index);
            const std::string_view value = data_.value(index, random.next());
            rocksdb_writebatch_put(batch, key.data(), key.size(), value.data(), value.size());
        }
        char *error = nullptr;
        rocksdb_write(db_, unsynced_, batch, &error);
        check_error(error, "write");
        rocksdb_writebatch_destroy(batch);
    }

    bool get(const Key &key) override {
        char *error = nullptr;
        rocksdb_pinnableslice_t *pinned = rocksdb_get_pinned(db_, read_options_, key.data(), key.size(), &error);
        check_error(error, "get");
        if (pinned == nullptr) return false;
        size_t len;
        const char *value = rocksdb_pinnableslice_value(pinned, &len);
        data_.check(view(key), {value, len});
        rocksdb_pinnableslice_destroy(pinned);
        return true;
    }

    void multi_get(const std::array<Key, MULTI_GET_KEYS> &keys) override {
        const char *names[MULTI_GET_KEYS];
        size_t name_lens[MULTI_GET_KEYS];
        for (size_t i = 0; i < keys.size(); i++) {
            names[i] = keys[i].data();
            name_lens[i] = KEY_BYTES;
        }
        char *values[MULTI_GET_KEYS];
        size_t value_lens[MULTI_GET_KEYS];
        char *errors[MULTI_GET_KEYS] = {};
        rocksdb_multi_get(db_, read_options_, keys.size(), names, name_lens, values, value_lens, errors);
        for (size_t i = 0; i < keys.size(); i++) {
            check_error(errors[i], "multi-get");
            data_.check(view(keys[i]), {values[i], value_lens[i]});
            rocksdb_free(values[i]);
        }
    }

    size_t seek(const Key &from) override {
        rocksdb_iterator_t *iterator = rocksdb_create_iterator(db_, read_options_);
        rocksdb_iter_seek(iterator, from.data(), from.size());
        size_t rows = 0;
        while (rocksdb_iter_valid(iterator)) {
            size_t key_len, value_len;
            const char *key = rocksdb_iter_key(iterator, &key_len);
            const char *value = rocksdb_iter_value(iterator, &value_len);
            data_.check({key, key_len}, {value, value_len});
            // A step past the last wanted row would read one more blob.
            if (++rows == SEEK_ROWS) break;
            rocksdb_iter_next(iterator);
        }
        char *error = nullptr;
        rocksdb_iter_get_error(iterator, &error);
        check_error(error, "seek");
        rocksdb_iter_destroy(iterator);
        return rows;
    }

private:
    const Dataset &data_;
    rocksdb_t *db_;
    rocksdb_writeoptions_t *unsynced_ = rocksdb_writeoptions_create();
    rocksdb_readoptions_t *read_options_ = rocksdb_readoptions_create();
};

}  // namespace

std::unique_ptr<Store> open_store(const Arguments &arguments, const Dataset &data) {
    return std::make_unique<RocksDbStore>(arguments, data);
}

std::string store_version() {
    using std::to_string;
    return "RocksDB " + to_string(ROCKSDB_MAJOR) + "." + to_string(ROCKSDB_MINOR) + "." + to_string(ROCKSDB_PATCH);
}
