"""Named keyspaces, each a `MutableMapping`."""

from __future__ import annotations

from collections.abc import ItemsView, Iterable, Iterator, KeysView, MutableMapping, ValuesView
from typing import TYPE_CHECKING, Any, Literal, Optional, TypeVar, Union, overload

from ._native import ffi, lib
from .compiled import compiled
from .errors import check
from .ranges import Bounds, Selection
from .scanning import Column, Scan
from .settings import RAISES, Buffer, BytesLike, Condition, Entries, Estimate, FullEntry, NamedKeyspace, PutIf, Span, Value, as_bytes
from .updates import take_results
from .watching import Watch

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from .database import Database

T = TypeVar("T")


def encode_name(name: Union[str, BytesLike]) -> bytes:
    return name.encode("utf-8", "surrogateescape") if isinstance(name, str) else as_bytes(name)


def _decode_name(name: bytes) -> str:
    return name.decode("utf-8", "surrogateescape")


def open_keyspace(db: Database, name: Union[str, BytesLike], must_exist: bool, must_not_exist: bool) -> Keyspace:
    if must_exist and must_not_exist:
        raise ValueError("pass either must_exist or must_not_exist, not both")
    raw, number = encode_name(name), ffi.new("uint32_t *")
    flags = lib.CORERING_KEYSPACE_MUST_NOT_EXIST if must_not_exist else lib.CORERING_KEYSPACE_MUST_EXIST if must_exist else 0
    if db._check(lib.corering_keyspace_open(db._db, raw, len(raw), flags, number)) == lib.CORERING_NOT_FOUND:
        raise KeyError(f"there is no keyspace {name!r}")
    return Keyspace(db, _decode_name(raw), number[0])


def list_keyspaces(db: Any) -> list[str]:
    value = ffi.new("corering_value *")
    check(lib.corering_keyspace_list(db, value))
    data = take_results(value)
    names, at = [], 0
    while at < len(data):
        end = at + 1 + data[at]
        names.append(_decode_name(data[at + 1 : end]))
        at = end
    return names


