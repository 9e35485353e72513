/*
 * The C ABI of Corering.
 *
 * Generated from the crate corering-ffi; do not edit. docs/c-abi.md has the conventions: who owns what, threads,
 * lifetimes, versions, fork, signals. The comment of each function has five headings: Owns, Writes, Threads, Status,
 * Safety; the statuses named there leave out their prefix CORERING_ERROR_. On failure, outputs are zero.
 */

#ifndef CORERING_H
#define CORERING_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/**
 * The major version is in the soname; a program compiled for another one cannot use this library.
 */
#define CORERING_ABI_MAJOR 0

/**
 * Grows with every addition. A program needs a library of at least the minor version it was compiled for.
 */
#define CORERING_ABI_MINOR 3

/**
 * What a program passes to `corering_open`: the ABI it was compiled for, major * 65536 + minor.
 */
#define CORERING_ABI_VERSION 3

/**
 * The longest key, in bytes.
 */
#define CORERING_KEY_LEN_MAX 65536

/**
 * The longest value, in bytes.
 */
#define CORERING_VALUE_LEN_MAX 536870912

/**
 * The maximum length of a session label, in bytes.
 */
#define CORERING_SESSION_LABEL_MAX 256

/**
 * The maximum length of a lock name, in bytes.
 */
#define CORERING_LOCK_NAME_MAX 1024

/**
 * For `wait_ms`: as long as the session lives.
 */
#define CORERING_WAIT_FOREVER UINT64_MAX

/**
 * For `corering_get_stats`: the sum over all shards.
 */
#define CORERING_ALL_SHARDS 4294967295

/**
 * The number of log messages that a database queues.
 */
#define CORERING_MESSAGES_MAX 256

/**
 * The maximum nesting of tuples inside the outermost one.
 */
#define CORERING_TUPLE_DEPTH_MAX 32

/**
 * The outcome of a call. Zero: success. Positive: success with a special result. Negative: an
 * error. These numbers are stable; later versions may add more.
 */
enum corering_status
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : int32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    /**
     * Done.
     */
    CORERING_OK = 0,
    /**
     * There is no such key.
     */
    CORERING_NOT_FOUND = 1,
    /**
     * The condition of a conditional write does not hold; nothing was written.
     */
    CORERING_REFUSED = 2,
    /**
     * The iterator has no further entry.
     */
    CORERING_END = 3,
    /**
     * The caller's buffer is too short; the length that it needs was written.
     */
    CORERING_BUFFER_TOO_SMALL = 4,
    /**
     * A check found damage, or a salvage could not copy all data; the report has the details.
     */
    CORERING_DAMAGED = 5,
    /**
     * The value before a change is not known.
     */
    CORERING_UNAVAILABLE = 6,
    /**
     * An argument is invalid; nothing was done.
     */
    CORERING_ERROR_INVALID_ARGUMENT = -1,
    /**
     * The handle is null, of another kind, or was never issued.
     */
    CORERING_ERROR_INVALID_HANDLE = -2,
    /**
     * The handle, or the database behind it, was closed.
     */
    CORERING_ERROR_CLOSED = -3,
    /**
     * The handle belongs to the process that this one was forked from. The exceptions are a
     * shared or connected database, and a read through one opened with CORERING_OPEN_READ_ONLY.
     */
    CORERING_ERROR_FORKED = -4,
    /**
     * The program was compiled for an ABI that this library does not have.
     */
    CORERING_ERROR_ABI_MISMATCH = -5,
    /**
     * The limit on open handles is reached.
     */
    CORERING_ERROR_TOO_MANY_HANDLES = -6,
    /**
     * The library hit an internal error; the call may or may not have taken effect.
     */
    CORERING_ERROR_PANIC = -7,
    /**
     * The key is longer than CORERING_KEY_LEN_MAX.
     */
    CORERING_ERROR_KEY_TOO_LARGE = -8,
    /**
     * The value is longer than CORERING_VALUE_LEN_MAX.
     */
    CORERING_ERROR_VALUE_TOO_LARGE = -9,
    /**
     * The atomic batch exceeds the engine's size limit.
     */
    CORERING_ERROR_BATCH_TOO_LARGE = -10,
    /**
     * No longer returned: batches and transactions may span any shards.
     */
    CORERING_ERROR_CROSS_SHARD = -11,
    /**
     * An increment found a value that is not a decimal 64-bit integer.
     */
    CORERING_ERROR_NOT_AN_INTEGER = -12,
    /**
     * An increment would leave the range of 64-bit integers.
     */
    CORERING_ERROR_OVERFLOW = -13,
    /**
     * A queue is full; nothing was done; the same call may succeed later.
     */
    CORERING_ERROR_BUSY = -14,
    /**
     * The disk is full; nothing was done; the same call may succeed once space is freed.
     */
    CORERING_ERROR_NO_SPACE = -15,
    /**
     * A shard has failed permanently; the write may or may not be present after the next open.
     */
    CORERING_ERROR_POISONED = -16,
    /**
     * The directory is open in another process, or by another handle of this one.
     */
    CORERING_ERROR_LOCKED = -17,
    /**
     * Data on disk is corrupt; the message names the file and the byte offset.
     */
    CORERING_ERROR_CORRUPT = -18,
    /**
     * The directory has a format that this version cannot read.
     */
    CORERING_ERROR_INCOMPATIBLE = -19,
    /**
     * The kernel, the container or a limit does not allow what the engine needs; the message says what to do.
     */
    CORERING_ERROR_UNSUPPORTED = -20,
    /**
     * The operating system refused an operation; the message says which, and on what file.
     */
    CORERING_ERROR_IO = -21,
    /**
     * Others hold the lock and the call did not request a wait; the same call may succeed later.
     */
    CORERING_ERROR_LOCK_HELD = -22,
    /**
     * The lock was not granted in the time given; the same call may succeed later.
     */
    CORERING_ERROR_LOCK_TIMEOUT = -23,
    /**
     * The session does not hold the lock.
     */
    CORERING_ERROR_NOT_HELD = -24,
    /**
     * The token is not the one by which the session holds the lock.
     */
    CORERING_ERROR_WRONG_TOKEN = -25,
    /**
     * The lease has expired; the lock must be acquired again.
     */
    CORERING_ERROR_LEASE_EXPIRED = -26,
    /**
     * A guard of the write has lost its lock; nothing was written.
     */
    CORERING_ERROR_FENCED = -27,
    /**
     * The session does not exist or has ended.
     */
    CORERING_ERROR_NO_SESSION = -28,
    /**
     * The secret is not the session's.
     */
    CORERING_ERROR_WRONG_SECRET = -29,
    /**
     * This request failed in order to break a deadlock; the message names the sessions; the same
     * call may succeed later.
     */
    CORERING_ERROR_DEADLOCK = -30,
    /**
     * The semaphore is in use with another number of permits.
     */
    CORERING_ERROR_OTHER_PERMITS = -31,
    /**
     * The requested changes are no longer retained; `corering_watch_progress` returns the earliest
     * version to watch from.
     */
    CORERING_ERROR_COMPACTED = -32,
    /**
     * The watch was dropped because its consumer fell behind; `corering_watch_progress` returns
     * the version to resume from.
     */
    CORERING_ERROR_LAGGED = -33,
    /**
     * Locks are not granted yet after a machine crash, and the call did not request a wait; the
     * message gives the remaining time; the same call may succeed then.
     */
    CORERING_ERROR_LOCK_NOT_YET = -34,
    /**
     * Another transaction changed what this one read, or locked a key that it writes; nothing was
     * done; retry it.
     */
    CORERING_ERROR_CONFLICT = -40,
    /**
     * The transaction has already been committed, rolled back or ended.
     */
    CORERING_ERROR_TRANSACTION_ENDED = -41,
    /**
     * The transaction was open for longer than its timeout; nothing was done.
     */
    CORERING_ERROR_TRANSACTION_TOO_OLD = -42,
    /**
     * The call would exceed the transaction's size limit and had no effect; the transaction is
     * still open.
     */
    CORERING_ERROR_TRANSACTION_TOO_LARGE = -43,
    /**
     * The savepoint is not in this transaction, or was removed by a rollback to an earlier one;
     * the transaction is still open.
     */
    CORERING_ERROR_NO_SAVEPOINT = -44,
    /**
     * A write in a read-only transaction, which is still open; or a write, session or compaction in a database that was opened with
     * CORERING_OPEN_READ_ONLY.
     */
    CORERING_ERROR_READ_ONLY = -45,
    /**
     * The condition of a conditional delete in a batch or a transaction does not hold; nothing was
     * written; the message names the key.
     */
    CORERING_ERROR_CONDITION_FAILED = -50,
    /**
     * The receipt or task token has timed out or was used already; nothing was written.
     */
    CORERING_ERROR_STALE = -60,
    /**
     * The prepared message or the run does not exist; nothing was written.
     */
    CORERING_ERROR_UNKNOWN_ID = -61,
    /**
     * The call contradicts an earlier decision or the run's state; nothing was written.
     */
    CORERING_ERROR_WRONG_STATE = -62,
    /**
     * The keyspace is at its cache limit, and its policy cannot evict enough; nothing was written.
     */
    CORERING_ERROR_CACHE_FULL = -63,
    /**
     * The server was not reached in time, or a snapshot, iterator or load ended with its
     * connection. Nothing was written.
     */
    CORERING_ERROR_DISCONNECTED = -70,
    /**
     * A write was sent, but its reply did not arrive in time. It may have happened, or happen later.
     */
    CORERING_ERROR_OUTCOME_UNKNOWN = -71,
    /**
     * A password or certificate was refused, or the user lacks a permission. Nothing was written.
     */
    CORERING_ERROR_DENIED = -72,
    /**
     * The server's reply is malformed. Nothing was written: a write gets OUTCOME_UNKNOWN instead.
     */
    CORERING_ERROR_PROTOCOL = -73,
    /**
     * The encryption key is wrong or missing, or the data is not encrypted. Nothing is damaged.
     */
    CORERING_ERROR_WRONG_KEY = -90,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_status corering_status;
#else
typedef int32_t corering_status;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * When a write is acknowledged. At every level, killing the process loses no acknowledged write.
 * Only a machine crash can, at the levels `interval` and `none`.
 */
enum corering_durability
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    /**
     * In a call's options: the level that the database was opened with. In `corering_options`: sync.
     */
    CORERING_DURABILITY_DEFAULT = 0,
    /**
     * Once it is durable on disk.
     */
    CORERING_DURABILITY_SYNC = 1,
    /**
     * At once; durable within `interval_ms`.
     */
    CORERING_DURABILITY_INTERVAL = 2,
    /**
     * At once; durable when a later sync covers it.
     */
    CORERING_DURABILITY_NONE = 3,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_durability corering_durability;
#else
typedef uint32_t corering_durability;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * Flags of `corering_options`.
 */
enum corering_open_flags
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    /**
     * Refuse a directory that holds no database yet.
     */
    CORERING_OPEN_MUST_EXIST = 1,
    /**
     * Refuse a directory that already holds a database.
     */
    CORERING_OPEN_MUST_NOT_EXIST = 2,
    /**
     * Pin the shards' threads to processors. Meant for processors that no other program uses.
     */
    CORERING_OPEN_PIN_THREADS = 4,
    /**
     * Change nothing in the directory, which may be on a read-only file system. Writes and locks
     * are rejected. The database must not be open for writing elsewhere.
     *
     * The handle stays valid in a child after `fork`, even if other threads were reading. Gets,
     * multi-gets, key types, new snapshots, new scans and `corering_close` work there; other
     * calls, and inherited snapshots and iterators, return FORKED. The child has its own block
     * cache, starts no thread, and need not close the handle. It keeps seeing the data as of the
     * open, even if the parent closes the database and a writer then opens it.
     */
    CORERING_OPEN_READ_ONLY = 8,
    /**
     * Do not compress new tables. Without this flag or the next, they are compressed with LZ4.
     */
    CORERING_OPEN_COMPRESS_NONE = 16,
    /**
     * Compress new tables with Zstandard: smaller, but slower.
     */
    CORERING_OPEN_COMPRESS_ZSTD = 32,
    /**
     * Share the directory with other processes that pass this flag. One of them runs the engine with
     * its options and serves the others on a socket in the directory; when it is gone, the next caller
     * takes over. The handle works like that of `corering_connect`, and has the calls about a directory
     * too. With READ_ONLY it refuses writes, but may still run the engine. Not with MUST_NOT_EXIST.
     */
    CORERING_OPEN_SHARED = 64,
    /**
     * Let scans, counts and backups omit the keys of a damaged block, instead of returning CORRUPT.
     */
    CORERING_OPEN_SKIP_DAMAGED_BLOCKS = 256,
    /**
     * Verify uncompressed blocks only once, and then read them in place. That is faster beyond the block
     * cache, but reads can return later damage.
     */
    CORERING_OPEN_NO_VERIFY_READS = 512,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_open_flags corering_open_flags;
#else
typedef uint32_t corering_open_flags;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * Flags of `corering_read_options`.
 */
enum corering_read_flags
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    /**
     * Fail with CORERING_ERROR_BUSY instead of waiting for the disk; a CORERING_OP_GET on a completion queue then reads
     * the key without blocking. Transactions and connected databases ignore it.
     */
    CORERING_READ_NO_WAIT = 1,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_read_flags corering_read_flags;
#else
typedef uint32_t corering_read_flags;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * Flags of `corering_scan_options`.
 */
enum corering_scan_flags
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    /**
     * From the last key to the first.
     */
    CORERING_SCAN_REVERSE = 1,
    /**
     * Exclude the key that equals `lower`.
     */
    CORERING_SCAN_LOWER_EXCLUSIVE = 2,
    /**
     * Include the key that equals `upper`.
     */
    CORERING_SCAN_UPPER_INCLUSIVE = 4,
    /**
     * Leave out the collections of Redis clients (see `corering_key_type`); they do not count towards `limit`. Implies
     * CORERING_SCAN_SHORT_FILLS.
     */
    CORERING_SCAN_STRINGS_ONLY = 8,
    /**
     * Give every entry an empty value. Implies CORERING_SCAN_SHORT_FILLS.
     */
    CORERING_SCAN_KEYS_ONLY = 16,
    /**
     * `corering_iterator_fill` stops once it has read about 1 MiB, which bounds the iterator's
     * memory. Only END then marks the end of the scan.
     */
    CORERING_SCAN_SHORT_FILLS = 32,
    /**
     * Fail with INVALID_ARGUMENT unless `upper` or a non-empty `prefix` ends the range. Set it for
     * range deletes: a null pointer, as an empty `std::vector` gives, otherwise means "no bound".
     */
    CORERING_SCAN_BOUNDED = 64,
    /**
     * A range delete may cover the whole keyspace. Without this flag it does so too, but logs a warning.
     */
    CORERING_SCAN_ALL_KEYS = 128,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_scan_flags corering_scan_flags;
#else
typedef uint32_t corering_scan_flags;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * The entry that `corering_iterator_seek` finds. "After", "before", "first" and "last" refer to the
 * order of the scan: with CORERING_SCAN_REVERSE, "after" means a smaller key.
 */
enum corering_seek_mode
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    /**
     * The first entry at or after the key.
     */
    CORERING_SEEK_AT_OR_AFTER = 0,
    /**
     * The last entry at or before the key.
     */
    CORERING_SEEK_AT_OR_BEFORE = 1,
    /**
     * The first entry of the range. The key is not used.
     */
    CORERING_SEEK_FIRST = 2,
    /**
     * The last entry of the range. The key is not used.
     */
    CORERING_SEEK_LAST = 3,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_seek_mode corering_seek_mode;
#else
typedef uint32_t corering_seek_mode;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * Flags of `corering_watch_options`.
 */
enum corering_watch_flags
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    /**
     * Watch all keys that start with `key`; with an empty `key`, the whole keyspace.
     */
    CORERING_WATCH_PREFIX = 1,
    /**
     * Deliver all changes after the commit `from`, instead of starting now.
     */
    CORERING_WATCH_FROM = 2,
    /**
     * Record the value before each change, for `corering_watch_previous`. While the watch exists,
     * each write to a watched key first reads that key, from disk if necessary. The values count
     * towards `limit_bytes`.
     */
    CORERING_WATCH_PREVIOUS = 4,
    /**
     * Watch the keys from `key` (inclusive) to `upper` (exclusive). Overrides
     * CORERING_WATCH_PREFIX.
     */
    CORERING_WATCH_RANGE = 8,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_watch_flags corering_watch_flags;
#else
typedef uint32_t corering_watch_flags;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * Flags of a `corering_change`.
 */
enum corering_change_flags
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    /**
     * The key was deleted. Without this flag, it was set to the value.
     */
    CORERING_CHANGE_DELETED = 1,
    /**
     * Another change of the same commit follows, and is already available.
     */
    CORERING_CHANGE_MORE = 2,
    /**
     * With CORERING_CHANGE_DELETED: a range delete removed the watched keys from `key` (inclusive) to `value` (exclusive; empty for the
     * end of the keyspace), if there were any. It precedes the commit's other changes. A watch on one key gets an ordinary deletion.
     */
    CORERING_CHANGE_RANGE = 4,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_change_flags corering_change_flags;
#else
typedef uint32_t corering_change_flags;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * What a conditional write requires of the current value.
 */
enum corering_condition_kind
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    /**
     * No condition.
     */
    CORERING_IF_ALWAYS = 0,
    /**
     * The key does not exist.
     */
    CORERING_IF_ABSENT = 1,
    /**
     * The key exists.
     */
    CORERING_IF_PRESENT = 2,
    /**
     * The value's bytes are exactly `expected`.
     */
    CORERING_IF_EQUAL = 3,
    /**
     * The value was written by exactly the commit `version`.
     */
    CORERING_IF_VERSION = 4,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_condition_kind corering_condition_kind;
#else
typedef uint32_t corering_condition_kind;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * What an operation does.
 */
enum corering_op_kind
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    /**
     * Read a key.
     */
    CORERING_OP_GET = 1,
    /**
     * Store `value` under a key.
     */
    CORERING_OP_PUT = 2,
    /**
     * Remove a key.
     */
    CORERING_OP_DELETE = 3,
    /**
     * Store `value` under a key if `condition` holds.
     */
    CORERING_OP_PUT_IF = 4,
    /**
     * Add `delta` to the number under a key.
     */
    CORERING_OP_INCR = 5,
    /**
     * Make all previously acknowledged writes durable. Has no key. Only in a queue.
     */
    CORERING_OP_SYNC = 6,
    /**
     * In results only: the batch of `corering_queue_submit_batch`.
     */
    CORERING_OP_BATCH = 7,
    /**
     * In results only: the lock of `corering_queue_acquire`.
     */
    CORERING_OP_ACQUIRE = 8,
    /**
     * In results only: a watch passed to `corering_queue_watch` is ready to be read.
     */
    CORERING_OP_WATCH = 9,
    /**
     * In results only: the transaction of `corering_queue_commit`.
     */
    CORERING_OP_COMMIT = 10,
    /**
     * In results only: the key of `corering_queue_get_for_update`.
     */
    CORERING_OP_GET_FOR_UPDATE = 11,
    /**
     * In results only: the session of `corering_queue_lost` has lost a hold or has ended.
     */
    CORERING_OP_LOST = 12,
    /**
     * In results only: the transaction of `corering_queue_wait_turn` has its turn.
     */
    CORERING_OP_TURN = 13,
    /**
     * Store `value` under a new key: `key` followed by 20 digits, as `corering_put_sequential`.
     */
    CORERING_OP_PUT_SEQUENTIAL = 14,
    /**
     * Set or remove the expiry of a key, as `corering_expire`. NOT_FOUND if there is no such key.
     */
    CORERING_OP_EXPIRE = 15,
    /**
     * Append `value` to the value of a key, as `corering_append`.
     */
    CORERING_OP_APPEND = 16,
    /**
     * Remove a key if `condition` holds, as `corering_delete_if`. REFUSED if it does not.
     */
    CORERING_OP_DELETE_IF = 17,
    /**
     * In results only: the lock of `corering_queue_release`.
     */
    CORERING_OP_RELEASE = 18,
    /**
     * In results only: the session of `corering_queue_session_open`.
     */
    CORERING_OP_SESSION_OPEN = 19,
    /**
     * In results only: a message queue, saga or cache operation. Unless the status is an error,
     * `value.data` points to an aligned `corering_reply`, which is valid until `value` is freed.
     */
    CORERING_OP_SERVICE = 20,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_op_kind corering_op_kind;
#else
typedef uint32_t corering_op_kind;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * How a lock is taken.
 */
enum corering_lock_mode
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    /**
     * One holder only.
     */
    CORERING_LOCK_EXCLUSIVE = 0,
    /**
     * Shared with other holders in this mode. A shared holder upgrades by acquiring the lock
     * exclusively.
     */
    CORERING_LOCK_SHARED = 1,
    /**
     * Takes `units` out of `permits`.
     */
    CORERING_LOCK_SEMAPHORE = 2,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_lock_mode corering_lock_mode;
#else
typedef uint32_t corering_lock_mode;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * The isolation level of a transaction.
 */
enum corering_isolation
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    /**
     * Strict serializability: transactions appear to run one at a time, in an order consistent
     * with real time.
     */
    CORERING_ISOLATION_STRICT = 0,
    /**
     * Snapshot isolation: reads see one snapshot, and write-write conflicts abort. Write skew is
     * possible: two transactions that read each other's keys may both commit.
     */
    CORERING_ISOLATION_SNAPSHOT = 1,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_isolation corering_isolation;
#else
typedef uint32_t corering_isolation;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * Flags of `corering_tx_options`.
 */
enum corering_tx_flags
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    /**
     * Writes are refused; it never waits and never aborts.
     */
    CORERING_TX_READ_ONLY = 1,
    /**
     * Do not record the commit outcome for `corering_tx_fate`, which saves a write.
     */
    CORERING_TX_NO_FATE = 2,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_tx_flags corering_tx_flags;
#else
typedef uint32_t corering_tx_flags;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * Flags of `corering_session_options`.
 */
enum corering_session_flags
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    /**
     * The session does not survive a restart: after a close or a crash, the next open immediately
     * releases its locks and deletes its ephemeral keys. Meant for sessions whose credentials
     * never leave the process. `corering_session_persist` undoes it.
     */
    CORERING_SESSION_TRANSIENT = 1,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_session_flags corering_session_flags;
#else
typedef uint32_t corering_session_flags;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * The type of a key's value. Programs write strings. For any other type, gets, scans and watches
 * return internal bytes, not the collection. Putting those bytes back replaces the collection with
 * a string.
 */
enum corering_type
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    CORERING_TYPE_STRING = 1,
    CORERING_TYPE_HASH = 2,
    CORERING_TYPE_LIST = 3,
    CORERING_TYPE_SET = 4,
    CORERING_TYPE_SORTED_SET = 5,
    CORERING_TYPE_STREAM = 6,
    /**
     * A collection that this version has no name for.
     */
    CORERING_TYPE_OTHER = 7,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_type corering_type;
#else
typedef uint32_t corering_type;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * Flags of `corering_keyspace_open`. Without them, a missing keyspace is created.
 */
enum corering_keyspace_flags
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    /**
     * Return NOT_FOUND instead of creating the keyspace.
     */
    CORERING_KEYSPACE_MUST_EXIST = 1,
    /**
     * Fail with INVALID_ARGUMENT if the keyspace exists.
     */
    CORERING_KEYSPACE_MUST_NOT_EXIST = 2,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_keyspace_flags corering_keyspace_flags;
#else
typedef uint32_t corering_keyspace_flags;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * The severity of a log message. The numbers are those of Python's `logging`.
 */
enum corering_level
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    /**
     * Normal operation, such as a recovery or the end of a failure.
     */
    CORERING_LEVEL_INFO = 20,
    /**
     * A failure that the engine retries or works around.
     */
    CORERING_LEVEL_WARNING = 30,
    /**
     * A failure that affects calls or data, such as a full disk or a damaged block.
     */
    CORERING_LEVEL_ERROR = 40,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_level corering_level;
#else
typedef uint32_t corering_level;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * The kind of a `corering_finding`.
 */
enum corering_finding_kind
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    /**
     * From a check: bytes that differ from what was written, or cannot be read.
     */
    CORERING_FINDING_DAMAGE = 1,
    /**
     * From a check: a harmless remark, such as a leftover of a crash that the next open repairs.
     */
    CORERING_FINDING_NOTE = 2,
    /**
     * From a salvage: data that could not be copied.
     */
    CORERING_FINDING_LOSS = 3,
    /**
     * From a destroy: a file or directory that is not the database's and was left in place.
     */
    CORERING_FINDING_KEPT = 4,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_finding_kind corering_finding_kind;
#else
typedef uint32_t corering_finding_kind;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * The type of a `corering_element`. Types sort in this order, except that the three integer types
 * sort together by value.
 */
enum corering_element_type
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    CORERING_ELEMENT_NULL = 0,
    /**
     * `len` bytes at `data`.
     */
    CORERING_ELEMENT_BYTES = 1,
    /**
     * `len` bytes of UTF-8 at `data`, not zero-terminated.
     */
    CORERING_ELEMENT_TEXT = 2,
    /**
     * A nested tuple of `len` elements, which follow it in the array. A tuple among them counts as
     * one, and is followed by its own elements.
     */
    CORERING_ELEMENT_TUPLE = 3,
    /**
     * The number `integer`. Unpacking uses this type for every integer that fits.
     */
    CORERING_ELEMENT_INT = 4,
    /**
     * The number `magnitude`.
     */
    CORERING_ELEMENT_UINT = 5,
    /**
     * The negative of `magnitude`.
     */
    CORERING_ELEMENT_NEGATIVE_UINT = 6,
    /**
     * The number `real`. -0.0 sorts before 0.0, and a NaN beyond the infinity of its sign.
     */
    CORERING_ELEMENT_DOUBLE = 7,
    /**
     * False if `integer` is 0, otherwise true.
     */
    CORERING_ELEMENT_BOOL = 8,
    /**
     * 16 bytes at `data`; `len` is 16.
     */
    CORERING_ELEMENT_UUID = 9,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_element_type corering_element_type;
#else
typedef uint32_t corering_element_type;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * Flags of `corering_load_options`.
 */
enum corering_load_flags
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    /**
     * The keys of each keyspace arrive in strictly ascending order, as by `memcmp` with a prefix
     * first. Any other key fails the load. Such input is written only once if the keyspaces come
     * in ascending order too. Without this flag keys may come in any order, and the last put of a
     * key wins.
     */
    CORERING_LOAD_SORTED = 1,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_load_flags corering_load_flags;
#else
typedef uint32_t corering_load_flags;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * What a load is doing.
 */
enum corering_load_phase
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    /**
     * It accepts puts.
     */
    CORERING_LOAD_RECEIVING = 0,
    /**
     * The commit is writing the last entries, and merging unsorted input.
     */
    CORERING_LOAD_MERGING = 1,
    /**
     * The commit is making the entries durable and visible.
     */
    CORERING_LOAD_COMMITTING = 2,
    /**
     * All entries are durable and visible.
     */
    CORERING_LOAD_COMMITTED = 3,
    /**
     * A put or the commit has failed the load.
     */
    CORERING_LOAD_FAILED = 4,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_load_phase corering_load_phase;
#else
typedef uint32_t corering_load_phase;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * What a `corering_mq_op` does. Each kind names the fields that it uses besides `queue`, and those
 * of its reply. A "write" can also be part of a transaction or batch.
 */
