"""A web server that sends one file slowly, and a client that downloads it over a single connection."""

import hashlib
import sys
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer

BLOCKS, BLOCK_BYTES, BLOCK_INTERVAL_S = 100, 200_000, 0.1


def generate_blocks() -> Iterator[bytes]:
    """Yield the file's content."""
    return (hashlib.shake_128(bytes([number])).digest(BLOCK_BYTES) for number in range(BLOCKS))


class _FileHandler(BaseHTTPRequestHandler):
    def handle(self) -> None:
        with suppress(ConnectionError):  # A health check ends with a reset.
            super().handle()

    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("Content-Length", str(BLOCKS * BLOCK_BYTES))
        self.end_headers()
        for block in generate_blocks():
            self.wfile.write(block)
            time.sleep(BLOCK_INTERVAL_S)


def fetch(host: str, port: int, source: str) -> None:
    """Download the file, and print the progress and the checksum."""
    digest, received, size, started_s = hashlib.sha256(), 0, BLOCKS * BLOCK_BYTES, time.monotonic()
    with closing(HTTPConnection(host, port, source_address=(source, 0))) as connection:
        connection.request("GET", "/")
        with connection.getresponse() as response:
            while part := response.read(size // 10):
                digest.update(part)
                received += len(part)
                elapsed_s = time.monotonic() - started_s
                print(f"{elapsed_s:5.1f} s  {100 * received // size:3} % of {size // 10**6} MB", flush=True)
    print(f"SHA-256 {digest.hexdigest()}")


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        ThreadingTCPServer((sys.argv[2], int(sys.argv[3])), _FileHandler).serve_forever()
    else:
        fetch(sys.argv[2], int(sys.argv[3]), sys.argv[4])
