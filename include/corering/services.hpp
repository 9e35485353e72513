/*
 * Message queues, sagas and caches.
 *
 * Each operation has three forms: `send(...)` throws, `try_send(...)` returns a result, and
 * `send_call(...)` returns a `call` for a transaction, a batch or a completion queue.
 *
 * A `message_queue`, `saga` or `cache` is copyable, and threads may share it. It may outlive its
 * database, and then returns `closed`.
 */
#ifndef CORERING_SERVICES_HPP
#define CORERING_SERVICES_HPP

#include <corering.hpp>

#ifdef CORERING_OBJECTS_HPP

#include <functional>
#include <map>
#include <thread>

#ifndef CORERING_NO_EXCEPTIONS
#define CORERING_THROWING(...) __VA_ARGS__
#else
#define CORERING_THROWING(...)
#endif

#include "call.hpp"
#include "saga_types.hpp"

#include "cache.hpp"
#include "message_queue.hpp"
#include "saga.hpp"

#undef CORERING_OPERATION
#undef CORERING_THROWING

#endif

#endif /* CORERING_SERVICES_HPP */