enum corering_mq_kind
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    /**
     * Write. Sends `count` `messages` atomically. Reply: `sent`; `number` is the first id.
     */
    CORERING_MQ_SEND = 1,
    /**
     * Waits up to `wait_ms`, receives up to `count` messages, and hides them for `visibility_ms`.
     * Reply: `messages`, none after the timeout.
     */
    CORERING_MQ_RECEIVE = 2,
    /**
     * Write. Deletes the messages of `count` `receipts`: all, or none if one is STALE.
     */
    CORERING_MQ_ACK = 3,
    /**
     * Write. Ends the delivery `receipt` as failed, with `retry` and `reason`; or STALE. Reply:
     * `number` is 1 if it will be delivered again, and 0 if it became a dead letter.
     */
    CORERING_MQ_REJECT = 4,
    /**
     * Write. Restarts the visibility timeout of `receipt` with `visibility_ms`; or STALE.
     */
    CORERING_MQ_EXTEND = 5,
    /**
     * Write. Stores the one message at `messages` under `transaction_id`; `count` is 1. If it is
     * undecided after `visibility_ms`, CHECK returns it. WRONG_STATE after a rollback. Reply:
     * `number` is 0 if it was prepared or committed already.
     */
    CORERING_MQ_PREPARE = 6,
    /**
     * Write. Sends the prepared message `transaction_id`, once; or UNKNOWN_ID, or WRONG_STATE
     * after a rollback. Reply: as for SEND.
     */
    CORERING_MQ_COMMIT = 7,
    /**
     * Write. Discards the prepared message `transaction_id`; or WRONG_STATE after a commit. Reply:
     * `number` is 1 if there was one.
     */
    CORERING_MQ_ROLLBACK = 8,
    /**
     * Like RECEIVE, for prepared messages whose decision is overdue.
     */
    CORERING_MQ_CHECK = 9,
    /**
     * Lists up to `count` dead letters with ids above `after`. Reply: `messages`.
     */
    CORERING_MQ_DEAD_LETTERS = 10,
    /**
     * Write. Sends `count` dead letters again: `ids`, or the oldest if that is null. Reply: their
     * `number`.
     */
    CORERING_MQ_REDRIVE = 11,
    /**
     * Write. Like REDRIVE, but deletes them.
     */
    CORERING_MQ_DISCARD = 12,
    /**
     * Write. Changes those `settings` that `changes` selects.
     */
    CORERING_MQ_CONFIGURE = 13,
    /**
     * Reply: `mq_stats`; or NOT_FOUND.
     */
    CORERING_MQ_STATS = 14,
    /**
     * Deletes all messages, including dead and prepared ones. Reply: their `number`.
     */
    CORERING_MQ_PURGE = 15,
    /**
     * Deletes the queue with its messages and settings. Reply: `number` is 1 if it existed.
     */
    CORERING_MQ_DELETE = 16,
    /**
     * Lists up to `count` names that follow `queue`, which is empty at first. Reply: `names`.
     */
    CORERING_MQ_LIST = 17,
    /**
     * Write. Gives back the delivery `receipt`, which nobody has looked at, for example after a
     * cancelled wait; or STALE. It does not count as an attempt.
     */
    CORERING_MQ_RELEASE = 18,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_mq_kind corering_mq_kind;
#else
typedef uint32_t corering_mq_kind;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * When a rejected message is delivered again, if it has attempts left.
 */
enum corering_mq_retry
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    /**
     * After the queue's exponential backoff.
     */
    CORERING_MQ_RETRY_BACKOFF = 0,
    /**
     * After the operation's `delay_ms`.
     */
    CORERING_MQ_RETRY_AFTER = 1,
    /**
     * It becomes a dead letter at once.
     */
    CORERING_MQ_RETRY_NEVER = 2,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_mq_retry corering_mq_retry;
#else
typedef uint32_t corering_mq_retry;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * Flags that select fields of `corering_mq_settings`.
 */
enum corering_mq_changes
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    CORERING_MQ_SET_VISIBILITY = 1,
    CORERING_MQ_SET_MAX_ATTEMPTS = 2,
    CORERING_MQ_SET_BACKOFF = 4,
    CORERING_MQ_SET_BACKOFF_MAX = 8,
    CORERING_MQ_SET_DEDUP_WINDOW = 16,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_mq_changes corering_mq_changes;
#else
typedef uint32_t corering_mq_changes;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * What a `corering_saga_op` does. Each kind names the fields that it uses besides `saga`, and those
 * of its reply. A "write" can also be part of a transaction or batch. A change of a run that does
 * not exist fails with UNKNOWN_ID.
 */
enum corering_saga_kind
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    /**
     * Write. Starts the run `id` with `plan` and the input `data`. A null id gives it a unique
     * one. Reply: `data` is the id; `number` is 1, or 0 if such a run exists already.
     */
    CORERING_SAGA_START = 1,
    /**
     * Waits up to `wait_ms`, and claims the tasks of up to `count` runs. Reply: `runs`, none after
     * the timeout.
     */
    CORERING_SAGA_CLAIM = 2,
    /**
     * Write. Reports the success of the task `id`, `token`, with the result `data`; or STALE.
     */
    CORERING_SAGA_COMPLETE = 3,
    /**
     * Write. Reports the failure of the task `id`, `token`, with the reason `data`; or STALE.
     */
    CORERING_SAGA_FAIL = 4,
    /**
     * Write. Restarts the timeout of the task `id`, `token` with `timeout_ms`; or STALE.
     */
    CORERING_SAGA_EXTEND = 5,
    /**
     * Write. Makes the run `id` compensate, with the reason `data`. WRONG_STATE once all its
     * actions have succeeded.
     */
    CORERING_SAGA_ABORT = 6,
    /**
     * Write. Gives the task of the parked run `id` new attempts; WRONG_STATE for any other run.
     */
    CORERING_SAGA_RESUME = 7,
    /**
     * Waits up to `wait_ms` until the run `id` has ended or is parked. Reply: one of `runs`, after
     * the timeout as it is then; or NOT_FOUND.
     */
    CORERING_SAGA_GET = 8,
    /**
     * Lists up to `count` unfinished runs that follow `id`, which is empty at first. Reply: `runs`.
     */
    CORERING_SAGA_RUNS = 9,
    /**
     * Reply: `saga_stats`; or NOT_FOUND.
     */
    CORERING_SAGA_STATS = 10,
    /**
     * Deletes the saga; WRONG_STATE if it has unfinished runs. Reply: `number` is 1 if it existed.
     */
    CORERING_SAGA_DELETE = 11,
    /**
     * Lists up to `count` names that follow `saga`, which is empty at first. Reply: `names`.
     */
    CORERING_SAGA_LIST = 12,
    /**
     * Write. Gives back the task `id`, `token`, whose work has not begun; or STALE. It does not
     * count as an attempt, and is not compensated.
     */
    CORERING_SAGA_RELEASE = 13,
    /**
     * Lists up to `count` barrier ids that follow `saga`, which is empty at first. Reply: `names`.
     */
    CORERING_SAGA_BARRIERS = 14,
    /**
     * Write. Deletes the state of the barrier whose id is in `saga`. Reply: `number` is 1 if it
     * existed.
     */
    CORERING_SAGA_FORGET = 15,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_saga_kind corering_saga_kind;
#else
typedef uint32_t corering_saga_kind;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * Flags of `corering_saga_op`, each for one kind.
 */
enum corering_saga_flags
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    /**
     * START: try, confirm, cancel. Once all actions have succeeded, each step is confirmed.
     */
    CORERING_SAGA_TCC = 1,
    /**
     * FAIL: do not retry. After an action the run compensates; otherwise it is parked.
     */
    CORERING_SAGA_PERMANENT = 2,
    /**
     * RESUME: count the task as done, because it was done by hand.
     */
    CORERING_SAGA_SKIP = 4,
    /**
     * RUNS: only the parked ones.
     */
    CORERING_SAGA_ONLY_PARKED = 8,
    /**
     * DELETE: delete unfinished runs without compensation.
     */
    CORERING_SAGA_FORCE = 16,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_saga_flags corering_saga_flags;
#else
typedef uint32_t corering_saga_flags;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * The part of a step that a task runs. TCC calls them try, confirm and cancel.
 */
enum corering_phase
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    CORERING_PHASE_ACTION = 1,
    CORERING_PHASE_CONFIRM = 2,
    CORERING_PHASE_COMPENSATE = 3,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_phase corering_phase;
#else
typedef uint32_t corering_phase;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * The state of a saga's run.
 */
enum corering_run_state
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    CORERING_RUN_RUNNING = 1,
    CORERING_RUN_CONFIRMING = 2,
    CORERING_RUN_COMPENSATING = 3,
    /**
     * A confirm or compensation keeps failing, and the run waits for an operator.
     */
    CORERING_RUN_PARKED = 4,
    CORERING_RUN_COMPLETED = 5,
    CORERING_RUN_COMPENSATED = 6,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_run_state corering_run_state;
#else
typedef uint32_t corering_run_state;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * What a `corering_cache_op` does. Each kind names the fields that it uses besides `keyspace`, and
 * those of its reply. A "write" can also be part of a transaction or batch.
 */
enum corering_cache_kind
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    /**
     * Reads `key`, and takes its lease for `lease_ms` if the value is missing or in the last
     * `stale_ms` of its life. Waits up to `wait_ms` while the result would be BUSY. Reply: `number`
     * is a `corering_lookup`; `data` is the value, null if there is none; `token`.
     */
    CORERING_CACHE_LOOKUP = 1,
    /**
     * Write. Stores `value` under `key`: fresh for `ttl_ms`, then stale for `stale_ms`. Reply:
     * `number` is 1, or 0 if nothing was stored because `token` is no longer valid.
     */
    CORERING_CACHE_FILL = 2,
    /**
     * Write. Ends the lease `token` of `key` after a failed load. Reply: `number` is 1 if it was
     * valid.
     */
    CORERING_CACHE_ABANDON = 3,
    /**
     * Write. Refuses the refills of `key` that have begun, and keeps its value for at most
     * `stale_ms`. Reply: `number` is 1 if it existed.
     */
    CORERING_CACHE_INVALIDATE = 4,
    /**
     * Refuses all refills of the keyspace that have begun.
     */
    CORERING_CACHE_REVOKE = 5,
    /**
     * Stores the keyspace's `limit_bytes` and `policy`. A limit of 0, without a policy, removes it.
     */
    CORERING_CACHE_SET_LIMIT = 6,
    /**
     * Reply: `cache_stats`.
     */
    CORERING_CACHE_STATS = 7,
    /**
     * Reply: the `number` of recent accesses of `key`, and `idle_ms` since the last. NOT_FOUND if
     * none are recorded, as in a keyspace without a limit.
     */
    CORERING_CACHE_ACCESS = 8,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_cache_kind corering_cache_kind;
#else
typedef uint32_t corering_cache_kind;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * The result of a lookup.
 */
enum corering_lookup
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    CORERING_LOOKUP_HIT = 1,
    /**
     * The caller holds the lease. It must load the value, and then fill or abandon the key.
     */
    CORERING_LOOKUP_LOAD = 2,
    /**
     * Another client is loading the key, and this is the old value.
     */
    CORERING_LOOKUP_STALE = 3,
    /**
     * Another client is loading the key, and there is no value.
     */
    CORERING_LOOKUP_BUSY = 4,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_lookup corering_lookup;
#else
typedef uint32_t corering_lookup;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * Which keys are deleted at the limit, as in Redis. A volatile policy evicts only keys with an
 * expiry. A write for which not enough can be evicted fails with CACHE_FULL.
 */
enum corering_eviction_policy
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    CORERING_POLICY_NOEVICTION = 0,
    CORERING_POLICY_ALLKEYS_LRU = 1,
    CORERING_POLICY_ALLKEYS_LFU = 2,
    CORERING_POLICY_ALLKEYS_RANDOM = 3,
    CORERING_POLICY_VOLATILE_LRU = 4,
    CORERING_POLICY_VOLATILE_LFU = 5,
    CORERING_POLICY_VOLATILE_RANDOM = 6,
    CORERING_POLICY_VOLATILE_TTL = 7,
    CORERING_POLICY_ALLKEYS_LRM = 8,
    CORERING_POLICY_VOLATILE_LRM = 9,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_eviction_policy corering_eviction_policy;
#else
typedef uint32_t corering_eviction_policy;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * What a participant must do. In every case it commits, and reports success.
 */
enum corering_verdict
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    /**
     * Do the work in the same transaction.
     */
    CORERING_VERDICT_PROCEED = 1,
    /**
     * Skip the work: it was done before.
     */
    CORERING_VERDICT_REPEATED = 2,
    /**
     * Skip the compensation: its action has not run, and now never will.
     */
    CORERING_VERDICT_NOTHING_TO_COMPENSATE = 3,
    /**
     * Skip the action: its compensation came first.
     */
    CORERING_VERDICT_ALREADY_COMPENSATED = 4,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_verdict corering_verdict;
#else
typedef uint32_t corering_verdict;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * What a get outside a snapshot or transaction sees in a cluster. Below the strong level, the
 * first node of the URL that answers serves it from its own replica.
 */
enum corering_read_level
#if defined(__cplusplus) || __STDC_VERSION__ >= 202311L
  : uint32_t
#endif // defined(__cplusplus) || __STDC_VERSION__ >= 202311L
 {
    /**
     * Every write that was acknowledged before.
     */
    CORERING_READ_STRONG = 0,
    /**
     * Every write that was acknowledged up to `read_bound` milliseconds before.
     */
    CORERING_READ_STALE = 1,
    /**
     * Everything that this handle has written or read.
     */
    CORERING_READ_OWN = 2,
    /**
     * The commit whose version is `read_bound`, and all before it.
     */
    CORERING_READ_SINCE = 3,
    /**
     * Some committed state, also while the cluster has no quorum.
     */
    CORERING_READ_ANY = 4,
};
#ifndef __cplusplus
#if __STDC_VERSION__ >= 202311L
typedef enum corering_read_level corering_read_level;
#else
typedef uint32_t corering_read_level;
#endif // __STDC_VERSION__ >= 202311L
#endif // __cplusplus

/**
 * An atomic write batch: all of its writes take effect or none, across any shards. For one thread
 * at a time.
 */
typedef struct corering_batch corering_batch;

/**
 * An open database. Any number of threads may use it at the same time.
 */
typedef struct corering_db corering_db;

/**
 * Iterates over keys in order. For one thread at a time.
 */
typedef struct corering_iterator corering_iterator;

/**
 * A bulk load: any number of puts that become durable and visible as one commit. For one thread at
 * a time, except for `corering_load_progress`.
 */
typedef struct corering_load corering_load;

/**
 * A completion queue: operations in flight, and completions not yet reaped. Any number of threads
 * may use it at the same time.
 */
typedef struct corering_queue corering_queue;

/**
 * A consistent read view of the whole database. Any number of threads may use it at the same time.
 * Values overwritten since it was taken use memory until it is freed.
 */
typedef struct corering_snapshot corering_snapshot;

/**
 * A transaction over any keys. For one thread at a time.
 */
typedef struct corering_tx corering_tx;

/**
 * Delivers changes of some keys. For one thread at a time.
 */
typedef struct corering_watch corering_watch;

/**
 * How a database is opened.
 */
typedef struct corering_options {
    /**
     * The size of this struct as the program was compiled: sizeof(corering_options).
     */
    size_t struct_size;
    /**
     * The number of shards, each with its own core and log; 0: as in the existing database, or
     * else one per processor, at most 4.
     */
    uint32_t shards;
    /**
     * The default `corering_durability` of writes.
     */
    uint32_t durability;
    /**
     * For CORERING_DURABILITY_INTERVAL: 1 to 3600000.
     */
    uint32_t interval_ms;
    /**
     * Any of `corering_open_flags`.
     */
    uint32_t flags;
    /**
     * The size at which a shard's memtable is flushed to an SSTable. Up to four memtables per
     * shard wait for their flush when writers are faster. 0: the engine's default.
     */
    uint64_t memtable_bytes;
    /**
     * The maximum size of a log segment; 0: the engine's default.
     */
    uint64_t segment_bytes;
    /**
     * The number of requests that may queue for one shard; 0: the engine's default.
     */
    uint32_t inbox_len;
    /**
     * Zero.
     */
    uint32_t reserved;
    /**
     * Bytes of each shard's log that are retained beyond what recovery needs, for watches that
     * start in the past.
     */
    uint64_t history_bytes;
    /**
     * The memory budget of all shards, which bounds the memtables not yet flushed. Writers stall
     * when it is used up. 0: half of what the machine or the process's cgroup grants. A non-zero
     * `memtable_bytes` takes precedence.
     */
    uint64_t memory_bytes;
    /**
     * The directory of the log archive, which receives every commit, so that `corering_restore`
     * can roll a backup forward to any second; null: no archive. With an archive, each shard's log
     * retains 256 MiB of history.
     */
    const char *keep_log;
    /**
     * The key for encryption at rest: 32 random bytes, or 64 hexadecimal digits with optional
     * whitespace around them; null: no encryption. A database that is created with a key opens only
     * with that key, and otherwise fails with WRONG_KEY. The library copies the key.
     */
    const void *encryption_key;
    size_t encryption_key_len;
} corering_options;

/**
 * A fencing condition on a write: the token must belong to a current holder of the lock whose
 * lease has not expired.
 */
typedef struct corering_guard {
    /**
     * The lock's name.
     */
    const void *name;
    size_t name_len;
    uint64_t token;
} corering_guard;

/**
 * A session's credentials. Any holder of this struct may act for the session: in this process or,
 * after the database is reopened, in another. Keep `secret` confidential.
 */
typedef struct corering_session {
    uint64_t id;
    uint64_t secret[2];
} corering_session;

/**
 * How a write is done.
 */
typedef struct corering_write_options {
    /**
     * The size of this struct as the program was compiled: sizeof(corering_write_options).
     */
    size_t struct_size;
    /**
     * The namespace of the key: 0 to 65279.
     */
    uint32_t keyspace;
    /**
     * A `corering_durability`.
     */
    uint32_t durability;
    /**
     * For CORERING_DURABILITY_INTERVAL: 1 to 3600000.
     */
    uint32_t interval_ms;
    /**
     * Zero.
     */
    uint32_t reserved;
    /**
     * Expiry time in milliseconds since 1970; 0: never.
     */
    uint64_t expires_at_ms;
    /**
     * The time to live, in milliseconds from now; 0: no expiry. Cannot be combined with
     * `expires_at_ms`.
     */
    uint64_t ttl_ms;
    /**
     * The write takes effect only if all these guards hold at that moment. Otherwise it fails with
     * FENCED and changes nothing.
     */
    const struct corering_guard *guards;
    /**
     * At most 256.
     */
    size_t guards_len;
    /**
     * Makes the keys that are put ephemeral: they are deleted when this session ends. Null: they
     * persist.
     */
    const struct corering_session *session;
} corering_write_options;

/**
 * How a read is done.
 */
typedef struct corering_read_options {
    /**
     * The size of this struct as the program was compiled: sizeof(corering_read_options).
     */
    size_t struct_size;
    /**
     * The namespace of the key: 0 to 65279.
     */
    uint32_t keyspace;
    /**
     * Zero.
     */
    uint32_t reserved;
    /**
     * Read as of this snapshot; null: the latest state.
     */
    struct corering_snapshot *snapshot;
    /**
     * `corering_read_flags`, or 0.
     */
    uint64_t flags;
} corering_read_options;

/**
 * Options of `corering_connect`. Zero or null means the default.
 */
typedef struct corering_connect_options {
    /**
     * `sizeof(corering_connect_options)`.
     */
    size_t struct_size;
    /**
     * Default: the URL's, else the environment variable CORERING_CLIENT_USER, else "default".
     */
    const char *user;
    /**
     * Default: the URL's, else the environment variable CORERING_CLIENT_PASSWORD.
     */
    const char *password;
    /**
     * How long a call may take with all its retries, beyond a wait that it asks for. Default: 30 s.
     */
    uint64_t timeout_ms;
    /**
     * A `corering_durability`, for writes that name none. Default: the server's.
     */
    uint32_t durability;
    /**
     * For CORERING_DURABILITY_INTERVAL.
     */
    uint32_t interval_ms;
    /**
     * A `corering_read_level`.
     */
    uint32_t read_level;
    /**
     * Zero.
     */
    uint32_t reserved;
    /**
     * For CORERING_READ_STALE and CORERING_READ_SINCE.
     */
    uint64_t read_bound;
    /**
     * For TLS: a PEM file with the server's certificate or its CA. Default: the system's CAs.
     */
    const char *ca_file;
    /**
     * For TLS: PEM files with a client certificate and its private key.
     */
    const char *cert_file;
    const char *key_file;
} corering_connect_options;

/**
 * Says whether the calling thread should stop waiting for a server.
 */
typedef bool (*corering_interrupt_check)(void);

/**
 * Bytes allocated by the library. Free them with `corering_value_free`. An all-zero value (null
 * `data`) means no value, and needs no freeing.
 */
typedef struct corering_value {
    /**
     * The bytes; null only if there is no value. Valid until the value is freed.
     */
    const uint8_t *data;
    size_t len;
    /**
     * The commit that wrote it, for CORERING_IF_VERSION.
     */
    uint64_t version;
    /**
     * Expiry time in milliseconds since 1970; 0: never.
     */
    uint64_t expires_at_ms;
    /**
     * Internal to the library; do not change it.
     */
    uint64_t owner;
} corering_value;

/**
 * A byte slice in the program's memory.
 */
typedef struct corering_bytes {
    const void *data;
    size_t len;
} corering_bytes;

/**
 * The condition of a conditional write.
 */
typedef struct corering_condition {
    /**
     * A `corering_condition_kind`.
     */
    uint32_t kind;
    /**
     * Zero.
     */
    uint32_t reserved;
    /**
     * For CORERING_IF_EQUAL.
     */
    const void *expected;
    size_t expected_len;
    /**
     * For CORERING_IF_VERSION.
     */
    uint64_t version;
} corering_condition;

/**
 * How a bulk load is done.
 */
typedef struct corering_load_options {
    /**
     * The size of this struct as the program was compiled: sizeof(corering_load_options).
     */
    size_t struct_size;
    /**
     * A combination of `corering_load_flags`.
     */
    uint32_t flags;
    /**
     * Zero.
     */
    uint32_t reserved;
} corering_load_options;

/**
 * One entry of `corering_load_put_many`.
 */
typedef struct corering_load_entry {
    const void *key;
    size_t key_len;
    const void *value;
    size_t value_len;
    /**
     * Expiry time in milliseconds since 1970; 0: the expiry in the call's options, if any.
     */
    uint64_t expires_at_ms;
} corering_load_entry;

/**
 * The progress of a load. Byte counts are those of keys and values, before compression.
 */
typedef struct corering_load_stats {
    /**
     * Set by the program before the call: sizeof(corering_load_stats).
     */
    size_t struct_size;
    /**
     * A `corering_load_phase`.
     */
    uint32_t phase;
    /**
     * Zero.
     */
    uint32_t reserved;
    /**
     * The entries that were put, including repeated keys.
     */
    uint64_t entries;
    /**
     * The bytes that were put.
     */
    uint64_t bytes;
    /**
     * The part of `bytes` that has left the load's buffers. It equals `bytes` after the commit.
     */
    uint64_t written_bytes;
    /**
     * The part of `bytes` that the commit has merged. It equals `bytes` after the commit.
     */
    uint64_t merged_bytes;
} corering_load_stats;

/**
 * One operation of `corering_execute` or `corering_queue_submit`. Zero what its kind does not use.
 */
typedef struct corering_op {
    /**
     * A `corering_op_kind`.
     */
    uint32_t kind;
    /**
     * The namespace of the key: 0 to 65279.
     */
    uint32_t keyspace;
    const void *key;
    size_t key_len;
    /**
     * For PUT, PUT_IF, PUT_SEQUENTIAL and APPEND.
     */
    const void *value;
    size_t value_len;
    /**
     * For PUT_IF and DELETE_IF.
     */
    struct corering_condition condition;
    /**
     * For INCR.
     */
    int64_t delta;
    /**
     * For PUT, PUT_IF, PUT_SEQUENTIAL, EXPIRE, and an INCR or APPEND of a new key: the expiry time
     * in milliseconds since 1970; 0: never.
     */
    uint64_t expires_at_ms;
    /**
     * The expiry as a time to live, in milliseconds from now; 0: never.
     */
    uint64_t ttl_ms;
    /**
     * Returned unchanged in the result.
     */
    uint64_t user_data;
    /**
     * Zero.
     */
    uint64_t reserved[3];
} corering_op;

/**
 * The outcome of one operation.
 */
typedef struct corering_result {
    /**
     * The operation's `user_data`.
     */
    uint64_t user_data;
    /**
     * The operation's status. If it is negative, `value` holds the error message.
     */
    corering_status status;
    /**
     * The operation's `corering_op_kind`.
     */
    uint32_t kind;
    /**
     * PUT, PUT_IF, PUT_SEQUENTIAL, BATCH and COMMIT: the commit version. GET and GET_FOR_UPDATE:
     * the version of the value. A refused PUT_IF or DELETE_IF: the version of the current value, 0
     * if there is none. ACQUIRE: the fencing token. RELEASE: 1 if the lease had already expired.
     * SESSION_OPEN: the session's id.
     */
    uint64_t version;
    /**
     * INCR: the new number. APPEND: the new length. PUT_SEQUENTIAL: the number in the key. DELETE
     * and DELETE_IF: 1 if the key existed. ACQUIRE and RELEASE: the session's hold count. An
     * error: the number that `corering_error_errno` would return.
     */
    int64_t integer;
    /**
     * GET, GET_FOR_UPDATE: the value. PUT_SEQUENTIAL: the new key. BATCH and COMMIT with blind
     * updates: their results, as in `corering_batch_commit_results`. SESSION_OPEN: the bytes of a
     * `corering_session`. An error: its message, in UTF-8. Free it with `corering_value_free`.
     */
    struct corering_value value;
    /**
     * Zero.
     */
    uint64_t reserved[2];
} corering_result;

/**
 * The range and options of a scan. A null bound means unbounded.
 */
typedef struct corering_scan_options {
    /**
     * The size of this struct as the program was compiled: sizeof(corering_scan_options).
     */
    size_t struct_size;
    /**
     * The namespace of the keys: 0 to 65279.
     */
    uint32_t keyspace;
    /**
     * Any of `corering_scan_flags`.
     */
    uint32_t flags;
    /**
     * The lower bound; inclusive unless CORERING_SCAN_LOWER_EXCLUSIVE is set.
     */
    const void *lower;
    size_t lower_len;
    /**
     * The upper bound; exclusive unless CORERING_SCAN_UPPER_INCLUSIVE is set.
     */
    const void *upper;
    size_t upper_len;
    /**
     * Restricts the scan to keys with this prefix, in addition to the bounds.
     */
    const void *prefix;
    size_t prefix_len;
    /**
     * The maximum number of entries; 0: no limit.
     */
    uint64_t limit;
    /**
     * The snapshot to read; null: an implicit snapshot, taken now.
     */
    struct corering_snapshot *snapshot;
} corering_scan_options;

/**
 * A key and its value, in memory owned by the iterator.
 */
typedef struct corering_entry {
    const uint8_t *key;
    size_t key_len;
    const uint8_t *value;
    size_t value_len;
    /**
     * The commit that wrote it; UINT64_MAX for a transaction's own write.
     */
    uint64_t version;
    /**
     * Expiry time in milliseconds since 1970; 0: never.
     */
    uint64_t expires_at_ms;
} corering_entry;

/**
 * Options for creating a session.
 */
