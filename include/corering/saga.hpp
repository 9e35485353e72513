/* Sagas and their workers. Include <corering/services.hpp> instead of this file. */
#ifndef CORERING_SAGA_HPP
#define CORERING_SAGA_HPP

#ifndef CORERING_SERVICES_HPP
#error "include <corering/services.hpp>"
#endif

namespace corering {

/// A saga or TCC (docs/sagas.md). Add its steps before threads share it. corering_saga_kind lists
/// the statuses with which each operation is refused.
class saga {
public:
    saga(const db &database, bytes name, saga_options options = {})
        : db_(database.raw()), name_(name), options_(options) {}
    saga(const db &&, bytes, saga_options = {}) = delete;

    /// Lists up to `count` saga names that follow `after`.
    static result<std::vector<std::string>> try_list(const db &database, bytes after = {}, std::size_t count = 1000) {
        auto op = saga(database, after).plain(CORERING_SAGA_LIST);
        op.count = count;
        return call<std::vector<std::string>>(op, detail::reply_names).try_run();
    }
    CORERING_THROWING(static auto list(const db &database, bytes after = {}, std::size_t count = 1000) {
        return try_list(database, after, count).value();
    })

    /// Lists up to `count` barrier ids that follow `after`.
    static result<std::vector<std::string>> try_barriers(const db &database, bytes after = {}, std::size_t count = 1000) {
        auto op = saga(database, after).plain(CORERING_SAGA_BARRIERS);
        op.count = count;
        return call<std::vector<std::string>>(op, detail::reply_names).try_run();
    }
    CORERING_THROWING(static auto barriers(const db &database, bytes after = {}, std::size_t count = 1000) {
        return try_barriers(database, after, count).value();
    })

    /// Deletes the state of a barrier whose run has ended. Returns whether it existed.
    static result<bool> try_forget_barrier(const db &database, bytes id) {
        return call<bool>(saga(database, id).plain(CORERING_SAGA_FORGET), detail::reply_flag).try_run();
    }
    CORERING_THROWING(static bool forget_barrier(const db &database, bytes id) {
        return try_forget_barrier(database, id).value();
    })

    /// Appends a step. Code that only starts runs, or uses `claim`, passes `{}` for the handlers.
    saga &step(bytes name, step_handler action, step_handler compensate, step_options options = {}) {
        steps_.push_back({std::string(name), options, std::move(action), {}, std::move(compensate), false});
        return *this;
    }
    /// Appends a step that is confirmed once all actions have succeeded. If one step of a saga is a
    /// TCC step, the others have nothing to confirm.
    saga &tcc_step(bytes name, step_handler action, step_handler confirm, step_handler cancel, step_options options = {}) {
        steps_.push_back({std::string(name), options, std::move(action), std::move(confirm), std::move(cancel), true});
        is_tcc_ = true;
        return *this;
    }

    /// Claims a task, calls its handler and reports the outcome. Returns false after `timeout`. A
    /// failure or `std::exception` of the handler, or a missing handler, counts as a failed attempt.
    result<bool> try_work_one(std::optional<milliseconds> timeout = std::nullopt) const {
        if (steps_.empty()) {
            return detail::invalid("the saga has no steps");
        }
        auto tasks = try_claim(1, timeout);
        if (!tasks || tasks->empty()) {
            return tasks ? result<bool>(false) : tasks.error();
        }
        const auto reported = report(tasks->front(), handle(tasks->front()));
        /* These mean that the task has timed out, was reported by its handler, or was deleted. */
        if (reported || reported.error().code == CORERING_ERROR_STALE ||
            reported.error().code == CORERING_ERROR_UNKNOWN_ID) {
            return true;
        }
        return reported.error();
    }
    /// Works in this thread until the database is closed, or no task was ready for `idle_timeout`.
    /// After a retryable error, such as a full disk, it pauses for a second.
    result<done> try_work(std::optional<milliseconds> idle_timeout = std::nullopt) const {
        for (;;) {
            auto worked = try_work_one(idle_timeout);
            if (worked ? !*worked : worked.error().code == CORERING_ERROR_CLOSED) {
                return done{};
            }
            if (!worked) {
                if (!worked.error().retryable() && worked.error().code != CORERING_ERROR_OUTCOME_UNKNOWN) {
                    return worked.error();
                }
                std::this_thread::sleep_for(std::chrono::seconds(1));
            }
        }
    }
#ifndef CORERING_NO_EXCEPTIONS
    bool work_one(std::optional<milliseconds> timeout = std::nullopt) const { return try_work_one(timeout).value(); }
    void work(std::optional<milliseconds> idle_timeout = std::nullopt) const { try_work(idle_timeout).value(); }
#endif

