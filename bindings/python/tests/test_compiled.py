"""The compiled methods behave like the Python functions that they wrap."""

from __future__ import annotations

import inspect
import itertools
import sys
import threading
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import corering
import pytest

READS = ["get", "get_buffer", "exists", "__getitem__", "__contains__"]
WRITES = ["put", "__setitem__"]
VALUES = {b"": b"", b"small": b"v", b"fits": b"f" * 8192, b"large": b"l" * 8193, b"huge": bytes(range(256)) * 4096}


def outcome(call: Callable[..., object], /, *args: object, **keywords: object) -> object:
    try:
        result = call(*args, **keywords)
    except Exception as error:
        return type(error), error.args
    if isinstance(result, memoryview):
        return result.readonly, result.format, bytes(result)
    # Each put has its own version.
    return int if type(result) is int else result


def test_results_and_errors_equal_those_of_the_python_functions(tmp_path: Path) -> None:
    with corering.open(tmp_path / "a", durability="none") as db, corering.open(tmp_path / "b") as other:
        space, dropped = db.keyspace("space"), db.keyspace("dropped")
        db.drop_keyspace("dropped")
        db.update(VALUES)
        space.update({key: value[1:] for key, value in VALUES.items()})
        snapshot = db.snapshot()
        db[b"small"] = b"newer"
        keys = [*VALUES, b"missing", b"k" * 65537, bytearray(b"small"), "text", None]
        arguments = [(), *((key, *rest) for key in keys for rest in [(), (b"v",), ("text",), (b"v", 0)])]
        keyspaces = [0, space, space.number, dropped, other.keyspace("space"), db, -1, 65535, 1 << 32, 1 << 70, "space", None]
        options: list[dict[str, object]] = [{}, {"default": b"d"}, {"key": b"small"}, {"unknown": 1}]
        options += [{"keyspace": keyspace} for keyspace in keyspaces]
        options += [{"durability": level} for level in ["none", "sync", "fast", None]]
        for _ in ["open", "closed"]:
            for name, receiver, args, keywords in itertools.product(READS + WRITES, [db, space, dropped, snapshot], arguments, options):
                if function := getattr(type(receiver), name, None):
                    expected = outcome(function, receiver, *args, **keywords)
                    assert outcome(getattr(receiver, name), *args, **keywords) == expected, (name, receiver, keywords)
            snapshot.close()
            db.close()


def test_common_calls_run_no_python_method(db: corering.Database) -> None:
    space, called = db.keyspace("space"), set()
    receivers: list[Any] = [db, space]
    sys.setprofile(lambda frame, _event, _argument: called.add(frame.f_code.co_name))
    try:
        for receiver in receivers:
            assert not receiver.exists(b"k") and receiver.get(b"k", default=1) == 1
            receiver[b"k"] = b"old"
            receiver.put(b"k", b"v", durability="none")
            assert receiver.get(b"k") == receiver.get_buffer(b"k") == b"v"
        assert db.exists(b"k", keyspace=space) and b"k" in space and space[b"k"] == b"v"
    finally:
        sys.setprofile(None)
    assert called.isdisjoint(READS + WRITES)


def test_operators_and_keyspaces_call_the_overrides_of_a_subclass(db: corering.Database) -> None:
    class Upper(corering.Database):
        def get(self, key: Any, default: Any = None, **options: Any) -> Any:
            return super().get(key, b"", **options).upper()

        def exists(self, key: Any, **options: Any) -> bool:
            return True

    db.__class__ = Upper
    space = db.keyspace("space")
    db[b"k"] = space[b"k"] = b"v"
    assert db[b"k"] == space[b"k"] == space.get(b"k") == b"V" and b"missing" in db and b"missing" in space


def test_operators_call_patched_methods(db: corering.Database) -> None:
    with mock.patch.object(corering.Database, "get", return_value=b"v"), mock.patch.object(corering.Database, "exists", return_value=True):
        assert db[b"missing"] == b"v" and b"missing" in db


def test_introspection_sees_ordinary_methods(db: corering.Database) -> None:
    assert list(inspect.signature(db.get).parameters) == ["key", "default", "keyspace"]
    assert inspect.ismethod(db.get) and db.get.__name__ == "get" and db.get.__doc__ == corering.Database.get.__doc__
    assert weakref.WeakMethod(db.get)() == db.get
    double = mock.create_autospec(corering.Database, instance=True)
    double.put(b"k", b"v")
    with pytest.raises(TypeError):
        double.put(b"k")


def test_calls_leak_no_references(db: corering.Database) -> None:
    key, default, space = bytes(20), bytes(30), db.keyspace("space")
    watched = [key, default, db, db._target, space._target]
    before = list(map(sys.getrefcount, watched))
    for name in READS + WRITES + READS:
        for args in [(key,), (key, default), (bytearray(key), default)]:
            outcome(getattr(db, name), *args)
            outcome(getattr(db, name), *args, keyspace=space)
    del args
    assert list(map(sys.getrefcount, watched)) == before


def test_calls_that_race_with_close_return_whole_values_or_raise(tmp_path: Path) -> None:
    db = corering.open(tmp_path / "db", durability="none")
    values, running, errors = [b"s", b"l" * 20_000], threading.Barrier(4), []

    def work() -> None:
        try:
            for n in itertools.count():
                db[b"k"] = values[n % 2]
                assert db[b"k"] in values and bytes(db.get_buffer(b"k") or b"") in values
                if n == 100:
                    running.wait(60)
        except Exception as error:
            errors.append(type(error))

    threads = [threading.Thread(target=work) for _ in range(3)]
    for thread in threads:
        thread.start()
    running.wait(60)
    db.close()
    for thread in threads:
        thread.join(60)
    assert errors == [corering.ClosedError] * 3