typedef struct corering_session_options {
    /**
     * The size of this struct as the program was compiled: sizeof(corering_session_options).
     */
    size_t struct_size;
    /**
     * The session ends after this many milliseconds without a keep-alive; 0: 10000.
     */
    uint64_t ttl_ms;
    /**
     * A description for operators who inspect locks: at most CORERING_SESSION_LABEL_MAX bytes.
     */
    const void *label;
    size_t label_len;
    /**
     * Any of `corering_session_flags`.
     */
    uint32_t flags;
    /**
     * Zero.
     */
    uint32_t reserved;
} corering_session_options;

/**
 * Information about a session.
 */
typedef struct corering_session_info {
    uint64_t id;
    uint64_t ttl_ms;
    /**
     * The time until it expires without a keep-alive.
     */
    uint64_t left_ms;
    uint32_t label_len;
    /**
     * Zero.
     */
    uint32_t reserved;
    /**
     * The label's bytes, then zeroes.
     */
    uint8_t label[256];
} corering_session_info;

/**
 * A hold that ended without being released: its lease expired, or its session ended.
 */
typedef struct corering_loss {
    /**
     * The hold's fencing token, which no longer permits writes.
     */
    uint64_t token;
    uint32_t name_len;
    /**
     * Zero.
     */
    uint32_t reserved;
    /**
     * The lock's name, then zeroes.
     */
    uint8_t name[1024];
} corering_loss;

/**
 * Options for acquiring a lock. Functions that release or change a hold use only the durability.
 */
typedef struct corering_lock_options {
    /**
     * The size of this struct as the program was compiled: sizeof(corering_lock_options).
     */
    size_t struct_size;
    /**
     * A `corering_lock_mode`.
     */
    uint32_t mode;
    /**
     * For CORERING_LOCK_SEMAPHORE: the total number of permits. All users of the name must pass
     * the same number.
     */
    uint32_t permits;
    /**
     * For CORERING_LOCK_SEMAPHORE: how many to take; 0: one.
     */
    uint32_t units;
    /**
     * A `corering_durability`. For an acquire, CORERING_DURABILITY_DEFAULT means sync, whatever
     * the database's level. At a weaker level, a machine crash may lose the grant, and after the
     * next open locks wait for as long as that grant could still be valid.
     */
    uint32_t durability;
    /**
     * For CORERING_DURABILITY_INTERVAL: 1 to 3600000.
     */
    uint32_t interval_ms;
    /**
     * Zero.
     */
    uint32_t reserved;
    /**
     * How long to wait for the grant; 0: not at all; CORERING_WAIT_FOREVER: as long as the session lives.
     */
    uint64_t wait_ms;
    /**
     * How long the hold lasts if it is not renewed; 0: as long as the session lives.
     */
    uint64_t lease_ms;
} corering_lock_options;

/**
 * The result of acquiring a lock.
 */
typedef struct corering_grant {
    /**
     * The fencing token: larger than that of every earlier grant.
     */
    uint64_t token;
    /**
     * The session's reentrant hold count. The lock must be released this many times.
     */
    uint32_t count;
    /**
     * Zero.
     */
    uint32_t reserved;
} corering_grant;

/**
 * A session that holds a lock, or waits for it.
 */
typedef struct corering_lock_part {
    /**
     * The session's id.
     */
    uint64_t session;
    /**
     * For a holder: its fencing token. 0: the session is waiting.
     */
    uint64_t token;
    /**
     * A `corering_lock_mode`.
     */
    uint32_t mode;
    /**
     * For a semaphore: the total permits, and the units held or requested.
     */
    uint32_t permits;
    uint32_t units;
    /**
     * For a holder: its reentrant hold count.
     */
    uint32_t count;
    /**
     * For a holder: the time of the grant, in milliseconds since 1970.
     */
    uint64_t since_ms;
    /**
     * For a holder: the milliseconds left on its lease; CORERING_WAIT_FOREVER if the hold ends
     * only with the session.
     */
    uint64_t left_ms;
    /**
     * For a waiter: how long it has waited.
     */
    uint64_t waited_ms;
    /**
     * Zero.
     */
    uint64_t reserved;
} corering_lock_part;

/**
 * A lock that is held or waited for.
 */
typedef struct corering_lock_entry {
    /**
     * The number of holders and of waiters.
     */
    uint64_t holders;
    uint64_t waiters;
    uint32_t name_len;
    /**
     * Zero.
     */
    uint32_t reserved;
    /**
     * The name, then zeroes.
     */
    uint8_t name[1024];
} corering_lock_entry;

/**
 * Options for beginning a transaction.
 */
typedef struct corering_tx_options {
    /**
     * The size of this struct as the program was compiled: sizeof(corering_tx_options).
     */
    size_t struct_size;
    /**
     * A `corering_isolation`.
     */
    uint32_t isolation;
    /**
     * A `corering_durability`. A cross-shard commit is always durable when it is acknowledged.
     */
    uint32_t durability;
    /**
     * For CORERING_DURABILITY_INTERVAL: 1 to 3600000.
     */
    uint32_t interval_ms;
    /**
     * Any of `corering_tx_flags`.
     */
    uint32_t flags;
    /**
     * The transaction is aborted after it has been open for this many milliseconds; 0: 60000.
     */
    uint64_t timeout_ms;
    /**
     * How long after the commit `corering_tx_fate` can report it; 0: 600000.
     */
    uint64_t remember_ms;
    /**
     * For a retry: the `corering_tx_number` of the previous attempt, which must have ended. The
     * retry keeps that age, and the oldest transaction wins a conflict. 0: a new transaction.
     */
    uint64_t again;
} corering_tx_options;

/**
 * A permanently unique transaction id. Save it before the commit in order to call
 * `corering_tx_fate` later.
 */
typedef struct corering_tx_id {
    uint8_t bytes[16];
} corering_tx_id;

/**
 * A transaction's resource usage and limits.
 */
typedef struct corering_tx_usage {
    /**
     * The size of this struct as the program was compiled: sizeof(corering_tx_usage). Set it
     * before the call.
     */
    size_t struct_size;
    /**
     * Bytes of its writes.
     */
    uint64_t write_bytes;
    uint64_t write_bytes_max;
    /**
     * Keys and ranges that it has read.
     */
    uint64_t reads;
    uint64_t reads_max;
    /**
     * How long it has been open.
     */
    uint64_t age_ms;
    uint64_t age_ms_max;
} corering_tx_usage;

/**
 * The callback of `corering_transact`. It reads and writes through `tx`, and returns 0 or more to
 * commit, or an error status to abort.
 */
typedef int32_t (*corering_tx_function)(struct corering_tx *tx, void *context);

/**
 * How long something took, in nanoseconds.
 */
typedef struct corering_latency {
    /**
     * The number of samples. If it is 0, so are the other fields.
     */
    uint64_t count;
    uint64_t p50_ns;
    uint64_t p99_ns;
    uint64_t p999_ns;
    uint64_t max_ns;
} corering_latency;

/**
 * Counters since the database was opened, and current gauges.
 */
typedef struct corering_stats {
    /**
     * The size of this struct as the program was compiled: sizeof(corering_stats). Set it before
     * the call.
     */
    size_t struct_size;
    /**
     * Shards that were counted.
     */
    uint64_t shards;
    /**
     * Records written, and the bytes of their keys and values.
     */
    uint64_t writes;
    uint64_t write_bytes;
    /**
     * Writes of records to the logs and to the journal that they share, and their bytes.
     */
    uint64_t flushes;
    uint64_t flushed_bytes;
    /**
     * Memtable flushes, and compactions.
     */
    uint64_t checkpoints;
    uint64_t merges;
    /**
     * Write stalls: writes that had to wait for memory.
     */
    uint64_t stalls;
    /**
     * Bytes of log that are not durable yet.
     */
    uint64_t undurable_bytes;
    /**
     * Bytes of log that the next open would replay.
     */
    uint64_t replay_bytes;
    /**
     * Bytes of the log's files.
     */
    uint64_t log_file_bytes;
    /**
     * Bytes in memtables, and the number of sealed memtables that await their flush.
     */
    uint64_t memory_bytes;
    uint64_t sealed_memtables;
    /**
     * SSTables, and their bytes.
     */
    uint64_t tables;
    uint64_t table_bytes;
    /**
     * Writes that wait for the disk now.
     */
    uint64_t waiting;
    /**
     * Snapshots in use, in the whole database.
     */
    uint64_t snapshots;
    /**
     * Time that writes waited in a shard's inbox. Covers only writes that the calling thread could
     * not execute itself.
     */
    struct corering_latency hopped;
    /**
     * Time to execute a write, into the log buffer and the memtable; sampled.
     */
    struct corering_latency appended;
    /**
     * Time that writes which wait for the disk waited for their log flush to start; sampled.
     */
    struct corering_latency queued;
    /**
     * Duration of log flushes.
     */
    struct corering_latency durable;
    /**
     * Time from execution to acknowledgement, for writes that wait for the disk; sampled.
     */
    struct corering_latency applied;
    /**
     * Transactions of the whole database: begun, committed, and rolled back by the program.
     */
    uint64_t tx_begun;
    uint64_t tx_committed;
    uint64_t tx_rolled_back;
    /**
     * Aborts by cause: a read was invalidated; another transaction had locked a key; an older
     * transaction took a key (wound-wait); timeout.
     */
    uint64_t tx_aborted_changed;
    uint64_t tx_aborted_kept;
    uint64_t tx_aborted_wounded;
    uint64_t tx_aborted_too_old;
    /**
     * Ended with any other error.
     */
    uint64_t tx_failed;
    /**
     * Waits for a key that another transaction had locked.
     */
    uint64_t tx_waits;
    /**
     * Transactions open now, and the age of the oldest in milliseconds.
     */
    uint64_t tx_open;
    uint64_t tx_oldest_ms;
    /**
     * Begun transactions that were retries of aborted ones.
     */
    uint64_t tx_retried;
    /**
     * Lifetime of finished transactions in milliseconds: the total and the maximum.
     */
    uint64_t tx_age_ms_total;
    uint64_t tx_age_ms_max;
    /**
     * Sessions of the whole database.
     */
    uint64_t lock_sessions;
    /**
     * Locks that are held or waited for now, and their holders and waiters.
     */
    uint64_t lock_names;
    uint64_t lock_holds;
    uint64_t lock_waiters;
    /**
     * Grants, including reentrant ones.
     */
    uint64_t lock_grants;
    /**
     * Attempts rejected because others held the lock, or because locks were not being granted yet.
     */
    uint64_t lock_refused;
    /**
     * Finished waits, and their total and maximum duration in milliseconds.
     */
    uint64_t lock_waits;
    uint64_t lock_wait_ms_total;
    uint64_t lock_wait_ms_max;
    /**
     * Of these, the waits that timed out, and those that were cancelled.
     */
    uint64_t lock_timeouts;
    uint64_t lock_cancelled;
    /**
     * Requests that failed in order to break a deadlock.
     */
    uint64_t lock_deadlocks;
    /**
     * Holds whose lease expired, and those that ended with their session.
     */
    uint64_t lock_expired;
    uint64_t lock_orphaned;
    /**
     * Writes that were refused because a guard had lost its lock.
     */
    uint64_t lock_fenced;
    /**
     * Key ranges missing from the last backup, because the database had lost them to damaged
     * blocks. This field and the next two cover the whole database.
     */
    uint64_t backup_lost_ranges;
    /**
     * 1 while the log archive (`keep_log`) has a gap that no later backup covers.
     */
    uint64_t keep_log_gap;
    /**
     * Time since the log archive last had every commit.
     */
    uint64_t keep_log_lag_ms;
} corering_stats;

/**
 * What is watched. Unlike other options, a zeroed struct is not the default: it watches only the empty key. The default, all keys, has
 * CORERING_WATCH_PREFIX in `flags`.
 */
typedef struct corering_watch_options {
    /**
     * The size of this struct as the program was compiled: sizeof(corering_watch_options).
     */
    size_t struct_size;
    /**
     * The namespace of the keys: 0 to 65279.
     */
    uint32_t keyspace;
    /**
     * Any of `corering_watch_flags`.
     */
    uint32_t flags;
    /**
     * The key, or with CORERING_WATCH_PREFIX the prefix. `corering_watch_options_init` sets that
     * flag, so "user:1" then also matches "user:12": clear the flag to watch one key.
     */
    const void *key;
    size_t key_len;
    /**
     * With CORERING_WATCH_FROM: a version, or a result of `corering_watch_progress`; 0: from the
     * first commit.
     */
    uint64_t from;
    /**
     * Bytes of unread changes that may queue before the watch fails with LAGGED; 0: 32 MiB.
     */
    uint64_t limit_bytes;
    /**
     * With CORERING_WATCH_RANGE: the upper bound, which must be above `key`; empty: no bound.
     */
    const void *upper;
    size_t upper_len;
} corering_watch_options;

/**
 * A change of a key, in memory owned by the watch.
 */
typedef struct corering_change {
    const uint8_t *key;
    size_t key_len;
    const uint8_t *value;
    size_t value_len;
    /**
     * The commit that made the change.
     */
    uint64_t version;
    /**
     * Expiry time in milliseconds since 1970; 0: never. The expiry is reported as a further
     * change.
     */
    uint64_t expires_at_ms;
    uint32_t keyspace;
    /**
     * Any of `corering_change_flags`.
     */
    uint32_t flags;
} corering_change;

/**
 * A log message.
 */
typedef struct corering_message {
    /**
     * When it was logged, in milliseconds since 1970.
     */
    uint64_t time_ms;
    /**
     * The number of messages dropped directly before this one, because the queue was full.
     */
    uint64_t dropped;
    /**
     * A `corering_level`.
     */
    uint32_t level;
    /**
     * The length of `text` without its zero byte.
     */
    uint32_t text_len;
    /**
     * One line of zero-terminated UTF-8, with control characters escaped, truncated to fit. The
     * wording may change between releases.
     */
    char text[2048];
} corering_message;

/**
 * One entry of a report. The report owns all that it points to.
 */
typedef struct corering_finding {
    /**
     * A `corering_finding_kind`.
     */
    uint32_t kind;
    /**
     * Zero.
     */
    uint32_t reserved;
    /**
     * The file or directory, zero-terminated; empty if unknown.
     */
    const char *path;
    /**
     * For damage and losses: the byte offset in the file.
     */
    uint64_t offset;
    /**
     * A description in zero-terminated UTF-8. The wording may change between releases.
     */
    const char *text;
    /**
     * For a loss: the first and the last key that may be affected, both inclusive. Long keys may
     * be truncated. Their `data` is null if the keys are unknown.
     */
    struct corering_bytes first_key;
    struct corering_bytes last_key;
    uint32_t first_keyspace;
    uint32_t last_keyspace;
} corering_finding;

/**
 * The result of a check, salvage or destroy. Free it with `corering_report_free`. An all-zero
 * report needs no freeing.
 */
typedef struct corering_report {
    /**
     * The findings, damage and losses first.
     */
    const struct corering_finding *findings;
    size_t findings_len;
    /**
     * The number of findings that are damage or losses.
     */
    uint64_t problems;
    /**
     * Check and salvage: the number of shards; 0 if a check cannot read the superblock.
     */
    uint64_t shards;
    /**
     * Check: SSTables checked. Destroy: files removed.
     */
    uint64_t files;
    /**
     * Check: bytes read from the shards.
     */
    uint64_t bytes;
    /**
     * Salvage: keys in the new database.
     */
    uint64_t keys;
    /**
     * Internal to the library; do not change it.
     */
    uint64_t owner;
} corering_report;

/**
 * An element of a tuple. Fields that its type does not use are ignored, and zero after unpacking.
 */
typedef struct corering_element {
    /**
     * A `corering_element_type`.
     */
    uint32_t kind;
    /**
     * Zero.
     */
    uint32_t reserved;
    const void *data;
    size_t len;
    int64_t integer;
    uint64_t magnitude;
    double real;
} corering_element;

/**
 * The result of sending one message.
 */
typedef struct corering_mq_sent {
    /**
     * A queue numbers its messages from 1.
     */
    uint64_t id;
    /**
     * Nothing was sent, and `id` is that of the earlier message.
     */
    bool is_duplicate;
} corering_mq_sent;

/**
 * Identifies one delivery of a message, until its visibility timeout ends.
 */
typedef struct corering_mq_receipt {
    /**
     * The message's id.
     */
    uint64_t id;
    uint64_t token;
} corering_mq_receipt;

/**
 * A received message, a dead letter or an undecided prepared message.
 */
typedef struct corering_mq_message {
    /**
     * A dead letter has only the id, and a prepared message has zeroes.
     */
    struct corering_mq_receipt receipt;
    struct corering_bytes body;
    /**
     * Null if it has none.
     */
    struct corering_bytes ordering_key;
    /**
     * The number of deliveries or checks, including this one.
     */
    uint32_t attempt;
    /**
     * When it was sent or prepared, in milliseconds since 1970.
     */
    uint64_t sent_ms;
    /**
     * For a dead letter: why its last attempt failed.
     */
    struct corering_bytes reason;
    /**
     * For a prepared message.
     */
    struct corering_bytes transaction_id;
    /**
     * Zero.
     */
    uint64_t reserved[2];
} corering_mq_message;

/**
 * The result of a step's action.
 */
typedef struct corering_saga_result {
    struct corering_bytes step;
    struct corering_bytes data;
} corering_saga_result;

/**
 * A run and its current task.
 */
typedef struct corering_saga_run {
    struct corering_bytes id;
    /**
     * A `corering_run_state`.
     */
    uint32_t state;
    /**
     * A `corering_phase`.
     */
    uint32_t phase;
    /**
     * The name of the current step. An ended run has that of its last task.
     */
    struct corering_bytes step;
    /**
     * The number of claims of the current task.
     */
    uint32_t attempt;
    struct corering_bytes input;
    /**
     * One for each action that has succeeded, in order.
     */
    const struct corering_saga_result *results;
    size_t results_len;
    /**
     * Why the run compensates, or empty.
     */
    struct corering_bytes cause;
    /**
     * Why the last attempt of the current task failed, or empty.
     */
    struct corering_bytes last_error;
    /**
     * In milliseconds since 1970.
     */
    uint64_t started_ms;
    /**
     * After CLAIM: completes, fails or extends the task.
     */
    uint64_t token;
    /**
     * After CLAIM: the time until the claim ends.
     */
    uint64_t timeout_ms;
    /**
     * After CLAIM: the id for `corering_tx_barrier`, the same in all phases and attempts of a step.
     */
    struct corering_bytes barrier_id;
    /**
     * Zero.
     */
    uint64_t reserved[2];
} corering_saga_run;

/**
 * The settings of a message queue.
 */
typedef struct corering_mq_settings {
    /**
     * How long a received message stays invisible. Default: 30 s.
     */
    uint64_t visibility_ms;
    /**
     * Deliveries before a message becomes a dead letter; 0: no limit. Default: 10.
     */
    uint32_t max_attempts;
    /**
     * The pause after the first rejection. It doubles with each attempt. Default: 1 s.
     */
    uint64_t backoff_ms;
    /**
     * The longest such pause. Default: 5 minutes.
     */
    uint64_t backoff_max_ms;
    /**
     * How long a deduplication id is remembered. Default: 5 minutes.
     */
    uint64_t dedup_window_ms;
} corering_mq_settings;

/**
 * The state of a message queue. Later versions may append fields.
 */
typedef struct corering_mq_stats {
    /**
     * The sum of `ready`, `in_flight`, `delayed` and `blocked`.
     */
    uint64_t depth;
    uint64_t ready;
    uint64_t in_flight;
    /**
     * Messages that wait for their delay or backoff.
     */
    uint64_t delayed;
    /**
     * Messages that wait for an earlier one of their ordering key.
     */
    uint64_t blocked;
    uint64_t prepared;
    uint64_t dead;
    /**
     * The time since the oldest message in `depth` was sent.
     */
    uint64_t oldest_age_ms;
    /**
     * The longest time for which a ready message has been deliverable.
     */
    uint64_t lag_ms;
    /**
     * This and the following counts are totals since the queue was created.
     */
    uint64_t sent;
    uint64_t delivered;
    uint64_t acknowledged;
    uint64_t dead_lettered;
    struct corering_mq_settings settings;
} corering_mq_stats;

/**
 * The state of a saga. Later versions may append fields.
 */
typedef struct corering_saga_stats {
    /**
     * Runs that have neither ended nor been parked.
     */
    uint64_t active;
    /**
     * Active runs that wait for a worker.
     */
    uint64_t ready;
    uint64_t claimed;
    uint64_t parked;
    /**
     * The longest time for which a run has waited for a worker.
     */
    uint64_t lag_ms;
    /**
     * This and the following counts are totals since the saga was created.
     */
    uint64_t started;
    uint64_t completed;
    uint64_t compensated;
    uint64_t failed_attempts;
} corering_saga_stats;

/**
 * The state of a cache. A keyspace without a limit is not measured. The counters start when the
 * database is opened. Later versions may append fields.
 */
typedef struct corering_cache_stats {
    /**
     * 0: no limit.
     */
    uint64_t limit_bytes;
    /**
     * A `corering_eviction_policy`.
     */
    uint32_t policy;
    /**
     * The keys are being measured. Until then the sizes are inexact, and the limit is not enforced.
     */
    bool is_measuring;
    uint64_t used_bytes;
    uint64_t keys;
    uint64_t evicted_keys;
    uint64_t evicted_bytes;
    /**
     * Writes that failed with CACHE_FULL.
     */
    uint64_t refused_writes;
    /**
     * This and the following counts cover all keyspaces.
     */
    uint64_t leases_granted;
    uint64_t refills_stored;
    uint64_t refills_refused;
    uint64_t stale_hits;
} corering_cache_stats;

/**
 * The result of a message queue, saga or cache operation. Each kind of operation names the fields
 * that it sets; the others are zero. Its pointers are valid until it is freed.
 */
typedef struct corering_reply {
    /**
     * What a transaction or batch would report for the operation.
     */
    uint64_t number;
    uint64_t token;
    uint64_t idle_ms;
    struct corering_bytes data;
    /**
     * The length of `sent`, `messages`, `runs` or `names`.
     */
    size_t count;
    const struct corering_mq_sent *sent;
    const struct corering_mq_message *messages;
    const struct corering_saga_run *runs;
    const struct corering_bytes *names;
    const struct corering_mq_stats *mq_stats;
    const struct corering_saga_stats *saga_stats;
    const struct corering_cache_stats *cache_stats;
    /**
     * Zero.
     */
    uint64_t reserved[4];
    /**
     * Internal to the library; do not change it.
     */
    uint64_t owner;
} corering_reply;

/**
 * A message to send.
 */
typedef struct corering_mq_new_message {
    /**
     * Up to 16 MiB.
     */
    struct corering_bytes body;
    /**
     * It is not delivered before this time has passed.
     */
    uint64_t delay_ms;
    /**
     * A later send with this id, within the deduplication window, sends nothing. Null: none.
     */
    struct corering_bytes dedup_id;
    /**
     * Messages with the same key are delivered in order, one at a time. Null: none.
     */
    struct corering_bytes ordering_key;
    /**
     * Zero.
     */
    uint64_t reserved[2];
} corering_mq_new_message;

/**
 * An operation on a message queue (docs/queues.md). Fields that its kind does not use must be zero.
 */
typedef struct corering_mq_op {
    /**
     * The size of this struct as the program was compiled: sizeof(corering_mq_op).
     */
    size_t struct_size;
    /**
     * A `corering_mq_kind`.
     */
    uint32_t kind;
    /**
     * For writes, RECEIVE and CHECK: a `corering_durability`.
     */
    uint32_t durability;
    /**
     * For CORERING_DURABILITY_INTERVAL: 1 to 3600000.
     */
    uint32_t interval_ms;
    /**
     * A `corering_mq_retry`.
     */
    uint32_t retry;
    /**
     * The queue's name: 1 to 255 bytes. The first write creates the queue.
     */
    struct corering_bytes queue;
    /**
     * 1 to 1000.
     */
    size_t count;
    const struct corering_mq_new_message *messages;
    const struct corering_mq_receipt *receipts;
    const uint64_t *ids;
    struct corering_mq_receipt receipt;
    /**
     * 1 to 255 bytes.
     */
    struct corering_bytes transaction_id;
    /**
     * Truncated to 1024 bytes.
     */
    struct corering_bytes reason;
    /**
     * 0 does not wait; CORERING_WAIT_FOREVER has no timeout.
     */
    uint64_t wait_ms;
    /**
     * 0: the queue's setting.
     */
    uint64_t visibility_ms;
    /**
     * For CORERING_MQ_RETRY_AFTER.
     */
    uint64_t delay_ms;
    uint64_t after;
    /**
     * Any of `corering_mq_changes`.
     */
    uint32_t changes;
    struct corering_mq_settings settings;
} corering_mq_op;

/**
 * One step of a plan.
 */
typedef struct corering_saga_step {
    /**
     * 1 to 255 bytes, unique in the plan.
     */
    struct corering_bytes name;
    /**
     * The time for one attempt, in any phase; 0: 30 s.
     */
    uint64_t timeout_ms;
    /**
     * Attempts of the action before the run compensates; 0: 5.
     */
    uint32_t max_attempts;
    /**
     * Zero.
     */
    uint32_t reserved;
} corering_saga_step;

/**
 * The steps and settings of a run. Each run keeps the plan with which it started.
 */
typedef struct corering_saga_plan {
    /**
     * 1 to 100 steps, which run in order.
     */
    const struct corering_saga_step *steps;
    size_t steps_len;
    /**
     * The pause after a task's first failure, which doubles with each attempt; 0: 1 s.
     */
    uint64_t backoff_ms;
    /**
     * The longest such pause; 0: 5 minutes.
     */
    uint64_t backoff_max_ms;
    /**
     * Attempts of a confirm or compensation before the run is parked; 0: 10.
     */
    uint32_t park_after;
    /**
     * The run compensates unless all actions succeed within this time; 0: no limit.
     */
    uint64_t timeout_ms;
    /**
     * How long an ended run, and so its id, is remembered; 0: 7 days.
     */
    uint64_t retention_ms;
} corering_saga_plan;

/**
 * An operation on a saga (docs/sagas.md). Fields that its kind does not use must be zero.
 */
typedef struct corering_saga_op {
    /**
     * The size of this struct as the program was compiled: sizeof(corering_saga_op).
     */
    size_t struct_size;
    /**
     * A `corering_saga_kind`.
     */
    uint32_t kind;
    /**
     * For writes and CLAIM: a `corering_durability`.
     */
    uint32_t durability;
    /**
     * For CORERING_DURABILITY_INTERVAL: 1 to 3600000.
     */
    uint32_t interval_ms;
    /**
     * Any of `corering_saga_flags`.
     */
    uint32_t flags;
    /**
     * The saga's name: 1 to 255 bytes. The first start creates the saga.
     */
    struct corering_bytes saga;
    /**
     * The run's id: 1 to 255 bytes.
     */
    struct corering_bytes id;
    uint64_t token;
    /**
     * The input and results of a run may have 1 MiB together.
     */
    struct corering_bytes data;
    /**
     * 1 to 1000.
     */
    size_t count;
    /**
     * 0 does not wait; CORERING_WAIT_FOREVER has no timeout.
     */
    uint64_t wait_ms;
    /**
     * 0: the step's timeout.
     */
    uint64_t timeout_ms;
    struct corering_saga_plan plan;
} corering_saga_op;

/**
 * An operation on a cache (docs/cache.md), whose keys are ordinary keys of a keyspace. Fields that
 * its kind does not use must be zero.
 */
