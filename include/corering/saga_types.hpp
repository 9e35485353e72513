/* Runs, handlers and barriers of sagas. Include <corering/services.hpp> instead of this file. */
#ifndef CORERING_SAGA_TYPES_HPP
#define CORERING_SAGA_TYPES_HPP

#ifndef CORERING_SERVICES_HPP
#error "include <corering/services.hpp>"
#endif

namespace corering {

/// See corering_phase.
enum class saga_phase : std::uint32_t {
    action = CORERING_PHASE_ACTION,
    confirm = CORERING_PHASE_CONFIRM,
    compensate = CORERING_PHASE_COMPENSATE,
};

/// See corering_run_state.
enum class run_state : std::uint32_t {
    running = CORERING_RUN_RUNNING,
    confirming = CORERING_RUN_CONFIRMING,
    compensating = CORERING_RUN_COMPENSATING,
    parked = CORERING_RUN_PARKED,
    completed = CORERING_RUN_COMPLETED,
    compensated = CORERING_RUN_COMPENSATED,
};

/// See corering_verdict.
enum class verdict : std::uint32_t {
    proceed = CORERING_VERDICT_PROCEED,
    repeated = CORERING_VERDICT_REPEATED,
    nothing_to_compensate = CORERING_VERDICT_NOTHING_TO_COMPENSATE,
    already_compensated = CORERING_VERDICT_ALREADY_COMPENSATED,
};

/// Makes repeated and reordered calls of a step harmless; see corering_tx_barrier. Do the work only
/// for `verdict::proceed`, and commit in any case. A `retention` of zero keeps the state for ever.
inline result<verdict> try_pass_barrier(transaction &tx, bytes id, saga_phase phase, lifetime retention = {}) {
    std::uint32_t found = 0;
    const status code =
        corering_tx_barrier(tx.raw(), id.data(), id.size(), static_cast<std::uint32_t>(phase), retention.raw(), &found);
    if (code < 0) {
        return failure::last(code);
    }
    return static_cast<verdict>(found);
}
CORERING_THROWING(
    [[nodiscard]] inline verdict pass_barrier(transaction &tx, bytes id, saga_phase phase, lifetime retention = {}) {
        return try_pass_barrier(tx, id, phase, retention).value();
    })

/// A run and its current task; see corering_saga_run.
struct saga_run {
    std::string id;
    run_state state;
    std::string step;
    saga_phase phase;
    std::uint32_t attempt;
    std::string input;
    /// The result of each action that has succeeded. A failed one has none, but is still compensated.
    std::map<std::string, std::string> results;
    std::string cause;
    std::string last_error;
    std::uint64_t started_ms;
};

/// A claim on one phase of one step of a run.
struct saga_task : saga_run {
    std::uint64_t token;
    std::uint64_t timeout_ms;
    std::string barrier_id;
};

struct started_run {
    std::string id;
    /// Nothing was started, because a run with this id exists.
    bool is_duplicate;
};

/// Zero selects the default of corering_saga_plan.
struct saga_options {
    lifetime backoff{};
    lifetime backoff_max{};
    std::uint32_t park_after = 0;
    lifetime timeout{};
    lifetime retention{};
    corering::durability durability{};
};

/// Zero selects the default of corering_saga_step.
struct step_options {
    lifetime timeout{};
    std::uint32_t max_attempts = 0;
    /// The step is left out of new runs, and is still worked for older ones.
    bool retired = false;
};

/// A handler throws or returns this to prevent retries. After an action the run compensates; after
/// a confirm or compensation it is parked.
struct permanent_failure : failure {
    explicit permanent_failure(std::string reason) : failure{CORERING_REFUSED, std::move(reason)} {}
};

/// The code of one phase of a step. It takes the `saga_task`, may be called more than once, and
/// returns nothing, a string, `result<done>` or `result<std::string>`.
class step_handler {
public:
    /// No code: this worker reports a failure.
    step_handler() = default;
    template <class F, class R = std::invoke_result_t<F &, const saga_task &>>
    step_handler(F f)
        : run_([f = std::move(f)](const saga_task &task) mutable -> result<std::string> {
              if constexpr (std::is_void_v<R>) {
                  f(task);
                  return std::string();
              } else if constexpr (std::is_convertible_v<R, result<done>>) {
                  const result<done> outcome = f(task);
                  return outcome ? result<std::string>(std::string()) : outcome.error();
              } else {
                  return result<std::string>(f(task));
              }
          }) {}

    /// Calls the code, and converts its exception to a failure.
    result<std::string> run(const saga_task &task) const {
        if (!run_) {
            return failure{CORERING_ERROR_UNKNOWN_ID, "this worker has no handler for the step " + task.step};
        }
#ifdef CORERING_NO_EXCEPTIONS
        return run_(task);
#else
        try {
            return run_(task);
        } catch (const failure &why) {
            return why;
        } catch (const std::exception &why) {
            return failure{CORERING_ERROR_PANIC, why.what()};
        }
#endif
    }

private:
    std::function<result<std::string>(const saga_task &)> run_;
};

/// The handler of a phase that needs no work.
inline void nothing_to_do(const saga_task &) {}

} // namespace corering

#endif /* CORERING_SAGA_TYPES_HPP */
