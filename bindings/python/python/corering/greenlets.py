"""What differs in a program that gevent has patched."""

from __future__ import annotations

import importlib
import select
import sys
import threading
from typing import Any, Callable


def is_cooperative() -> bool:
    """Whether gevent has replaced the function `select.poll` with its class."""
    return isinstance(getattr(select, "poll", None), type)


def may_yield() -> bool:
    """Whether a wait can let other greenlets run. Signal handlers may run in gevent's hub, which cannot."""
    if not is_cooperative():
        return False
    gevent = sys.modules.get("gevent")
    return gevent is None or not isinstance(gevent.getcurrent(), gevent.hub.Hub)


def new_local() -> threading.local:
    """Storage for each greenlet if waits let other greenlets run, even with `thread=False`; else for each thread."""
    is_per_greenlet = is_cooperative() and "gevent" in sys.modules
    local: threading.local = importlib.import_module("gevent.local").local() if is_per_greenlet else threading.local()
    return local


def current_id() -> int:
    """Like `threading.get_ident`, for the owner of a `new_local`."""
    gevent = sys.modules.get("gevent")
    return id(gevent.getcurrent()) if gevent is not None and is_cooperative() else threading.get_ident()


def new_poll() -> select.poll:
    """A poll object for one wait. That of gevent belongs to the thread that has created it."""
    poll: select.poll = select.poll() if may_yield() else unpatched("select", "poll")()
    return poll


def unpatched(module: str, name: str) -> Any:
    """An item of the standard library as it is without gevent."""
    monkey = sys.modules.get("gevent.monkey")
    return getattr(importlib.import_module(module), name) if monkey is None else monkey.get_original(module, name)


def start_daemon_thread(run: Callable[[], None], name: str) -> None:
    """Starts a thread of the operating system, which runs even while no greenlet yields."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None and monkey.is_module_patched("threading"):
        unpatched("_thread", "start_new_thread")(run, ())
    else:
        threading.Thread(target=run, name=name, daemon=True).start()
