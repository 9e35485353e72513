"""Serves one read-only file through FUSE. Usage: bad_sector.py SOURCE MOUNT_POINT

Each input line, `heal 0`, `fail OFFSET` or `hang OFFSET`, sets what reads of that page and the next do. `slow MS` delays all reads.
A line evicts the file from the page cache, and is answered with one. Two pages, because a server that samples a table may have one in
its block cache.
It is a process of its own, because a process that is killed while it reads its own mount never exits.
The layouts are those of <linux/fuse.h>.
"""

import contextlib
import ctypes
import errno
import os
import stat
import struct
import sys
import threading
import time

FORGET, GETATTR, OPEN, READ, INIT, INTERRUPT, BATCH_FORGET = 2, 3, 14, 15, 26, 36, 42
NOTIFY_INVAL_INODE = 2
ASYNC_READ = 1
KEEP_CACHE = 2
PAGE = 4096


class Server:
    def __init__(self, data: bytes, mount_point: str) -> None:
        self.data = data
        self.fault, self.argument = "heal", 0
        self.changed = threading.Condition()
        self.device = os.open("/dev/fuse", os.O_RDWR)
        options = f"fd={self.device},rootmode={stat.S_IFREG:o},user_id={os.getuid()},group_id={os.getgid()}"
        if ctypes.CDLL(None, use_errno=True).mount(b"bad-sector", os.fsencode(mount_point), b"fuse", 0, options.encode()):
            raise OSError(ctypes.get_errno(), "cannot mount")

    def send(self, request: int, status: int, body: bytes = b"") -> None:
        # The reader may have been killed.
        with contextlib.suppress(FileNotFoundError):
            os.write(self.device, struct.pack("=IiQ", 16 + len(body), status, request) + body)

    def read(self, request: int, offset: int, size: int) -> None:
        def meets(fault: str) -> bool:
            return self.fault == fault and offset - PAGE <= self.argument < offset + size

        with self.changed:
            self.changed.wait_for(lambda: not meets("hang"))
            fails = meets("fail")
            if self.fault == "slow":
                time.sleep(self.argument / 1000)
        self.send(request, -errno.EIO if fails else 0, b"" if fails else self.data[offset : offset + size])

    def serve(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                message = os.read(self.device, 1 << 16)
                _, opcode, request = struct.unpack_from("=IIQ", message)
                if opcode == INIT:
                    self.send(request, 0, struct.pack("=IIIIHHI40x", 7, 26, 32 * PAGE, ASYNC_READ, 256, 256, PAGE))
                elif opcode == GETATTR:
                    self.send(request, 0, struct.pack("=Q8xQQ44xII20x", 3600, 1, len(self.data), stat.S_IFREG | 0o644, 1))
                elif opcode == OPEN:
                    self.send(request, 0, struct.pack("=QI4x", 0, KEEP_CACHE))
                elif opcode == READ:
                    threading.Thread(target=self.read, args=(request, *struct.unpack_from("=QI", message, 48)), daemon=True).start()
                elif opcode not in (FORGET, INTERRUPT, BATCH_FORGET):
                    self.send(request, -errno.ENOSYS)

    def set_fault(self, fault: str, argument: int) -> None:
        with self.changed:
            self.fault, self.argument = fault, argument
            self.changed.notify_all()
        eviction = threading.Thread(target=self.send, args=(0, NOTIFY_INVAL_INODE, struct.pack("=Qqq", 1, 0, 0)), daemon=True)
        eviction.start()
        # It waits for a read that hangs already.
        eviction.join(5 if fault == "hang" else None)


def main() -> None:
    with open(sys.argv[1], "rb") as source:
        server = Server(source.read(), sys.argv[2])
    threading.Thread(target=server.serve, daemon=True).start()
    print("mounted", flush=True)
    for line in sys.stdin:
        fault, argument = line.split()
        server.set_fault(fault, int(argument))
        print("done", flush=True)


if __name__ == "__main__":
    main()
