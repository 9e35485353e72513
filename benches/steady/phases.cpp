// Runs the phases of the comparison on one store: a load, overwrites, reads beside a writer, reads
// after a pause, and batches.
//
// Guards: both stores get the same keys and values in the same order. Nothing requests a flush or a
// compaction, so each phase sees the backlog that the earlier ones left.

#include "measure.hpp"
#include "store.hpp"

namespace {

constexpr unsigned READERS = 4;
constexpr double WRITER_BYTES_PER_SECOND = 10e6;

class Phases {
public:
    explicit Phases(const Arguments &arguments)
        : data_(arguments),
          store_(open_store(arguments, data_)),
          dir_(arguments.text("dir")),
          selected_("," + arguments.text("phases") + ","),
          seconds_(arguments.real("seconds")),
          pause_seconds_(arguments.real("pause_seconds")) {}

    void run() {
        Peak disk([this] { return disk_bytes(dir_); });
        write();
        read_beside_writer();
        read_after_pause();
        const double live = data_.live_bytes();
        print_record("disk", {{"peak", disk.take() / live}, {"end", disk_bytes(dir_) / live}});
        // Batches follow the disk figures: a timed phase writes more into the faster store.
        phase("batch", Plan::timed(seconds_ / 3), [this](Random &random) { store_->write_batch(random); });
    }

private:
    bool selected(const std::string &name) const { return selected_.find("," + name + ",") != std::string::npos; }

    void phase(const std::string &name, Plan plan, const Operation &operation) {
        if (!selected(name)) return;
        const Usage usage;
        usage.report(name, repeat(name, plan, operation));
    }

    void write() {
        uint64_t index = 0;
        phase("load", Plan::counted(data_.keys), [&](Random &random) { store_->put(index++, random.next()); });
        phase("overwrite", Plan::counted(2 * data_.keys), overwrite_);
    }

    void read_beside_writer() {
        if (!selected("get-beside-writer") && !selected("seek-beside-writer")) return;
        std::atomic<bool> stopping{false};
        std::thread writer([&] { write_paced(stopping); });
        phase("get-beside-writer", Plan::timed(seconds_).on_threads(READERS), get_);
        phase("seek-beside-writer", Plan::timed(seconds_).on_threads(READERS), seek_);
        stopping = true;
        writer.join();
    }

    // Reports the rate that it reached, because a stalled writer flatters the readers.
    void write_paced(const std::atomic<bool> &stopping) {
        Random random("writer");
        const uint64_t start_ns = now_ns();
        double bytes = 0;
        while (!stopping) {
            if (bytes > seconds_since(start_ns) * WRITER_BYTES_PER_SECOND) {
                sleep_seconds(0.002);
            } else {
                overwrite_(random);
                bytes += static_cast<double>(data_.value_bytes);
            }
        }
        print_record("writer", {{"mb_per_second", bytes / 1e6 / seconds_since(start_ns)}});
    }

    void read_after_pause() {
        if (!selected("get") && !selected("get-absent") && !selected("multi-get") && !selected("seek")) return;
        sleep_seconds(pause_seconds_);
        phase("get", Plan::timed(seconds_).on_threads(READERS), get_);
        phase("get-absent", Plan::timed(seconds_ / 3), [this](Random &random) {
            if (store_->get(key_at(data_.keys + random.below(data_.keys)))) fail("found a key that was never written");
        });
        phase("multi-get", Plan::timed(seconds_), [this](Random &random) {
            std::array<Key, MULTI_GET_KEYS> keys;
            for (Key &key : keys) key = key_at(random.below(data_.keys));
            store_->multi_get(keys);
        });
        phase("seek", Plan::timed(seconds_), seek_);
    }

    const Dataset data_;
    const std::unique_ptr<Store> store_;
    const std::string dir_;
    const std::string selected_;
    const double seconds_;
    const double pause_seconds_;
    const Operation overwrite_ = [this](Random &random) { overwrite_random(*store_, data_, random); };
    const Operation get_ = [this](Random &random) { get_random(*store_, data_, random); };
    const Operation seek_ = [this](Random &random) { seek_random(*store_, data_, random); };
};

}  // namespace

int main(int argc, char **argv) {
    if (argc == 2 && std::string_view(argv[1]) == "--version") {
        std::puts(store_version().c_str());
    } else {
        Phases(Arguments(argc, argv)).run();
    }
}
