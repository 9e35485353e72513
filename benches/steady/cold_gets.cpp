// Keeps a fixed number of gets in flight from one thread, through a Corering completion queue.
//
// `step=load` creates a compacted database, and `step=get` measures.
// Does not: make the data cold. Between the steps, run.py evicts it and limits the memory.

#include "corering_store.hpp"
#include "measure.hpp"

namespace {

class GetQueue {
public:
    GetQueue(CoreringStore &store, const Dataset &data, uint32_t depth) : data_(data), slots_(depth), results_(depth) {
        checked(corering_queue_new(store.handle(), depth, &queue_), "new queue");
    }
    GetQueue(const GetQueue &) = delete;
    GetQueue &operator=(const GetQueue &) = delete;
    ~GetQueue() { corering_queue_free(queue_); }

    // Replaces each completed get with a new one for `seconds`, then drains the queue.
    Latencies run(double seconds) {
        Latencies latencies;
        const uint64_t start_ns = now_ns();
        for (uint64_t slot = 0; slot < slots_.size(); slot++) prepare(slot);
        for (size_t unfinished = slots_.size(); unfinished > 0;) {
            const size_t reaped = submit_and_wait();
            const bool refill = seconds_since(start_ns) < seconds;
            for (size_t i = 0; i < reaped; i++) {
                const uint64_t slot = results_[i].user_data;
                latencies.record(now_ns() - slots_[slot].start_ns);
                check_and_free(results_[i]);
                if (refill) prepare(slot);
            }
            if (!refill) unfinished -= reaped;
        }
        return latencies;
    }

private:
    // One get in flight. Its index is the operation's `user_data`.
    struct Slot {
        Key key;
        uint64_t start_ns;
    };

    void prepare(uint64_t slot) {
        slots_[slot] = {key_at(random_.below(data_.keys)), now_ns()};
        corering_op op{};
        op.kind = CORERING_OP_GET;
        op.key = slots_[slot].key.data();
        op.key_len = KEY_BYTES;
        op.user_data = slot;
        prepared_.push_back(op);
    }

    // Returns the number of completions in `results_`.
    size_t submit_and_wait() {
        size_t accepted, reaped;
        checked(corering_queue_submit_and_wait(queue_, prepared_.data(), prepared_.size(), nullptr, &accepted,
                                               CORERING_WAIT_FOREVER, results_.data(), results_.size(), &reaped),
                "submit and wait");
        prepared_.erase(prepared_.begin(), prepared_.begin() + accepted);
        return reaped;
    }

    void check_and_free(corering_result &result) {
        const std::string_view value = view(result.value.data, result.value.len);
        if (result.status != CORERING_OK) {
            // The value of a failed operation is its error message.
            const std::string status = corering_status_name(result.status);
            fail("Corering: queued get: " + status + " " + std::string(value));
        }
        data_.check(view(slots_[result.user_data].key), value);
        corering_value_free(&result.value);
    }

    const Dataset &data_;
    Random random_{"cold-gets"};
    corering_queue *queue_ = nullptr;
    std::vector<Slot> slots_;
    std::vector<corering_op> prepared_;
    std::vector<corering_result> results_;
};

}  // namespace

int main(int argc, char **argv) {
    const Arguments arguments(argc, argv);
    const Dataset data(arguments);
    CoreringStore store(arguments.text("dir"), data);
    if (arguments.text("step") == "load") {
        load(store, data);
        checked(corering_compact(store.handle()), "compact");
        return 0;
    }
    GetQueue queue(store, data, static_cast<uint32_t>(arguments.integer("depth")));
    const double seconds = arguments.real("seconds");
    // The warm-up reads the indexes and filters.
    queue.run(seconds / 3);
    const Usage usage;
    usage.report("cold-gets", queue.run(seconds));
}
