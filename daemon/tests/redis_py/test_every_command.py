"""Every command that redis-server lists goes to it and to us: replies, events and the data afterwards must be the same.

CORERING_TEST_REQUESTS=300 makes so many requests of each command, and CORERING_TEST_SEED others.
"""

from __future__ import annotations

import os
import re
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from grammar import DATA, Grammar
from processes import listening
from wire import Wire, plain

FLAGS = ["--durability", "none", "--notify-keyspace-events", "EAn"]
REQUESTS = int(os.environ.get("CORERING_TEST_REQUESTS", "10"))
REDIS = os.environ.get("CORERING_TEST_REDIS", "redis-server")
SEED = os.environ.get("CORERING_TEST_SEED", "")
REFERENCE = (Path(__file__).parents[3] / "docs/commands.md").read_text()

#: Arguments that are not left to chance: the command would reach for another host, stop the server, fall silent or go on in the
#: background. The tests in daemon/tests/all compare what these do.
GIVEN = {
    "shutdown": ["x", "ABORT", "SAVE NOSAVE"],
    "replicaof": ["NO ONE", "NO"],
    "slaveof": ["NO ONE", "NO"],
    "failover": ["", "ABORT", "x", "TIMEOUT 0"],
    "migrate": ["127.0.0.1 1 absent 0 1", "127.0.0.1 1 absent x 1", "127.0.0.1 1 absent 0 1 x", "127.0.0.1"],
    "sync": ["x"],
    "psync": ["x"],
    "wait": ["0 0", "1 1", "x 1", "0 -1", "0"],
    "client|pause": ["0", "0 WRITE", "x", "-1", "0 x"],
    "client|reply": ["ON", "x", ""],
    "client|kill": ["ID 99999999", "ID x", "TYPE x", "TYPE master", "USER x", "x", "SKIPME x"],
    "pfselftest": ["x"],
    "bgsave": ["x", "SCHEDULE x"],
    "bgrewriteaof": ["x"],
}
#: Redis promises no order.
UNORDERED = {
    "keys", "smembers", "sinter", "sunion", "sdiff", "hgetall", "hkeys", "hvals", "sscan", "hscan", "zscan", "georadius", "georadius_ro",
    "geosearch", "georadiusbymember", "georadiusbymember_ro", "acl|users", "acl|cat",
}
#: Chosen by chance, or a time: the same types in the same number.
SAME_SHAPE = {
    "spop", "srandmember", "hrandfield", "zrandmember", "randomkey", "ttl", "pttl", "time", "lastsave", "object|idletime", "client|id",
    "acl|genpass",
}
#: Tells of the server itself: the same type, or the same error.
SAME_TYPE = {
    "info", "hello", "lolwut", "scan", "dump", "command", "command|list", "command|docs", "command|info", "command|count", "client|list",
    "client|info", "config|get", "memory|stats", "memory|doctor", "memory|usage", "memory|malloc-stats", "slowlog|get", "slowlog|len",
    "latency|doctor", "latency|histogram", "acl|log",
}
#: Requests that are answered otherwise, each with words by which docs/commands.md says so.
DIFFERENT = {
    "acl cat$": "are in additional categories",
    r"bitcount \S* \S*$": "`<end>` may be left out",
    "function dump$": "has the format of Redis 7.0",
    r"(scan|[hsz]scan \S*) ( |$)": "An empty cursor is zero",
    "cluster help$": "It also works without a cluster",
    "config rewrite$": "edit the configuration file directly",
    "module (load|unload)": "modules depend on the internals of Redis",
    "object refcount number$": "No value is shared",
    "replconf|failover (x|TIMEOUT)": "does not support Redis replication",
    "script debug (YES|SYNC)": "There is no debugger",
}
#: Errors of Redis, and ours in their place: docs/redis-differences.md says why.
OTHER_ERRORS = [
    ("WRONGTYPE|ERR no such key", "ERR (syntax error|unknown subcommand|weight value|value is not|LIMIT can't)"),
    ("ERR timeout is negative", "ERR timeout is out of range"),
]
#: Not compared with an older Redis: 7.2 or 7.4 changed their replies.
CHANGED_SINCE_7_0 = r"acl\|list|command\|getkeys.*|object\|encoding|xclaim|xread|xreadgroup|xsetid|z(rev)?rank"
STATE = (Path(__file__).parent / "state.lua").read_text()


def in_order(reply):
    sign, content = reply
    return sign, sorted(map(in_order, content), key=repr) if isinstance(content, list) else content


def shape(reply):
    sign, content = reply
    return sign, [shape(item) for item in content] if isinstance(content, list) else content is None


def timeless(reply):
    """Of a stream: without times, what Redis 7.2 has added, and the counts of Redis's own tree."""
    sign, content = reply
    if not isinstance(content, list):
        return reply
    # A pending entry ends with its time and how often it was given.
    if [item[0] for item in content] in (["$", "$", ":", ":"], ["$", ":", ":"]):
        return sign, content[:-2] + content[-1:]
    own = [("$", name) for name in ("idle", "inactive", "seen-time", "active-time", "radix-tree-keys", "radix-tree-nodes")]
    return sign, [timeless(item) for before, item in zip([None, *content], content) if item not in own and before not in own]


