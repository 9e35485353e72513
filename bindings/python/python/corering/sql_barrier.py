"""The saga barrier for a participant whose data is in an SQL database.

Guards: the verdicts are those of `Transaction.barrier`. The barrier's row is locked before it is
read, and commits together with the participant's own writes.
"""

from __future__ import annotations

import contextlib
import hashlib
import re
import time
from typing import Any

from ._native import lib
from .calls import Name
from .errors import error
from .keyspaces import encode_name
from .saga_types import Verdict, phase_number
from .settings import Span, milliseconds

_ID_MAX = 1024

#: By the stored and the arriving phase. No coordinator produces the other pairs.
_VERDICTS = {
    ("none", "action"): Verdict.PROCEED,
    ("none", "compensate"): Verdict.NOTHING_TO_COMPENSATE,
    ("action", "action"): Verdict.REPEATED,
    ("action", "confirm"): Verdict.PROCEED,
    ("action", "compensate"): Verdict.PROCEED,
    ("confirm", "action"): Verdict.REPEATED,
    ("confirm", "confirm"): Verdict.REPEATED,
    ("compensate", "action"): Verdict.ALREADY_COMPENSATED,
    ("compensate", "compensate"): Verdict.REPEATED,
}

#: The clauses that keep an existing row, and that lock it.
_DIALECTS = {
    "sqlite": ("ON CONFLICT (id) DO NOTHING", ""),
    "postgresql": ("ON CONFLICT (id) DO NOTHING", "FOR UPDATE"),
    "mysql": ("ON DUPLICATE KEY UPDATE id = id", "FOR UPDATE"),
}


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


def _is_outside_transaction(connection: Any) -> bool:
    """DB-API has no such query, so this asks in the ways of sqlite3, psycopg and PyMySQL."""
    return (
        getattr(connection, "in_transaction", None) is False
        or getattr(getattr(connection, "info", None), "transaction_status", None) == 0
        or not getattr(connection, "server_status", 1) & 1
    )


class SqlBarrier:
    """A barrier in a table of a `"sqlite"`, `"postgresql"` or `"mysql"` database. Its methods take a
    DB-API connection, and never commit.
    """

    def __init__(self, dialect: str = "sqlite", *, table: str = "corering_barrier") -> None:
        if dialect not in _DIALECTS:
            raise ValueError(f"{dialect!r} is not a dialect: use one of {', '.join(_DIALECTS)}")
        if not re.fullmatch(r"\w+(\.\w+)?", table, re.ASCII):
            raise ValueError(f"{table!r} is not a plain table name")
        self._table = table
        self._keep, self._lock = _DIALECTS[dialect]

    def create_table(self, connection: Any) -> None:
        """Creates the table, unless it exists."""
        columns = "id CHAR(64) PRIMARY KEY, phase VARCHAR(10) NOT NULL, updated_ms BIGINT NOT NULL"
        with contextlib.closing(connection.cursor()) as cursor:
            cursor.execute(f"CREATE TABLE IF NOT EXISTS {self._table} ({columns})")

    def enter(self, connection: Any, id: Name, phase: str) -> Verdict:
        """Like `Transaction.barrier`, in the connection's transaction: do the work in the same one
        if the verdict is true, and commit in any case. In autocommit mode, begin one first.
        """
        phase_number(phase)
        raw = encode_name(id)
        if not 1 <= len(raw) <= _ID_MAX:
            raise error(lib.CORERING_ERROR_INVALID_ARGUMENT, f"a barrier id must have 1 to {_ID_MAX} bytes, not {len(raw)}")
        # A digest is independent of collations. It and the checked phase are safe as literals, so
        # that drivers of every `paramstyle` work.
        key = hashlib.sha256(raw).hexdigest()
        with contextlib.closing(connection.cursor()) as cursor:
            cursor.execute(f"INSERT INTO {self._table} (id, phase, updated_ms) VALUES ('{key}', 'none', {_now_ms()}) {self._keep}")
            if _is_outside_transaction(connection):
                raise ValueError("the connection is in autocommit mode; begin a transaction before the barrier")
            cursor.execute(f"SELECT phase FROM {self._table} WHERE id = '{key}' {self._lock}")
            (row,) = cursor.fetchall()
            stored = row["phase"] if hasattr(row, "keys") else row[0]
            verdict = _VERDICTS.get((stored, phase))
            if verdict is None:
                raise error(lib.CORERING_ERROR_WRONG_STATE, f"wrong state: the barrier {id!r} cannot {phase}; its last phase is {stored}")
            if verdict in (Verdict.PROCEED, Verdict.NOTHING_TO_COMPENSATE):
                cursor.execute(f"UPDATE {self._table} SET phase = '{phase}', updated_ms = {_now_ms()} WHERE id = '{key}'")
        return verdict

    def prune(self, connection: Any, retention: Span) -> int:
        """Deletes the rows older than `retention`, which must outlast every run. Returns their number."""
        with contextlib.closing(connection.cursor()) as cursor:
            cursor.execute(f"DELETE FROM {self._table} WHERE updated_ms < {_now_ms() - milliseconds(retention, 'retention')}")
            return int(cursor.rowcount)
