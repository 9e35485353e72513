// Measures latencies and the resources that the process uses.
//
// Guards: the measurement's own memory is small and constant, because it counts against the store's
// memory limit. CPU time and I/O are those of the whole process, background threads included.
#pragma once

#include <atomic>
#include <functional>
#include <limits>
#include <mutex>
#include <thread>

#include "data.hpp"

// Monotonic time.
uint64_t now_ns();
inline double seconds_since(uint64_t start_ns) { return static_cast<double>(now_ns() - start_ns) / 1e9; }
void sleep_seconds(double seconds);

// The number after `field` in a file such as /proc/self/io.
double proc_field(const char *path, const char *field);
// The space allocated to the files under `dir`.
double disk_bytes(const std::string &dir);

// A log-linear histogram. Quantiles are rounded down by less than 2 %; the maximum is exact.
class Latencies {
public:
    void record(uint64_t ns);
    void merge(const Latencies &other);
    uint64_t count() const { return count_; }
    double quantile_ns(double quantile) const;
    double max_ns() const { return static_cast<double>(max_ns_); }

private:
    // Each power of two has 2^PRECISION_BITS buckets.
    static constexpr unsigned PRECISION_BITS = 6;
    std::array<uint64_t, 64 << PRECISION_BITS> buckets_{};
    uint64_t count_ = 0;
    uint64_t max_ns_ = 0;
};

// How many threads repeat an operation, and when each stops.
struct Plan {
    unsigned threads;
    uint64_t calls_max;
    double seconds_max;

    static Plan counted(uint64_t calls) { return {1, calls, std::numeric_limits<double>::infinity()}; }
    static Plan timed(double seconds) { return {1, std::numeric_limits<uint64_t>::max(), seconds}; }
    Plan on_threads(unsigned count) const { return {count, calls_max, seconds_max}; }
};

using Operation = std::function<void(Random &)>;

// Each thread calls `operation` at least once. `name` seeds the random numbers.
Latencies repeat(const std::string &name, Plan plan, const Operation &operation);

// The process's counters at the time of construction.
class Usage {
public:
    Usage();
    // Prints the rate, the latencies, and the resources used per operation since construction.
    void report(const std::string &name, const Latencies &latencies) const;

private:
    double cpu_us_;
    double read_bytes_;
    double written_bytes_;
    uint64_t start_ns_;
};

// Samples a gauge twice a second on a thread of its own, and keeps the maximum.
class Peak {
public:
    explicit Peak(std::function<double()> gauge);
    ~Peak();
    // The maximum since the last call, including a sample taken now.
    double take();

private:
    void sample();

    std::function<double()> gauge_;
    std::mutex mutex_;
    double max_ = 0;
    std::atomic<bool> stopping_{false};
    std::thread sampler_;
};
