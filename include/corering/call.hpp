/* Operations of services as data. Include <corering/services.hpp> instead of this file. */
#ifndef CORERING_CALL_HPP
#define CORERING_CALL_HPP

#ifndef CORERING_SERVICES_HPP
#error "include <corering/services.hpp>"
#endif

namespace corering {

/* Defines the three forms of an operation. The body of `name_call` follows it. */
#define CORERING_OPERATION(T, name, parameters, arguments)                             \
    result<T> try_##name parameters const { return name##_call arguments.try_run(); } \
    CORERING_THROWING(T name parameters const { return name##_call arguments.run(); }) \
    call<T> name##_call parameters const

namespace detail {

/// The C functions of one service.
template <class Op>
struct service_functions {
    status (*run)(corering_db *, const Op *, corering_reply *);
    status (*in_tx)(corering_tx *, const Op *, std::size_t *);
    status (*in_batch)(corering_batch *, const Op *, std::size_t *);
    status (*submit)(corering_queue *, const Op *, std::uint64_t);
};
inline service_functions<corering_mq_op> functions_of(const corering_mq_op &) {
    return {corering_mq_call, corering_mq_in_tx, corering_mq_in_batch, corering_mq_submit};
}
inline service_functions<corering_saga_op> functions_of(const corering_saga_op &) {
    return {corering_saga_call, corering_saga_in_tx, corering_saga_in_batch, corering_saga_submit};
}
inline service_functions<corering_cache_op> functions_of(const corering_cache_op &) {
    return {corering_cache_call, corering_cache_in_tx, corering_cache_in_batch, corering_cache_submit};
}

/// A C operation, and the memory that it points to.
template <class Op>
struct operation : Op {
    corering_db *database;
    std::vector<std::shared_ptr<const void>> kept{};

    operation(corering_db *on, std::uint32_t what, corering::durability level) : Op{}, database(on) {
        this->struct_size = sizeof(Op);
        this->kind = what;
        this->durability = level.level;
        this->interval_ms = level.interval_ms;
    }
    template <class Container>
    auto keep(Container items) {
        const auto owned = std::make_shared<const Container>(std::move(items));
        kept.push_back(owned);
        return owned->data();
    }
    corering_bytes copy(bytes from) { return {keep(std::string(from)), from.size()}; }
    corering_bytes copy_if(std::optional<bytes> from) { return from ? copy(*from) : corering_bytes{}; }
};

inline std::string string_of(const corering_bytes &raw) {
    return std::string(bytes(static_cast<const char *>(raw.data), raw.len));
}
template <class T>
std::optional<T> optional_of(const T *raw) {
    return raw != nullptr ? std::optional<T>(*raw) : std::nullopt;
}
inline done reply_done(const corering_reply &) { return {}; }
inline bool reply_flag(const corering_reply &reply) { return reply.number != 0; }
inline std::uint64_t reply_number(const corering_reply &reply) { return reply.number; }
inline std::vector<std::string> reply_names(const corering_reply &reply) {
    std::vector<std::string> names;
    std::transform(reply.names, reply.names + reply.count, std::back_inserter(names), string_of);
    return names;
}

} // namespace detail

/// An operation with the result T that has not run yet. It owns copies of its arguments. It runs in
/// the database of the transaction, batch or completion queue that it is given to.
template <class T>
class [[nodiscard]] call {
public:
    template <class Op>
    call(detail::operation<Op> op, T (*decode)(const corering_reply &))
        : db_(op.database), op_(static_cast<const Op &>(op)), kept_(std::move(op.kept)), decode_(decode) {}

    /// Runs it alone, and blocks.
    result<T> try_run() const {
        corering_reply reply{};
        const detail::handle<corering_reply, corering_reply_free> owner(&reply);
        const status code = std::visit([&](auto &op) { return detail::functions_of(op).run(db_, &op, &reply); }, op_);
        if (code < 0) {
            return failure::last(code);
        }
        return decode_(reply);
    }
    /// Makes a write part of the commit, at the commit's durability. If it is refused there, nothing
    /// is written. Returns the index of its number in the commit's results.
    result<std::size_t> try_add_to(transaction &tx) const {
        return defer(tx.owner(),
                     [&](auto &op, std::size_t *at) { return detail::functions_of(op).in_tx(tx.raw(), &op, at); });
    }
    result<std::size_t> try_add_to(batch &to) const {
        return defer(to.owner(),
                     [&](auto &op, std::size_t *at) { return detail::functions_of(op).in_batch(to.raw(), &op, at); });
    }
    /// Starts it without blocking. `completion_queue::cancel` ends a wait as if it had timed out.
    result<done> try_submit(completion_queue &queue, std::uint64_t user_data) const {
        if (is_foreign(queue.owner())) {
            return detail::invalid("the completion queue belongs to another database");
        }
        return detail::check(
            std::visit([&](auto &op) { return detail::functions_of(op).submit(queue.raw(), &op, user_data); }, op_));
    }
    /// Returns the result in this call's completion.
    result<T> try_finish(const completion &outcome) const {
        if (outcome.kind() != CORERING_OP_SERVICE) {
            return detail::invalid("the completion is not that of a call");
        }
        if (!outcome.ok()) {
            return outcome.error();
        }
        return decode_(*static_cast<const corering_reply *>(static_cast<const void *>(outcome.value().data())));
    }

#ifndef CORERING_NO_EXCEPTIONS
    T run() const { return try_run().value(); }
    std::size_t add_to(transaction &tx) const { return try_add_to(tx).value(); }
    std::size_t add_to(batch &to) const { return try_add_to(to).value(); }
    void submit(completion_queue &queue, std::uint64_t user_data) const { try_submit(queue, user_data).value(); }
    T finish(const completion &outcome) const { return try_finish(outcome).value(); }
#endif

private:
    bool is_foreign(const corering_db *owner) const noexcept { return owner != nullptr && owner != db_; }

    template <class Add>
    result<std::size_t> defer(const corering_db *owner, Add add) const {
        if (is_foreign(owner)) {
            return detail::invalid("the transaction or batch belongs to another database");
        }
        const auto without_durability = [&](auto op) {
            op.durability = op.interval_ms = 0;
            return detail::output<std::size_t>([&](std::size_t *at) { return add(op, at); });
        };
        return std::visit(without_durability, op_);
    }

    corering_db *db_;
    std::variant<corering_mq_op, corering_saga_op, corering_cache_op> op_;
    std::vector<std::shared_ptr<const void>> kept_;
    T (*decode_)(const corering_reply &);
};

} // namespace corering

#endif /* CORERING_CALL_HPP */
