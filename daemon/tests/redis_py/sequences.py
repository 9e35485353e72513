"""Makes short sequences of requests whose keys, queues and sagas lie in several groups."""

from __future__ import annotations

import json

from grammar import KEYS, Grammar

#: One for each quarter of the slots.
NAMES = ["a", "b", "c", "d"]
STRINGS = [*KEYS["string"][:3], "absent", "hash"]
#: Random, timed or blocking commands, those on all keys, and those that tell how a value is stored.
LEFT_OUT = {
    "spop", "srandmember", "hrandfield", "zrandmember", "randomkey", "ttl", "pttl", "httl", "hpttl", "object", "dump", "scan", "keys",
    "migrate", "wait", "waitaof", "pfdebug", "pfselftest", "xinfo", "xpending",
}
#: A word with @ stands for what each server has handed out last: a receipt, a token, a savepoint or a transaction.
SERVICE_WRITES = [
    "MQ.SEND {name} {value}",
    "MQ.SEND {name} {value} DEDUP {value} ORDER {run}",
    "MQ.MSEND {name} {value} more",
    "MQ.ACK {name} @receipt:{name}",
    "MQ.REJECT {name} @receipt:{name} DEAD",
    "MQ.REJECT {name} @receipt:{name} DELAY 0",
    "MQ.EXTEND {name} @receipt:{name}",
    "MQ.PREPARE {name} {run} {value} CHECKAFTER 5000000",
    "MQ.COMMIT {name} {run}",
    "MQ.ROLLBACK {name} {run}",
    "MQ.REDRIVE {name}",
    "MQ.DISCARD {name} COUNT 1",
    "MQ.PURGE {name}",
    "MQ.DELETE {name}",
    "SAGA.START {name} {value} ID {run} STEP one STEPTIMEOUT 5000000",
    "SAGA.START {name} {value} ID {run} NX TCC STEP one STEPTIMEOUT 5000000 STEP two STEPTIMEOUT 5000000",
    "SAGA.COMPLETE {name} {run} @task:{name}:{run} {value}",
    "SAGA.FAIL {name} {run} @task:{name}:{run} PERMANENT",
    "SAGA.ABORT {name} {run}",
    "SAGA.RESUME {name} {run}",
    "SAGA.DELETE {name} FORCE",
    "SAGA.BARRIER {name} ACTION",
    "SAGA.BARRIER {name} CONFIRM",
    "SAGA.BARRIER {name} COMPENSATE",
    "SAGA.FORGET {name}",
    "CACHE.INVALIDATE {key}",
    "CACHE.INVALIDATE {key} STALE 500000000",
]
SERVICE_OTHERS = [
    "MQ.RECEIVE {name} VISIBILITY 5000000",
    "MQ.RECEIVE {name} VISIBILITY 5000000",
    "MQ.INFO {name}",
    "MQ.DEAD {name}",
    "SAGA.CLAIM {name}",
    "SAGA.CLAIM {name}",
    "SAGA.STATUS {name} {run}",
    "SAGA.INFO {name}",
    "CACHE.GET {key} LEASE 5000000",
    "CACHE.FILL {key} @lease:{key} {value}",
    "CACHE.ABANDON {key} @lease:{key}",
    "SET {key} {value}",
    "DEL {key}",
    "GET {key}",
]
TX_STEPS = [
    "TX.GET @tx {key}",
    "TX.GETFORUPDATE @tx {key}",
    "TX.SET @tx {key} {value}",
    "TX.SET @tx {key} {value} NX GET",
    "TX.SET @tx {key} {value} XX KEEPTTL",
    "TX.SET @tx {key} {value} IFEQ 1 EXAT 4100000000",
    "TX.SET @tx {key} {value} EXAT 1",
    "TX.DEL @tx {key} number",
    "TX.SCAN @tx FROM absent TO brief",
    "TX.SCAN @tx FROM number TO number REVERSE",
    "TX.SAVEPOINT @tx",
    "TX.ROLLBACKTO @tx @savepoint",
    "TX.RELEASE @tx @savepoint",
]
TX_ENDS = [
    *[["TX.COMMIT @tx"]] * 4,
    ["TX.ROLLBACK @tx"],
    ["TX.PREPARE @tx @tx", "TX.COMMITPREPARED @tx"],
    ["TX.PREPARE @tx @tx", "TX.ROLLBACKPREPARED @tx"],
]
#: Its argument is a list of requests. `call` ends at the first error.
SCRIPT = """local replies = {}
for at, request in ipairs(cjson.decode(ARGV[2])) do replies[at] = redis[ARGV[1]](unpack(request)) end
return replies"""


class Sequences:
    def __init__(self, random, commands, dump):
        self.random = random
        self.grammars = [
            Grammar(random, name, docs, dump)
            for name, docs in sorted(commands.items())
            if docs["group"] in (*KEYS, "generic") and name not in LEFT_OUT and "." not in name and "subcommands" not in docs
        ]

    def next(self):
        """Returns the kind of a sequence and its requests. Few names recur in one sequence, so that its requests meet."""
        self.words = {
            "name": self.random.sample(NAMES, 2), "key": self.random.sample(STRINGS, 2), "run": ["r", "r", "s"], "value": ["1", "2"],
        }
        kind = self.random.choice(["pipeline", "multi", "multi", "call", "pcall", "tx", "tx"])
        count = self.random.randint(1, 6)
        if kind == "tx":
            steps = [self.fill(self.random.choice(TX_STEPS + ["TX.CALL @tx {call}"] * 8)) for _ in range(count)]
            return kind, [["TX.BEGIN"], *steps, *map(str.split, self.random.choice(TX_ENDS))]
        requests, share = [], self.random.choice([0, 0.5, 1])
        for _ in range(count):
            requests.append(self.service() if self.random.random() < share else self.command())
            # Only a single server refuses a malformed command that a barrier skips (docs/transactions.md).
            share = 1 if kind == "multi" and requests[-1][0] == "SAGA.BARRIER" else share
        return kind, requests

    def command(self):
        return self.random.choice(self.grammars).request()

    def service(self):
        return self.fill(self.random.choice(self.random.choice([SERVICE_WRITES, SERVICE_OTHERS])))

    def fill(self, pattern):
        pattern = pattern.replace("{call}", self.random.choice(SERVICE_WRITES + SERVICE_WRITES[-2:] * 3))
        return pattern.format(**{slot: self.random.choice(words) for slot, words in self.words.items()}).split()


def script(kind, requests):
    return ["EVAL", SCRIPT, 0, kind, json.dumps(requests)]
