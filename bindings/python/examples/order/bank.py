"""An HTTP service that charges and refunds. Usage: bank.py LISTENING_SOCKET_FD"""

import json
import socket
import sqlite3
import sys
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer

from corering import SqlBarrier
from crashes import crash_once

barrier = SqlBarrier()
accounts = sqlite3.connect("bank.sqlite")


class Payments(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        call = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        phase, status = call["phase"], HTTPStatus.NO_CONTENT
        try:
            with accounts:
                if barrier.enter(accounts, call["barrier_id"], phase):
                    change = -call["price"] if phase == "action" else call["price"]
                    accounts.execute("UPDATE accounts SET balance = balance + ? WHERE name = 'ada'", [change])
                crash_once(f"bank charge {phase} before")
        except sqlite3.IntegrityError:
            # The barrier was rolled back too, so the compensation will refund nothing.
            status = HTTPStatus.PAYMENT_REQUIRED
        crash_once(f"bank charge {phase} after")
        self.send_response_only(status)
        self.end_headers()


with accounts:
    barrier.create_table(accounts)
    accounts.execute("CREATE TABLE IF NOT EXISTS accounts (name PRIMARY KEY, balance CHECK (balance >= 0))")
    accounts.execute("INSERT OR IGNORE INTO accounts VALUES ('ada', 100)")

server = HTTPServer(("127.0.0.1", 0), Payments, bind_and_activate=False)
server.socket.close()
server.socket = socket.socket(fileno=int(sys.argv[1]))
server.serve_forever()
