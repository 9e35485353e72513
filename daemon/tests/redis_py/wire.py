"""A client that gives replies as they were sent: each a pair of its type's sign and its content."""

from __future__ import annotations

import socket

CLOSED = ("closed", None)


class Wire:
    def __init__(self, port, protocol):
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=60)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.file = self.socket.makefile("rb")
        self.call(["HELLO", protocol])

    def close(self):
        self.file.close()
        self.socket.close()

    def send(self, *requests):
        text = "".join(f"*{len(words)}\r\n" + "".join(f"${len(str(word))}\r\n{word}\r\n" for word in words) for words in requests)
        self.socket.sendall(text.encode("latin-1"))

    def read(self):
        line = self.file.readline().decode("latin-1")
        if not line:
            return CLOSED
        sign, rest = line[0], line[1:-2]
        if sign in "$=" and rest != "-1":
            return sign, self.file.read(int(rest) + 2)[:-2].decode("latin-1")
        if sign in "*~>%" and rest != "-1":
            return sign, [self.read() for _ in range(int(rest) * (2 if sign == "%" else 1))]
        return sign, None if sign in "$*_" else rest

    def call(self, words):
        return self.calls([words])[0]

    def calls(self, requests):
        self.send(*requests)
        return [self.read() for _ in requests]


def plain(reply):
    """As lists, dictionaries and texts."""
    sign, content = reply
    if not isinstance(content, list):
        return content
    items = [plain(item) for item in content]
    return dict(zip(items[::2], items[1::2])) if sign == "%" else items
