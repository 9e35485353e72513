"""Clients that write while servers fail, record which writes were acknowledged, and verify them afterwards."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

#: The errors that end an attempt. The outcome of its write is then unknown.
FAILED = (OSError, asyncio.IncompleteReadError, asyncio.TimeoutError)


class Refused(OSError):
    """The server replied with an error."""


class Connection:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    async def call(self, *words: object) -> Any:
        parts = [str(word).encode() for word in words]
        self.writer.write(b"*%d\r\n" % len(parts) + b"".join(b"$%d\r\n%s\r\n" % (len(part), part) for part in parts))
        return await self.reply()

    async def reply(self) -> Any:
        line = await self.reader.readuntil(b"\r\n")
        kind, text = line[:1], line[1:-2].decode()
        if kind == b"-":
            raise Refused(text)
        if kind == b"+":
            return text
        if kind == b":":
            return int(text)
        if text == "-1":
            return None
        if kind == b"$":
            return (await self.reader.readexactly(int(text) + 2))[:-2].decode()
        return [await self.reply() for _ in range(int(text))]


@asynccontextmanager
async def connected(address: str, port: int) -> AsyncIterator[Connection]:
    reader, writer = await asyncio.wait_for(asyncio.open_connection(address, port), 1)
    try:
        yield Connection(reader, writer)
    finally:
        writer.transport.abort()


class Writes(ABC):
    """Numbered writes of one kind, under one key."""

    def __init__(self, key: str) -> None:
        self.key = key
        self.answered: list[int] = []

    @abstractmethod
    async def write(self, server: Connection, number: int) -> None: ...

    @abstractmethod
    async def found(self, server: Connection) -> Sequence[int]:
        """Returns the numbers of the writes that are stored."""

    async def attempt(self, server: Connection, number: int) -> None:
        await self.write(server, number)
        self.answered.append(number)

    async def faults(self, server: Connection) -> Counter[str]:
        found = await self.found(server)
        return Counter({"lost": len(set(self.answered) - set(found)), "duplicated": len(found) - len(set(found))})


class Strings(Writes):
    async def write(self, server: Connection, number: int) -> None:
        await server.call("SET", f"{self.key}:{number}", number)

    async def found(self, server: Connection) -> Sequence[int]:
        keys = [f"{self.key}:{number}" for number in self.answered]
        return [int(value) for value in await server.call("MGET", self.key, *keys) if value is not None]


class Pushes(Writes):
    async def write(self, server: Connection, number: int) -> None:
        await server.call("RPUSH", self.key, number)

    async def found(self, server: Connection) -> Sequence[int]:
        return [*map(int, await server.call("LRANGE", self.key, 0, -1))]


class StreamEntries(Writes):
    async def write(self, server: Connection, number: int) -> None:
        await server.call("XADD", self.key, "*", "number", number)

    async def found(self, server: Connection) -> Sequence[int]:
        return [int(number) for _, (_, number) in await server.call("XRANGE", self.key, "-", "+")]


class Transactions(Pushes):
    """Each transaction pushes to enough lists to span several shards."""

    OTHERS = "abcde"

    async def write(self, server: Connection, number: int) -> None:
        await server.call("MULTI")
        for end in ("", *self.OTHERS):
            await server.call("RPUSH", self.key + end, number)
        await server.call("EXEC")

    async def faults(self, server: Connection) -> Counter[str]:
        lists = [set(await server.call("LRANGE", self.key + end, 0, -1)) for end in ("", *self.OTHERS)]
        return await super().faults(server) + Counter({"partially applied": len(set.union(*lists) - set.intersection(*lists))})


class Holds(Pushes):
    """Shared by several clients: the lock holder pushes its fencing token. Finding the lock held is not a failure."""

    LEASE_MS = 1000

    def __init__(self, key: str) -> None:
        super().__init__(key)
        self.tokens: list[int] = []

    async def attempt(self, server: Connection, number: int) -> None:
        token = await self.acquire(server)
        if token is not None:
            self.tokens.append(token)
            await super().attempt(server, token)
        await self.release(server, token)

    async def faults(self, server: Connection) -> Counter[str]:
        found = await self.found(server)
        own = {"duplicate token": len(self.tokens) - len(set(self.tokens)), "stale holder": sum(a > b for a, b in zip(found, found[1:]))}
        return await super().faults(server) + Counter(own)

    @abstractmethod
    async def acquire(self, server: Connection) -> int | None: ...

    @abstractmethod
    async def release(self, server: Connection, token: int | None) -> None: ...


class OurHolds(Holds):
    async def acquire(self, server: Connection) -> int | None:
        await server.call("SESSION.OPEN", "TTL", 2 * self.LEASE_MS)
        try:
            token, _ = await server.call("LOCK.ACQUIRE", self.key, "LEASE", self.LEASE_MS)
        except Refused as refusal:
            if str(refusal).startswith("LOCKED"):
                return None
            raise
        return int(token)

    async def write(self, server: Connection, number: int) -> None:
        await server.call("GUARD", self.key, number, "RPUSH", self.key, number)

    async def release(self, server: Connection, token: int | None) -> None:
        if token is not None:
            await server.call("LOCK.RELEASE", self.key)


class RedisHolds(Holds):
    """Redis has no locks: an expiring key emulates one, and a counter provides the fencing tokens."""

    async def acquire(self, server: Connection) -> int | None:
        is_held = await server.call("SET", f"{self.key}:lock", 1, "NX", "PX", self.LEASE_MS)
        return int(await server.call("INCR", f"{self.key}:token")) if is_held else None

    async def release(self, server: Connection, token: int | None) -> None:
        if token is not None:
            await server.call("DEL", f"{self.key}:lock")
