// Overwrites a loaded Corering database at full speed beside gets and seeks, and then reopens it.
// Prints one record per interval, so that growth of latency, memory or space shows as a trend.

#include <algorithm>

#include "corering_store.hpp"
#include "measure.hpp"

namespace {

constexpr double INTERVALS_MAX = 30;
constexpr uint64_t GETS_PER_SEEK = 15;

corering_stats stats_of(const CoreringStore &store) {
    corering_stats stats{};
    stats.struct_size = sizeof stats;
    checked(corering_get_stats(store.handle(), CORERING_ALL_SHARDS, &stats), "statistics");
    return stats;
}

double status_mb(const char *field) { return proc_field("/proc/self/status", field) * 1024 / 1e6; }

void overwrite_and_read(CoreringStore &store, const Dataset &data, const std::string &dir, double seconds) {
    // The C statistics count SSTables, but not sorted runs.
    Peak tables([&] { return static_cast<double>(stats_of(store).tables); });
    Peak resident_mb([] { return status_mb("VmRSS:"); });
    Peak anonymous_mb([] { return status_mb("RssAnon:"); });
    Peak disk_mb([&] { return disk_bytes(dir) / 1e6; });
    const Operation write = [&](Random &random) { overwrite_random(store, data, random); };
    const Operation read = [&](Random &random) {
        if (random.below(GETS_PER_SEEK + 1) == 0) {
            seek_random(store, data, random);
        } else {
            get_random(store, data, random);
        }
    };

    const auto intervals = static_cast<unsigned>(std::clamp(seconds, 1.0, INTERVALS_MAX));
    const Plan plan = Plan::timed(seconds / intervals);
    const uint64_t start_ns = now_ns();
    for (unsigned interval = 0; interval < intervals; interval++) {
        const std::string name = "interval-" + std::to_string(interval);
        const uint64_t interval_start_ns = now_ns();
        Latencies reads;
        std::thread reader([&] { reads = repeat(name + "-reads", plan, read); });
        const Latencies puts = repeat(name + "-puts", plan, write);
        reader.join();
        const double elapsed = seconds_since(interval_start_ns);
        print_record(name, {
            {"end_seconds", seconds_since(start_ns)},
            {"puts_per_second", static_cast<double>(puts.count()) / elapsed},
            {"put_p99_us", puts.quantile_ns(0.99) / 1e3},
            {"put_max_ms", puts.max_ns() / 1e6},
            {"reads_per_second", static_cast<double>(reads.count()) / elapsed},
            {"read_max_ms", reads.max_ns() / 1e6},
            {"tables", tables.take()},
            {"resident_mb", resident_mb.take()},
            {"anonymous_mb", anonymous_mb.take()},
            {"disk_mb", disk_mb.take()},
        });
    }
}

}  // namespace

int main(int argc, char **argv) {
    const Arguments arguments(argc, argv);
    const Dataset data(arguments);
    const std::string dir = arguments.text("dir");
    auto store = std::make_unique<CoreringStore>(dir, data);
    load(*store, data);
    overwrite_and_read(*store, data, dir, arguments.real("seconds"));

    const uint64_t close_start_ns = now_ns();
    store.reset();
    const double close_ms = seconds_since(close_start_ns) * 1e3;

    const uint64_t open_start_ns = now_ns();
    store = std::make_unique<CoreringStore>(dir, data);
    Random random("reopen");
    get_random(*store, data, random);
    print_record("reopen", {{"close_ms", close_ms}, {"open_ms", seconds_since(open_start_ns) * 1e3}});
}
