#!/usr/bin/env python3
"""Copies a RocksDB or LMDB database into a new Corering database, by one bulk load.

The default column family, or LMDB's main database, becomes keyspace 0. Every other column family or
named database becomes a keyspace of the same name. Stop the programs that write to the source first.
RocksDB needs `pip install rocksdict`, and LMDB `pip install lmdb`.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import sys
from collections.abc import Iterator
from typing import Any, Optional

import corering

Entries = Iterator[tuple[bytes, bytes]]
#: The entries of each keyspace, by name; None stands for keyspace 0.
Source = dict[Optional[bytes], Entries]

#: The size of the record by which LMDB's main database refers to a named one, on 64-bit machines.
LMDB_RECORD_BYTES = 48
LMDB_NAMED_MAX = 4096


@contextlib.contextmanager
def read_rocksdb(path: str) -> Iterator[Source]:
    import rocksdict

    def entries(name: str) -> Entries:
        cursor = db.get_column_family(name).iter()
        cursor.seek_to_first()
        while cursor.valid():
            yield cursor.key(), cursor.value()
            cursor.next()
        # A read error also ends the iteration. This raises it.
        cursor.status()

    # Raw mode gives the stored bytes, instead of decoding them as Python objects.
    options = rocksdict.Options(raw_mode=True)
    options.create_if_missing(False)
    names = rocksdict.Rdict.list_cf(path, options)
    db = rocksdict.Rdict(path, options, dict.fromkeys(names, options), rocksdict.AccessType.read_only(False))
    yield {None if name == "default" else name.encode(): entries(name) for name in names}


@contextlib.contextmanager
def read_lmdb(path: str) -> Iterator[Source]:
    import lmdb

    def entries(handle: Any) -> Entries:
        last = None
        for key, value in tx.cursor(handle):
            if key == last:
                raise ValueError(f"the key {key!r} has several values (dupsort); store corering.pack((key, value)) as keys instead")
            last = key
            if handle is not None or key not in named:
                yield key, value

    with lmdb.open(path, subdir=os.path.isdir(path), readonly=True, max_dbs=LMDB_NAMED_MAX) as env:
        # The names of the named databases are keys of the main one, among its ordinary keys.
        with env.begin() as tx:
            candidates = [key for key, value in tx.cursor() if len(value) == LMDB_RECORD_BYTES and b"\0" not in key]
        named = {}
        for name in candidates:
            with contextlib.suppress(lmdb.IncompatibleError):
                named[name] = env.open_db(name, create=False)
        with env.begin() as tx:
            yield {None: entries(None), **{name: entries(handle) for name, handle in named.items()}}


def show(progress: corering.LoadProgress) -> None:
    end = "\n" if progress.phase == "committed" else ""
    print(f"\r{progress.phase:10} {progress.entries} entries, {progress.bytes >> 20} MiB", end=end, file=sys.stderr, flush=True)


def copy(source: Source, db: corering.Database, is_sorted: bool) -> int:
    """Returns the number of entries."""
    by_number = {0 if name is None else db.keyspace(name).number: entries for name, entries in source.items()}
    with db.load(sorted=is_sorted, progress=show if sys.stderr.isatty() else None) as load:
        # Sorted input is written only once if the keyspaces ascend too.
        for number in sorted(by_number):
            load.update(by_number[number], keyspace=number)
    return load.progress.entries


def main() -> None:
    readers = {"rocksdb": read_rocksdb, "lmdb": read_lmdb}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("kind", choices=readers)
    parser.add_argument("source")
    parser.add_argument("target", help="a directory that holds no database yet")
    parser.add_argument("--unsorted", action="store_true", help="the source is not in byte order, as with LMDB's integerkey")
    args = parser.parse_args()
    with readers[args.kind](args.source) as source:
        db = corering.open(args.target, must_not_exist=True)
        try:
            with db:
                count = copy(source, db, not args.unsorted)
        except BaseException:
            # An empty database must not be mistaken for the copy.
            corering.destroy(args.target)
            raise
    print(f"copied {count} entries")


if __name__ == "__main__":
    main()
