"""The demo's application, an HTTP counter, and the actions with which the generic kit controls it.

POST increments the counter, and GET reads it. Both respond with the node's name and the value. The counter is
a file that all nodes share, which stands in for a replicated disk. The demo copies this program to its
directory and runs it with `python -I -S`, so it imports only the standard library.
"""

import fcntl
import os
import signal
import socket
import sys
import time
from contextlib import suppress
from pathlib import Path

ADDRESS = "127.0.0.1"  # Only the owner listens here, so clients use it like a virtual IP address.
PORT_FILE = "service.port"
_TIMEOUT_S = 10.0


def request(port: int, method: str, timeout_s: float) -> tuple[str, int] | None:
    """Send a request, and return the responding node and the counter, or None if the request fails."""
    try:
        with socket.create_connection((ADDRESS, port), timeout_s) as sock, sock.makefile("rb") as response:
            sock.sendall(f"{method} / HTTP/1.0\r\n\r\n".encode())
            body = response.read(4_096).partition(b"\r\n\r\n")[2]
        node, count = body.decode().split()
        return node, int(count)
    except OSError, ValueError:
        return None


def _serve(listener: socket.socket, node: str, counter: int) -> None:
    """Respond to requests until the process is killed. An increment is stored before it is acknowledged."""
    while True:
        with suppress(OSError), listener.accept()[0] as sock:  # A client may disconnect at any time.
            sock.settimeout(0.5)  # A browser opens connections that it does not use.
            is_write = sock.recv(65_536).startswith(b"POST ")
            count = int(os.pread(counter, 20, 0) or b"0") + is_write
            if is_write:
                os.pwrite(counter, b"%d" % count, 0)
            sock.sendall(f"HTTP/1.0 200 OK\r\nContent-Type: text/plain\r\n\r\n{node} {count}\n".encode())


def _is_running(pid_file: int) -> bool:
    """Return whether the server is running, in which case it holds the lock on its PID file."""
    try:
        fcntl.flock(pid_file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    fcntl.flock(pid_file, fcntl.LOCK_UN)
    return False


def _start(directory: Path, node: str, port: int, pid_file: int) -> None:
    """Start the server in the background. It accepts connections when this function returns."""
    listener = socket.create_server((ADDRESS, port))
    counter = os.open(directory / "counter", os.O_RDWR | os.O_CREAT, 0o600)
    fcntl.flock(pid_file, fcntl.LOCK_EX)
    if pid := os.fork():
        os.pwrite(pid_file, b"%-10d" % pid, 0)
    else:
        os.setsid()
        _serve(listener, node, counter)


def _stop(pid_file: int) -> None:
    """Kill the server, and wait until it has exited."""
    with suppress(ProcessLookupError):
        os.kill(int(os.pread(pid_file, 10, 0)), signal.SIGKILL)
    deadline = time.monotonic() + _TIMEOUT_S
    while _is_running(pid_file):
        if time.monotonic() > deadline:
            sys.exit("the counter service did not exit")
        time.sleep(0.005)


def main(directory: Path, node: str, action: str) -> None:
    """Perform an action of the generic kit, and exit with a message if it fails."""
    port = int((directory / PORT_FILE).read_text())
    pid_file = os.open(directory / node / "run/service.pid", os.O_RDWR | os.O_CREAT, 0o600)
    is_running = _is_running(pid_file)
    if action == "quick-check":
        if not is_running or request(port, "GET", _TIMEOUT_S) is None:
            sys.exit("the counter service does not respond on this node")
    elif action in {"restore", "recover"}:
        if not is_running:
            _start(directory, node, port, pid_file)
    elif is_running:
        _stop(pid_file)


if __name__ == "__main__":
    main(Path(__file__).parent, os.environ["KAGE_NODE"], os.environ["KAGE_ACTION"])