typedef struct corering_cache_op {
    /**
     * The size of this struct as the program was compiled: sizeof(corering_cache_op).
     */
    size_t struct_size;
    /**
     * A `corering_cache_kind`.
     */
    uint32_t kind;
    /**
     * For writes: a `corering_durability`.
     */
    uint32_t durability;
    /**
     * For CORERING_DURABILITY_INTERVAL: 1 to 3600000.
     */
    uint32_t interval_ms;
    uint32_t keyspace;
    struct corering_bytes key;
    struct corering_bytes value;
    uint64_t token;
    /**
     * 0: no expiry.
     */
    uint64_t ttl_ms;
    uint64_t stale_ms;
    /**
     * How long others leave the load to the holder of the lease; 0: 30 s.
     */
    uint64_t lease_ms;
    /**
     * 0 does not wait; CORERING_WAIT_FOREVER has no timeout.
     */
    uint64_t wait_ms;
    /**
     * A `corering_eviction_policy`.
     */
    uint32_t policy;
    /**
     * The maximum size of the live keys and values. It may exceed the machine's memory.
     */
    uint64_t limit_bytes;
} corering_cache_op;

/**
 * The callback of `corering_cache_get_or_load`. It points `value` at the loaded bytes and returns
 * 0 or more, or returns an error status.
 */
typedef int32_t (*corering_cache_loader)(void *context, struct corering_bytes *value);

/**
 * Every status, in the order of the header.
 */
#define corering_status_ALL { CORERING_OK, CORERING_NOT_FOUND, CORERING_REFUSED, CORERING_END, CORERING_BUFFER_TOO_SMALL, CORERING_DAMAGED, CORERING_UNAVAILABLE, CORERING_ERROR_INVALID_ARGUMENT, CORERING_ERROR_INVALID_HANDLE, CORERING_ERROR_CLOSED, CORERING_ERROR_FORKED, CORERING_ERROR_ABI_MISMATCH, CORERING_ERROR_TOO_MANY_HANDLES, CORERING_ERROR_PANIC, CORERING_ERROR_KEY_TOO_LARGE, CORERING_ERROR_VALUE_TOO_LARGE, CORERING_ERROR_BATCH_TOO_LARGE, CORERING_ERROR_CROSS_SHARD, CORERING_ERROR_NOT_AN_INTEGER, CORERING_ERROR_OVERFLOW, CORERING_ERROR_BUSY, CORERING_ERROR_NO_SPACE, CORERING_ERROR_POISONED, CORERING_ERROR_LOCKED, CORERING_ERROR_CORRUPT, CORERING_ERROR_INCOMPATIBLE, CORERING_ERROR_UNSUPPORTED, CORERING_ERROR_IO, CORERING_ERROR_LOCK_HELD, CORERING_ERROR_LOCK_TIMEOUT, CORERING_ERROR_NOT_HELD, CORERING_ERROR_WRONG_TOKEN, CORERING_ERROR_LEASE_EXPIRED, CORERING_ERROR_FENCED, CORERING_ERROR_NO_SESSION, CORERING_ERROR_WRONG_SECRET, CORERING_ERROR_DEADLOCK, CORERING_ERROR_OTHER_PERMITS, CORERING_ERROR_COMPACTED, CORERING_ERROR_LAGGED, CORERING_ERROR_LOCK_NOT_YET, CORERING_ERROR_CONFLICT, CORERING_ERROR_TRANSACTION_ENDED, CORERING_ERROR_TRANSACTION_TOO_OLD, CORERING_ERROR_TRANSACTION_TOO_LARGE, CORERING_ERROR_NO_SAVEPOINT, CORERING_ERROR_READ_ONLY, CORERING_ERROR_CONDITION_FAILED, CORERING_ERROR_STALE, CORERING_ERROR_UNKNOWN_ID, CORERING_ERROR_WRONG_STATE, CORERING_ERROR_CACHE_FULL, CORERING_ERROR_DISCONNECTED, CORERING_ERROR_OUTCOME_UNKNOWN, CORERING_ERROR_DENIED, CORERING_ERROR_PROTOCOL, CORERING_ERROR_WRONG_KEY, }

