"""Places one order, and works on it until it has ended. Usage: shop.py BANK_PORT ORDER_JSON

No update here is idempotent by itself. The barriers make each take effect once.
"""

import contextlib
import json
import sqlite3
import sys
from http import HTTPStatus
from http.client import HTTPConnection

import corering
from corering import PermanentFailure, Task
from crashes import crash_once

db = corering.open("shop", shards=2, segment_bytes=1 << 20)
ledger = sqlite3.connect("ledger.sqlite")
barrier = corering.SqlBarrier()


def crash(task: Task, when: str) -> None:
    crash_once(f"shop {task.step} {task.phase} {when}")


def reserve(task: Task) -> None:
    """In Corering: takes an item from the stock, or puts it back."""
    with db.transaction() as tx:
        if tx.barrier(task.barrier_id, task.phase):
            tx.incr(b"stock", -1 if task.phase == "action" else 1)
        crash(task, "before")
    crash(task, "after")


def invoice(task: Task) -> bytes:
    """In SQLite: books an invoice, or a credit note."""
    price = json.loads(task.input)["price"]
    with ledger:
        if barrier.enter(ledger, task.barrier_id, task.phase):
            ledger.execute("INSERT INTO entries VALUES (?, ?)", [task.id, price if task.phase == "action" else -price])
        crash(task, "before")
    crash(task, "after")
    return f"invoice {task.id}".encode()


def charge(task: Task) -> None:
    """Over HTTP: charges or refunds. The bank has the barrier."""
    call = {"barrier_id": task.barrier_id, "phase": task.phase, "price": json.loads(task.input)["price"]}
    crash(task, "before")
    with contextlib.closing(HTTPConnection("127.0.0.1", int(sys.argv[1]), timeout=30)) as bank:
        bank.request("POST", "/payments", json.dumps(call))
        status = bank.getresponse().status
    crash(task, "after")
    if status == HTTPStatus.PAYMENT_REQUIRED:
        raise PermanentFailure("the payment was declined")
    if status != HTTPStatus.NO_CONTENT:
        raise ConnectionError(f"the bank answered {status}")


def ship(task: Task) -> None:
    """The message commits together with the end of the run, so it needs no barrier or compensation."""
    with db.transaction() as tx:
        db.queue("shipments").send_in(tx, task.results["invoice"])
        order.complete_in(tx, task)
        crash(task, "before")
        if not json.loads(task.input)["address"]:
            raise PermanentFailure("there is no address")
    crash(task, "after")


# A killed worker's task is retried after its timeout, which is short for the sake of the demonstration.
order = db.saga("order", backoff=0.01, backoff_max=0.1, park_after=1000)
for handler in (reserve, invoice, charge):
    order.step(handler.__name__, handler, compensate=handler, timeout=0.5, max_attempts=1000)
order.step("ship", ship, compensate=None, timeout=0.5, max_attempts=1000)

with db, contextlib.closing(ledger):
    barrier.create_table(ledger)
    ledger.execute("CREATE TABLE IF NOT EXISTS entries (order_id, amount)")
    db.setdefault(b"stock", b"10")
    crash_once("shop start before")
    order.start(sys.argv[2].encode(), id="7")
    crash_once("shop start after")
    while (stats := order.stats()) and stats.active:
        order.work_one(timeout=1)
    run = order.wait("7")
    print(run.state, run.cause)
