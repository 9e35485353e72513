"""Named keyspaces for asyncio. Import them from `corering.aio`."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any, Literal, Optional, TypeVar, Union, overload

from .async_scanning import AsyncScan
from .ranges import Bounds, Selection
from .settings import RAISES, Buffer, BytesLike, Condition, Entries, Estimate, FullEntry, NamedKeyspace, PutIf, Span, Value
from .tasks import AsyncWatch

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from .aio import AsyncDatabase

T = TypeVar("T")


class AsyncKeyspace(NamedKeyspace):
    """A named keyspace. Get one from `await db.keyspace(name)`.

    Each method is that of `AsyncDatabase` for this keyspace, and takes the same options. Pass the
    object as `keyspace=` to batches, transactions, snapshots and loads.
    """

    __module__ = "corering.aio"

    def __init__(self, db: AsyncDatabase, name: str, number: int) -> None:
        super().__init__(db.database._db, name, number)
        self._database = db

    # -- reads --

    @overload
    async def get(self, key: BytesLike, default: None = None) -> Optional[bytes]: ...
    @overload
    async def get(self, key: BytesLike, default: T) -> Union[bytes, T]: ...
    async def get(self, key: BytesLike, default: Any = None) -> Any:
        """Like `AsyncDatabase.get`."""
        return await self._database.get(key, default, keyspace=self.number)

    async def get_value(self, key: BytesLike) -> Optional[Value]:
        """Like `AsyncDatabase.get_value`."""
        return await self._database.get_value(key, keyspace=self.number)

    async def get_buffer(self, key: BytesLike) -> Optional[memoryview]:
        """Like `AsyncDatabase.get_buffer`."""
        return await self._database.get_buffer(key, keyspace=self.number)

    async def multi_get(self, keys: list[BytesLike]) -> list[Optional[bytes]]:
        """Like `AsyncDatabase.multi_get`."""
        return await self._database.multi_get(keys, keyspace=self.number)

    async def exists(self, key: BytesLike) -> bool:
        """Like `AsyncDatabase.exists`."""
        return await self._database.exists(key, keyspace=self.number)

    async def count(self, prefix: Optional[BytesLike] = None, **range_: Unpack[Selection]) -> int:
        """Like `AsyncDatabase.count`."""
        return await self._database.count(prefix, keyspace=self.number, **range_)

    async def estimate(self, prefix: Optional[BytesLike] = None, **bounds: Unpack[Bounds]) -> Estimate:
        """Like `AsyncDatabase.estimate`."""
        return await self._database.estimate(prefix, keyspace=self.number, **bounds)

    @overload
    def scan(self, prefix: Optional[BytesLike] = None, *, full: Literal[False] = False, **range_: Any) -> AsyncScan: ...
    @overload
    def scan(self, prefix: Optional[BytesLike] = None, *, full: Literal[True], **range_: Any) -> AsyncScan[FullEntry]: ...
    def scan(self, prefix: Optional[BytesLike] = None, **range_: Any) -> Any:
        """Like `AsyncDatabase.scan`."""
        return self._database.scan(prefix, keyspace=self.number, **range_)

    def keys(self, prefix: Optional[BytesLike] = None, **range_: Unpack[Selection]) -> AsyncIterator[bytes]:
        """Like `AsyncDatabase.keys`."""
        return self._database.keys(prefix, keyspace=self.number, **range_)

    def values(self) -> AsyncIterator[bytes]:
        """All values, in the order of their keys."""
        return self.scan()._each(lambda entry: entry.value)

    def items(self) -> AsyncScan:
        """All entries, in the order of their keys."""
        return self.scan()

    def watch(self, prefix: Optional[BytesLike] = None, **options: Any) -> AsyncWatch:
        """Like `AsyncDatabase.watch`."""
        return self._database.watch(prefix, keyspace=self.number, **options)

    # -- writes --

    async def put(self, key: BytesLike, value: Buffer, **options: Any) -> int:
        """Like `AsyncDatabase.put`."""
        return await self._database.put(key, value, keyspace=self.number, **options)

    async def put_if(self, key: BytesLike, value: Buffer, condition: Condition, **options: Any) -> PutIf:
        """Like `AsyncDatabase.put_if`."""
        return await self._database.put_if(key, value, condition, keyspace=self.number, **options)

    async def put_sequential(self, prefix: BytesLike, value: Buffer, **options: Any) -> tuple[bytes, int]:
        """Like `AsyncDatabase.put_sequential`."""
        return await self._database.put_sequential(prefix, value, keyspace=self.number, **options)

    async def incr(self, key: BytesLike, by: int = 1, **options: Any) -> int:
        """Like `AsyncDatabase.incr`."""
        return await self._database.incr(key, by, keyspace=self.number, **options)

    async def append(self, key: BytesLike, value: Buffer, **options: Any) -> int:
        """Like `AsyncDatabase.append`."""
        return await self._database.append(key, value, keyspace=self.number, **options)

    async def expire(self, key: BytesLike, ttl: Optional[Span] = None, **options: Any) -> bool:
        """Like `AsyncDatabase.expire`."""
        return await self._database.expire(key, ttl, keyspace=self.number, **options)

    async def delete(self, key: BytesLike, **options: Any) -> bool:
        """Like `AsyncDatabase.delete`."""
        return await self._database.delete(key, keyspace=self.number, **options)

    async def delete_if(self, key: BytesLike, condition: Condition, **options: Any) -> bool:
        """Like `AsyncDatabase.delete_if`."""
        return await self._database.delete_if(key, condition, keyspace=self.number, **options)

    async def delete_range(self, prefix: Optional[BytesLike] = None, **options: Any) -> int:
        """Like `AsyncDatabase.delete_range`."""
        return await self._database.delete_range(prefix, keyspace=self.number, **options)

    @overload
    async def pop(self, key: BytesLike) -> bytes: ...
    @overload
    async def pop(self, key: BytesLike, default: T) -> Union[bytes, T]: ...
    async def pop(self, key: BytesLike, default: Any = RAISES) -> Any:
        """Like `AsyncDatabase.pop`."""
        return await self._database.pop(key, default, keyspace=self.number)

    async def popitem(self) -> tuple[bytes, bytes]:
        """Like `AsyncDatabase.popitem`."""
        return await self._database.popitem(keyspace=self.number)

    async def setdefault(self, key: BytesLike, default: Buffer) -> bytes:
        """Like `AsyncDatabase.setdefault`."""
        return await self._database.setdefault(key, default, keyspace=self.number)

    async def update(self, entries: Entries = (), /) -> None:
        """Like `AsyncDatabase.update`."""
        await self._database.update(entries, keyspace=self.number)

    async def clear(self) -> None:
        """Like `AsyncDatabase.clear`."""
        await self._database.clear(keyspace=self.number)
