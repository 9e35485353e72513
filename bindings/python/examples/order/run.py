"""Runs an order saga across Corering, SQLite and an HTTP service, and restarts killed processes.

The account holds 100. A higher --price, or an empty --address, makes the order compensate.
"""

from __future__ import annotations

import argparse
import json
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, help="a new directory for the three databases")
    parser.add_argument("--price", type=int, default=30)
    parser.add_argument("--address", default="1 Main Street")
    parser.add_argument("--kill", action="store_true", help="kill each process before and after each of its commits")
    args = parser.parse_args()
    if args.directory.exists():
        parser.error(f"{args.directory} exists")
    (args.directory / "crashes" if args.kill else args.directory).mkdir(parents=True)

    # The socket stays open here, so that the bank keeps its port across restarts.
    with socket.create_server(("127.0.0.1", 0)) as listener:
        order = json.dumps({"price": args.price, "address": args.address})
        arguments = {"bank.py": [str(listener.fileno())], "shop.py": [str(listener.getsockname()[1]), order]}

        def start(program: str) -> subprocess.Popen[bytes]:
            command = [sys.executable, str(Path(__file__).resolve().with_name(program)), *arguments[program]]
            return subprocess.Popen(command, cwd=args.directory, pass_fds=[listener.fileno()])

        running = {program: start(program) for program in arguments}
        try:
            while True:
                for program, process in running.items():
                    if process.poll() == -signal.SIGKILL:
                        print(program, "was killed; restarting it", flush=True)
                        running[program] = start(program)
                    elif process.returncode is not None:
                        return process.returncode
                time.sleep(0.01)
        finally:
            for process in running.values():
                process.kill()
                process.wait()


if __name__ == "__main__":
    sys.exit(main())
