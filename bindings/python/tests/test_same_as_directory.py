"""Random calls give the same results on every backend as on a directory with one shard.

CORERING_TEST_SEQUENCES sets the number of sequences, and CORERING_TEST_SEED the random seed.
"""

from __future__ import annotations

import os
from datetime import datetime, timezone
from random import Random

import corering
from corering import Condition

from .backends import ONE_GROUP

SEQUENCES = int(os.environ.get("CORERING_TEST_SEQUENCES", "200"))
SEED = os.environ.get("CORERING_TEST_SEED", "")
#: Number of sequences after which the data is deleted.
ROUND = 50
#: The tags lie in different quarters of the slots.
KEYS = [b"a", b"b", b"c", b"d", b"{a}1", b"{a}2", b"{b}1", b"{d}1"]
VALUES = [b"1", b"1", b"text", b"", str(2**63 - 1).encode()]
KEYSPACES = [0, 0, 0, 1]
EXPIRIES = [None, None, *(datetime(year, 1, 1, tzinfo=timezone.utc) for year in (2000, 2100, 2101))]
WRITES = ["put", "put", "delete", "delete_if", "delete_range", "incr", "append", "expire"]
READS = ["get_value", "scan", "count"]
IN_TRANSACTIONS = [*WRITES, *READS, "put_if", "get_for_update", "savepoint", "rollback_to", "release", "send", "invalidate", "barrier"]
CALLS = {
    "database": [*WRITES, *READS, "put_if", "multi_get", "pop", "setdefault", "exists"],
    "batch": [*WRITES, "send", "invalidate"],
    "snapshot": [*READS, "multi_get", "exists"],
    "commit": IN_TRANSACTIONS,
    "rollback": IN_TRANSACTIONS,
    "prepare": IN_TRANSACTIONS,
}


def draw_call(random, name, keys):
    """Returns a method's name, arguments and options."""
    key, value, options = random.choice(keys), random.choice(VALUES), {"keyspace": random.choice(KEYSPACES)}
    condition = random.choice([Condition.absent(), Condition.present(), Condition.equal(b"1")])
    if name in ("put", "put_if", "incr", "append", "expire"):
        options["expires_at"] = random.choice(EXPIRIES)
    if name in ("scan", "count", "delete_range"):
        lower, upper = sorted(random.sample(KEYS, 2))
        bounds = {"lower": lower, "upper": upper}
        options |= random.choice([{"prefix": b""}, {"prefix": key[:3]}, bounds, {**bounds, "upper_inclusive": True}])
        options |= {"reverse": random.random() < 0.3, "limit": random.choice([None, 1, 2])} if name == "scan" else {}
        return name, (), options
    arguments = {
        "put": (key, value), "append": (key, value), "setdefault": (key, value), "pop": (key, None), "multi_get": (keys,),
        "put_if": (key, value, condition), "delete_if": (key, condition), "incr": (key, random.choice([1, -3])),
        "send": (random.choice("abcd"), value), "barrier": (random.choice("abcd"), random.choice(["action", "compensate"])),
    }
    return name, arguments.get(name, (key,)), options


def comparable(result):
    """Without versions."""
    if isinstance(result, corering.Deferred):
        return result.result if result.done else "no result"
    if isinstance(result, corering.Value):
        return result.data, result.expires_at
    if isinstance(result, corering.Scan):
        return list(result)
    return result.done if isinstance(result, corering.PutIf) else result


def outcome(call, *arguments, **options):
    try:
        return call(*arguments, **options)
    except corering.Error as error:
        return type(error)


def call(db, target, savepoints, name, arguments, options):
    if name == "send":
        return db.queue(arguments[0]).send_in(target, arguments[1])
    if name == "invalidate":
        return db.cache(options["keyspace"]).invalidate_in(target, *arguments)
    if name == "barrier":
        return target.barrier(*arguments)
    if name == "savepoint":
        return savepoints.append((manager := target.savepoint(), manager.__enter__()))
    if name == "rollback_to":
        return savepoints[-1][1].rollback() if savepoints else None
    if name == "release":
        return savepoints.pop()[0].__exit__(None, None, None) if savepoints else None
    result = getattr(target, name)(*arguments, **options)
    if name in ("put", "delete_range") or result is target:
        return None
    return result if isinstance(result, corering.Deferred) else comparable(result)


def finish(db, target, number, kind):
    if kind == "prepare":
        target.prepare(f"t{number}")
        db.commit_prepared(f"t{number}")
    elif kind != "database":
        getattr(target, {"batch": "commit", "snapshot": "close"}.get(kind, kind))()


def run(db, number, kind, isolation, calls):
    begin = {"database": lambda: db, "batch": db.batch, "snapshot": db.snapshot}
    target, savepoints = begin.get(kind, lambda: db.transaction(isolation=isolation))(), []
    results = [outcome(call, db, target, savepoints, *each) for each in calls]
    while savepoints:
        outcome(call, db, target, savepoints, "release", (), {})
    results.append(outcome(finish, db, target, number, kind))
    return list(map(comparable, results))


def contents(db):
    keys = [(keyspace, key) for keyspace in set(KEYSPACES) for key in db.keys(keyspace=keyspace)]
    values = {(keyspace, key): comparable(db.get_value(key, keyspace=keyspace)) for keyspace, key in keys}
    return values, {name: db.queue(name).stats().depth for name in db.queues()}, db.barriers(), db.prepared()


def clear(db):
    for keyspace in set(KEYSPACES):
        db.clear(keyspace=keyspace)
    for name in db.queues():
        db.queue(name).delete()
    for name in db.barriers():
        db.forget_barrier(name)


def test_random_calls_have_the_same_results_and_effects(db, tmp_path):
    random = Random(SEED)
    with corering.open(tmp_path / "reference", shards=1, durability="none") as reference:
        for number in range(SEQUENCES):
            kind, isolation = random.choice([*CALLS, "commit"]), random.choice(["strict", "snapshot"])
            keys = random.sample(KEYS, random.randint(1, 3))
            calls = [draw_call(random, random.choice(CALLS[kind]), keys) for _ in range(random.randint(1, 7))]
            expected, got = (run(each, number, kind, isolation, calls) for each in (reference, db))
            # Each group runs its own updates, so another one may be the first to fail.
            both_failed = isinstance(expected[-1], type) and isinstance(got[-1], type)
            assert got == expected or (both_failed and not ONE_GROUP), (number, kind, calls)
            assert contents(db) == contents(reference), (number, kind, calls)
            if number % ROUND == ROUND - 1:
                clear(reference)
                clear(db)
