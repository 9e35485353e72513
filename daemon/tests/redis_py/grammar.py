"""Makes requests by what redis-server's COMMAND DOCS says of each command's arguments."""

from __future__ import annotations

#: What both servers have before each request. `long` has pieces, `deep` several pages.
DATA = [
    line.split()
    for line in (
        "FLUSHALL",
        "MSET text hello number 10",
        "SET brief 1.5 EXAT 4000000000",
        "SETRANGE long 20000 end",
        "SETRANGE long 1915 over-the-border",
        "HSET hash a 1 b two c 3.5",
        "RPUSH list a b c a 1",
        "RPUSH one a",
        "RPUSH deep " + " ".join(str(1000 + n * 7 % 200) for n in range(200)),
        "SADD set a b c",
        "SADD integers 1 2 3",
        "ZADD sorted 1 a 2 b 3.5 c",
        "ZADD level 0 a 0 b 0 d",
        "GEOADD places 1 1 a 2 2.5 b 1.5 3 c",
        "PFADD sketch a b c",
        "XADD stream 1-1 a 1",
        "XADD stream 2-0 b 2",
        "XADD stream 3-0 c 3",
        "XGROUP CREATE stream a 0",
        "XREADGROUP GROUP a a COUNT 2 STREAMS stream >",
    )
]
KEYS = {
    "string": ["text", "number", "brief", "long"],
    "bitmap": ["text", "number", "long"],
    "hash": ["hash"],
    "list": ["list", "one", "deep"],
    "set": ["set", "integers"],
    "sorted-set": ["sorted", "level"],
    "geo": ["places"],
    "hyperloglog": ["sketch"],
    "stream": ["stream"],
}
#: The bytes of a sketch are each server's own, and the scores of places have 16 digits.
ANY_KEY = sorted({key for keys in KEYS.values() for key in keys} - {"sketch", "places"})
IDS = ["0", "1-1", "2", "3-0", "7-1", "-", "+", "(1-1", "$", ">"]
BOUNDS = ["-", "+", "[a", "(b", "[c", "0", "1", "-1", "(2", "+inf"]
#: No time to live ends during a test, and no wait is for ever.
BY_NAME = {
    "seconds": [500000, 0, -1],
    "milliseconds": [500000000, 0, -1],
    "ttl": [0, 500000000, -1],
    "unix-time-seconds": [4100000000, 3900000000, 1, 0],
    "unix-time-milliseconds": [4100000000000, 1, 0],
    "timeout": [0.001, 0.001, 0.001, -1],
    "min-idle-time": [0, 0, 500000000],
    "cursor": [0],
    "client-id": [99999999, 0, -1],
    "offset": [0, 1, 2, 7, -1, 1919, 15359, 160020],
    "encoding": ["u8", "i5", "i64", "u63", "u64"],
    "operation": ["AND", "OR", "XOR", "NOT"],
    "radius": [0, 200, 500000, -1],
    "width": [0, 400, 500000],
    "height": [0, 400, 500000],
    "script": ["return {KEYS, ARGV}", "return redis.call('get', KEYS[1])", "return redis.call('del', KEYS[1])", "return ("],
}
BY_TYPE = {
    "integer": [0, 0, 1, 1, 1, 2, 2, 3, -1, -2, 100],
    "double": [0, 1, 1, 2, 2.5, -1, 3.5, "inf", "-inf"],
    "string": ["a", "a", "a", "b", "c", "d", "1", ""],
    "pattern": ["*", "a*", "?", "[ab]", "#", "nothing"],
}
ODD = ["x", "", "1.5x", "99999999999999999999"]


class Grammar:
    def __init__(self, random, name, docs, dump):
        self.random, self.name, self.docs = random, name, docs
        self.by_name = {**BY_NAME, "serialized-value": [dump, dump, dump, "a"]}

    def request(self):
        """Most follow the grammar. One in four has a word too few, too many, or an odd one."""
        words = self.sequence(self.docs.get("arguments", []))
        mistake = self.random.randrange(12)
        if mistake == 0:
            words.append(self.random.choice(ODD))
        elif mistake == 1 and words:
            words.pop()
        elif mistake == 2 and words:
            words[self.random.randrange(len(words))] = self.random.choice(ODD)
        return [*self.name.split("|"), *map(str, words)]

    def sequence(self, arguments):
        # Keys, their weights and their ids come in the same number.
        times = self.random.choice([1, 1, 2, 3])
        words = []
        for argument in arguments:
            flags, token = argument.get("flags", []), [argument["token"]] if "token" in argument else []
            if "optional" in flags and self.random.random() < 0.6:
                continue
            # An option may be repeated.
            for _ in range(2 if "optional" in flags and self.random.random() < 0.1 else 1):
                for nth in range(times if "multiple" in flags else 1):
                    words += token if nth == 0 or "multiple_token" in flags else []
                    words += [times] if argument["name"] in ("numkeys", "numfields") else self.value(argument)
        return words

    def value(self, argument):
        kind = argument["type"]
        if kind == "pure-token":
            return []
        if kind == "block":
            return self.sequence(argument["arguments"])
        if kind == "oneof":
            # An id that the server chooses is its time.
            return self.sequence([self.random.choice([one for one in argument["arguments"] if one.get("token") != "*"])])
        return [self.random.choice(self.choices(argument))]

    def choices(self, argument):
        name, kind, group = argument["name"].lower(), argument["type"], self.docs["group"]
        if kind == "key":
            return self.random.choice([KEYS.get(group, ANY_KEY)] * 4 + [ANY_KEY, ["absent"]])
        if argument.get("token") == "BLOCK":
            return [1, 1, -1]
        if kind == "string" and group == "stream" and (name.endswith("id") or name in ("start", "end", "threshold")):
            return IDS
        if kind == "string" and name in ("min", "max", "start", "stop"):
            return BOUNDS[:6] if "lex" in self.name else BOUNDS[5:] * 4 + BOUNDS
        return self.by_name.get(name) or BY_TYPE[kind]