class Keyspace(NamedKeyspace, MutableMapping[bytes, bytes]):
    """A named keyspace: a mapping from bytes to bytes, in key order. Get one from
    `Database.keyspace`.

    Each method is that of `Database` for this keyspace, and takes the same options. Pass the object
    as `keyspace=` to batches, transactions, snapshots and loads. As with a `dict`, an empty one is
    false, and `==` compares contents. Once it is dropped, calls raise `InvalidArgumentError`.
    """

    def __init__(self, db: Database, name: str, number: int) -> None:
        super().__init__(db._db, name, number)
        self._database = db
        self._target = db._keyspace_target(number)

    @compiled
    def __getitem__(self, key: BytesLike) -> bytes:
        value = self._database.get(key, keyspace=self.number)
        if value is None:
            raise KeyError(key)
        return value

    @compiled
    def __setitem__(self, key: BytesLike, value: Buffer) -> None:
        self.put(key, value)

    def __delitem__(self, key: BytesLike) -> None:
        if not self.delete(key):
            raise KeyError(key)

    @compiled
    def __contains__(self, key: object) -> bool:
        return isinstance(key, (bytes, bytearray, memoryview)) and self.exists(key)

    def __iter__(self) -> Iterator[bytes]:
        return self._database.keys(keyspace=self.number)

    def __reversed__(self) -> Iterator[bytes]:
        return self._database.keys(keyspace=self.number, reverse=True)

    def __len__(self) -> int:
        return self.count()

    def __bool__(self) -> bool:
        return self.count(limit=1) > 0

    def __reduce__(self) -> tuple[Any, ...]:
        return (open_keyspace, (self._database, self.name, True, False))

    # -- reads --

    @overload
    def get(self, key: BytesLike, default: None = None) -> Optional[bytes]: ...
    @overload
    def get(self, key: BytesLike, default: T) -> Union[bytes, T]: ...
    @compiled
    def get(self, key: BytesLike, default: Any = None) -> Any:
        """Like `Database.get`."""
        return self._database.get(key, default, keyspace=self.number)

    def get_value(self, key: BytesLike) -> Optional[Value]:
        """Like `Database.get_value`."""
        return self._database.get_value(key, keyspace=self.number)

    @compiled
    def get_buffer(self, key: BytesLike) -> Optional[memoryview]:
        """Like `Database.get_buffer`."""
        return self._database.get_buffer(key, keyspace=self.number)

    def multi_get(self, keys: Iterable[BytesLike]) -> list[Optional[bytes]]:
        """Like `Database.multi_get`."""
        return self._database.multi_get(keys, keyspace=self.number)

    @compiled
    def exists(self, key: BytesLike) -> bool:
        """Like `Database.exists`."""
        return self._database.exists(key, keyspace=self.number)

    @overload
    def scan(self, prefix: Optional[BytesLike] = None, *, full: Literal[False] = False, **range_: Any) -> Scan: ...
    @overload
    def scan(self, prefix: Optional[BytesLike] = None, *, full: Literal[True], **range_: Any) -> Scan[FullEntry]: ...
    def scan(self, prefix: Optional[BytesLike] = None, **range_: Any) -> Any:
        """Like `Database.scan`."""
        return self._database.scan(prefix, keyspace=self.number, **range_)

    def count(self, prefix: Optional[BytesLike] = None, **range_: Unpack[Selection]) -> int:
        """Like `Database.count`."""
        return self._database.count(prefix, keyspace=self.number, **range_)

    def estimate(self, prefix: Optional[BytesLike] = None, **bounds: Unpack[Bounds]) -> Estimate:
        """Like `Database.estimate`."""
        return self._database.estimate(prefix, keyspace=self.number, **bounds)

    @overload
    def keys(self) -> KeysView[bytes]: ...
    @overload
    def keys(self, prefix: Optional[BytesLike] = None, **range_: Unpack[Selection]) -> Iterable[bytes]: ...
    def keys(self, prefix: Optional[BytesLike] = None, **range_: Unpack[Selection]) -> Iterable[bytes]:
        """A view of all keys. With arguments, an iterator like that of `Database.keys`."""
        if prefix is None and not range_:
            return _Keys(self)
        return self._database.keys(prefix, keyspace=self.number, **range_)

    def values(self) -> ValuesView[bytes]:
        """A view of all values. Each iteration is one scan."""
        return _Values(self)

    def items(self) -> ItemsView[bytes, bytes]:
        """A view of all entries. Each iteration is one scan."""
        return _Items(self)

    def watch(self, prefix: Optional[BytesLike] = None, **options: Any) -> Watch:
        """Like `Database.watch`."""
        return self._database.watch(prefix, keyspace=self.number, **options)

    # -- writes --

    @compiled
    def put(self, key: BytesLike, value: Buffer, **options: Any) -> int:
        """Like `Database.put`."""
        return self._database.put(key, value, keyspace=self.number, **options)

    def put_if(self, key: BytesLike, value: Buffer, condition: Condition, **options: Any) -> PutIf:
        """Like `Database.put_if`."""
        return self._database.put_if(key, value, condition, keyspace=self.number, **options)

    def put_sequential(self, prefix: BytesLike, value: Buffer, **options: Any) -> tuple[bytes, int]:
        """Like `Database.put_sequential`."""
        return self._database.put_sequential(prefix, value, keyspace=self.number, **options)

    def incr(self, key: BytesLike, by: int = 1, **options: Any) -> int:
        """Like `Database.incr`."""
        return self._database.incr(key, by, keyspace=self.number, **options)

    def append(self, key: BytesLike, value: Buffer, **options: Any) -> int:
        """Like `Database.append`."""
        return self._database.append(key, value, keyspace=self.number, **options)

    def expire(self, key: BytesLike, ttl: Optional[Span] = None, **options: Any) -> bool:
        """Like `Database.expire`."""
        return self._database.expire(key, ttl, keyspace=self.number, **options)

    def delete(self, key: BytesLike, **options: Any) -> bool:
        """Like `Database.delete`."""
        return self._database.delete(key, keyspace=self.number, **options)

    def delete_if(self, key: BytesLike, condition: Condition, **options: Any) -> bool:
        """Like `Database.delete_if`."""
        return self._database.delete_if(key, condition, keyspace=self.number, **options)

    def delete_range(self, prefix: Optional[BytesLike] = None, **options: Any) -> int:
        """Like `Database.delete_range`."""
        return self._database.delete_range(prefix, keyspace=self.number, **options)

    @overload
    def pop(self, key: BytesLike) -> bytes: ...
    @overload
    def pop(self, key: BytesLike, default: T) -> Union[bytes, T]: ...
    def pop(self, key: BytesLike, default: Any = RAISES) -> Any:
        """Like `Database.pop`."""
        return self._database.pop(key, default, keyspace=self.number)

    def popitem(self) -> tuple[bytes, bytes]:
        """Like `Database.popitem`."""
        return self._database.popitem(keyspace=self.number)

    def setdefault(self, key: BytesLike, default: Buffer) -> bytes:
        """Like `Database.setdefault`."""
        return self._database.setdefault(key, default, keyspace=self.number)

    def update(self, entries: Entries = (), /) -> None:
        """Like `Database.update`. It takes no keyword arguments, because keys are bytes."""
        self._database.update(entries, keyspace=self.number)

    def clear(self) -> None:
        """Like `Database.clear`."""
        self._database.clear(keyspace=self.number)


class _Keys(KeysView[bytes]):
    _mapping: Keyspace

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._mapping)


class _Items(ItemsView[bytes, bytes]):
    _mapping: Keyspace

    def __iter__(self) -> Iterator[tuple[bytes, bytes]]:
        return self._mapping.scan()


class _Values(ValuesView[bytes]):
    _mapping: Keyspace

    def __iter__(self) -> Iterator[bytes]:
        return Column("value", self._mapping.scan())

    def __contains__(self, value: object) -> bool:
        return any(stored == value for stored in self)
