"""An HTTPS server that appends each notification to a file, as one line of JSON.

Run it with `python -m tests.apps.on_call.pager DIRECTORY`, where the directory has its certificate and key.
"""

import json
import ssl
import sys
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer

ADDRESS = "10.0.4.10"
PORT = 8443
PAGES_FILE = "pages.jsonl"
# The messages to this path go to a file of their own.
PLAIN_PATH = "/plain"
PLAIN_FILE = "plain-pages.jsonl"


class _Handler(BaseHTTPRequestHandler):
    timeout = 30

    def do_POST(self) -> None:
        message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        with Path(sys.argv[1], PLAIN_FILE if self.path == PLAIN_PATH else PAGES_FILE).open("a") as pages:
            pages.write(f"{json.dumps(message)}\n")
        self.wfile.write(b"HTTP/1.0 204 No Content\r\n\r\n")


def main() -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(Path(sys.argv[1], "pager.crt"), Path(sys.argv[1], "pager.key"))
    with ThreadingTCPServer((ADDRESS, PORT), _Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        server.serve_forever()


if __name__ == "__main__":
    main()
