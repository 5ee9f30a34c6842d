"""An HTTPS server in the VPC that records the notifications of a cluster.

`python -m tests.lab.webhook DIRECTORY` serves with the key in DIRECTORY, and appends each message to a file
there.
"""

import json
import ssl
import subprocess
import sys
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer
from typing import Any

from tests.machines.machine import Machine, wait_until
from tests.machines.reference import CLIENTS

ADDRESS = CLIENTS[1]
PORT = 8443
URL = f"https://{ADDRESS}:{PORT}/"
START_TIMEOUT_S = 60.0
CREATE_CERTIFICATE = (
    "openssl req -x509 -newkey ed25519 -nodes -days 3650 -keyout key -out certificate -subj /CN=webhook "
    f"-addext subjectAltName=IP:{ADDRESS}"
)


class Webhook:
    """Handle to the server's process, which ends with the VPC."""

    def __init__(self, vpc: Machine, directory: Path) -> None:
        """Start the server with its files in the new `directory`, and wait until it listens."""
        directory.mkdir()
        subprocess.run(CREATE_CERTIFICATE.split(), cwd=directory, check=True, capture_output=True, timeout=60)
        self.certificate = (directory / "certificate").read_text()
        self._file = directory / "messages"
        vpc.spawn(sys.executable, "-m", "tests.lab.webhook", str(directory), log="webhook.log")
        wait_until(self._file.exists, START_TIMEOUT_S, "the webhook listens")

    def messages(self) -> list[dict[str, Any]]:
        """Return the received messages, oldest first."""
        complete_lines = self._file.read_text().rpartition("\n")[0]
        return [json.loads(line) for line in complete_lines.splitlines()]


def _serve(directory: Path) -> None:
    class Handler(BaseHTTPRequestHandler):
        timeout = 30

        def do_POST(self) -> None:
            messages.write(self.rfile.read(int(self.headers["Content-Length"])) + b"\n")
            self.wfile.write(b"HTTP/1.0 204 No Content\r\n\r\n")

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "certificate", directory / "key")
    # Unlike an HTTPServer, this class does not look up its host name.
    server = ThreadingTCPServer((ADDRESS, PORT), Handler)
    server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    with server, (directory / "messages").open("ab", buffering=0) as messages:
        server.serve_forever()


if __name__ == "__main__":
    _serve(Path(sys.argv[1]))