#ifdef __cplusplus
extern "C" {
#endif // __cplusplus

/**
 * The ABI of this library, as in CORERING_ABI_VERSION.
 *
 * Owns: nothing.
 * Writes: nothing.
 * Threads: any.
 * Status: none.
 * Safety: no pointers.
 */
uint32_t corering_abi_version(void);

/**
 * The version of the library, such as "0.2.0".
 *
 * Owns: the library; the text is static.
 * Writes: nothing.
 * Threads: any.
 * Status: none.
 * Safety: no pointers.
 */
const char *corering_version(void);

/**
 * A status's name, such as "not_found"; "unknown" for a number that this version does not have.
 *
 * Owns: the library; the text is static.
 * Writes: nothing.
 * Threads: any.
 * Status: none.
 * Safety: no pointers.
 */
const char *corering_status_name(int32_t status);

/**
 * Whether nothing was done and the same call may succeed later.
 *
 * Owns: nothing.
 * Writes: nothing.
 * Threads: any.
 * Status: none.
 * Safety: no pointers.
 */
bool corering_status_is_retryable(int32_t status);

/**
 * Whether a write that was not acknowledged may still have committed. Every other error means that
 * nothing was written. A status unknown to this version could mean anything, so the result is
 * true.
 *
 * Owns: nothing.
 * Writes: nothing.
 * Threads: any.
 * Status: none.
 * Safety: no pointers.
 */
bool corering_status_may_have_committed(int32_t status);

/**
 * Returns the message of this thread's last failed call, which names the argument, file, byte,
 * limit or process. The text is UTF-8, zero-terminated and truncated to fit. Successful calls do
 * not change it. It is empty if no call on this thread has failed.
 *
 * Owns: the caller keeps the buffer.
 * Writes: `buffer`; the text's length without the zero byte to `len`, if not null.
 * Threads: any; each has its own text.
 * Status: OK; BUFFER_TOO_SMALL if the text was truncated; INVALID_ARGUMENT for a null buffer with
 *   a capacity (the message is kept).
 * Safety: `buffer` has space for `capacity` bytes; `len` is null or writable.
 */
corering_status corering_error_message(char *buffer, size_t capacity, size_t *len);

/**
 * Returns the errno of this thread's last failed call, if that failed with IO or NO_SPACE; 0 if
 * the last failure has none. Successful calls do not change it.
 *
 * Owns: nothing.
 * Writes: nothing.
 * Threads: any; each has its own number.
 * Status: none.
 * Safety: no pointers.
 */
int32_t corering_error_errno(void);

/**
 * Fills `options` with the defaults: one shard for each processor, at most 4, durability sync.
 *
 * Owns: the caller keeps the struct.
 * Writes: `struct_size` bytes at `options`.
 * Threads: any.
 * Status: OK; INVALID_ARGUMENT for null, or for a size that no version of the struct has.
 * Safety: `options` has space for `struct_size` bytes.
 */
corering_status corering_options_init(struct corering_options *options, size_t struct_size);

/**
 * Fills `options` with the defaults: keyspace 0, the database's durability, no expiry.
 *
 * Owns: the caller keeps the struct.
 * Writes: `struct_size` bytes at `options`.
 * Threads: any.
 * Status: OK; INVALID_ARGUMENT for null, or for a size that no version of the struct has.
 * Safety: `options` has space for `struct_size` bytes.
 */
corering_status corering_write_options_init(struct corering_write_options *options,
                                            size_t struct_size);

/**
 * Fills `options` with the defaults: keyspace 0, the latest state.
 *
 * Owns: the caller keeps the struct.
 * Writes: `struct_size` bytes at `options`.
 * Threads: any.
 * Status: OK; INVALID_ARGUMENT for null, or for a size that no version of the struct has.
 * Safety: `options` has space for `struct_size` bytes.
 */
corering_status corering_read_options_init(struct corering_read_options *options,
                                           size_t struct_size);

/**
 * Opens the database in the directory `path`, creating it if it does not exist (see
 * CORERING_OPEN_MUST_EXIST). `options` may be null for the defaults.
 *
 * Owns: the caller owns the handle and releases it with `corering_close`.
 * Writes: the handle to `db`, null on failure.
 * Threads: any. It starts a thread for each shard; blocks while the log is replayed.
 * Status: OK; ABI_MISMATCH; INVALID_ARGUMENT; LOCKED (the message names the holder); CORRUPT; INCOMPATIBLE;
 *   UNSUPPORTED (io_uring or locked memory; the message says what to do); NO_SPACE; IO; WRONG_KEY.
 * Safety: `path` is zero-terminated; `options` is null or begins with its size; `db` is writable.
 */
corering_status corering_open(uint32_t abi_version,
                              const char *path,
                              const struct corering_options *options,
                              struct corering_db **db);

/**
 * Closes a database: makes all acknowledged writes durable and stops its threads. The handle
 * becomes invalid whatever the status. The database's batches, snapshots, iterators and queues
 * return CLOSED from now on, and must still be freed. Calls in progress on other threads finish
 * first, with their result or with CLOSED. In a forked child, closing an inherited handle does not
 * affect the parent. Closing a connected or shared database does not sync another process's engine.
 * The operations that queues have accepted are executed first. A handle without a connection waits
 * up to 5 s for one; after that, or if it breaks, only their completions tell their outcome.
 *
 * Owns: the handle becomes invalid.
 * Writes: nothing.
 * Threads: any; blocks.
 * Status: OK, also for null; CLOSED if it was already closed; INVALID_HANDLE; FORKED; POISONED or
 *   IO if a write that was acknowledged at a level below sync could not be made durable.
 * Safety: any pointer is allowed; it is not dereferenced.
 */
corering_status corering_close(struct corering_db *db);

/**
 * Makes all previously acknowledged writes durable, whatever their durability level.
 * Over a connection, it fails with OUTCOME_UNKNOWN if some may be lost, until that error was received.
 *
 * Owns: nothing.
 * Writes: nothing.
 * Threads: any; blocks.
 * Status: OK; INVALID_HANDLE; CLOSED; FORKED; POISONED; IO.
 * Safety: no pointers except the handle.
 */
corering_status corering_sync(struct corering_db *db);

/**
 * Flushes the memtables to SSTables and trims the write-ahead log, so that the next open has
 * nothing to replay.
 *
 * Owns: nothing.
 * Writes: nothing.
 * Threads: any; blocks, for seconds if there is much in memory.
 * Status: OK; INVALID_HANDLE; CLOSED; FORKED; POISONED; NO_SPACE; IO.
 * Safety: no pointers except the handle.
 */
corering_status corering_checkpoint(struct corering_db *db);

/**
 * Runs a full compaction: rewrites each shard as one sorted run, without overwritten, deleted or
 * expired entries. This frees their disk space, and a table read then searches one run. It writes
 * as much data as the database holds, and temporarily needs as much extra space.
 *
 * Owns: nothing.
 * Writes: nothing.
 * Threads: any; blocks until the compaction is finished.
 * Status: OK; INVALID_HANDLE; CLOSED; FORKED; POISONED; NO_SPACE; IO; CORRUPT, if a table is damaged.
 * Safety: no pointers except the handle.
 */
corering_status corering_compact(struct corering_db *db);

/**
 * Returns the number of shards of the database.
 *
 * Owns: nothing.
 * Writes: `count`, 0 on failure.
 * Threads: any.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED.
 * Safety: `count` is writable.
 */
corering_status corering_shard_count(struct corering_db *db, uint32_t *count);

/**
 * Returns the recovery report of the open: what was replayed from each log, what was truncated,
 * and which keys were moved. The text is UTF-8, zero-terminated and truncated to fit.
 *
 * Owns: the caller keeps the buffer.
 * Writes: `buffer`; the text's length without the zero byte to `len`, if not null.
 * Threads: any.
 * Status: OK; BUFFER_TOO_SMALL if the text was truncated; INVALID_ARGUMENT; INVALID_HANDLE;
 *   CLOSED; FORKED.
 * Safety: `buffer` has space for `capacity` bytes; `len` is null or writable.
 */
corering_status corering_open_report(struct corering_db *db,
                                     char *buffer,
                                     size_t capacity,
                                     size_t *len);

/**
 * Fills connect options with their defaults.
 *
 * Owns: the caller keeps the struct.
 * Writes: `options`.
 * Threads: any.
 * Status: OK; INVALID_ARGUMENT.
 * Safety: `options` has space for `struct_size` bytes.
 */
corering_status corering_connect_options_init(struct corering_connect_options *options,
                                              size_t struct_size);

/**
 * Connects to a server or a cluster: `corering://[user:password@]host[:port][,host...]`, the same
 * with `corerings://` for TLS, or `unix:///path`. `options` may be null for the defaults.
 *
 * The handle works like that of `corering_open`, also in a forked child. It finds the leader,
 * reconnects, and repeats a write so that it takes effect once. Any call on it may also return
 * DISCONNECTED, OUTCOME_UNKNOWN, DENIED or PROTOCOL. Backup, checkpoint, compaction and the open
 * report return UNSUPPORTED. docs/connect.md lists the other differences.
 *
 * Owns: the caller owns the handle and releases it with `corering_close`.
 * Writes: the handle to `db`, null on failure.
 * Threads: any; blocks. A thread starts with the first asynchronous call, watch or reconnection.
 * Status: OK; ABI_MISMATCH; INVALID_ARGUMENT; DISCONNECTED; DENIED; PROTOCOL; INCOMPATIBLE for a
 *   server that is too old.
 * Safety: `url` and the options' texts are zero-terminated; `options` is null or begins with its
 *   size; `db` is writable.
 */
corering_status corering_connect(uint32_t abi_version,
                                 const char *url,
                                 const struct corering_connect_options *options,
                                 struct corering_db **db);

/**
 * Sets a deadline, `wait_ms` from now, for the calls that this thread makes or submits on connected
 * and shared databases. It replaces their timeout and shortens their waits for locks, messages and
 * tasks. After it they return DISCONNECTED, or OUTCOME_UNKNOWN for a write that was sent.
 * CORERING_WAIT_FOREVER removes the deadline.
 *
 * Owns: nothing.
 * Writes: nothing.
 * Threads: any; it affects only the calling thread.
 * Status: OK; INVALID_ARGUMENT.
 * Safety: no pointers.
 */
corering_status corering_set_deadline(uint64_t wait_ms);

/**
 * Sets a function that this thread calls about ten times a second while a blocking call on a
 * connected or shared database waits for its reply. When that returns true, for example after SIGINT,
 * the call returns DISCONNECTED, or OUTCOME_UNKNOWN for a write that was sent. Null removes the
 * function. Waits for a watch or a completion queue do not call it; give them a timeout.
 *
 * Owns: nothing.
 * Writes: nothing.
 * Threads: any; it affects only the calling thread.
 * Status: OK.
 * Safety: `check` returns, and calls no function of this library.
 */
corering_status corering_set_interrupt_check(corering_interrupt_check check);

/**
 * Takes a consistent online backup of the database. The directory `dest` must be missing, be
 * empty, or hold an earlier backup of this database. An earlier backup stays valid until the new
 * one is complete, and the files that it already has are not copied again. `corering_restore`
 * creates a database from a backup.
 *
 * Owns: nothing.
 * Writes: nothing.
 * Threads: any; blocks while the database is copied. Within one file system the files are shared,
 *   not copied.
 * Status: OK; INVALID_ARGUMENT, also if `dest` holds something else, such as another database's
 *   backup; INVALID_HANDLE; CLOSED; FORKED; LOCKED, if another backup to `dest` is in progress;
 *   POISONED; NO_SPACE; IO; CORRUPT, if a table is damaged; the earlier backup then stays. With
 *   CORERING_OPEN_SKIP_DAMAGED_BLOCKS, keys that the database has lost to a damaged block are
 *   missing from the backup too, and `backup_lost_ranges` of `corering_stats` counts them.
 * Safety: `dest` is zero-terminated.
 */
corering_status corering_backup(struct corering_db *db, const char *dest);

/**
 * Restores the backup `image` into the directory `dir`, which must be missing or empty. For
 * point-in-time recovery, `log` names the log archive (the directory in the option `keep_log`).
 * Commits after the backup are then replayed up to `until_ms` (milliseconds since 1970; 0: to the
 * end of the log). The result is an independent database: its fencing tokens and versions are
 * greater than all of the original's.
 *
 * Owns: nothing.
 * Writes: nothing.
 * Threads: any; blocks while the backup is read.
 * Status: OK; INVALID_ARGUMENT, also if there is no backup, if it is newer than `until_ms`, if
 *   `log` belongs to another database or is not known to reach `until_ms`, or if `dir` is not
 *   empty; LOCKED; CORRUPT, if the backup or the log is damaged, or the log has a gap;
 *   INCOMPATIBLE; NO_SPACE; IO.
 * Safety: `image` and `dir` are zero-terminated; `log` is null or zero-terminated.
 */
corering_status corering_restore(const char *image,
                                 const char *log,
                                 uint64_t until_ms,
                                 const char *dir);

/**
 * Like `corering_restore`, but also reports the recovery point that was reached.
 *
 * Owns: nothing.
 * Writes: `version`: the new database has every commit of the original up to this one. `time_ms`: when the original had that state, in
 *   milliseconds since 1970. Zeros on failure.
 * Threads: any; blocks while the backup is read.
 * Status: those of `corering_restore`.
 * Safety: as for `corering_restore`; each output is null or can be written.
 */
corering_status corering_restore_reached(const char *image,
                                         const char *log,
                                         uint64_t until_ms,
                                         const char *dir,
                                         uint64_t *version,
                                         uint64_t *time_ms);

/**
 * Frees a value that the library returned, and zeroes it.
 *
 * Owns: the value becomes invalid.
 * Writes: zeroes to `value`.
 * Threads: any.
 * Status: OK, also for null and for a value of zeroes; CLOSED if a copy of it was already freed;
 *   INVALID_HANDLE if it is not one of the library's; FORKED.
 * Safety: `value` is null or points to a `corering_value`.
 */
corering_status corering_value_free(struct corering_value *value);

/**
 * Gets the value of a key, in memory allocated by the library. `options` may be null.
 *
 * Owns: the caller owns the value and releases it with `corering_value_free`.
 * Writes: `value`, zeroes if there is none.
 * Threads: any; runs in the calling thread, without waiting for a write.
 * Status: OK; NOT_FOUND; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; TOO_MANY_HANDLES; BUSY; CORRUPT;
 *   IO.
 * Safety: `key` has `key_len` bytes; `options` is null or begins with its size; `value` is writable.
 */
corering_status corering_get(struct corering_db *db,
                             const void *key,
                             size_t key_len,
                             const struct corering_read_options *options,
                             struct corering_value *value);

/**
 * Gets the value of a key into the caller's buffer, which is faster than `corering_get`. `options`
 * may be null.
 *
 * Owns: the caller keeps the buffer.
 * Writes: the bytes to `buffer`, all or none; the value's length to `value_len`, also if the
 *   buffer is too small; its version to `version`, if not null. A `capacity` of 0 asks for the
 *   length alone.
 * Threads: any; runs in the calling thread, without waiting for a write.
 * Status: OK; NOT_FOUND; BUFFER_TOO_SMALL; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; BUSY; CORRUPT;
 *   IO.
 * Safety: `key` has `key_len` bytes; `options` is null or begins with its size; `buffer` has space
 *   for `capacity` bytes and does not overlap the key; `value_len` is writable; `version` is null
 *   or writable.
 */
corering_status corering_get_into(struct corering_db *db,
                                  const void *key,
                                  size_t key_len,
                                  const struct corering_read_options *options,
                                  void *buffer,
                                  size_t capacity,
                                  size_t *value_len,
                                  uint64_t *version);

/**
 * Gets the values of many keys, all from one keyspace and snapshot. `options` may be null.
 *
 * Owns: the caller owns the values and releases each with `corering_value_free`.
 * Writes: `count` values in the order of the keys; zeroes for a missing key; all zeroes on
 *   failure.
 * Threads: any; runs in the calling thread, without waiting for a write.
 * Status: OK, also if none of the keys exists; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED;
 *   KEY_TOO_LARGE; TOO_MANY_HANDLES; BUSY; CORRUPT; IO.
 * Safety: `keys` has `count` keys, each with its bytes; `options` is null or begins with its size;
 *   `values` has space for `count`.
 */
corering_status corering_multi_get(struct corering_db *db,
                                   const struct corering_bytes *keys,
                                   size_t count,
                                   const struct corering_read_options *options,
                                   struct corering_value *values);

/**
 * Gets the values of many keys into the caller's buffer, which is faster than
 * `corering_multi_get`. All come from one keyspace and snapshot. `options` may be null.
 *
 * Owns: the caller keeps the buffer.
 * Writes: the values back to back to `buffer`, and their locations to `values`, in the order of
 *   the keys; `data` is null for a missing key. The total length goes to `values_len`, also if the
 *   buffer is too small; `values` is then zeroed.
 * Threads: any; runs in the calling thread, without waiting for a write.
 * Status: OK, also if none of the keys exists; BUFFER_TOO_SMALL; INVALID_ARGUMENT; INVALID_HANDLE;
 *   CLOSED; FORKED; KEY_TOO_LARGE; BUSY; CORRUPT; IO.
 * Safety: `keys` has `count` keys, each with its bytes; `options` is null or begins with its size;
 *   `buffer` has space for `capacity` bytes and overlaps none of the keys; `values` has space for
 *   `count`; `values_len` is writable.
 */
corering_status corering_multi_get_into(struct corering_db *db,
                                        const struct corering_bytes *keys,
                                        size_t count,
                                        const struct corering_read_options *options,
                                        void *buffer,
                                        size_t capacity,
                                        struct corering_bytes *values,
                                        size_t *values_len);

/**
 * Stores a value under a key, overwriting any previous value. `options` may be null.
 *
 * Owns: the caller keeps key and value.
 * Writes: the commit version to `version`, if not null.
 * Threads: any; blocks until the write is as durable as requested.
 * Status: OK; FENCED; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; VALUE_TOO_LARGE; BUSY; NO_SPACE;
 *   POISONED.
 * Safety: `key` has `key_len` bytes, `value` has `value_len`; `options` is null or begins with its size; `version`
 *   is null or writable.
 */
corering_status corering_put(struct corering_db *db,
                             const void *key,
                             size_t key_len,
                             const void *value,
                             size_t value_len,
                             const struct corering_write_options *options,
                             uint64_t *version);

/**
 * Removes a key. `options` may be null.
 *
 * Owns: the caller keeps the key.
 * Writes: whether the key existed to `existed`, if not null.
 * Threads: any; blocks until the write is as durable as requested.
 * Status: OK, also if the key did not exist; FENCED; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED;
 *   FORKED; KEY_TOO_LARGE; BUSY; NO_SPACE; POISONED.
 * Safety: `key` has `key_len` bytes; `options` is null or begins with its size; `existed` is null or writable.
 */
corering_status corering_delete(struct corering_db *db,
                                const void *key,
                                size_t key_len,
                                const struct corering_write_options *options,
                                bool *existed);

/**
 * Stores a value under a key if `condition` holds for the current value. `options` may be null.
 *
 * Owns: the caller keeps key, value and condition.
 * Writes: to `version`, if not null: the commit version; if refused, the version of the current
 *   value, or 0 if there is none.
 * Threads: any; blocks until the write, or the value that caused the refusal, is as durable as
 *   requested.
 * Status: OK; REFUSED; FENCED; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; VALUE_TOO_LARGE; BUSY;
 *   NO_SPACE; POISONED.
 * Safety: `key` has `key_len` bytes, `value` has `value_len`, the condition's `expected` has
 *   `expected_len`; `options` is null or begins with its size; `version` is null or writable.
 */
corering_status corering_put_if(struct corering_db *db,
                                const void *key,
                                size_t key_len,
                                const void *value,
                                size_t value_len,
                                const struct corering_condition *condition,
                                const struct corering_write_options *options,
                                uint64_t *version);

/**
 * Adds `by` to the decimal integer under a key; a missing key counts as 0. An existing key keeps
 * its expiry. The expiry in `options`, which may be null, applies to a new key.
 *
 * Owns: the caller keeps the key.
 * Writes: the new number to `result`, if not null.
 * Threads: any; blocks until the write is as durable as requested.
 * Status: OK; NOT_AN_INTEGER; OVERFLOW; FENCED; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; BUSY;
 *   NO_SPACE; POISONED.
 * Safety: `key` has `key_len` bytes; `options` is null or begins with its size; `result` is null or writable.
 */
corering_status corering_incr(struct corering_db *db,
                              const void *key,
                              size_t key_len,
                              int64_t by,
                              const struct corering_write_options *options,
                              int64_t *result);

/**
 * The type of a key, as a `corering_type`. The value is not copied. `options` may be null.
 *
 * Owns: the caller keeps the key.
 * Writes: `key_type`, 0 if there is no such key.
 * Threads: any; runs in the calling thread, without waiting for a write.
 * Status: OK; NOT_FOUND; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; BUSY; CORRUPT; IO.
 * Safety: `key` has `key_len` bytes; `options` is null or begins with its size; `key_type` is writable.
 */
corering_status corering_key_type(struct corering_db *db,
                                  const void *key,
                                  size_t key_len,
                                  const struct corering_read_options *options,
                                  uint32_t *key_type);

/**
 * Creates an empty batch for a database.
 *
 * Owns: the caller owns the batch and releases it with `corering_batch_free`.
 * Writes: the handle to `batch`, null on failure.
 * Threads: any.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; TOO_MANY_HANDLES.
 * Safety: `batch` is writable.
 */
corering_status corering_batch_new(struct corering_db *db, struct corering_batch **batch);

/**
 * Frees a batch and discards its uncommitted writes.
 *
 * Owns: the handle becomes invalid.
 * Writes: nothing.
 * Threads: any.
 * Status: OK, also for null; CLOSED if it was already freed; INVALID_HANDLE; FORKED.
 * Safety: any pointer is allowed; it is not dereferenced.
 */
corering_status corering_batch_free(struct corering_batch *batch);

/**
 * Adds a put to the batch. `options` may be null; its keyspace, expiry and session apply, and a
 * `ttl_ms` counts from this call. The commit is at least as durable as `options` requests. Guards
 * are rejected.
 *
 * Owns: the caller keeps key and value; they are copied.
 * Writes: nothing.
 * Threads: one at a time per batch.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; VALUE_TOO_LARGE; BATCH_TOO_LARGE.
 * Safety: `key` has `key_len` bytes, `value` has `value_len`; `options` is null or begins with its size.
 */
corering_status corering_batch_put(struct corering_batch *batch,
                                   const void *key,
                                   size_t key_len,
                                   const void *value,
                                   size_t value_len,
                                   const struct corering_write_options *options);

/**
 * Adds a delete to the batch. `options` may be null; its keyspace applies, and its durability as
 * in `corering_batch_put`.
 *
 * Owns: the caller keeps the key; it is copied.
 * Writes: nothing.
 * Threads: one at a time per batch.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; BATCH_TOO_LARGE.
 * Safety: `key` has `key_len` bytes; `options` is null or begins with its size.
 */
corering_status corering_batch_delete(struct corering_batch *batch,
                                      const void *key,
                                      size_t key_len,
                                      const struct corering_write_options *options);

/**
 * Empties a batch for reuse.
 *
 * Owns: nothing.
 * Writes: nothing.
 * Threads: one at a time per batch.
 * Status: OK; INVALID_HANDLE; CLOSED; FORKED.
 * Safety: no pointers except the handle.
 */
corering_status corering_batch_clear(struct corering_batch *batch);

/**
 * Returns the number of writes in a batch, including blind updates.
 *
 * Owns: nothing.
 * Writes: `count`, 0 on failure.
 * Threads: one at a time per batch.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED.
 * Safety: `count` is writable.
 */
corering_status corering_batch_len(struct corering_batch *batch, size_t *count);

/**
 * Returns the size of a batch as it counts towards the limit of 128 MiB: the keys and values of all
 * its writes, and 20 more bytes for each blind update. A loader can commit whenever this passes a
 * threshold.
 *
 * Owns: nothing.
 * Writes: `bytes`, 0 on failure.
 * Threads: one at a time per batch.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED.
 * Safety: `bytes` is writable.
 */
corering_status corering_batch_bytes(struct corering_batch *batch, size_t *bytes);

/**
 * Commits all writes of a batch atomically. The batch keeps them, so that a rejected commit can be
 * retried; `corering_batch_clear` empties it. `options` may be null; its durability and guards
 * apply, and its session applies to the puts that name none. Keyspace and expiry are set per
 * write, and are rejected in `options` if no write has them.
 *
 * Owns: the caller keeps the batch.
 * Writes: the commit version to `version`, if not null.
 * Threads: one at a time per batch; blocks until the writes are as durable as requested.
 * Status: OK; BATCH_TOO_LARGE; FENCED; NO_SESSION; WRONG_SECRET; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; BUSY; NO_SPACE;
 *   POISONED; with blind updates, also those of `corering_batch_commit_results`.
 * Safety: `options` is null or begins with its size; `version` is null or writable.
 */
corering_status corering_batch_commit(struct corering_batch *batch,
                                      const struct corering_write_options *options,
                                      uint64_t *version);

/**
 * Fills `options` with the defaults: unsorted input.
 *
 * Owns: the caller keeps the struct.
 * Writes: `struct_size` bytes at `options`.
 * Threads: any.
 * Status: OK; INVALID_ARGUMENT for null, or for a size that no version of the struct has.
 * Safety: `options` has space for `struct_size` bytes.
 */
corering_status corering_load_options_init(struct corering_load_options *options,
                                           size_t struct_size);

/**
 * Begins a bulk load. `options` may be null for unsorted input. A load may have any size and span
 * keyspaces. Its keys replace existing ones, and other keys stay. Nothing is visible before
 * `corering_load_commit`, and the database serves reads and writes meanwhile.
 *
 * Each open load buffers up to one memtable per shard. Unsorted input needs twice its size on
 * disk until the commit. With `keep_log`, a load also goes through the log and the archive, and
 * any input needs twice its size until a later compaction.
 *
 * Owns: the caller owns the load and releases it with `corering_load_free`, also after a commit.
 * Writes: the handle to `load`, null on failure.
 * Threads: any.
 * Status: OK; INVALID_ARGUMENT, also if the database is read-only; INVALID_HANDLE; CLOSED; FORKED;
 *   TOO_MANY_HANDLES.
 * Safety: `options` is null or begins with its size; `load` is writable.
 */
corering_status corering_load_begin(struct corering_db *db,
                                    const struct corering_load_options *options,
                                    struct corering_load **load);

/**
 * Adds a put to the load. `options` may be null; its keyspace and expiry apply, and a `ttl_ms`
 * counts from this call. Guards and sessions are rejected. A load is always durable.
 *
 * A call with invalid pointers, options or sizes has no effect. Any other failure discards the
 * whole load, and later puts and the commit repeat it.
 *
 * Owns: the caller keeps key and value; they are copied.
 * Writes: nothing.
 * Threads: one at a time per load; blocks while the disk is behind.
 * Status: OK; INVALID_ARGUMENT, also if the key violates CORERING_LOAD_SORTED or the load is
 *   committed; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; VALUE_TOO_LARGE; NO_SPACE; IO;
 *   CORRUPT, if written data cannot be read back.
 * Safety: `key` has `key_len` bytes, `value` has `value_len`; `options` is null or begins with its size.
 */
corering_status corering_load_put(struct corering_load *load,
                                  const void *key,
                                  size_t key_len,
                                  const void *value,
                                  size_t value_len,
                                  const struct corering_write_options *options);

/**
 * Adds `count` puts to the load in order, each as `corering_load_put` does with these `options`.
 * If any entry has an invalid pointer or size, none is added.
 *
 * Owns: the caller keeps the entries; their keys and values are copied.
 * Writes: nothing.
 * Threads: one at a time per load; blocks while the disk is behind.
 * Status: those of `corering_load_put`.
 * Safety: `entries` has `count` elements, whose keys and values have their lengths; `options` is
 *   null or begins with its size.
 */
corering_status corering_load_put_many(struct corering_load *load,
                                       const struct corering_load_entry *entries,
                                       size_t count,
                                       const struct corering_write_options *options);

/**
 * Reports the progress of a load. It works during and after the commit, and after a failure.
 *
 * Owns: the caller keeps the struct.
 * Writes: `stats`, up to its `struct_size`.
 * Threads: any, also while another thread puts or commits; never blocks.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED if the load was freed; FORKED.
 * Safety: `stats` begins with its size, and has space for that many bytes.
 */
corering_status corering_load_progress(struct corering_load *load,
                                       struct corering_load_stats *stats);

/**
 * Commits the load: all its keys become durable and visible at once, with one version. Other
 * writes wait briefly at the end of the commit. After a failure other than POISONED, the database
 * is unchanged. The load cannot be retried; a second call repeats the result of the first.
 * Over a connection, OUTCOME_UNKNOWN is another exception. Several groups each commit their own
 * keys, so a part of the load may then be stored.
 *
 * A load of more than 1 MiB, or a quarter of a memtable, bypasses the log. A watch receives its
 * keys only if they fit the watch's limit, and otherwise ends with COMPACTED. Afterwards no watch
 * of any keyspace can start before the load's version.
 *
 * Owns: the caller keeps the handle and frees it.
 * Writes: the commit version to `version`, if not null; 0 for an empty load.
 * Threads: one at a time per load; blocks until the load is durable, which for unsorted input
 *   includes rewriting it.
 * Status: OK; the failure of an earlier put; INVALID_ARGUMENT if one of its keyspaces was dropped;
 *   INVALID_HANDLE; CLOSED; FORKED; BUSY; NO_SPACE; IO; CORRUPT; POISONED.
 * Safety: `version` is null or writable.
 */
corering_status corering_load_commit(struct corering_load *load, uint64_t *version);

/**
 * Frees a load. If it was not committed, it is discarded, and its files are removed in the
 * background.
 *
 * Owns: the handle becomes invalid.
 * Writes: nothing.
 * Threads: any; waits for a put or a commit in another thread.
 * Status: OK, also for null; CLOSED if it was already freed; INVALID_HANDLE; FORKED.
 * Safety: any pointer is allowed; it is not dereferenced.
 */
corering_status corering_load_free(struct corering_load *load);

/**
 * Executes many independent operations, with one request per shard written to and one wait for
 * all. Operations on the same shard take effect in order, and a get sees the writes before it. The
 * call is not atomic: each operation has its own outcome, and a failure does not affect the
 * others. `options` may be null; its durability, session and guards apply. Every operation depends
 * on the guards, including gets. Keyspace and expiry are set per operation, and are rejected in
 * `options` if no operation has them.
 *
 * Owns: the caller keeps the operations and the memory they point to; it owns the values of the
 *   results, each to be freed with `corering_value_free`.
 * Writes: `count` results, in the order of the operations; zeroes on failure.
 * Threads: any; blocks until all writes are as durable as requested.
 * Status: OK if each operation has its own status in its result; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED:
 *   then nothing was done.
 * Safety: `ops` has `count` operations, each with its bytes; `options` is null or begins with its
 *   size; `results` has space for `count`.
 */
corering_status corering_execute(struct corering_db *db,
                                 const struct corering_op *ops,
                                 size_t count,
                                 const struct corering_write_options *options,
                                 struct corering_result *results);

/**
 * Takes a snapshot of the current state of all shards.
 *
 * Owns: the caller owns the snapshot and releases it with `corering_snapshot_free`.
 * Writes: the handle to `snapshot`, null on failure.
 * Threads: any; may wait for a write that is on its way to disk.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; POISONED.
 * Safety: `snapshot` is writable.
 */
corering_status corering_snapshot_new(struct corering_db *db, struct corering_snapshot **snapshot);

/**
 * Releases a snapshot. Iterators made from it keep what they need.
 *
 * Owns: the handle becomes invalid.
 * Writes: nothing.
 * Threads: any.
 * Status: OK, also for null; CLOSED if it was already freed; INVALID_HANDLE; FORKED.
 * Safety: any pointer is allowed; it is not dereferenced.
 */
corering_status corering_snapshot_free(struct corering_snapshot *snapshot);

/**
 * Returns the version of the last commit that is visible in the snapshot.
 *
 * Owns: nothing.
 * Writes: `version`, 0 on failure.
 * Threads: any.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED.
 * Safety: `version` is writable.
 */
corering_status corering_snapshot_version(struct corering_snapshot *snapshot, uint64_t *version);

/**
 * Fills `options` with the defaults: all keys of keyspace 0, forward, as of now.
 *
 * Owns: the caller keeps the struct.
 * Writes: `struct_size` bytes at `options`.
 * Threads: any.
 * Status: OK; INVALID_ARGUMENT for null, or for a size that no version of the struct has.
 * Safety: `options` has space for `struct_size` bytes.
 */
corering_status corering_scan_options_init(struct corering_scan_options *options,
                                           size_t struct_size);

/**
 * Creates an iterator over a range of keys, in order across all shards, on a consistent view.
 * `options` may be null for all keys of keyspace 0. The iterator is positioned before the first
 * entry.
 *
 * Owns: the caller owns the iterator and releases it with `corering_iterator_free`. The bounds are
 *   copied. A snapshot in the options may be freed before the iterator.
 * Writes: the handle to `iterator`, null on failure.
 * Threads: any; makes a snapshot if none is given.
 * Status: OK, also if the range is empty; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE;
 *   TOO_MANY_HANDLES; POISONED; CORRUPT; IO.
 * Safety: `options` is null or begins with its size, its bounds have the stated lengths;
 *   `iterator` is writable.
 */
corering_status corering_scan(struct corering_db *db,
                              const struct corering_scan_options *options,
                              struct corering_iterator **iterator);

/**
 * Returns the next entry in the order of the scan, and moves the iterator to it. After END, the
 * iterator is after the last entry, unless the scan's `limit` was the cause.
 *
 * Owns: the iterator owns the bytes; they are valid until the next call with this iterator.
 * Writes: `entry`, zeroes at the end or on failure.
 * Threads: one at a time per iterator.
 * Status: OK; END; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED, also if the database was closed; FORKED; CORRUPT; IO.
 * Safety: `entry` is writable.
 */
corering_status corering_iterator_next(struct corering_iterator *iterator,
                                       struct corering_entry *entry);

/**
 * Returns up to `capacity` entries in one call, without copying them. The iterator moves as by one
 * `corering_iterator_next` for each, so it is then on the last entry returned.
 *
 * Owns: the iterator owns the bytes; they are valid until the next call with this iterator.
 * Writes: `entries`, zeroes after the last; their number to `count`.
 * Threads: one at a time per iterator.
 * Status: OK with at least one entry; END with none; INVALID_ARGUMENT, also for a capacity of 0;
 *   INVALID_HANDLE; CLOSED; FORKED; CORRUPT; IO. An error that occurs after some entries is
 *   returned by the next call.
 * Safety: `entries` has space for `capacity`; `count` is writable.
 */
corering_status corering_iterator_fill(struct corering_iterator *iterator,
                                       struct corering_entry *entries,
                                       size_t capacity,
                                       size_t *count);

/**
 * Finds an entry as `mode`, a `corering_seek_mode`, says. The next call of
 * `corering_iterator_next`, `corering_iterator_fill` or `corering_iterator_prev` returns that entry
 * first, whichever it is. Later calls step from there. The iterator keeps its view and its range,
 * and `key` may be outside the range. The scan's `limit` starts again.
 *
 * If there is no such entry, the status is END. The iterator is then after the last entry (for
 * AT_OR_AFTER and FIRST) or before the first (for AT_OR_BEFORE and LAST), and can step away from
 * that end.
 *
 * A transaction's iterator stops reading ahead at its first seek or `corering_iterator_prev`. From
 * then on each call sees all earlier writes of the transaction, and only the keys that the
 * iterator moves over count as read, from the sought key onwards. The entry that a seek finds is
 * read by the seek. Each seek counts as one range towards the transaction's limit of reads.
 *
 * Owns: the caller keeps the key, which may be that of an entry of this iterator. The bytes of
 *   earlier entries become invalid.
 * Writes: nothing.
 * Threads: one at a time per iterator.
 * Status: OK; END; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; CORRUPT; IO. For a
 *   transaction also CONFLICT, TRANSACTION_ENDED, TRANSACTION_TOO_OLD and TRANSACTION_TOO_LARGE.
 *   After CORRUPT or IO from any call, the position is unspecified until a seek succeeds.
 * Safety: `key` has `key_len` bytes; it may be null if that is 0.
 */
corering_status corering_iterator_seek(struct corering_iterator *iterator,
                                       const void *key,
                                       size_t key_len,
                                       uint32_t mode);

/**
 * Returns the entry before the one that the iterator returned last, against the order of the scan,
 * and moves the iterator to it. Directly after a seek, it returns the entry that the seek found.
 * If the iterator is after the last entry, it returns the last entry. A new iterator is before the
 * first entry and gives END; so does a step back from the first entry, after which
 * `corering_iterator_next` returns the first entry.
 *
 * It neither obeys nor counts towards the scan's `limit`. A change of direction costs a seek.
 * To step back from an earlier entry of a fill, seek AT_OR_AFTER its key and, if that gives OK,
 * discard the result of one call.
 *
 * Owns: the iterator owns the bytes; they are valid until the next call with this iterator.
 * Writes: `entry`, zeroes at the end or on failure.
 * Threads: one at a time per iterator.
 * Status: OK; END; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; CORRUPT; IO. For a transaction also
 *   CONFLICT, TRANSACTION_ENDED, TRANSACTION_TOO_OLD and TRANSACTION_TOO_LARGE.
 * Safety: `entry` is writable.
 */
corering_status corering_iterator_prev(struct corering_iterator *iterator,
                                       struct corering_entry *entry);

/**
 * Frees an iterator.
 *
 * Owns: the handle and the bytes of its entries become invalid.
 * Writes: nothing.
 * Threads: any.
 * Status: OK, also for null; CLOSED if it was already freed; INVALID_HANDLE; FORKED.
 * Safety: any pointer is allowed; it is not dereferenced.
 */
corering_status corering_iterator_free(struct corering_iterator *iterator);

/**
 * The exact number of entries that `corering_scan` would return with these options, which may be
 * null for all keys of keyspace 0. `limit`, `snapshot` and CORERING_SCAN_STRINGS_ONLY apply. No value
 * is copied or assembled, but every key is visited; `corering_estimate` avoids that.
 *
 * All of keyspace 0, without those three options, is visited only by the first call. Later calls
 * take constant time while none of its keys has an expiry and overwritten values are in memory.
 * In return, each later write to keyspace 0 looks up whether its key exists.
 *
 * Owns: the caller keeps the options.
 * Writes: `count`, 0 on failure.
 * Threads: any; runs in the calling thread; may wait for a write that is on its way to disk.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; POISONED; CORRUPT; IO.
 * Safety: `options` is null or begins with its size, its bounds have the stated lengths; `count` is
 *   writable.
 */
corering_status corering_count(struct corering_db *db,
                               const struct corering_scan_options *options,
                               uint64_t *count);

/**
 * The exact number of entries that `corering_tx_scan` would return with these options, including
 * the transaction's own writes. No value is copied or assembled, but every key is visited. The
 * range counts as read; if `limit` is reached, only up to the last key counted.
 *
 * Owns: the caller keeps the options.
 * Writes: `count`, 0 on failure.
 * Threads: one at a time per transaction; runs in the calling thread.
 * Status: OK; INVALID_ARGUMENT, also if the options name a snapshot; INVALID_HANDLE; CLOSED; FORKED;
 *   KEY_TOO_LARGE; CONFLICT; TRANSACTION_ENDED; TRANSACTION_TOO_OLD; TRANSACTION_TOO_LARGE; CORRUPT; IO.
 * Safety: `options` is null or begins with its size, its bounds have the stated lengths; `count` is
 *   writable.
 */
corering_status corering_tx_count(struct corering_tx *tx,
                                  const struct corering_scan_options *options,
                                  uint64_t *count);

/**
 * Estimates the number of keys in a range, and the sum of the lengths of these keys and their
 * values. Overwritten, deleted and expired values do not count, and compression has no effect, so
 * this is not the size on disk. A collection of a Redis client counts as one key, without most of
 * its elements. `options` may be null for all keys of keyspace 0. `snapshot` applies; `limit` and
 * CORERING_SCAN_STRINGS_ONLY are refused; the other flags only select the bounds.
 *
 * The cost is bounded for any range: usually a few thousand gets. Results for up to about a
 * thousand keys are exact, unless the range also holds very many deleted keys. Others are a sample,
 * and within 20 %. The error can be larger if less than 1 % of the stored versions in the range are
 * live, or if a few values that are not yet in a table hold most of the bytes.
 *
 * Owns: the caller keeps the options.
 * Writes: `keys` and `bytes`, 0 on failure. Each may be null.
 * Threads: any; runs in the calling thread.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; POISONED; CORRUPT; IO.
 * Safety: `options` is null or begins with its size, its bounds have the stated lengths; `keys` and
 *   `bytes` are null or writable.
 */
corering_status corering_estimate(struct corering_db *db,
                                  const struct corering_scan_options *options,
                                  uint64_t *keys,
                                  uint64_t *bytes);

/**
 * Creates a completion queue for a database, for at most `capacity` (1 to 1048576) operations in
 * flight or not yet reaped. Waits (for a lock, a key, a turn, a change or a lost hold) count only
 * once they have ended, so they cannot block writes. A queue may have 1048576 waits.
 *
 * Owns: the caller owns the queue and releases it with `corering_queue_free`.
 * Writes: the handle to `queue`, null on failure.
 * Threads: any.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; TOO_MANY_HANDLES; IO.
 * Safety: `queue` is writable.
 */
corering_status corering_queue_new(struct corering_db *db,
                                   uint32_t capacity,
                                   struct corering_queue **queue);

/**
 * The descriptor that is readable whenever a completion can be reaped. Poll it; do not read, write or close it.
 *
 * Owns: the queue owns the descriptor and closes it when it is freed.
 * Writes: `fd`, 0 on failure.
 * Threads: any.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED.
 * Safety: `fd` is writable.
 */
corering_status corering_queue_fd(struct corering_queue *queue,
                                  int32_t *fd);

/**
 * Submits operations without waiting for them. Operations and batches on the same shard take effect
 * in the order in which one thread submits them, and a get sees the writes submitted before it. `options`
 * may be null; its durability, session and guards apply, and every operation depends on the
 * guards. Keyspace and expiry are set per operation, and are rejected in `options` if no operation
 * has them. An invalid operation is accepted and fails in its completion. Completions arrive in
 * any order; `user_data` identifies each.
 *
 * Owns: the caller keeps the operations and the memory they point to; they are copied.
 * Writes: to `accepted`, the number of operations accepted, counted from the first.
 * Threads: any; does not wait for the disk.
 * Status: OK if at least one was accepted, or none was given; BUSY if the queue is full: reap, then submit again;
 *   INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED.
 * Safety: `ops` has `count` operations, each with its bytes; `options` is null or begins with its size; `accepted`
 *   is writable.
 */
corering_status corering_queue_submit(struct corering_queue *queue,
                                      const struct corering_op *ops,
                                      size_t count,
                                      const struct corering_write_options *options,
                                      size_t *accepted);

/**
 * Submits as many operations as fit, like `corering_queue_submit`, and reaps completions, like
 * `corering_queue_reap`. If there are none, it waits up to `wait_ms` for the first; 0 does not
 * wait, and CORERING_WAIT_FOREVER has no timeout. The calling thread then makes the writes durable
 * itself, unless another thread is doing so. This is the fastest method for a thread with no other
 * work: pass it all operations that are ready. Without operations it only waits. It does not wait
 * if nothing is in flight.
 *
 * Owns: as for `corering_queue_submit` and `corering_queue_reap`.
 * Writes: to `accepted`, the number of operations accepted, counted from the first; `results`,
 *   zeroes after the last; their number to `reaped`.
 * Threads: any; blocks until there is a completion, no operation is in flight, or `wait_ms` have
 *   passed and any disk write that this thread has started is finished.
 * Status: OK, also if none was accepted or has completed; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED
 *   if the queue was freed, also during the call, or if operations were passed and the database
 *   was closed; FORKED.
 * Safety: `ops` has `count` operations, each with its bytes; `options` is null or begins with its
 *   size; `results` has space for `capacity`; `accepted` and `reaped` are writable.
 */
corering_status corering_queue_submit_and_wait(struct corering_queue *queue,
                                               const struct corering_op *ops,
                                               size_t count,
                                               const struct corering_write_options *options,
                                               size_t *accepted,
                                               uint64_t wait_ms,
                                               struct corering_result *results,
                                               size_t capacity,
                                               size_t *reaped);

/**
 * Submits an atomic batch without waiting for it. The batch keeps its writes and may be changed or
 * freed at once. `options` may be null, and applies as in `corering_batch_commit`. If the batch has
 * blind updates, the completion's `value` holds their results, as in
 * `corering_batch_commit_results`, and must be freed.
 *
 * Owns: the caller keeps the batch; its writes are copied.
 * Writes: nothing.
 * Threads: any; does not wait for the disk.
 * Status: OK; BUSY if the queue is full; INVALID_ARGUMENT, also for the batch of another database; INVALID_HANDLE;
 *   CLOSED; FORKED.
 * Safety: `options` is null or begins with its size.
 */
corering_status corering_queue_submit_batch(struct corering_queue *queue,
                                            struct corering_batch *batch,
                                            const struct corering_write_options *options,
                                            uint64_t user_data);

/**
 * Reaps up to `capacity` available completions without waiting. The descriptor stays readable
 * while some are left. Completions can be reaped after the database was closed.
 *
 * Owns: the caller owns the values of the results, each to be freed with `corering_value_free`.
 * Writes: `results`, zeroes after the last; their number to `count`.
 * Threads: any.
 * Status: OK, also if there are none; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED if the queue was freed; FORKED.
 * Safety: `results` has space for `capacity`; `count` is writable.
 */
corering_status corering_queue_reap(struct corering_queue *queue,
                                    struct corering_result *results,
                                    size_t capacity,
                                    size_t *count);

/**
 * Frees a queue. Operations in flight continue and take effect. Their completions are dropped, as
 * are unreaped ones, so reap first to learn every outcome. Threads blocked in
 * `corering_queue_submit_and_wait` return CLOSED. Waits for messages, tasks and refills are
 * cancelled.
 *
 * Owns: the handle becomes invalid and the descriptor is closed.
 * Writes: nothing.
 * Threads: any.
 * Status: OK, also for null; CLOSED if it was already freed; INVALID_HANDLE; FORKED.
 * Safety: any pointer is allowed; it is not dereferenced.
 */
corering_status corering_queue_free(struct corering_queue *queue);

/**
 * Fills `options` with the defaults: a time to live of ten seconds, no label.
 *
 * Owns: the caller keeps the struct.
 * Writes: `struct_size` bytes at `options`.
 * Threads: any.
 * Status: OK; INVALID_ARGUMENT for null, or for a size that no version of the struct has.
 * Safety: `options` has space for `struct_size` bytes.
 */
corering_status corering_session_options_init(struct corering_session_options *options,
                                              size_t struct_size);

/**
 * Creates a durable session. It lives until `corering_session_end` or `corering_session_kill`, or
 * until its time to live passes without a keep-alive. It outlives this process unless it has
 * CORERING_SESSION_TRANSIENT. Each open of the database restarts its time to live and its leases.
 * `options` may be null.
 *
 * Owns: the caller keeps the session, which needs no freeing.
 * Writes: `session`.
 * Threads: any; blocks until the session is durable; a transient one does not wait.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; BUSY; NO_SPACE; POISONED.
 * Safety: `options` is null or begins with its size, and its `label` has `label_len` bytes; `session` is writable.
 */
corering_status corering_session_open(struct corering_db *db,
                                      const struct corering_session_options *options,
                                      struct corering_session *session);

/**
 * Asynchronous `corering_session_open`: the session arrives as a completion of kind
 * CORERING_OP_SESSION_OPEN. Its `version` is the session's id, and its `value` holds the bytes of
 * the `corering_session`: copy them with `memcpy`, then free the value. A session whose completion
 * is never reaped ends after its time to live. `options` may be null.
 *
 * Owns: the caller keeps the options; they are copied.
 * Writes: nothing.
 * Threads: any; does not wait for the disk.
 * Status: OK; BUSY if the queue is full; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED. The
 *   other statuses of `corering_session_open`, and TOO_MANY_HANDLES, arrive in the completion.
 * Safety: `options` is null or begins with its size, and its `label` has `label_len` bytes.
 */
corering_status corering_queue_session_open(struct corering_queue *queue,
                                            const struct corering_session_options *options,
                                            uint64_t user_data);

/**
 * Makes a session that was opened with CORERING_SESSION_TRANSIENT outlive restarts, with all that it holds. Call it before the session
 * is handed to a later process. Any other session stays as it is.
 *
 * Owns: the caller keeps the session.
 * Writes: nothing.
 * Threads: any; blocks until the session is durable.
 * Status: OK; NO_SESSION; WRONG_SECRET; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; BUSY; NO_SPACE; POISONED.
 * Safety: `session` is null or points to a session.
 */
corering_status corering_session_persist(struct corering_db *db,
                                         const struct corering_session *session);

/**
 * Restarts a session's time to live. Once every third of the time to live is often enough.
 *
 * Owns: the caller keeps the session.
 * Writes: nothing.
 * Threads: any; does not wait.
 * Status: OK; NO_SESSION; WRONG_SECRET; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED.
 * Safety: `session` is null or points to a session.
 */
corering_status corering_session_keep_alive(struct corering_db *db,
                                            const struct corering_session *session);

/**
 * Ends a session with all its holds and waits. Pending acquires return NO_SESSION.
 *
 * Owns: the caller keeps the struct, which no longer refers to a session.
 * Writes: nothing.
 * Threads: any; blocks until the end is durable.
 * Status: OK; NO_SESSION; WRONG_SECRET; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; BUSY; NO_SPACE; POISONED.
 * Safety: `session` is null or points to a session.
 */
corering_status corering_session_end(struct corering_db *db,
                                     const struct corering_session *session);

/**
 * Like `corering_session_end`, but needs only the session's id, not its secret. For
 * administrators.
 *
 * Owns: nothing.
 * Writes: nothing.
 * Threads: any; blocks until the end is durable.
 * Status: OK; NO_SESSION; INVALID_HANDLE; CLOSED; FORKED; BUSY; NO_SPACE; POISONED.
 * Safety: no pointers except the handle.
 */
corering_status corering_session_kill(struct corering_db *db, uint64_t id);

/**
 * Lists the live sessions, without their secrets. A `capacity` of 0 returns only their number.
 *
 * Owns: the caller keeps the array.
 * Writes: at most `capacity` sessions, zeroes after the last; their total number to `count`, even
 *   if it exceeds `capacity`.
 * Threads: any.
 * Status: OK; BUFFER_TOO_SMALL if there are more; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED.
 * Safety: `sessions` has space for `capacity`; `count` is writable.
 */
corering_status corering_session_list(struct corering_db *db,
                                      struct corering_session_info *sessions,
                                      size_t capacity,
                                      size_t *count);

/**
 * Returns the next hold that the session lost, waiting up to `wait_ms`; 0 does not wait, and
 * CORERING_WAIT_FOREVER has no timeout. Losses are recorded from the session's first call of this
 * function or of `corering_queue_lost`.
 *
 * Owns: the caller keeps the session.
 * Writes: `loss`, zeroes if there is none.
 * Threads: any; each loss is reported once, to one caller.
 * Status: OK; END on timeout; NO_SESSION if the session has ended, which loses all its holds,
 *   including those not reported individually; BUSY if more than 65536 losses were queued: the
 *   oldest were dropped, call again for the rest; WRONG_SECRET; INVALID_ARGUMENT; INVALID_HANDLE;
 *   CLOSED, also if the database is closed during the call; FORKED.
 * Safety: `session` is null or points to a session; `loss` is writable.
 */
corering_status corering_session_lost(struct corering_db *db,
                                      const struct corering_session *session,
                                      uint64_t wait_ms,
                                      struct corering_loss *loss);

/**
 * Requests one completion of kind CORERING_OP_LOST for when the session loses a hold or ends.
 * After it arrives, call `corering_session_lost` with a `wait_ms` of 0 until END, then request the
 * next. A second request while one is pending completes the first with CLOSED.
 *
 * Owns: the caller keeps queue and session.
 * Writes: nothing.
 * Threads: any; does not wait.
 * Status: OK; BUSY if the queue has too many waits; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED. NO_SESSION and WRONG_SECRET are in the
 *   completion.
 * Safety: `session` is null or points to a session.
 */
corering_status corering_queue_lost(struct corering_queue *queue,
                                    const struct corering_session *session,
                                    uint64_t user_data);

/**
 * Fills `options` with the defaults: exclusive, no wait, held as long as the session lives,
 * durable before it is acknowledged.
 *
 * Owns: the caller keeps the struct.
 * Writes: `struct_size` bytes at `options`.
 * Threads: any.
 * Status: OK; INVALID_ARGUMENT for null, or for a size that no version of the struct has.
 * Safety: `options` has space for `struct_size` bytes.
 */
corering_status corering_lock_options_init(struct corering_lock_options *options,
                                           size_t struct_size);

/**
 * Acquires a lock for a session. Locks are reentrant, and waiters are served in strict FIFO order.
 * `options` may be null.
 *
 * Owns: the caller keeps session and name. The session holds the lock until `corering_lock_release`, or the end of the lease or
 *   of the session.
 * Writes: `grant`, if not null.
 * Threads: any; blocks until the lock is granted and the grant is as durable as requested, or
 *   `wait_ms` have passed.
 * Status: OK; LOCK_HELD; LOCK_NOT_YET; LOCK_TIMEOUT; LEASE_EXPIRED if the session's own earlier
 *   hold has just expired; DEADLOCK; OTHER_PERMITS; NO_SESSION; WRONG_SECRET; INVALID_ARGUMENT;
 *   INVALID_HANDLE; CLOSED; FORKED; BUSY; NO_SPACE; POISONED.
 * Safety: `session` is null or points to a session; `name` has `name_len` bytes; `options` is null
 *   or begins with its size; `grant` is null or writable.
 */
corering_status corering_lock_acquire(struct corering_db *db,
                                      const struct corering_session *session,
                                      const void *name,
                                      size_t name_len,
                                      const struct corering_lock_options *options,
                                      struct corering_grant *grant);

/**
 * Releases a lock, or decrements its reentrant hold count. `token` is the hold's token, or 0 for
 * whatever the session holds under this name. `options` may be null; only its durability applies.
 * An expired hold is removed after a grace period (1 % of the lease, at least 50 ms). Until then
 * the call returns OK with `expired` set, and afterwards NOT_HELD. Both mean that the lock was
 * lost.
 *
 * Owns: the caller keeps session and name.
 * Writes: the remaining hold count to `count`; to `expired`, whether the lease had already
 *   expired, so that others may have held the lock since. Either may be null.
 * Threads: any; blocks until the release is as durable as requested.
 * Status: OK; NOT_HELD; WRONG_TOKEN; NO_SESSION; WRONG_SECRET; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; BUSY;
 *   NO_SPACE; POISONED.
 * Safety: `session` is null or points to a session; `name` has `name_len` bytes; `options` is null
 *   or begins with its size; `count` and `expired` are null or writable.
 */
corering_status corering_lock_release(struct corering_db *db,
                                      const struct corering_session *session,
                                      const void *name,
                                      size_t name_len,
                                      uint64_t token,
                                      const struct corering_lock_options *options,
                                      uint32_t *count,
                                      bool *expired);

/**
 * Renews the lease of a hold for its full length. `token` is the hold's token, or 0 for whatever
 * the session holds.
 *
 * Owns: the caller keeps session and name.
 * Writes: the hold's token to `current`, if not null.
 * Threads: any; does not wait for the disk.
 * Status: OK; NOT_HELD; WRONG_TOKEN; LEASE_EXPIRED; NO_SESSION; WRONG_SECRET; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED;
 *   FORKED; BUSY; POISONED.
 * Safety: `session` is null or points to a session; `name` has `name_len` bytes; `current` is null
 *   or writable.
 */
corering_status corering_lock_renew(struct corering_db *db,
                                    const struct corering_session *session,
                                    const void *name,
                                    size_t name_len,
                                    uint64_t token,
                                    uint64_t *current);

/**
 * Downgrades an exclusive hold to a shared one without releasing the lock. The token does not
 * change. `token` is the hold's token, or 0. `options` may be null; only its durability applies.
 *
 * Owns: the caller keeps session and name.
 * Writes: `grant`, if not null.
 * Threads: any; blocks until the change is as durable as requested.
 * Status: OK; NOT_HELD; WRONG_TOKEN; LEASE_EXPIRED; NO_SESSION; WRONG_SECRET; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED;
 *   FORKED; BUSY; NO_SPACE; POISONED.
 * Safety: `session` is null or points to a session; `name` has `name_len` bytes; `options` is null
 *   or begins with its size; `grant` is null or writable.
 */
corering_status corering_lock_downgrade(struct corering_db *db,
                                        const struct corering_session *session,
                                        const void *name,
                                        size_t name_len,
                                        uint64_t token,
                                        const struct corering_lock_options *options,
                                        struct corering_grant *grant);

/**
 * Lists the holders of a lock, then its waiters in the order in which they will be served.
 *
 * Owns: the caller keeps the array.
 * Writes: at most `capacity` parts, zeroes after the last; their total number to `count`, even if
 *   it exceeds `capacity`.
 * Threads: any.
 * Status: OK; NOT_FOUND if the lock has no holder or waiter; BUFFER_TOO_SMALL if there are more;
 *   INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; BUSY; POISONED.
 * Safety: `name` has `name_len` bytes; `parts` has space for `capacity`; `count` is writable.
 */
corering_status corering_lock_info(struct corering_db *db,
                                   const void *name,
                                   size_t name_len,
                                   struct corering_lock_part *parts,
                                   size_t capacity,
                                   size_t *count);

/**
 * Returns one page of the locks that are held or waited for, in no particular order. A lock that
 * exists from the first call to the last appears in exactly one page. An empty page need not be
 * the last: check `next`.
 *
 * Owns: the caller keeps the array.
 * Writes: at most `capacity` locks, zeroes after the last; how many to `count`; to `next` the
 *   `cursor` of the next call, 0 if there are no more.
 * Threads: any.
 * Status: OK; INVALID_ARGUMENT, also for a capacity of 0; INVALID_HANDLE; CLOSED; FORKED; BUSY; POISONED.
 * Safety: `locks` has space for `capacity`; `count` and `next` are writable.
 */
corering_status corering_lock_scan(struct corering_db *db,
                                   uint64_t cursor,
                                   struct corering_lock_entry *locks,
                                   size_t capacity,
                                   size_t *count,
                                   uint64_t *next);

/**
 * Asynchronous `corering_lock_acquire`: the grant arrives as a completion of kind
 * CORERING_OP_ACQUIRE, with the token in `version` and the hold count in `integer`. The wait also
 * ends after `wait_ms`, on `corering_queue_cancel` (both LOCK_TIMEOUT), or with its session
 * (NO_SESSION). Until then it counts towards the queue's limit on waits. `options` may be null.
 *
 * Owns: the caller keeps session and name; they are copied.
 * Writes: nothing.
 * Threads: any; does not wait.
 * Status: OK; BUSY if the queue has too many waits; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED;
 *   FORKED. The other statuses of `corering_lock_acquire` arrive in the completion.
 * Safety: `session` is null or points to a session; `name` has `name_len` bytes; `options` is null
 *   or begins with its size.
 */
corering_status corering_queue_acquire(struct corering_queue *queue,
                                       const struct corering_session *session,
                                       const void *name,
                                       size_t name_len,
                                       const struct corering_lock_options *options,
                                       uint64_t user_data);

/**
 * Asynchronous `corering_lock_release`: the outcome arrives as a completion of kind
 * CORERING_OP_RELEASE, with the remaining hold count in `integer`. Its `version` is 1 if the lease
 * had already expired, and 0 otherwise. `token` is the hold's token, or 0 for whatever the session
 * holds under this name. `options` may be null; only its durability applies.
 *
 * Owns: the caller keeps session and name; they are copied.
 * Writes: nothing.
 * Threads: any; does not wait for the disk.
 * Status: OK; BUSY if the queue is full: the lock is still held; INVALID_ARGUMENT; INVALID_HANDLE;
 *   CLOSED; FORKED. The other statuses of `corering_lock_release` arrive in the completion.
 * Safety: `session` is null or points to a session; `name` has `name_len` bytes; `options` is null
 *   or begins with its size.
 */
corering_status corering_queue_release(struct corering_queue *queue,
                                       const struct corering_session *session,
                                       const void *name,
                                       size_t name_len,
                                       uint64_t token,
                                       const struct corering_lock_options *options,
                                       uint64_t user_data);

/**
 * Cancels a `corering_queue_acquire` of this queue, and removes it from the lock's wait queue. Its
 * completion still arrives, exactly once: LOCK_TIMEOUT, or the grant if that came first. In that
 * case the session holds the lock and must release it. All waits with this `user_data` are
 * cancelled.
 *
 * It also ends the wait of a message queue, saga or cache operation, as if it had timed out. One
 * that has already found something still delivers it.
 *
 * Owns: nothing.
 * Writes: nothing.
 * Threads: any; does not wait.
 * Status: OK; NOT_FOUND if the queue has no such wait: it was never submitted, or has already
 *   completed; BUSY: retry; INVALID_HANDLE; CLOSED; FORKED; POISONED.
 * Safety: any pointer is allowed; it is not dereferenced.
 */
corering_status corering_queue_cancel(struct corering_queue *queue, uint64_t user_data);

/**
 * Fills `options` with the defaults: strict serializability, the database's durability, a timeout
 * of one minute, not a retry.
 *
 * Owns: the caller keeps the struct.
 * Writes: `struct_size` bytes at `options`.
 * Threads: any.
 * Status: OK; INVALID_ARGUMENT for null, or for a size that no version of the struct has.
 * Safety: `options` has space for `struct_size` bytes.
 */
corering_status corering_tx_options_init(struct corering_tx_options *options, size_t struct_size);

/**
 * Begins a transaction. `options` may be null.
 *
 * Owns: the caller owns the transaction and releases it with `corering_tx_free`, also after a
 *   commit or rollback.
 * Writes: the handle to `tx`, null on failure.
 * Threads: any; does not wait.
 * Status: OK; INVALID_ARGUMENT, also for an `again` that was never issued or is still open;
 *   INVALID_HANDLE; CLOSED; FORKED; TOO_MANY_HANDLES.
 * Safety: `options` is null or begins with its size; `tx` is writable.
 */
corering_status corering_tx_begin(struct corering_db *db,
                                  const struct corering_tx_options *options,
                                  struct corering_tx **tx);

/**
 * Frees a transaction, and rolls it back if it is open. A commit already submitted to a queue
 * continues.
 *
 * Owns: the handle becomes invalid.
 * Writes: nothing.
 * Threads: any.
 * Status: OK, also for null; CLOSED if it was already freed; INVALID_HANDLE; FORKED.
 * Safety: any pointer is allowed; it is not dereferenced.
 */
corering_status corering_tx_free(struct corering_tx *tx);

/**
 * Returns the transaction's id, with which `corering_tx_fate` looks up its commit outcome.
 *
 * Owns: the caller keeps the struct.
 * Writes: `id`, zeroes on failure.
 * Threads: any.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED.
 * Safety: `id` is writable.
 */
corering_status corering_tx_get_id(struct corering_tx *tx, struct corering_tx_id *id);

/**
 * Returns the number that represents the transaction's age, to pass as `again` in a retry. Never
 * zero.
 *
 * Owns: nothing.
 * Writes: `number`, 0 on failure.
 * Threads: any.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED.
 * Safety: `number` is writable.
 */
corering_status corering_tx_number(struct corering_tx *tx, uint64_t *number);

/**
 * Returns a transaction's resource usage and limits.
 *
 * Owns: the caller keeps the struct.
 * Writes: as many bytes of `usage` as its `struct_size` says; nothing on failure.
 * Threads: one at a time per transaction.
 * Status: OK, also after its end; INVALID_ARGUMENT for null, or for a size that no version of the struct has; INVALID_HANDLE; CLOSED;
 *   FORKED.
 * Safety: `usage` is null or begins with its size.
 */
corering_status corering_tx_get_usage(struct corering_tx *tx,
                                      struct corering_tx_usage *usage);

/**
 * Creates a savepoint.
 *
 * Owns: the transaction keeps it.
 * Writes: its number to `savepoint`, 0 on failure.
 * Threads: one at a time per transaction.
 * Status: OK; CONFLICT; TRANSACTION_ENDED; TRANSACTION_TOO_OLD; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED.
 * Safety: `savepoint` is writable.
 */
corering_status corering_tx_savepoint(struct corering_tx *tx,
                                      uint64_t *savepoint);

/**
 * Discards the writes and savepoints made since a savepoint. The savepoint itself stays. Reads
 * stay in the read set, and locked keys stay locked.
 *
 * Owns: nothing.
 * Writes: nothing.
 * Threads: one at a time per transaction.
 * Status: OK; NO_SAVEPOINT; CONFLICT; TRANSACTION_ENDED; TRANSACTION_TOO_OLD; INVALID_HANDLE; CLOSED; FORKED.
 * Safety: no pointers except the handle.
 */
corering_status corering_tx_rollback_to(struct corering_tx *tx,
                                        uint64_t savepoint);

/**
 * Releases a savepoint and all later ones. The writes stay.
 *
 * Owns: nothing.
 * Writes: nothing.
 * Threads: one at a time per transaction.
 * Status: OK; NO_SAVEPOINT; CONFLICT; TRANSACTION_ENDED; TRANSACTION_TOO_OLD; INVALID_HANDLE; CLOSED; FORKED.
 * Safety: no pointers except the handle.
 */
corering_status corering_tx_release(struct corering_tx *tx,
                                    uint64_t savepoint);

/**
 * Makes the commit conditional on fencing tokens. Unless all of them hold their locks at that
 * moment, the commit fails with FENCED.
 *
 * Owns: the caller keeps the guards; they are copied.
 * Writes: nothing.
 * Threads: one at a time per transaction.
 * Status: OK; CONFLICT; TRANSACTION_ENDED; TRANSACTION_TOO_OLD; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED.
 * Safety: `guards` has `count` guards, each with its name's bytes.
 */
corering_status corering_tx_guard(struct corering_tx *tx,
                                  const struct corering_guard *guards,
                                  size_t count);

/**
 * Commits the transaction. It ends whatever the status; the handle must still be freed.
 *
 * Owns: the caller keeps the handle.
 * Writes: the commit version to `version`, if not null; 0 if it wrote nothing.
 * Threads: one at a time per transaction; blocks until the commit is durable and visible on all
 *   shards.
 * Status: OK; CONFLICT: nothing was done, retry; FENCED; TRANSACTION_ENDED; TRANSACTION_TOO_OLD;
 *   INVALID_HANDLE; CLOSED; FORKED; BUSY; NO_SPACE; POISONED: call `corering_tx_fate` after the
 *   next open; INVALID_ARGUMENT for a transaction of `corering_transact`, which stays open; with
 *   blind updates, also those of `corering_tx_commit_results`.
 * Safety: `version` is null or writable.
 */
corering_status corering_tx_commit(struct corering_tx *tx, uint64_t *version);

/**
 * Like `corering_tx_commit`, and returns the results of the transaction's blind updates, as
 * `corering_batch_commit_results` does. Updates that were rolled back to a savepoint have none.
 *
 * Owns: the caller keeps the handle, and releases `results` with `corering_value_free`.
 * Writes: the commit version to `version`, if not null; `results`, zeroes if there are none.
 * Threads: as for `corering_tx_commit`.
 * Status: those of `corering_tx_commit`. If a blind update fails, nothing is written:
 *   CONDITION_FAILED; NOT_AN_INTEGER; OVERFLOW; INVALID_ARGUMENT for an append to a collection;
 *   VALUE_TOO_LARGE; BATCH_TOO_LARGE; NO_SESSION; CORRUPT; IO.
 * Safety: `version` is null or writable; `results` is writable.
 */
corering_status corering_tx_commit_results(struct corering_tx *tx,
                                           uint64_t *version,
                                           struct corering_value *results);

/**
 * Rolls the transaction back. The handle must still be freed.
 *
 * Owns: the caller keeps the handle.
 * Writes: nothing.
 * Threads: any; a call on another thread that waits for a key in this transaction returns
 *   TRANSACTION_ENDED.
 * Status: OK; TRANSACTION_ENDED; INVALID_HANDLE; CLOSED; FORKED.
 * Safety: no pointers except the handle.
 */
corering_status corering_tx_rollback(struct corering_tx *tx);

/**
 * Looks up the commit outcome of a transaction, also after the database was reopened. The
 * transaction must no longer be in progress.
 *
 * Owns: nothing.
 * Writes: the commit version to `version`, if not null; 0 if it did not commit.
 * Threads: any; may wait for writes in progress.
 * Status: OK if it committed; NOT_FOUND if it did not, or wrote nothing; TRANSACTION_TOO_OLD if
 *   its retention period has passed and the outcome is unknown; INVALID_ARGUMENT; INVALID_HANDLE;
 *   CLOSED; FORKED; POISONED; CORRUPT; IO.
 * Safety: `id` is null or an id; `version` is null or writable.
 */
corering_status corering_tx_fate(struct corering_db *db,
                                 const struct corering_tx_id *id,
                                 uint64_t *version);

/**
 * Runs `function` in a transaction and commits it, retrying until it succeeds or fails for a
 * reason other than contention. Each retry is a new transaction of the same age. It backs off
 * (`corering_tx_pause_ns`) and waits for its turn (`corering_tx_wait_turn`). `options` may be
 * null.
 *
 * `function` receives the transaction and `context`. It may run any number of times, so its side
 * effects outside the transaction must be safe to repeat. If it returns 0 or more, the transaction
 * is committed. If it returns CONFLICT or BUSY, as calls on the transaction may, it is retried.
 * Any other error aborts: nothing is written, and this call returns that error. `function` must
 * not commit. If it rolls back or frees the transaction, this call returns TRANSACTION_ENDED,
 * unless `function` aborts with an error.
 *
 * A commit with an unknown outcome, or a full disk, ends the loop: work that may have committed is
 * never retried. To call `corering_tx_fate` in that case, have `function` save the result of
 * `corering_tx_get_id`.
 *
 * Owns: the library owns the transaction; `function` must not keep it. Iterators that it created
 *   must still be freed.
 * Writes: the commit version to `version`, if not null; 0 if it wrote nothing.
 * Threads: any; `function` runs only in the calling thread, with no library lock held, and may
 *   call any function. Blocks until the commit is durable and visible on all shards.
 * Status: OK; the error that `function` aborted with; those of `corering_tx_begin` and
 *   `corering_tx_commit`, except CONFLICT and BUSY; INVALID_ARGUMENT for null, or if `function`
 *   returns a negative number that is not a status.
 * Safety: `options` is null or begins with its size; `version` is null or writable; `function` is a function of this type that can be
 *   called with `context`, and returns: no `longjmp` may leave it, and an exception that does ends the process.
 */
corering_status corering_transact(struct corering_db *db,
                                  const struct corering_tx_options *options,
                                  corering_tx_function function,
                                  void *context,
                                  uint64_t *version);

/**
 * Like `corering_transact`, and returns the results of the blind updates of the attempt that
 * committed, as `corering_batch_commit_results` does.
 *
 * Owns: as for `corering_transact`; the caller releases `results` with `corering_value_free`.
 * Writes: the commit version to `version`, if not null; `results`, zeroes if there are none.
 * Threads: as for `corering_transact`.
 * Status: as for `corering_transact`.
 * Safety: as for `corering_transact`; `results` is writable.
 */
corering_status corering_transact_results(struct corering_db *db,
                                          const struct corering_tx_options *options,
                                          corering_tx_function function,
                                          void *context,
                                          uint64_t *version,
                                          struct corering_value *results);

/**
 * Returns the backoff before retrying a transaction that has already failed `attempt` times. It is
 * random, below a limit that starts at 50 us and doubles with each attempt up to 5 ms. `again` is
 * as in `corering_tx_options`. The backoff is 0 if the conflicting keys are known, because the
 * retry then waits for its turn (`corering_tx_wait_turn`).
 *
 * Owns: nothing.
 * Writes: `nanoseconds`, 0 on failure.
 * Threads: any; does not wait.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED.
 * Safety: `nanoseconds` is writable.
 */
corering_status corering_tx_pause_ns(struct corering_db *db,
                                     uint64_t again,
                                     uint32_t attempt,
                                     uint64_t *nanoseconds);

/**
 * Waits for the turn of a retried transaction; call it before anything else on the transaction. It
 * locks the keys on which earlier attempts conflicted, like `corering_tx_get_for_update`, each
 * after all older transactions that want the key have had it. Without this call, the retry may
 * lose the same conflict again. It returns at once for a transaction that is not a retry.
 *
 * Owns: the caller keeps the handle.
 * Writes: nothing.
 * Threads: one at a time per transaction; blocks. Rolling the transaction back in another thread
 *   ends the wait.
 * Status: OK; CONFLICT: an older transaction needed a key, retry; TRANSACTION_ENDED;
 *   TRANSACTION_TOO_OLD; INVALID_HANDLE; CLOSED; FORKED; POISONED.
 * Safety: no pointers except the handle.
 */
corering_status corering_tx_wait_turn(struct corering_tx *tx);

/**
 * Asynchronous `corering_tx_wait_turn`: the turn arrives as a completion of kind CORERING_OP_TURN.
 *
 * Owns: the caller keeps the handle.
 * Writes: nothing.
 * Threads: one at a time per transaction; does not wait.
 * Status: OK; BUSY if the queue has too many waits; CONFLICT; TRANSACTION_ENDED; TRANSACTION_TOO_OLD; INVALID_ARGUMENT for the transaction
 *   of another database; INVALID_HANDLE; CLOSED; FORKED.
 * Safety: no pointers except the handles.
 */
corering_status corering_queue_wait_turn(struct corering_queue *queue,
                                         struct corering_tx *tx,
                                         uint64_t user_data);

/**
 * Asynchronous `corering_tx_commit`: the outcome arrives as a completion of kind
 * CORERING_OP_COMMIT. The handle may be freed at once. If the transaction has blind updates, the
 * completion's `value` holds their results, as in `corering_tx_commit_results`, and must be freed.
 *
 * Owns: the caller keeps the handle.
 * Writes: nothing.
 * Threads: one at a time per transaction; does not wait for the disk.
 * Status: OK; BUSY if the queue is full: the transaction is still open; INVALID_ARGUMENT, also for
 *   a transaction of another database or of `corering_transact`; INVALID_HANDLE; CLOSED; FORKED.
 * Safety: no pointers except the handles.
 */
corering_status corering_queue_commit(struct corering_queue *queue,
                                      struct corering_tx *tx,
                                      uint64_t user_data);

/**
 * Gets the value of a key from the transaction's snapshot or from its own writes, whose `version`
 * is UINT64_MAX. It sees its blind updates too, or fails as they would (`corering_tx_incr`).
 * `options` may be null.
 *
 * Owns: the caller owns the value and releases it with `corering_value_free`.
 * Writes: `value`, zeroes if there is none.
 * Threads: one at a time per transaction; does not wait.
 * Status: OK; NOT_FOUND; CONFLICT; TRANSACTION_ENDED; TRANSACTION_TOO_OLD; TRANSACTION_TOO_LARGE; INVALID_ARGUMENT; INVALID_HANDLE;
 *   CLOSED; FORKED; KEY_TOO_LARGE; TOO_MANY_HANDLES; CORRUPT; IO.
 * Safety: `key` has `key_len` bytes; `options` is null or begins with its size; `value` is writable.
 */
corering_status corering_tx_get(struct corering_tx *tx,
                                const void *key,
                                size_t key_len,
                                const struct corering_read_options *options,
                                struct corering_value *value);

/**
 * Locks a key and gets its latest value. No other transaction can change or lock the key until
 * this one ends. Conflicts follow wound-wait: the call waits for an older holder, and takes the
 * lock from a younger one. `options` may be null.
 *
 * Owns: the caller owns the value and releases it with `corering_value_free`.
 * Writes: `value`, zeroes if there is none.
 * Threads: one at a time per transaction; blocks while an older transaction holds the key lock.
 * Status: OK; NOT_FOUND: the key does not exist, but is locked; CONFLICT; TRANSACTION_ENDED;
 *   TRANSACTION_TOO_OLD; TRANSACTION_TOO_LARGE; READ_ONLY; INVALID_ARGUMENT; INVALID_HANDLE;
 *   CLOSED; FORKED; KEY_TOO_LARGE; TOO_MANY_HANDLES; POISONED; CORRUPT; IO.
 * Safety: `key` has `key_len` bytes; `options` is null or begins with its size; `value` is writable.
 */
corering_status corering_tx_get_for_update(struct corering_tx *tx,
                                           const void *key,
                                           size_t key_len,
                                           const struct corering_read_options *options,
                                           struct corering_value *value);

/**
 * Stores a value under a key when the transaction commits. `options` may be null; its keyspace,
 * expiry and session apply. If that session has ended, this call or the commit returns NO_SESSION.
 *
 * Owns: the caller keeps key and value; they are copied.
 * Writes: nothing.
 * Threads: one at a time per transaction; does not wait.
 * Status: OK; CONFLICT; TRANSACTION_ENDED; TRANSACTION_TOO_OLD; TRANSACTION_TOO_LARGE; READ_ONLY; INVALID_ARGUMENT; INVALID_HANDLE;
 *   CLOSED; FORKED; KEY_TOO_LARGE; VALUE_TOO_LARGE.
 * Safety: `key` has `key_len` bytes, `value` has `value_len`; `options` is null or begins with its size.
 */
corering_status corering_tx_put(struct corering_tx *tx,
                                const void *key,
                                size_t key_len,
                                const void *value,
                                size_t value_len,
                                const struct corering_write_options *options);

/**
 * Removes a key when the transaction commits. It does not report whether the key existed, since
 * that would be a read. `options` may be null; its keyspace applies.
 *
 * Owns: the caller keeps the key; it is copied.
 * Writes: nothing.
 * Threads: one at a time per transaction; does not wait.
 * Status: OK; CONFLICT; TRANSACTION_ENDED; TRANSACTION_TOO_OLD; TRANSACTION_TOO_LARGE; READ_ONLY; INVALID_ARGUMENT; INVALID_HANDLE;
 *   CLOSED; FORKED; KEY_TOO_LARGE.
 * Safety: `key` has `key_len` bytes; `options` is null or begins with its size.
 */
corering_status corering_tx_delete(struct corering_tx *tx,
                                   const void *key,
                                   size_t key_len,
                                   const struct corering_write_options *options);

/**
 * Stores a value under a key when the transaction commits, if `condition` holds for the value that
 * the transaction sees. The check is a read, and is validated at the commit. `options` may be
 * null, and applies as in `corering_tx_put`.
 *
 * Owns: the caller keeps key, value and condition; they are copied.
 * Writes: nothing.
 * Threads: one at a time per transaction; does not wait.
 * Status: OK; REFUSED: the condition does not hold, the transaction is still open; CONFLICT; TRANSACTION_ENDED; TRANSACTION_TOO_OLD;
 *   TRANSACTION_TOO_LARGE; READ_ONLY; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; VALUE_TOO_LARGE; CORRUPT; IO.
 * Safety: `key` has `key_len` bytes, `value` has `value_len`, the condition's `expected` has
 *   `expected_len`; `options` is null or begins with its size.
 */
corering_status corering_tx_put_if(struct corering_tx *tx,
                                   const void *key,
                                   size_t key_len,
                                   const void *value,
                                   size_t value_len,
                                   const struct corering_condition *condition,
                                   const struct corering_write_options *options);

/**
 * Creates an iterator over a range of keys as the transaction sees it, merged with its own writes.
 * The range is read one page at a time. Keys beyond the current page have not been read yet, so
 * others may change them, and later writes of the transaction appear there. `options` may be null
 * for all keys of keyspace 0; it must not name a snapshot.
 *
 * Owns: the caller owns the iterator and releases it with `corering_iterator_free`. It returns
 *   TRANSACTION_ENDED once the transaction has ended, and CLOSED once that was freed.
 * Writes: the handle to `iterator`, null on failure.
 * Threads: one at a time per transaction, including its iterators; does not wait.
 * Status: OK, also if the range is empty; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED;
 *   KEY_TOO_LARGE; TRANSACTION_ENDED; TOO_MANY_HANDLES. Calls on the iterator may also return
 *   CONFLICT, TRANSACTION_ENDED, TRANSACTION_TOO_OLD and TRANSACTION_TOO_LARGE.
 * Safety: `options` is null or begins with its size, its bounds have the stated lengths;
 *   `iterator` is writable.
 */
corering_status corering_tx_scan(struct corering_tx *tx,
                                 const struct corering_scan_options *options,
                                 struct corering_iterator **iterator);

/**
 * Asynchronous `corering_tx_get_for_update`: the grant arrives as a completion of kind
 * CORERING_OP_GET_FOR_UPDATE. Its value is read when the completion is reaped. Rolling the
 * transaction back ends the wait.
 *
 * Owns: the caller keeps the key; it is copied.
 * Writes: nothing.
 * Threads: one at a time per transaction; does not wait.
 * Status: OK; BUSY if the queue has too many waits; CONFLICT; TRANSACTION_ENDED; TRANSACTION_TOO_OLD; READ_ONLY; INVALID_ARGUMENT, also for
 *   the transaction of another database; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE.
 * Safety: `key` has `key_len` bytes; `options` is null or begins with its size.
 */
corering_status corering_queue_get_for_update(struct corering_queue *queue,
                                              struct corering_tx *tx,
                                              const void *key,
                                              size_t key_len,
                                              const struct corering_read_options *options,
                                              uint64_t user_data);

/**
 * The first phase of a two-phase commit: validates the transaction, stores it durably under a name
 * of 1 to 255 bytes, and ends it. Its keys are held, also over restarts, until
 * `corering_prepared_commit` or `corering_prepared_rollback`. Other calls that use them fail with
 * BUSY, or with CONFLICT in a transaction or snapshot.
 *
 * Owns: the caller keeps the handle and the name, and releases `results` with `corering_value_free`.
 * Writes: `results`, if not null, as `corering_tx_commit_results` does.
 * Threads: one at a time per transaction; blocks until the prepare is durable.
 * Status: those of `corering_tx_commit_results`; WRONG_STATE if the name is prepared, or was resolved
 *   in the last ten minutes; UNSUPPORTED during the upgrade of a cluster. After INVALID_ARGUMENT for
 *   the name, the transaction stays open.
 * Safety: `name` has `name_len` bytes; `results` is null or writable.
 */
corering_status corering_tx_prepare(struct corering_tx *tx,
                                    const void *name,
                                    size_t name_len,
                                    struct corering_value *results);

/**
 * Lists the prepared transactions, oldest first. Each entry of the list is a `uint64_t` with the time
 * of the prepare in Unix milliseconds, one byte with the length of the name, and the name. Entries
 * are not aligned.
 *
 * Owns: the caller owns `list` and releases it with `corering_value_free`.
 * Writes: `list`, which is empty if there are none.
 * Threads: any; may wait for writes in progress.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; TOO_MANY_HANDLES; BUSY; POISONED.
 * Safety: `list` is writable.
 */
corering_status corering_prepared_list(struct corering_db *db,
                                       struct corering_value *list);

/**
 * Commits a prepared transaction. For ten minutes, a repeated call has the same result.
 *
 * Owns: the caller keeps the name.
 * Writes: the commit version to `version`, if not null.
 * Threads: any; blocks until the commit is durable and visible on all shards.
 * Status: OK; UNKNOWN_ID; WRONG_STATE if it was rolled back; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED;
 *   FORKED; BUSY; NO_SPACE; POISONED: repeat the call after the next open; CORRUPT; IO.
 * Safety: `name` has `name_len` bytes; `version` is null or writable.
 */
corering_status corering_prepared_commit(struct corering_db *db,
                                         const void *name,
                                         size_t name_len,
                                         uint64_t *version);

/**
 * Rolls a prepared transaction back. For ten minutes, a repeated call has the same result, and a
 * prepare of the name fails even if the name was unknown.
 *
 * Owns: the caller keeps the name.
 * Writes: nothing.
 * Threads: any; blocks until the rollback is durable.
 * Status: OK; NOT_FOUND; WRONG_STATE if it was committed; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED;
 *   FORKED; BUSY; NO_SPACE; POISONED: repeat the call after the next open; CORRUPT; IO.
 * Safety: `name` has `name_len` bytes.
 */
corering_status corering_prepared_rollback(struct corering_db *db,
                                           const void *name,
                                           size_t name_len);

/**
 * Appends bytes to the value of a key. A missing key is created with the expiry and session of
 * `options`, which may be null; an existing key keeps its own. The first append to a value of
 * 15 KiB or more rewrites it in pieces. Later ones log only the pieces that change, unless the
 * database keeps a history for watches.
 *
 * Owns: the caller keeps key and value.
 * Writes: the new length of the value to `new_len`, if not null.
 * Threads: any; blocks until the write is as durable as requested.
 * Status: OK; INVALID_ARGUMENT, also if the key holds a collection; FENCED; NO_SESSION;
 *   WRONG_SECRET; READ_ONLY; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; VALUE_TOO_LARGE, also if
 *   the result would be; BUSY; NO_SPACE; POISONED; CORRUPT; IO.
 * Safety: `key` has `key_len` bytes, `value` has `value_len`; `options` is null or begins with its
 *   size; `new_len` is null or writable.
 */
corering_status corering_append(struct corering_db *db,
                                const void *key,
                                size_t key_len,
                                const void *value,
                                size_t value_len,
                                const struct corering_write_options *options,
                                size_t *new_len);

/**
 * Removes a key if `condition` holds for its current value. `options` may be null.
 *
 * Owns: the caller keeps key and condition.
 * Writes: whether a key was removed to `existed`, if not null. To `current`, if not null: if
 *   refused, the version of the current value; otherwise, or if there is none, 0.
 * Threads: any; blocks until the write, or the value that caused the refusal, is as durable as
 *   requested.
 * Status: OK; REFUSED; FENCED; READ_ONLY; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED;
 *   KEY_TOO_LARGE; VALUE_TOO_LARGE; BUSY; NO_SPACE; POISONED; CORRUPT; IO.
 * Safety: `key` has `key_len` bytes, the condition's `expected` has `expected_len`; `options` is
 *   null or begins with its size; `existed` and `current` are null or writable.
 */
corering_status corering_delete_if(struct corering_db *db,
                                   const void *key,
                                   size_t key_len,
                                   const struct corering_condition *condition,
                                   const struct corering_write_options *options,
                                   bool *existed,
                                   uint64_t *current);

/**
 * Sets the expiry of a key to that of `options`. Null options, or options without an expiry,
 * remove the key's expiry. A time in the past removes the key. Otherwise the key keeps its value,
 * of any type, and its session, and gets a new version; watches report a put. A long value is
 * logged as by `corering_append`.
 *
 * Owns: the caller keeps the key.
 * Writes: nothing.
 * Threads: any; blocks until the write is as durable as requested.
 * Status: OK; NOT_FOUND; FENCED; READ_ONLY; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED;
 *   KEY_TOO_LARGE; BUSY; NO_SPACE; POISONED; CORRUPT; IO.
 * Safety: `key` has `key_len` bytes; `options` is null or begins with its size.
 */
corering_status corering_expire(struct corering_db *db,
                                const void *key,
                                size_t key_len,
                                const struct corering_write_options *options);

/**
 * Adds an increment to the batch. The commit applies it as `corering_incr` does. Its result is the
 * new number. `options` may be null; its keyspace, expiry and session apply. A `ttl_ms` counts
 * from this call.
 *
 * This is a blind update: the commit computes it from the latest value, after the earlier writes
 * of the batch. If it fails there, the commit fails and writes nothing.
 * `corering_batch_commit_results` returns its result. Durability and guards in `options` are
 * treated as in `corering_batch_put`.
 *
 * Owns: the caller keeps the key; it is copied.
 * Writes: to `index`, if not null, the position of its result: the number of earlier blind updates
 *   in the batch.
 * Threads: one at a time per batch; does not wait.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; BATCH_TOO_LARGE.
 * Safety: `key` has `key_len` bytes; `options` is null or begins with its size; `index` is null or
 *   writable.
 */
corering_status corering_batch_incr(struct corering_batch *batch,
                                    const void *key,
                                    size_t key_len,
                                    int64_t by,
                                    const struct corering_write_options *options,
                                    size_t *index);

/**
 * Adds an append to the batch. The commit applies it as `corering_append` does. Its result is the
 * new length. `options` may be null; its keyspace applies, and its expiry and session apply to a
 * new key. A `ttl_ms` counts from this call.
 *
 * This is a blind update; see `corering_batch_incr`.
 *
 * Owns: the caller keeps key and value; they are copied.
 * Writes: to `index`, if not null, the position of its result: the number of earlier blind updates
 *   in the batch.
 * Threads: one at a time per batch; does not wait.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; VALUE_TOO_LARGE;
 *   BATCH_TOO_LARGE.
 * Safety: `key` has `key_len` bytes, `value` has `value_len`; `options` is null or begins with its
 *   size; `index` is null or writable.
 */
corering_status corering_batch_append(struct corering_batch *batch,
                                      const void *key,
                                      size_t key_len,
                                      const void *value,
                                      size_t value_len,
                                      const struct corering_write_options *options,
                                      size_t *index);

/**
 * Adds a conditional delete to the batch. The commit applies it if `condition` holds then, and
 * otherwise fails with CONDITION_FAILED. Its result is 1 if the key existed, else 0. `options` may
 * be null; its keyspace applies.
 *
 * This is a blind update; see `corering_batch_incr`.
 *
 * Owns: the caller keeps key and condition; they are copied.
 * Writes: to `index`, if not null, the position of its result: the number of earlier blind updates
 *   in the batch.
 * Threads: one at a time per batch; does not wait.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; VALUE_TOO_LARGE;
 *   BATCH_TOO_LARGE.
 * Safety: `key` has `key_len` bytes, the condition's `expected` has `expected_len`; `options` is
 *   null or begins with its size; `index` is null or writable.
 */
corering_status corering_batch_delete_if(struct corering_batch *batch,
                                         const void *key,
                                         size_t key_len,
                                         const struct corering_condition *condition,
                                         const struct corering_write_options *options,
                                         size_t *index);

/**
 * Adds a sequential put to the batch. The commit applies it as `corering_put_sequential` does. Its
 * result is the generated number: the key is `prefix` followed by that number in 20 decimal
 * digits, with leading zeros. `options` may be null; its keyspace, expiry and session apply. A
 * `ttl_ms` counts from this call.
 *
 * This is a blind update; see `corering_batch_incr`.
 *
 * Owns: the caller keeps prefix and value; they are copied.
 * Writes: to `index`, if not null, the position of its result: the number of earlier blind updates
 *   in the batch.
 * Threads: one at a time per batch; does not wait.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; VALUE_TOO_LARGE;
 *   BATCH_TOO_LARGE.
 * Safety: `prefix` has `prefix_len` bytes, `value` has `value_len`; `options` is null or begins
 *   with its size; `index` is null or writable.
 */
corering_status corering_batch_put_sequential(struct corering_batch *batch,
                                              const void *prefix,
                                              size_t prefix_len,
                                              const void *value,
                                              size_t value_len,
                                              const struct corering_write_options *options,
                                              size_t *index);

/**
 * Adds an expiry change to the batch. The commit applies it as `corering_expire` does, and a
 * missing key is not an error. Its result is 1 if the key existed, else 0. `options` may be null;
 * its keyspace and expiry apply, and without an expiry the key's expiry is removed. A `ttl_ms`
 * counts from this call.
 *
 * This is a blind update; see `corering_batch_incr`.
 *
 * Owns: the caller keeps the key; it is copied.
 * Writes: to `index`, if not null, the position of its result: the number of earlier blind updates
 *   in the batch.
 * Threads: one at a time per batch; does not wait.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; BATCH_TOO_LARGE.
 * Safety: `key` has `key_len` bytes; `options` is null or begins with its size; `index` is null or
 *   writable.
 */
corering_status corering_batch_expire(struct corering_batch *batch,
                                      const void *key,
                                      size_t key_len,
                                      const struct corering_write_options *options,
                                      size_t *index);

/**
 * Adds an increment to the transaction. The commit applies it as `corering_incr` does. Its result
 * is the new number. `options` may be null; its keyspace, expiry and session apply. A `ttl_ms`
 * counts from this call.
 *
 * This is a blind update: the commit computes it from the latest value, after the earlier writes
 * of the transaction. If it fails there, the commit fails and writes nothing.
 * `corering_tx_commit_results` returns its result. It is not a read, so transactions that only
 * update a key do not conflict over it. If another transaction has locked the key, the younger of
 * the two gets CONFLICT.
 *
 * A later get or scan of the key sees the update, or fails with the status that the update would
 * have, and makes the transaction depend on the key. A rollback to a savepoint discards the
 * update, and its index is used again. A transaction can have 1048576 blind updates.
 *
 * Owns: the caller keeps the key; it is copied.
 * Writes: to `index`, if not null, the position of its result: the number of earlier blind updates
 *   in the transaction.
 * Threads: one at a time per transaction; does not wait.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; CONFLICT;
 *   TRANSACTION_ENDED; TRANSACTION_TOO_OLD; TRANSACTION_TOO_LARGE; READ_ONLY; NO_SESSION;
 *   WRONG_SECRET.
 * Safety: `key` has `key_len` bytes; `options` is null or begins with its size; `index` is null or
 *   writable.
 */
corering_status corering_tx_incr(struct corering_tx *tx,
                                 const void *key,
                                 size_t key_len,
                                 int64_t by,
                                 const struct corering_write_options *options,
                                 size_t *index);

/**
 * Adds an append to the transaction. The commit applies it as `corering_append` does. Its result
 * is the new length. `options` may be null; its keyspace applies, and its expiry and session apply
 * to a new key. A `ttl_ms` counts from this call.
 *
 * This is a blind update; see `corering_tx_incr`.
 *
 * Owns: the caller keeps key and value; they are copied.
 * Writes: to `index`, if not null, the position of its result: the number of earlier blind updates
 *   in the transaction.
 * Threads: one at a time per transaction; does not wait.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; VALUE_TOO_LARGE;
 *   CONFLICT; TRANSACTION_ENDED; TRANSACTION_TOO_OLD; TRANSACTION_TOO_LARGE; READ_ONLY;
 *   NO_SESSION; WRONG_SECRET.
 * Safety: `key` has `key_len` bytes, `value` has `value_len`; `options` is null or begins with its
 *   size; `index` is null or writable.
 */
corering_status corering_tx_append(struct corering_tx *tx,
                                   const void *key,
                                   size_t key_len,
                                   const void *value,
                                   size_t value_len,
                                   const struct corering_write_options *options,
                                   size_t *index);

/**
 * Adds a conditional delete to the transaction. The commit applies it if `condition` holds then,
 * and otherwise fails with CONDITION_FAILED. Its result is 1 if the key existed, else 0. `options`
 * may be null; its keyspace applies.
 *
 * This is a blind update; see `corering_tx_incr`. Unlike `corering_tx_put_if`, it does not read
 * the key.
 *
 * Owns: the caller keeps key and condition; they are copied.
 * Writes: to `index`, if not null, the position of its result: the number of earlier blind updates
 *   in the transaction.
 * Threads: one at a time per transaction; does not wait.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; VALUE_TOO_LARGE;
 *   CONFLICT; TRANSACTION_ENDED; TRANSACTION_TOO_OLD; TRANSACTION_TOO_LARGE; READ_ONLY;
 *   NO_SESSION; WRONG_SECRET.
 * Safety: `key` has `key_len` bytes, the condition's `expected` has `expected_len`; `options` is
 *   null or begins with its size; `index` is null or writable.
 */
corering_status corering_tx_delete_if(struct corering_tx *tx,
                                      const void *key,
                                      size_t key_len,
                                      const struct corering_condition *condition,
                                      const struct corering_write_options *options,
                                      size_t *index);

/**
 * Adds a sequential put to the transaction. The commit applies it as `corering_put_sequential`
 * does. Its result is the generated number: the key is `prefix` followed by that number in 20
 * decimal digits, with leading zeros. `options` may be null; its keyspace, expiry and session
 * apply. A `ttl_ms` counts from this call.
 *
 * This is a blind update; see `corering_tx_incr`. The transaction's own gets and scans do not see
 * the new key.
 *
 * Owns: the caller keeps prefix and value; they are copied.
 * Writes: to `index`, if not null, the position of its result: the number of earlier blind updates
 *   in the transaction.
 * Threads: one at a time per transaction; does not wait.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; VALUE_TOO_LARGE;
 *   CONFLICT; TRANSACTION_ENDED; TRANSACTION_TOO_OLD; TRANSACTION_TOO_LARGE; READ_ONLY;
 *   NO_SESSION; WRONG_SECRET.
 * Safety: `prefix` has `prefix_len` bytes, `value` has `value_len`; `options` is null or begins
 *   with its size; `index` is null or writable.
 */
corering_status corering_tx_put_sequential(struct corering_tx *tx,
                                           const void *prefix,
                                           size_t prefix_len,
                                           const void *value,
                                           size_t value_len,
                                           const struct corering_write_options *options,
                                           size_t *index);

/**
 * Adds an expiry change to the transaction. The commit applies it as `corering_expire` does, and a
 * missing key is not an error. Its result is 1 if the key existed, else 0. `options` may be null;
 * its keyspace and expiry apply, and without an expiry the key's expiry is removed. A `ttl_ms`
 * counts from this call.
 *
 * This is a blind update; see `corering_tx_incr`.
 *
 * Owns: the caller keeps the key; it is copied.
 * Writes: to `index`, if not null, the position of its result: the number of earlier blind updates
 *   in the transaction.
 * Threads: one at a time per transaction; does not wait.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; CONFLICT;
 *   TRANSACTION_ENDED; TRANSACTION_TOO_OLD; TRANSACTION_TOO_LARGE; READ_ONLY; NO_SESSION;
 *   WRONG_SECRET.
 * Safety: `key` has `key_len` bytes; `options` is null or begins with its size; `index` is null or
 *   writable.
 */
corering_status corering_tx_expire(struct corering_tx *tx,
                                   const void *key,
                                   size_t key_len,
                                   const struct corering_write_options *options,
                                   size_t *index);

/**
 * Like `corering_batch_commit`, and returns the results of the batch's blind updates. The bytes of
 * `results` are one `int64_t` for each update, in the order in which they were added, and in the
 * machine's byte order. They may be unaligned, so read them with `memcpy`. If the limit on open
 * handles is reached, the commit succeeds without results.
 *
 * Owns: the caller keeps the batch, and releases `results` with `corering_value_free`.
 * Writes: the commit version to `version`, if not null, 0 if nothing was written; `results`, zeroes
 *   if there are none.
 * Threads: as for `corering_batch_commit`.
 * Status: those of `corering_batch_commit`. If a blind update fails, nothing is written:
 *   CONDITION_FAILED; NOT_AN_INTEGER; OVERFLOW; INVALID_ARGUMENT for an append to a collection;
 *   VALUE_TOO_LARGE; CORRUPT; IO.
 * Safety: `options` is null or begins with its size; `version` is null or writable; `results` is
 *   writable.
 */
corering_status corering_batch_commit_results(struct corering_batch *batch,
                                              const struct corering_write_options *options,
                                              uint64_t *version,
                                              struct corering_value *results);

/**
 * Deletes all keys of a range, atomically on all shards. The time does not depend on the number of
 * keys; compaction frees their space later. `range` gives the keyspace, bounds and prefix as for a
 * scan, and must not have a limit, a snapshot or CORERING_SCAN_STRINGS_ONLY. **A null bound is no
 * bound**, so set CORERING_SCAN_BOUNDED unless you mean to delete to the end. `options` may be null;
 * its guards and durability apply. With several shards the call always waits for the disk.
 *
 * Owns: the caller keeps both options.
 * Writes: to `version`, if not null, the commit's version. It may be 0 if the bounds allow no key.
 * Threads: any; blocks until the write is durable.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; BUSY; NO_SPACE; POISONED;
 *   the failures of guards.
 * Safety: `range` and `options` begin with their size, the bounds have the stated lengths; `version`
 *   is null or writable.
 */
corering_status corering_delete_range(struct corering_db *db,
                                      const struct corering_scan_options *range,
                                      const struct corering_write_options *options,
                                      uint64_t *version);

/**
 * Adds a range delete to the batch; see `corering_delete_range`. It also deletes the batch's earlier
 * writes in the range, and not its later ones. Submit the batch to a queue to delete without blocking.
 *
 * Owns: the caller keeps `range`; its bounds are copied.
 * Writes: nothing.
 * Threads: one at a time per batch; does not wait.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; BATCH_TOO_LARGE.
 * Safety: `range` begins with its size, its bounds have the stated lengths.
 */
corering_status corering_batch_delete_range(struct corering_batch *batch,
                                            const struct corering_scan_options *range);

/**
 * Deletes a range in the transaction; see `corering_delete_range`. It also deletes the
 * transaction's earlier writes in the range, and later reads see that. It is not a read: the commit
 * also deletes keys that others have written in the meantime.
 *
 * Owns: the caller keeps `range`; its bounds are copied.
 * Writes: nothing.
 * Threads: one at a time per transaction; does not wait.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; READ_ONLY; CONFLICT;
 *   TRANSACTION_ENDED; TRANSACTION_TOO_OLD; TRANSACTION_TOO_LARGE.
 * Safety: `range` begins with its size, its bounds have the stated lengths.
 */
corering_status corering_tx_delete_range(struct corering_tx *tx,
                                         const struct corering_scan_options *range);

/**
 * The number of the keyspace with this name, which has 1 to 255 bytes. Use it as `keyspace` in any
 * options. It is the same after a restart and in backups, until the keyspace is dropped.
 *
 * Names get the numbers from 65279 down to 32768, skipping those that hold keys. A program that
 * also chooses numbers itself should stay below 32768.
 *
 * Owns: the caller keeps the name.
 * Writes: `keyspace`, 0 unless the status is OK.
 * Threads: any; blocks until a new keyspace is durable.
 * Status: OK; NOT_FOUND; INVALID_ARGUMENT, also for a new name in a read-only database; INVALID_HANDLE; CLOSED;
 *   FORKED; KEY_TOO_LARGE; BUSY; NO_SPACE; POISONED; CORRUPT; IO.
 * Safety: `name` has `name_len` bytes; `keyspace` is writable.
 */
corering_status corering_keyspace_open(struct corering_db *db,
                                       const void *name,
                                       size_t name_len,
                                       uint32_t flags,
                                       uint32_t *keyspace);

/**
 * Lists the named keyspaces, ordered by name. Each entry of the list is one byte with the length of
 * the name, followed by the name. `corering_count` and `corering_estimate` give their sizes.
 *
 * Owns: the caller owns `names` and releases it with `corering_value_free`.
 * Writes: `names`, which is empty if there are none.
 * Threads: any; runs in the calling thread, without waiting for a write.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; TOO_MANY_HANDLES; CORRUPT; IO.
 * Safety: `names` is writable.
 */
corering_status corering_keyspace_list(struct corering_db *db, struct corering_value *names);

/**
 * Deletes a named keyspace with all its keys, in constant time. Calls with its number fail with
 * INVALID_ARGUMENT from then on, except for reads from a snapshot. The name gets a new number if it is
 * opened again; the old one is reused only after all others.
 *
 * Owns: the caller keeps the name.
 * Writes: nothing.
 * Threads: any; blocks until the drop is durable.
 * Status: OK; NOT_FOUND; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; BUSY; NO_SPACE;
 *   POISONED; CORRUPT; IO.
 * Safety: `name` has `name_len` bytes.
 */
corering_status corering_keyspace_drop(struct corering_db *db,
                                       const void *name,
                                       size_t name_len);

/**
 * The counters of one shard (0, 1, …), or of all together with CORERING_ALL_SHARDS.
 *
 * Owns: the caller keeps the struct.
 * Writes: as many bytes of `stats` as its `struct_size` says; nothing on failure.
 * Threads: any.
 * Status: OK; INVALID_ARGUMENT for null, a struct_size that no version has, or a shard that does
 *   not exist; INVALID_HANDLE; CLOSED; FORKED.
 * Safety: `stats` is null or begins with its size.
 */
corering_status corering_get_stats(struct corering_db *db,
                                   uint32_t shard,
                                   struct corering_stats *stats);

/**
 * Fills `options` with the defaults: all keys of keyspace 0, from now on. That is CORERING_WATCH_PREFIX with an empty `key`, so a `key`
 * that is set afterwards is a prefix until the flag is cleared.
 *
 * Owns: the caller keeps the struct.
 * Writes: `struct_size` bytes at `options`.
 * Threads: any.
 * Status: OK; INVALID_ARGUMENT for null, or for a size that no version of the struct has.
 * Safety: `options` has space for `struct_size` bytes.
 */
corering_status corering_watch_options_init(struct corering_watch_options *options,
                                            size_t struct_size);

/**
 * Creates a watch. Each change after the start is delivered once, in commit order, when it becomes
 * visible to readers. `options` may be null for all keys of keyspace 0, starting now.
 * `corering_watch_next` reports if the changes after `from` are no longer retained.
 *
 * Owns: the caller owns the watch and releases it with `corering_watch_free`. The keys are copied.
 * Writes: the handle to `watch`, null on failure.
 * Threads: any; does not wait for the disk.
 * Status: OK; INVALID_ARGUMENT, also for a `from` beyond the latest commit; INVALID_HANDLE;
 *   CLOSED; FORKED; KEY_TOO_LARGE; TOO_MANY_HANDLES; POISONED.
 * Safety: `options` is null or begins with its size, and its `key` and `upper` have their
 *   lengths; `watch` is writable.
 */
corering_status corering_watch_new(struct corering_db *db,
                                   const struct corering_watch_options *options,
                                   struct corering_watch **watch);

/**
 * Returns the next change, waiting up to `wait_ms`; 0 does not wait, and CORERING_WAIT_FOREVER has
 * no timeout.
 *
 * Owns: the watch owns the bytes; they are valid until the next call of this function on this
 *   watch, or until the watch is freed.
 * Writes: `change`, zeroes if there is none.
 * Threads: one at a time per watch.
 * Status: OK; END on timeout; LAGGED if the consumer fell behind, or COMPACTED if the changes are
 *   no longer retained: `corering_watch_progress` returns the version to watch from; CLOSED, after
 *   the queued changes, also if the database was closed or the watch was freed during the call;
 *   INVALID_ARGUMENT; INVALID_HANDLE; FORKED; POISONED; CORRUPT; IO.
 * Safety: `change` is writable.
 */
corering_status corering_watch_next(struct corering_watch *watch,
                                    uint64_t wait_ms,
                                    struct corering_change *change);

/**
 * Returns the value that the key had before the change that `corering_watch_next` returned last.
 * The watch must have CORERING_WATCH_PREVIOUS. `previous` gets the key, and the value with its own
 * version and expiry. A deletion that reports an expiry has the expired value, unless a flush or
 * compaction has already dropped it.
 *
 * A watch that starts now has the previous value of every change. The log does not store previous
 * values, so a watch with CORERING_WATCH_FROM lacks them for the changes that it replays. Those
 * are the commits up to the moment when it has caught up, including some made after its creation.
 * A bulk load that is too large for a batch reads no previous values either.
 *
 * Owns: the watch owns the bytes; they are valid as long as those of the change.
 * Writes: `previous`; zeroes unless the status is OK.
 * Threads: the thread that reads the changes.
 * Status: OK; NOT_FOUND if the key did not exist or had expired; UNAVAILABLE, which is positive,
 *   if the change was replayed or the old value is in a damaged block; INVALID_ARGUMENT, also
 *   without the flag or if the last `corering_watch_next` returned no change; INVALID_HANDLE;
 *   CLOSED if the watch was freed; FORKED.
 * Safety: `previous` is writable.
 */
corering_status corering_watch_previous(struct corering_watch *watch,
                                        struct corering_change *previous);

/**
 * Returns the version up to which all changes were read. It advances even if the watched keys do
 * not change. A new watch from this version misses nothing. After COMPACTED, it is the earliest
 * version that a watch can start from.
 *
 * Owns: nothing.
 * Writes: `version`, 0 on failure.
 * Threads: the thread that reads the changes.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED if the watch was freed; FORKED.
 * Safety: `version` is writable.
 */
corering_status corering_watch_progress(struct corering_watch *watch, uint64_t *version);

/**
 * Requests one completion of kind CORERING_OP_WATCH for when the watch has a change or has ended.
 * After it arrives, call `corering_watch_next` with a `wait_ms` of 0 until END, then request the
 * next. A second request, or freeing the watch, completes a pending request with CLOSED.
 *
 * Owns: the caller keeps queue and watch.
 * Writes: nothing.
 * Threads: any; does not wait.
 * Status: OK; BUSY if the queue has too many waits; INVALID_ARGUMENT for a watch of another database; INVALID_HANDLE; CLOSED; FORKED.
 * Safety: no pointers except the handles.
 */
corering_status corering_queue_watch(struct corering_queue *queue,
                                     struct corering_watch *watch,
                                     uint64_t user_data);

/**
 * Frees a watch. A thread blocked in `corering_watch_next` returns CLOSED.
 *
 * Owns: the handle and the bytes of its last change become invalid.
 * Writes: nothing.
 * Threads: any.
 * Status: OK, also for null; CLOSED if it was already freed; INVALID_HANDLE; FORKED.
 * Safety: any pointer is allowed; it is not dereferenced.
 */
corering_status corering_watch_free(struct corering_watch *watch);

/**
 * Stores a value under a new sequential key: `prefix` followed by 20 decimal digits. The number is
 * larger than that of any earlier sequential key, and is never reused, even after deletes and
 * restarts. `options` may be null; with a session, the key is ephemeral. Guards are rejected.
 *
 * Owns: the caller keeps prefix and value.
 * Writes: the key to `key`; its length to `key_len`, also if the buffer is too small; the commit
 *   version to `version`, if not null.
 * Threads: any; blocks until the write is as durable as requested.
 * Status: OK; BUFFER_TOO_SMALL if `capacity` is less than `prefix_len` + 20: nothing was written; NO_SESSION; WRONG_SECRET;
 *   INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; VALUE_TOO_LARGE; BUSY; NO_SPACE; POISONED.
 * Safety: `prefix` has `prefix_len` bytes, `value` has `value_len`; `options` is null or begins
 *   with its size; `key` has space for `capacity` bytes; `key_len` is writable; `version` is null
 *   or writable.
 */
corering_status corering_put_sequential(struct corering_db *db,
                                        const void *prefix,
                                        size_t prefix_len,
                                        const void *value,
                                        size_t value_len,
                                        const struct corering_write_options *options,
                                        void *key,
                                        size_t capacity,
                                        size_t *key_len,
                                        uint64_t *version);

/**
 * Returns the id of the session that owns an ephemeral key. `options` may be null; its keyspace
 * applies.
 *
 * Owns: the caller keeps the key.
 * Writes: `session_id`, 0 if no session owns the key.
 * Threads: any; sends a request to the key's shard.
 * Status: OK; NOT_FOUND if the key does not exist or is not ephemeral; INVALID_ARGUMENT;
 *   INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; BUSY; POISONED.
 * Safety: `key` has `key_len` bytes; `options` is null or begins with its size; `session_id` is writable.
 */
corering_status corering_key_session(struct corering_db *db,
                                     const void *key,
                                     size_t key_len,
                                     const struct corering_read_options *options,
                                     uint64_t *session_id);

/**
 * Like `corering_get`, but without a copy: `data` points into a memtable, a mapped SSTable or the
 * block cache. Only a value of up to 1 KiB, or one that was modified in place (as by SETRANGE), is
 * copied. The bytes have no alignment and must not be written.
 *
 * The bytes stay valid and unchanged until the value is freed, even if the key is overwritten or
 * the database is closed, reopened or destroyed. Until then the value keeps the memtables,
 * SSTables and cached blocks of its shard from being freed, so copy what you keep for long.
 *
 * Owns: the caller owns the value and releases it with `corering_value_free`.
 * Writes: `value`, zeroes if there is none.
 * Threads: any; runs in the calling thread, without waiting for a write.
 * Status: OK; NOT_FOUND; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE;
 *   TOO_MANY_HANDLES; BUSY; CORRUPT; IO.
 * Safety: `key` has `key_len` bytes; `options` is null or begins with its size; `value` is writable.
 */
corering_status corering_get_pinned(struct corering_db *db,
                                    const void *key,
                                    size_t key_len,
                                    const struct corering_read_options *options,
                                    struct corering_value *value);

/**
 * Takes the database's oldest log message, waiting up to `wait_ms`; 0 does not wait, and
 * CORERING_WAIT_FOREVER has no timeout. Messages report recovery, a full disk, a damaged block, a
 * failing log archive and the like. Every open logs a summary at level INFO.
 *
 * A database queues up to CORERING_MESSAGES_MAX messages and then drops the oldest, so a program
 * need not read them. Messages that are unread at `corering_close`, or that it logs, are lost.
 *
 * Owns: the caller keeps the struct; there is nothing to free.
 * Writes: `message`, zeroes if there is none.
 * Threads: any; each message goes to one caller.
 * Status: OK; END on timeout; CLOSED, also if the database is closed during the wait;
 *   INVALID_ARGUMENT; INVALID_HANDLE; FORKED, also for a read-only database.
 * Safety: `message` is writable.
 */
corering_status corering_next_message(struct corering_db *db,
                                      uint64_t wait_ms,
                                      struct corering_message *message);

/**
 * Returns the number of queued log messages. It takes no lock and makes no system call, so a
 * binding can call it after each operation.
 *
 * Owns: nothing.
 * Writes: `count`, 0 on failure.
 * Threads: any.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED, also for a read-only database.
 * Safety: `count` is writable.
 */
corering_status corering_message_count(struct corering_db *db, size_t *count);

/**
 * Returns a file descriptor that is readable while log messages are queued. When it is, call
 * `corering_next_message` with a `wait_ms` of 0 until END. Do not read or close it.
 *
 * Owns: the database owns the descriptor. Remove it from the event loop before `corering_close`.
 * Writes: `fd`, 0 on failure. Each call returns the same descriptor.
 * Threads: any.
 * Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED, also for a read-only database; IO.
 * Safety: `fd` is writable.
 */
corering_status corering_message_fd(struct corering_db *db, int32_t *fd);

/**
 * Verifies every checksum of the closed database or the backup in `dir`, and changes nothing. It
 * continues after damage. Read-only handles may stay open.
 *
 * Owns: the caller owns the report and releases it with `corering_report_free`.
 * Writes: `report`, if not null, on OK and DAMAGED; zeroes on failure.
 * Threads: any; blocks while all files are read.
 * Status: OK if there is no damage; DAMAGED, which is positive; INVALID_ARGUMENT, also if `dir`
 *   holds no database; LOCKED if it is open for writing; INCOMPATIBLE after an interrupted restore
 *   or destroy; IO, also if `dir` does not exist; TOO_MANY_HANDLES.
 * Safety: `dir` is zero-terminated; `report` is null or writable.
 */
corering_status corering_check(const char *dir, struct corering_report *report);

/**
 * Copies the intact data of the closed database or the backup in `dir` into a new database in
 * `new_dir`, which must be missing or empty. `dir` is not changed. A key whose newest version is
 * in a damaged block is lost; an older value never takes its place. After a failure or a crash,
 * `new_dir` may hold an incomplete database: destroy it and start again.
 *
 * Owns: the caller owns the report and releases it with `corering_report_free`.
 * Writes: `report`, if not null, on OK and DAMAGED; zeroes on failure.
 * Threads: any; blocks while the data is copied. The threads that it starts end before it returns.
 * Status: OK if nothing was lost; DAMAGED, which is positive, if the new database is usable but
 *   lacks data; INVALID_ARGUMENT, also if `dir` holds no database or `new_dir` is not empty;
 *   LOCKED; CORRUPT if too little is left to identify the database; INCOMPATIBLE; UNSUPPORTED;
 *   NO_SPACE; IO, also if `dir` does not exist; TOO_MANY_HANDLES.
 * Safety: `dir` and `new_dir` are zero-terminated; `report` is null or writable.
 */
corering_status corering_salvage(const char *dir,
                                 const char *new_dir,
                                 struct corering_report *report);

/**
 * Deletes the closed database in `dir`, even a damaged one. The directory itself stays, and so do
 * other files in it, backups and the log archive. After a failure or a crash, call it again: a
 * partly destroyed database fails to open with INCOMPATIBLE.
 *
 * Owns: the caller owns the report and releases it with `corering_report_free`.
 * Writes: `report`, if not null, on OK; otherwise zeroes.
 * Threads: any; blocks until the removal is durable.
 * Status: OK; NOT_FOUND if `dir` is missing or empty; INVALID_ARGUMENT, also if `dir` holds
 *   something else, such as a backup; LOCKED if the database is open, even read-only; IO;
 *   TOO_MANY_HANDLES.
 * Safety: `dir` is zero-terminated; `report` is null or writable.
 */
corering_status corering_destroy(const char *dir, struct corering_report *report);

/**
 * Frees a report, and zeroes it.
 *
 * Owns: the report and its findings become invalid.
 * Writes: zeroes to `report`.
 * Threads: any.
 * Status: OK, also for null and for a report of zeroes; CLOSED if a copy of it was already freed;
 *   INVALID_HANDLE if it is not one of the library's; FORKED.
 * Safety: `report` is null or points to a `corering_report`.
 */
corering_status corering_report_free(struct corering_report *report);

/**
 * Like `corering_check`, with a key as in `corering_options.encryption_key`.
 *
 * Owns: as for `corering_check`.
 * Writes: as for `corering_check`.
 * Threads: any; blocks while all files are read.
 * Status: those of `corering_check`; WRONG_KEY.
 * Safety: as for `corering_check`; `key` has `key_len` bytes.
 */
corering_status corering_check_with_key(const char *dir,
                                        const void *key,
                                        size_t key_len,
                                        struct corering_report *report);

/**
 * Like `corering_salvage`, with a key as in `corering_options.encryption_key`. The new database
 * has the same key.
 *
 * Owns: as for `corering_salvage`.
 * Writes: as for `corering_salvage`.
 * Threads: as for `corering_salvage`.
 * Status: those of `corering_salvage`; WRONG_KEY.
 * Safety: as for `corering_salvage`; `key` has `key_len` bytes.
 */
corering_status corering_salvage_with_key(const char *dir,
                                          const char *new_dir,
                                          const void *key,
                                          size_t key_len,
                                          struct corering_report *report);

/**
 * Like `corering_restore_reached`, with a key as in `corering_options.encryption_key`. The new
 * database has the same key.
 *
 * Owns: nothing.
 * Writes: as for `corering_restore_reached`.
 * Threads: any; blocks while the backup is read.
 * Status: those of `corering_restore`; WRONG_KEY.
 * Safety: as for `corering_restore_reached`; `key` has `key_len` bytes.
 */
corering_status corering_restore_with_key(const char *image,
                                          const char *log,
                                          uint64_t until_ms,
                                          const char *dir,
                                          const void *key,
                                          size_t key_len,
                                          uint64_t *version,
                                          uint64_t *time_ms);

/**
 * Replaces the encryption key of the closed database or the backup in `dir`, without rewriting
 * its data. After a failure or a crash, repeat the call.
 *
 * Owns: nothing.
 * Writes: nothing.
 * Threads: any; blocks until the change is durable.
 * Status: OK, also if `dir` has the new key already; WRONG_KEY; INVALID_ARGUMENT; LOCKED; CORRUPT;
 *   IO, also if `dir` does not exist.
 * Safety: `dir` is zero-terminated; each key has the given length.
 */
corering_status corering_rotate_key(const char *dir,
                                    const void *old_key,
                                    size_t old_key_len,
                                    const void *new_key,
                                    size_t new_key_len);

/**
 * Encrypts, decrypts or re-encrypts the closed database in `dir` by copying it into `new_dir`,
 * which must be missing or empty. A null key means "not encrypted". After a failure or a crash,
 * `new_dir` does not open; repeat the call.
 *
 * Owns: nothing.
 * Writes: nothing.
 * Threads: any; blocks while the data is copied.
 * Status: OK; WRONG_KEY; INVALID_ARGUMENT; LOCKED; CORRUPT at any damage; INCOMPATIBLE;
 *   UNSUPPORTED; NO_SPACE; IO, also if `dir` does not exist.
 * Safety: `dir` and `new_dir` are zero-terminated; each key has the given length.
 */
corering_status corering_convert(const char *dir,
                                 const char *new_dir,
                                 const void *old_key,
                                 size_t old_key_len,
                                 const void *new_key,
                                 size_t new_key_len);

/**
 * Encodes a tuple as a key, in the format of FoundationDB's tuple layer. Packed tuples sort as the
 * tuples do element by element, and a tuple sorts before its extensions. `count` includes the
 * elements of nested tuples.
 *
 * To scan the tuples that extend a prefix, pack it. Append the byte 0x00 for the lower bound, and
 * 0xff for the upper bound.
 *
 * Owns: the caller keeps the elements and the buffer.
 * Writes: the key to `buffer`, all or none; its length to `len`, also if the buffer is too small.
 * Threads: any.
 * Status: OK; BUFFER_TOO_SMALL; INVALID_ARGUMENT, also for text that is not UTF-8 or nesting
 *   beyond CORERING_TUPLE_DEPTH_MAX.
 * Safety: `elements` has `count` elements, each with its bytes; `buffer` has space for `capacity`
 *   bytes; `len` is writable.
 */
corering_status corering_tuple_pack(const struct corering_element *elements,
                                    size_t count,
                                    void *buffer,
                                    size_t capacity,
                                    size_t *len);

/**
 * Decodes a key that `corering_tuple_pack` produced. A tuple has at most `key_len` elements.
 *
 * Owns: the caller keeps all memory. The `data` of the elements points into `buffer`.
 * Writes: the elements to `elements`, all or none; their number, including those of nested tuples,
 *   to `count`, also if `capacity` is too small; their bytes to `buffer`.
 * Threads: any.
 * Status: OK; BUFFER_TOO_SMALL; INVALID_ARGUMENT, also if the key is not a packed tuple (the
 *   message has the byte offset).
 * Safety: `key` has `key_len` bytes; `buffer` has space for `key_len` bytes and does not overlap
 *   the key; `elements` has space for `capacity`; `count` is writable.
 */
corering_status corering_tuple_unpack(const void *key,
                                      size_t key_len,
                                      void *buffer,
                                      struct corering_element *elements,
                                      size_t capacity,
                                      size_t *count);

/**
 * Frees a reply, and zeroes it. The reply in a completion is freed with its value instead.
 *
 * Owns: the reply and all that it points to become invalid.
 * Writes: zeroes to `reply`.
 * Threads: any.
 * Status: OK, also for null and for a reply of zeroes; CLOSED if a copy of it was already freed;
 *   INVALID_HANDLE if it is not one of the library's; FORKED.
 * Safety: `reply` is null or points to a `corering_reply`.
 */
corering_status corering_reply_free(struct corering_reply *reply);

/**
 * Runs a message queue operation. `reply` may be null.
 *
 * Owns: the caller keeps `op`, and releases `reply` with `corering_reply_free`.
 * Writes: `reply`, zeroes on failure.
 * Threads: any; blocks for up to `wait_ms`, and until a write is as durable as requested. Closing
 *   the database ends the wait with CLOSED.
 * Status: OK; those that `corering_mq_kind` names; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED;
 *   FORKED; READ_ONLY; VALUE_TOO_LARGE; BATCH_TOO_LARGE; TOO_MANY_HANDLES; BUSY; NO_SPACE;
 *   POISONED; CORRUPT; IO.
 * Safety: `op` begins with its size, and its pointers have the stated lengths; `reply` is null or
 *   writable.
 */
corering_status corering_mq_call(struct corering_db *db,
                                 const struct corering_mq_op *op,
                                 struct corering_reply *reply);

/**
 * Adds a message queue write to a transaction, like a blind update. It runs at the commit and
 * causes no conflict. If it fails there, the commit returns its status and writes nothing.
 *
 * Owns: the caller keeps `op`; its bytes are copied.
 * Writes: to `index`, if not null, the position of the reply's `number` in the commit's results.
 * Threads: one at a time per transaction; does not wait.
 * Status: those of `corering_tx_append`; INVALID_ARGUMENT if `op` is no write or has a durability.
 * Safety: `op` as for `corering_mq_call`; `index` is null or writable.
 */
corering_status corering_mq_in_tx(struct corering_tx *tx,
                                  const struct corering_mq_op *op,
                                  size_t *index);

/**
 * Like `corering_mq_in_tx`, for a batch.
 *
 * Owns: the caller keeps `op`; its bytes are copied.
 * Writes: to `index`, if not null, the position of the reply's `number` in the commit's results.
 * Threads: one at a time per batch; does not wait.
 * Status: those of `corering_batch_append`; INVALID_ARGUMENT if `op` is no write or has a durability.
 * Safety: `op` as for `corering_mq_call`; `index` is null or writable.
 */
corering_status corering_mq_in_batch(struct corering_batch *batch,
                                     const struct corering_mq_op *op,
                                     size_t *index);

/**
 * Like `corering_mq_call`, through a completion queue; see CORERING_OP_SERVICE.
 * `corering_queue_cancel` ends its wait.
 *
 * Owns: the caller keeps `op`; its bytes are copied.
 * Writes: nothing.
 * Threads: any; does not wait for a write or for another client.
 * Status: OK; BUSY if the completion queue is full; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED;
 *   KEY_TOO_LARGE; VALUE_TOO_LARGE. The completion has the operation's own status.
 * Safety: `op` as for `corering_mq_call`.
 */
corering_status corering_mq_submit(struct corering_queue *queue,
                                   const struct corering_mq_op *op,
                                   uint64_t user_data);

/**
 * Runs a saga operation. `reply` may be null.
 *
 * Owns: the caller keeps `op`, and releases `reply` with `corering_reply_free`.
 * Writes: `reply`, zeroes on failure.
 * Threads: any; blocks for up to `wait_ms`, and until a write is as durable as requested. Closing
 *   the database ends the wait with CLOSED.
 * Status: OK; those that `corering_saga_kind` names; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED;
 *   FORKED; READ_ONLY; VALUE_TOO_LARGE; BATCH_TOO_LARGE; TOO_MANY_HANDLES; BUSY; NO_SPACE;
 *   POISONED; CORRUPT; IO.
 * Safety: `op` begins with its size, and its pointers have the stated lengths; `reply` is null or
 *   writable.
 */
corering_status corering_saga_call(struct corering_db *db,
                                   const struct corering_saga_op *op,
                                   struct corering_reply *reply);

/**
 * Adds a saga write to a transaction, like a blind update. It runs at the commit and
 * causes no conflict. If it fails there, the commit returns its status and writes nothing.
 *
 * Owns: the caller keeps `op`; its bytes are copied.
 * Writes: to `index`, if not null, the position of the reply's `number` in the commit's results.
 * Threads: one at a time per transaction; does not wait.
 * Status: those of `corering_tx_append`; INVALID_ARGUMENT if `op` is no write or has a durability.
 * Safety: `op` as for `corering_saga_call`; `index` is null or writable.
 */
corering_status corering_saga_in_tx(struct corering_tx *tx,
                                    const struct corering_saga_op *op,
                                    size_t *index);

/**
 * Like `corering_saga_in_tx`, for a batch.
 *
 * Owns: the caller keeps `op`; its bytes are copied.
 * Writes: to `index`, if not null, the position of the reply's `number` in the commit's results.
 * Threads: one at a time per batch; does not wait.
 * Status: those of `corering_batch_append`; INVALID_ARGUMENT if `op` is no write or has a durability.
 * Safety: `op` as for `corering_saga_call`; `index` is null or writable.
 */
corering_status corering_saga_in_batch(struct corering_batch *batch,
                                       const struct corering_saga_op *op,
                                       size_t *index);

/**
 * Like `corering_saga_call`, through a completion queue; see CORERING_OP_SERVICE.
 * `corering_queue_cancel` ends its wait.
 *
 * Owns: the caller keeps `op`; its bytes are copied.
 * Writes: nothing.
 * Threads: any; does not wait for a write or for another client.
 * Status: OK; BUSY if the completion queue is full; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED;
 *   KEY_TOO_LARGE; VALUE_TOO_LARGE. The completion has the operation's own status.
 * Safety: `op` as for `corering_saga_call`.
 */
corering_status corering_saga_submit(struct corering_queue *queue,
                                     const struct corering_saga_op *op,
                                     uint64_t user_data);

/**
 * Passes the barrier of a saga's step, which makes repeated and reordered calls harmless. `id` and
 * `phase` are the task's `barrier_id` and `phase`. Commit the transaction whatever the verdict is.
 * The barrier's state is kept for `retention_ms`, which must outlast the run; 0: for ever.
 *
 * Owns: the caller keeps the id.
 * Writes: a `corering_verdict` to `verdict`, 0 on failure.
 * Threads: one at a time per transaction.
 * Status: OK; WRONG_STATE for a confirm without its action, or both a confirm and a compensation;
 *   those of `corering_tx_get` and `corering_tx_put`, except NOT_FOUND.
 * Safety: `id` has `id_len` bytes; `verdict` is writable.
 */
corering_status corering_tx_barrier(struct corering_tx *tx,
                                    const void *id,
                                    size_t id_len,
                                    uint32_t phase,
                                    uint64_t retention_ms,
                                    uint32_t *verdict);

/**
 * Runs a cache operation. `reply` may be null.
 *
 * Owns: the caller keeps `op`, and releases `reply` with `corering_reply_free`.
 * Writes: `reply`, zeroes on failure.
 * Threads: any; blocks for up to `wait_ms`, and until a write is as durable as requested. Closing
 *   the database ends the wait with CLOSED.
 * Status: OK; those that `corering_cache_kind` names; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED;
 *   FORKED; READ_ONLY; KEY_TOO_LARGE; VALUE_TOO_LARGE; CACHE_FULL; TOO_MANY_HANDLES; BUSY; NO_SPACE;
 *   POISONED; CORRUPT; IO.
 * Safety: `op` begins with its size, and its pointers have the stated lengths; `reply` is null or
 *   writable.
 */
corering_status corering_cache_call(struct corering_db *db,
                                    const struct corering_cache_op *op,
                                    struct corering_reply *reply);

/**
 * Adds a cache write to a transaction, like a blind update. It runs at the commit and
 * causes no conflict. If it fails there, the commit returns its status and writes nothing.
 *
 * Owns: the caller keeps `op`; its bytes are copied.
 * Writes: to `index`, if not null, the position of the reply's `number` in the commit's results.
 * Threads: one at a time per transaction; does not wait.
 * Status: those of `corering_tx_append`; INVALID_ARGUMENT if `op` is no write or has a durability.
 * Safety: `op` as for `corering_cache_call`; `index` is null or writable.
 */
corering_status corering_cache_in_tx(struct corering_tx *tx,
                                     const struct corering_cache_op *op,
                                     size_t *index);

/**
 * Like `corering_cache_in_tx`, for a batch.
 *
 * Owns: the caller keeps `op`; its bytes are copied.
 * Writes: to `index`, if not null, the position of the reply's `number` in the commit's results.
 * Threads: one at a time per batch; does not wait.
 * Status: those of `corering_batch_append`; INVALID_ARGUMENT if `op` is no write or has a durability.
 * Safety: `op` as for `corering_cache_call`; `index` is null or writable.
 */
corering_status corering_cache_in_batch(struct corering_batch *batch,
                                        const struct corering_cache_op *op,
                                        size_t *index);

/**
 * Like `corering_cache_call`, through a completion queue; see CORERING_OP_SERVICE.
 * `corering_queue_cancel` ends its wait.
 *
 * Owns: the caller keeps `op`; its bytes are copied.
 * Writes: nothing.
 * Threads: any; does not wait for a write or for another client.
 * Status: OK; BUSY if the completion queue is full; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED;
 *   KEY_TOO_LARGE; VALUE_TOO_LARGE. The completion has the operation's own status.
 * Safety: `op` as for `corering_cache_call`.
 */
corering_status corering_cache_submit(struct corering_queue *queue,
                                      const struct corering_cache_op *op,
                                      uint64_t user_data);

/**
 * Returns a cached value, or calls `load` and caches its result. Concurrent callers wait for that
 * load, or get the stale value. `op` is a CORERING_CACHE_LOOKUP that may also have the `ttl_ms` and
 * durability of a fill. Here a `wait_ms` of 0 means no timeout. A failed load releases its lease.
 * A value that cannot be stored, or was invalidated during the load, is still returned.
 *
 * Owns: the caller releases `value` with `corering_value_free`. It keeps the loaded bytes, which
 *   must be valid until this call returns.
 * Writes: `value`, without a version or an expiry; zeroes on failure.
 * Threads: any; blocks. `load` runs at most once, in the calling thread, and may call any function.
 * Status: OK; the error that `load` returned; LOCK_TIMEOUT if another caller is still loading after
 *   `wait_ms`; those of `corering_cache_call`.
 * Safety: `op` as for `corering_cache_call`; `value` is writable; `load` can be called with
 *   `context`, and returns: no `longjmp` or exception may leave it.
 */
corering_status corering_cache_get_or_load(struct corering_db *db,
                                           const struct corering_cache_op *op,
                                           corering_cache_loader load,
                                           void *context,
                                           struct corering_value *value);

#ifdef __cplusplus
}  // extern "C"
#endif  // __cplusplus

#endif  /* CORERING_H */