    /// Starts a run, unless one with this id exists. Without an id, it gets a unique one.
    CORERING_OPERATION(started_run, start, (bytes input, std::optional<bytes> id = std::nullopt), (input, id)) {
        auto op = plain(CORERING_SAGA_START, is_tcc_ ? std::uint32_t(CORERING_SAGA_TCC) : 0, options_.durability);
        std::vector<corering_saga_step> steps;
        for (const definition &one : steps_) {
            if (!one.options.retired) {
                steps.push_back({op.copy(one.name), one.options.timeout.raw(), one.options.max_attempts, 0});
            }
        }
        op.id = op.copy_if(id);
        op.data = op.copy(input);
        op.plan = {op.keep(steps), steps.size(), options_.backoff.raw(), options_.backoff_max.raw(),
                   options_.park_after, options_.timeout.raw(), options_.retention.raw()};
        return {op, [](const corering_reply &reply) { return started_run{detail::string_of(reply.data), !reply.number}; }};
    }
    /// Claims tasks for a worker loop of your own. The result is empty after the timeout.
    CORERING_OPERATION(std::vector<saga_task>, claim,
                       (std::size_t count = 1, std::optional<milliseconds> timeout = std::nullopt), (count, timeout)) {
        auto op = plain(CORERING_SAGA_CLAIM, 0, options_.durability);
        op.count = count;
        op.wait_ms = detail::wait_ms(timeout);
        return {op, all_of<saga_task>};
    }
    /// Reports that a task has succeeded. Later tasks get the `output` of an action.
    CORERING_OPERATION(done, complete, (const saga_task &task, bytes output = {}), (task, output)) {
        return {change(CORERING_SAGA_COMPLETE, 0, task.id, task.token, output), detail::reply_done};
    }
    /// Reports that a task has failed. It is retried while it has attempts left.
    CORERING_OPERATION(done, fail, (const saga_task &task, bytes reason), (task, reason)) {
        return {change(CORERING_SAGA_FAIL, 0, task.id, task.token, reason), detail::reply_done};
    }
    CORERING_OPERATION(done, fail_permanently, (const saga_task &task, bytes reason), (task, reason)) {
        return {change(CORERING_SAGA_FAIL, CORERING_SAGA_PERMANENT, task.id, task.token, reason), detail::reply_done};
    }
    /// Restarts the timeout of a task; zero: with that of its step.
    CORERING_OPERATION(done, extend, (const saga_task &task, lifetime timeout = {}), (task, timeout)) {
        auto op = change(CORERING_SAGA_EXTEND, 0, task.id, task.token);
        op.timeout_ms = timeout.raw();
        return {op, detail::reply_done};
    }
    /// Makes a run compensate.
    CORERING_OPERATION(done, abort, (bytes id, bytes reason = {}), (id, reason)) {
        return {change(CORERING_SAGA_ABORT, 0, id, 0, reason), detail::reply_done};
    }
    /// Gives the task of a parked run new attempts.
    CORERING_OPERATION(done, resume, (bytes id), (id)) {
        return {change(CORERING_SAGA_RESUME, 0, id), detail::reply_done};
    }
    /// Counts the task of a parked run as done by hand.
    CORERING_OPERATION(done, skip, (bytes id), (id)) {
        return {change(CORERING_SAGA_RESUME, CORERING_SAGA_SKIP, id), detail::reply_done};
    }
    CORERING_OPERATION(std::optional<saga_run>, get, (bytes id), (id)) { return wait_call(id, milliseconds(0)); }
    /// Like `get`, once the run has ended or is parked, or after the timeout.
    CORERING_OPERATION(std::optional<saga_run>, wait, (bytes id, std::optional<milliseconds> timeout = std::nullopt),
                       (id, timeout)) {
        auto op = plain(CORERING_SAGA_GET);
        op.id = op.copy(id);
        op.wait_ms = detail::wait_ms(timeout);
        return {op, [](const corering_reply &reply) {
                    return reply.runs ? std::optional<saga_run>(task_of(*reply.runs)) : std::nullopt;
                }};
    }
    /// Lists up to `count` unfinished runs whose ids follow `after`.
    CORERING_OPERATION(std::vector<saga_run>, runs, (bytes after = {}, std::size_t count = 100), (after, count)) {
        return listing(0, after, count);
    }
    CORERING_OPERATION(std::vector<saga_run>, parked, (bytes after = {}, std::size_t count = 100), (after, count)) {
        return listing(CORERING_SAGA_ONLY_PARKED, after, count);
    }
    /// None if the saga does not exist.
    CORERING_OPERATION(std::optional<corering_saga_stats>, stats, (), ()) {
        return {plain(CORERING_SAGA_STATS),
                [](const corering_reply &reply) { return detail::optional_of(reply.saga_stats); }};
    }
    /// Deletes a saga that has no unfinished runs. Returns whether it existed.
    CORERING_OPERATION(bool, erase, (), ()) { return {plain(CORERING_SAGA_DELETE), detail::reply_flag}; }
    /// Like `erase`, and deletes unfinished runs without compensation.
    CORERING_OPERATION(bool, force_erase, (), ()) {
        return {plain(CORERING_SAGA_DELETE, CORERING_SAGA_FORCE), detail::reply_flag};
    }

private:
    using operation = detail::operation<corering_saga_op>;

