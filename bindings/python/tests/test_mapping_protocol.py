"""The interpreter's own tests of the mapping protocol, on a keyspace."""

from __future__ import annotations

import importlib
import itertools
import pickle
from collections.abc import Iterator
from typing import Any, ClassVar

import corering
import pytest

from .conftest import SMALL

mapping_tests: Any = importlib.import_module("test.mapping_tests")

dumps, loads = pickle.dumps, pickle.loads


class Pickling:
    """Pickles keys and values, and leaves every operation to the keyspace's method of that name."""

    db: ClassVar[corering.Database]
    numbers = itertools.count()

    def __init__(self, **entries: Any) -> None:
        self.keyspace = self.db.keyspace(str(next(self.numbers)))
        self.update(entries)

    def __getitem__(self, key: Any) -> Any:
        return loads(self.keyspace[dumps(key)])

    def __setitem__(self, key: Any, value: Any) -> None:
        self.keyspace[dumps(key)] = dumps(value)

    def __delitem__(self, key: Any) -> None:
        del self.keyspace[dumps(key)]

    def __contains__(self, key: Any) -> bool:
        return dumps(key) in self.keyspace

    def __iter__(self) -> Iterator[Any]:
        return map(loads, self.keyspace)

    def __len__(self) -> int:
        return len(self.keyspace)

    def __bool__(self) -> bool:
        return bool(self.keyspace)

    def __eq__(self, other: Any) -> bool:
        encoded = other.keyspace if isinstance(other, Pickling) else {dumps(key): dumps(value) for key, value in other.items()}
        return self.keyspace == encoded

    __hash__ = None  # type: ignore[assignment]

    def keys(self) -> list[Any]:
        return list(map(loads, self.keyspace.keys()))

    def values(self) -> list[Any]:
        return list(map(loads, self.keyspace.values()))

    def items(self) -> list[tuple[Any, Any]]:
        return [(loads(key), loads(value)) for key, value in self.keyspace.items()]

    def get(self, key: Any, default: Any = None) -> Any:
        return loads(self.keyspace.get(dumps(key), dumps(default)))

    def setdefault(self, key: Any, default: Any = None) -> Any:
        return loads(self.keyspace.setdefault(dumps(key), dumps(default)))

    def pop(self, key: Any, *default: Any) -> Any:
        return loads(self.keyspace.pop(dumps(key), *map(dumps, default)))

    def popitem(self) -> tuple[Any, ...]:
        return tuple(map(loads, self.keyspace.popitem()))

    def clear(self) -> None:
        self.keyspace.clear()

    def update(self, other: Any = (), **more: Any) -> None:
        if hasattr(other, "keys"):
            self.keyspace.update(Encoded(other))
        else:
            pairs: Any = (tuple(map(dumps, pair)) for pair in other)
            self.keyspace.update(pairs)
        self.keyspace.update(Encoded(more))


class Encoded:
    """A pickled view that has only `keys` and `[]`."""

    def __init__(self, of: Any) -> None:
        self.of = of

    def keys(self) -> Iterator[bytes]:
        return map(dumps, self.of.keys())

    def __getitem__(self, key: bytes) -> bytes:
        return dumps(self.of[loads(key)])


@pytest.fixture(scope="module", autouse=True)
def database(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    with corering.open(tmp_path_factory.mktemp("mapping"), durability="none", **SMALL) as Pickling.db:
        yield


class TestBasicProtocol(mapping_tests.BasicTestMappingProtocol):  # type: ignore[misc]
    type2test = Pickling


class TestDictProtocol(mapping_tests.TestMappingProtocol):  # type: ignore[misc]
    type2test = Pickling
    # These need `copy` and `fromkeys`, which a MutableMapping lacks, or values that are stored by
    # reference. The basic protocol has its own tests of `popitem` and `setdefault`.
    test_copy = test_fromkeys = test_popitem = test_setdefault = None
