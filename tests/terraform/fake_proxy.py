"""An HTTP proxy that imitates everything a first boot contacts: a repository, HTTPS downloads and Parameter
Store.

Usage: `python3 outside.py FOLDER`. The file FOLDER/HOST/PATH is served for both https://HOST/PATH and
http://HOST/PATH. All hosts use the key and certificate in FOLDER/tls.pem. Each requested file is logged to
FOLDER/asked. The value of every parameter is its name.
"""

from __future__ import annotations

import json
import ssl
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote, urlsplit

PORT = 3128


class ProxyHandler(BaseHTTPRequestHandler):
    """The handler of one client connection, which answers proxied requests itself."""

    folder: Path
    tls: ssl.SSLContext
    protocol_version = "HTTP/1.1"

    def do_CONNECT(self) -> None:
        """Accept the tunnel and terminate TLS as the requested host."""
        self.send_response(200)
        self.end_headers()
        self.connection = self.tls.wrap_socket(self.connection, server_side=True)
        self.rfile, self.wfile = self.connection.makefile("rb"), self.connection.makefile("wb", 0)
        self.close_connection = False

    def do_GET(self) -> None:
        """Log the request and serve the file."""
        url = urlsplit(self.path)
        name = unquote(f"{url.netloc or self.headers['Host']}{url.path}")
        with (self.folder / "asked").open("a") as log:
            log.write(f"{name}\n")
        file = self.folder / name
        self._respond(200 if file.is_file() else 404, file.read_bytes() if file.is_file() else b"")

    def do_POST(self) -> None:
        """Respond to Parameter Store's GetParameter."""
        name = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["Name"]
        self._respond(200, json.dumps({"Parameter": {"Value": name}}).encode())

    def _respond(self, status: int, body: bytes) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def main() -> None:
    """Create FOLDER/ready and serve until the process is killed."""
    ProxyHandler.folder = Path(sys.argv[1])
    ProxyHandler.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    ProxyHandler.tls.load_cert_chain(ProxyHandler.folder / "tls.pem")
    server = ThreadingHTTPServer(("127.0.0.1", PORT), ProxyHandler)
    (ProxyHandler.folder / "ready").touch()
    server.serve_forever()


if __name__ == "__main__":
    main()