    struct definition {
        std::string name;
        step_options options;
        step_handler action, confirm, compensate;
        bool is_tcc;
    };

    result<std::string> handle(const saga_task &task) const {
        const auto one = std::find_if(steps_.begin(), steps_.end(), [&](auto &it) { return it.name == task.step; });
        if (one == steps_.end()) {
            return step_handler().run(task);
        }
        if (task.phase == saga_phase::confirm) {
            return is_tcc_ && !one->is_tcc ? std::string() : one->confirm.run(task);
        }
        return (task.phase == saga_phase::action ? one->action : one->compensate).run(task);
    }
    result<done> report(const saga_task &task, result<std::string> outcome) const {
        if (!outcome) {
            const failure &why = outcome.error();
            return why.code == CORERING_REFUSED ? try_fail_permanently(task, why.message) : try_fail(task, why.message);
        }
        auto reported = try_complete(task, *outcome);
        const bool is_too_large = !reported && reported.error().code == CORERING_ERROR_INVALID_ARGUMENT;
        return is_too_large ? try_fail_permanently(task, reported.error().message) : reported;
    }
    operation plain(std::uint32_t kind, std::uint32_t flags = 0, durability level = {}) const {
        operation op(db_, kind, level);
        op.saga = op.copy(name_);
        op.flags = flags;
        return op;
    }
    operation change(std::uint32_t kind, std::uint32_t flags, bytes id, std::uint64_t token = 0,
                     std::optional<bytes> data = std::nullopt) const {
        auto op = plain(kind, flags, options_.durability);
        op.id = op.copy(id);
        op.token = token;
        op.data = op.copy_if(data);
        return op;
    }
    call<std::vector<saga_run>> listing(std::uint32_t flags, bytes after, std::size_t count) const {
        auto op = plain(CORERING_SAGA_RUNS, flags);
        op.id = op.copy(after);
        op.count = count;
        return {op, all_of<saga_run>};
    }
    static saga_task task_of(const corering_saga_run &raw) {
        using detail::string_of;
        saga_run run{string_of(raw.id), static_cast<run_state>(raw.state), string_of(raw.step),
                     static_cast<saga_phase>(raw.phase), raw.attempt, string_of(raw.input), {}, string_of(raw.cause),
                     string_of(raw.last_error), raw.started_ms};
        for (std::size_t n = 0; n < raw.results_len; n++) {
            run.results.emplace(string_of(raw.results[n].step), string_of(raw.results[n].data));
        }
        return {std::move(run), raw.token, raw.timeout_ms, string_of(raw.barrier_id)};
    }
    template <class Run>
    static std::vector<Run> all_of(const corering_reply &reply) {
        std::vector<Run> all;
        std::transform(reply.runs, reply.runs + reply.count, std::back_inserter(all), task_of);
        return all;
    }

    corering_db *db_;
    std::string name_;
    saga_options options_;
    std::vector<definition> steps_{};
    bool is_tcc_ = false;
};

} // namespace corering

#endif /* CORERING_SAGA_HPP */
