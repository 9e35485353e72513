"""A grown cluster gives the replies of a single server, and ends with the same data.

CORERING_TEST_SEQUENCES sets the number of sequences, and CORERING_TEST_SEED the random seed.
"""

from __future__ import annotations

import os
import re
from contextlib import closing
from random import Random

import grown
from grammar import DATA
from sequences import NAMES, Sequences, script
from wire import Wire, plain

SEQUENCES = int(os.environ.get("CORERING_TEST_SEQUENCES", "300"))
SEED = os.environ.get("CORERING_TEST_SEED", "")
#: Number of sequences after which the data is replaced.
ROUND = 20
READS = {
    "string": ["GET"], "list": ["LRANGE", 0, -1], "set": ["SMEMBERS"], "zset": ["ZRANGE", 0, -1, "WITHSCORES"], "hash": ["HGETALL"],
    "stream": ["XINFO STREAM", "FULL"],
}
AGES = [("$", name) for name in ("oldest-age-ms", "lag-ms")]


def comparable(reply):
    """Without times, versions and tokens."""
    sign, content = reply
    if isinstance(content, list):
        return sign, [comparable(item) for before, item in zip([None, *content], content) if before not in AGES]
    return sign, content and re.sub(r"[0-9a-f]{32}|\b(?!4[01]0{11}\b)\d{13,16}\b", "#", content)


def as_map(reply):
    return reply if isinstance(reply, dict) else dict(zip(reply[::2], reply[1::2]))


class Side:
    """The single server or the cluster."""

    def __init__(self, port):
        self.wire, self.given = Wire(port, 3), {}

    def close(self):
        self.wire.close()

    def fill(self):
        deletes = [words.format(name).split() for name in NAMES for words in ("MQ.DELETE {}", "SAGA.DELETE {} FORCE", "SAGA.FORGET {}")]
        assert "-" not in dict(self.wire.calls(DATA + deletes))
        self.given.clear()

    def own(self, request):
        return [self.given.get(word, "1-1" if "receipt" in word else "1") if word.startswith("@") else word for word in request]

    def remember(self, request, reply):
        name, content = request[0], plain(reply)
        if reply[0] == "-" or not content:
            return
        if name in ("TX.BEGIN", "TX.SAVEPOINT"):
            self.given["@tx" if name == "TX.BEGIN" else "@savepoint"] = content
        elif name == "MQ.RECEIVE":
            self.given[f"@receipt:{request[1]}"] = content[0][0]
        elif name == "SAGA.CLAIM":
            task = as_map(content[0])
            self.given[f"@task:{request[1]}:{task['id']}"] = task["token"]
        elif name == "CACHE.GET" and content[2]:
            self.given[f"@lease:{request[1]}"] = content[2]

    def run(self, kind, requests):
        if kind == "tx":
            replies = []
            for request in requests:
                replies.append(self.wire.call(self.own(request)))
                self.remember(request, replies[-1])
            return list(map(comparable, replies))
        own = list(map(self.own, requests))
        replies = self.wire.calls({"pipeline": own, "multi": [["MULTI"], *own, ["EXEC"]]}.get(kind) or [script(kind, own)])
        inner = replies if kind == "pipeline" else replies[-1][1]
        for request, reply in zip(requests, inner if isinstance(inner, list) else []):
            self.remember(request, reply)
        return list(map(comparable, replies))

    def data(self):
        keys = sorted(plain(self.wire.call(["KEYS", "*"])))
        kinds = map(plain, self.wire.calls([["TYPE", key] for key in keys]))
        reads = [[*READS[kind][0].split(), key, *READS[kind][1:]] for key, kind in zip(keys, kinds)]
        reads += [["PEXPIRETIME", key] for key in keys] + [["MQ.LIST"], ["SAGA.LIST"], ["SAGA.BARRIERS"], ["TX.PREPARED"]]
        reads += [[read, name] for read in ("MQ.INFO", "MQ.DEAD", "SAGA.INFO", "SAGA.RUNS") for name in NAMES]
        return {" ".join(map(str, read)): comparable(reply) for read, reply in zip(reads, self.wire.calls(reads))}


def is_allowed(kind, requests, at, expected, got):
    """The differences of docs/transactions.md."""
    name = requests[at][0] if kind == "tx" else None
    if expected[0] == got[0] == "-":
        is_commit = name in ("TX.COMMIT", "TX.PREPARE") or kind == "call" or (kind == "multi" and at > len(requests))
        return is_commit and sum(kind != "tx" or request[0] == "TX.CALL" for request in requests) > 1
    return name in ("TX.COMMIT", "TX.COMMITPREPARED") and (expected, got) == ((":", "0"), (":", "#"))


def differences(single, cluster, kind, requests):
    expected, got = single.run(kind, requests), cluster.run(kind, requests)
    found = [(at, a, b) for at, (a, b) in enumerate(zip(expected, got)) if a != b and not is_allowed(kind, requests, at, a, b)]
    expected, got = single.data(), cluster.data()
    return found + [(read, expected.get(read), got.get(read)) for read in {**expected, **got} if expected.get(read) != got.get(read)]


def test_sequences_have_the_same_replies_and_effects(port, tmp_path):
    wrong = []
    with grown.running(tmp_path, 1) as ports, closing(Side(port)) as single, closing(Side(ports[0])) as cluster:
        single.fill()
        sequences = Sequences(Random(SEED), plain(single.wire.call(["COMMAND", "DOCS"])), plain(single.wire.call(["DUMP", "list"])))
        found = None
        for number in range(SEQUENCES):
            if found or number % ROUND == 0:
                single.fill()
                cluster.fill()
            kind, requests = sequences.next()
            if found := differences(single, cluster, kind, requests):
                parts = [f"\n  {where}\n    single: {a!r:.600}\n    grown:  {b!r:.600}" for where, a, b in found[:3]]
                wrong.append(f"{number} {kind}: {'; '.join(map(' '.join, requests))!r}{''.join(parts)}")
    assert not wrong, "\n".join(wrong)
