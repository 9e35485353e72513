"""Connections to a server or a cluster."""

from __future__ import annotations

import os
import re
from typing import Any, Literal, Optional, Union

from ._native import ffi, lib
from .database import Database
from .errors import check
from .settings import DurabilityLike, Span, as_durability, as_path, milliseconds

File = Union[str, "os.PathLike[str]"]

_READ_LEVELS = {
    "strong": lib.CORERING_READ_STRONG,
    "stale": lib.CORERING_READ_STALE,
    "own": lib.CORERING_READ_OWN,
    "since": lib.CORERING_READ_SINCE,
    "any": lib.CORERING_READ_ANY,
}


def _text(text: Optional[str], what: str) -> Any:
    if text is None:
        return ffi.NULL
    if "\0" in text:
        raise ValueError(f"{what} contains a zero byte")
    return ffi.new("char[]", text.encode())


def connect(
    url: str,
    *,
    user: Optional[str] = None,
    password: Optional[str] = None,
    timeout: Span = 30,
    durability: Optional[DurabilityLike] = None,
    reads: Literal["strong", "stale", "own", "since", "any"] = "strong",
    max_staleness: Optional[Span] = None,
    min_version: Optional[int] = None,
    ca_file: Optional[File] = None,
    cert_file: Optional[File] = None,
    key_file: Optional[File] = None,
) -> Database:
    """Connects to `corering://host1,host2`, `corerings://...` with TLS, or `unix:///path`.

    The result works like that of `corering.open`, also in a forked child. It finds the leader,
    reconnects, and repeats a write so that it takes effect once.

    - `user`, `password`: by default those of the URL, else `CORERING_CLIENT_USER` and `CORERING_CLIENT_PASSWORD`.
    - `timeout`: how long a call may take with all its retries, beyond a wait that it asks for. Then
      it raises `DisconnectedError`, or `OutcomeUnknownError` for a write that was sent.
    - `durability`: the default for writes; by default the server's.
    - `reads`: what a get sees in a cluster. Below `"strong"`, the first node of the URL that
      answers serves it. `"stale"` needs `max_staleness`, and `"since"` needs `min_version`.
    - `ca_file`: the server's certificate or its CA; by default the system's CAs.
    - `cert_file`, `key_file`: a client certificate.
    """
    if reads not in _READ_LEVELS:
        raise ValueError(f"reads is {reads!r}; give one of {', '.join(_READ_LEVELS)}")
    if (reads == "stale") != (max_staleness is not None) or (reads == "since") != (min_version is not None):
        raise ValueError("reads='stale' goes with max_staleness, and reads='since' with min_version")
    options = ffi.new("corering_connect_options *")
    check(lib.corering_connect_options_init(options, ffi.sizeof("corering_connect_options")))
    options.timeout_ms = milliseconds(timeout, "timeout")
    options.read_level = _READ_LEVELS[reads]
    options.read_bound = milliseconds(max_staleness, "max_staleness") if max_staleness else min_version or 0
    if durability is not None:
        level = as_durability(durability)
        options.durability, options.interval_ms = level.level, level.interval_ms
    # Kept until the call has returned: the options only point to them.
    login = _text(user, "user"), _text(password, "password")
    files = [ffi.NULL if file is None else ffi.new("char[]", as_path(file)) for file in (ca_file, cert_file, key_file)]
    options.user, options.password = login
    options.ca_file, options.cert_file, options.key_file = files
    handle = ffi.new("corering_db **")
    check(lib.corering_connect(lib.CORERING_ABI_VERSION, _text(url, "the URL"), options, handle))
    return Database(handle[0], re.sub(r"//[^/]*@", "//", url, count=1), remote=True)