def comparable(name, reply):
    if reply[0] == "-":
        return reply
    if name in ("xinfo|stream", "xinfo|consumers", "xpending"):
        return timeless(reply)
    if name in SAME_TYPE or name.endswith("|help"):
        return reply[0]
    return shape(reply) if name in SAME_SHAPE else in_order(reply) if name in UNORDERED else reply


def is_allowed(request, expected, got):
    """Whether the manual tells of this difference, or Redis leaves it to chance."""
    if any(re.match(pattern, " ".join(request)) for pattern in DIFFERENT):
        return True
    theirs, ours = expected[0], got[0]
    if theirs[0] == ours[0] == "-":
        return expected[1:] == got[1:] and any(re.match(a, theirs[1]) and re.match(b, ours[1]) for a, b in OTHER_ERRORS)
    # These depend on the order of a hash table.
    by_chance = re.match(r"sort(_ro)? \w*set\w* BY|sscan .* COUNT", " ".join(request))
    return bool(by_chance) and theirs[0] == ours[0] and expected[1] == got[1]


class Side:
    """One of the two servers."""

    def __init__(self, port, protocol):
        self.port, self.protocol = port, protocol
        self.own, self.listener = Wire(port, 3), Wire(port, 2)
        self.listener.call(["PSUBSCRIBE", "__keyevent@*"])
        self.fill()
        self.filled = self.data()

    def close(self):
        self.own.close()
        self.listener.close()

    def fill(self):
        assert "-" not in dict(self.own.calls(DATA))
        self.events()

    def next_event(self):
        return plain(self.listener.read())[2:]

    def events(self):
        """Those of one key in their order."""
        self.own.call(["PUBLISH", "__keyevent@end", ""])
        heard = list(iter(self.next_event, ["__keyevent@end", ""]))
        # Both servers publish `expired` in the background, for a key whose expiry time is in the past.
        for key in [key for channel, key in heard if channel == "__keyevent@0__:expire"]:
            if self.own.call(["EXISTS", key]) == (":", "0"):
                while ["__keyevent@0__:expired", key] not in heard:
                    heard.append(self.next_event())
        return sorted(heard, key=lambda event: (event[0].split(":")[0], event[1]))

    def data(self):
        return plain(self.own.call(["EVAL", STATE, 0]))

    def outcome(self, name, request):
        with closing(Wire(self.port, self.protocol)) as client:
            reply = client.call(request)
            # So that the next request finds no subscriber and no monitor.
            if name.endswith("subscribe") or name == "monitor":
                client.send(["RESET"])
                list(iter(client.read, ("+", "RESET")))
        events, data = self.events(), self.data()
        changes = [row for row in data if row not in self.filled] + [row[:2] for row in self.filled if row not in data]
        if changes:
            self.fill()
        return comparable(name, reply), events, len(changes) if name == "spop" else changes


@pytest.fixture
def redis_port(tmp_path):
    def command(port):
        return [REDIS, "--bind", "127.0.0.1", "--port", str(port), "--save", "", "--hz", "500", *FLAGS[2:]]

    with listening(command, tmp_path) as port:
        yield port


@pytest.mark.parametrize("protocol", [2, 3])
def test_replies_events_and_data_are_those_of_redis(port, redis_port, protocol):
    wrong = []
    with closing(Side(redis_port, protocol)) as theirs, closing(Side(port, protocol)) as ours:
        version = re.search(r"redis_version:(\d+)\.(\d+)", theirs.own.call(["INFO", "server"])[1])
        is_older = (int(version[1]), int(version[2])) < (7, 4)
        assert ours.filled == theirs.filled
        commands = plain(theirs.own.call(["COMMAND", "DOCS"]))
        for docs in list(commands.values()):
            commands.update(docs.get("subcommands", {}))
        assert set(commands) == set(plain(theirs.own.call(["COMMAND", "LIST"])))
        dump = plain(theirs.own.call(["DUMP", "list"]))
        for name, docs in sorted(commands.items()):
            if is_older and re.fullmatch(CHANGED_SINCE_7_0, name):
                continue
            grammar = Grammar(Random(f"{SEED} {protocol} {name}"), name, docs, dump)
            given = [name.split("|") + words.split() for words in GIVEN.get(name, [])]
            for request in dict.fromkeys(map(tuple, given or (grammar.request() for _ in range(REQUESTS)))):
                expected, got = theirs.outcome(name, request), ours.outcome(name, request)
                if expected != got and not is_allowed(request, expected, got):
                    parts = [f"\n  Redis's: {a!r:.300}\n  ours:    {b!r:.300}" for a, b in zip(expected, got) if a != b]
                    wrong.append(f"{' '.join(request)!r:.200}{''.join(parts)}")
    assert not wrong, "\n".join(wrong)


def test_the_reference_tells_each_difference():
    text = " ".join(REFERENCE.split())
    assert [words for words in DIFFERENT.values() if words not in text] == []
