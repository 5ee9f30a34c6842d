#!/usr/bin/python3
"""The lab's web application: each GET request writes one line to the database behind the virtual IP.

Usage: `app PORT DATABASE DATABASE_PORT`. It responds with 200 and the database's reply, such as "ok 7", or
with 503 if the database is unavailable. The load balancer's health check relies on this status.
"""

from __future__ import annotations

import socket
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

TIMEOUT_S = 3.0  # Shorter than the health check's timeout of 6 s.


class App(BaseHTTPRequestHandler):
    """The handler of one HTTP request."""

    timeout = 10.0
    database = ("10.1.0.10", 3770)

    def do_GET(self) -> None:
        """Write a line to the database, and respond with the result."""
        try:
            with socket.create_connection(self.database, TIMEOUT_S) as connection:
                connection.settimeout(TIMEOUT_S)
                connection.sendall(b"a line by the app\n")
                status, body = 200, connection.recv(100)
        except OSError as error:
            status, body = 503, f"{error}\n".encode()
        if not body:
            status, body = 503, b"the database closed the connection\n"
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        """Suppress the access log, which the load balancer's health checks would fill every ten seconds."""


def main() -> None:
    """Serve requests until the process is terminated."""
    port, database, database_port = sys.argv[1:]
    App.database = (database, int(database_port))
    ThreadingHTTPServer(("", int(port)), App).serve_forever()


if __name__ == "__main__":
    main()
