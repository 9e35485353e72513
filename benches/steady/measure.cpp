#include "measure.hpp"

#include <sys/stat.h>

#include <algorithm>
#include <chrono>
#include <ctime>
#include <filesystem>
#include <fstream>
#include <utility>

uint64_t now_ns() { return std::chrono::nanoseconds(std::chrono::steady_clock::now().time_since_epoch()).count(); }

void sleep_seconds(double seconds) { std::this_thread::sleep_for(std::chrono::duration<double>(seconds)); }

double proc_field(const char *path, const char *field) {
    std::ifstream file(path);
    for (std::string word; file >> word;) {
        double value;
        if (word == field && file >> value) return value;
    }
    fail(std::string(path) + " has no field " + field);
}

double disk_bytes(const std::string &dir) {
    double bytes = 0;
    // Errors are expected: compactions delete files during the walk.
    std::error_code error;
    for (std::filesystem::recursive_directory_iterator entry(dir, error), end; entry != end; entry.increment(error)) {
        struct stat status;
        if (stat(entry->path().c_str(), &status) == 0) bytes += 512.0 * static_cast<double>(status.st_blocks);
    }
    return bytes;
}

void Latencies::record(uint64_t ns) {
    const unsigned top_bit = 63 - __builtin_clzll(ns | (1 << PRECISION_BITS));
    const unsigned shift = top_bit - PRECISION_BITS;
    buckets_[(shift << PRECISION_BITS) + (ns >> shift)]++;
    count_++;
    max_ns_ = std::max(max_ns_, ns);
}

void Latencies::merge(const Latencies &other) {
    for (size_t i = 0; i < buckets_.size(); i++) buckets_[i] += other.buckets_[i];
    count_ += other.count_;
    max_ns_ = std::max(max_ns_, other.max_ns_);
}

double Latencies::quantile_ns(double quantile) const {
    const auto rank = static_cast<uint64_t>(quantile * static_cast<double>(count_));
    uint64_t seen = 0;
    for (uint64_t bucket = 0; bucket < buckets_.size(); bucket++) {
        seen += buckets_[bucket];
        if (seen <= rank) continue;
        const uint64_t shift = std::max<uint64_t>(bucket >> PRECISION_BITS, 1) - 1;
        return static_cast<double>((bucket - (shift << PRECISION_BITS)) << shift);
    }
    return max_ns();
}

Latencies repeat(const std::string &name, Plan plan, const Operation &operation) {
    Latencies all;
    std::mutex mutex;
    const uint64_t start_ns = now_ns();
    const auto work = [&](unsigned thread) {
        Random random(name, thread);
        Latencies own;
        // One clock read per call: the end of a call is the start of the next.
        uint64_t last_ns = now_ns();
        do {
            operation(random);
            const uint64_t end_ns = now_ns();
            own.record(end_ns - std::exchange(last_ns, end_ns));
        } while (own.count() < plan.calls_max && static_cast<double>(last_ns - start_ns) < plan.seconds_max * 1e9);
        const std::lock_guard lock(mutex);
        all.merge(own);
    };
    std::vector<std::thread> threads;
    for (unsigned thread = 0; thread < plan.threads; thread++) threads.emplace_back(work, thread);
    for (std::thread &thread : threads) thread.join();
    return all;
}

Usage::Usage()
    : cpu_us_(1e6 * static_cast<double>(std::clock()) / CLOCKS_PER_SEC),
      read_bytes_(proc_field("/proc/self/io", "read_bytes:")),
      written_bytes_(proc_field("/proc/self/io", "write_bytes:")),
      start_ns_(now_ns()) {}

void Usage::report(const std::string &name, const Latencies &latencies) const {
    const double seconds = seconds_since(start_ns_);
    const Usage end;
    const auto calls = static_cast<double>(latencies.count());
    print_record(name, {
        {"per_second", calls / seconds},
        {"p99_us", latencies.quantile_ns(0.99) / 1e3},
        {"max_ms", latencies.max_ns() / 1e6},
        {"cpu_us", (end.cpu_us_ - cpu_us_) / calls},
        {"read_bytes", (end.read_bytes_ - read_bytes_) / calls},
        {"written_bytes", (end.written_bytes_ - written_bytes_) / calls},
    });
}

Peak::Peak(std::function<double()> gauge) : gauge_(std::move(gauge)) {
    sampler_ = std::thread([this] {
        while (!stopping_) {
            sample();
            sleep_seconds(0.5);
        }
    });
}

Peak::~Peak() {
    stopping_ = true;
    sampler_.join();
}

double Peak::take() {
    sample();
    const std::lock_guard lock(mutex_);
    return std::exchange(max_, 0);
}

void Peak::sample() {
    const double value = gauge_();
    const std::lock_guard lock(mutex_);
    max_ = std::max(max_, value);
}
