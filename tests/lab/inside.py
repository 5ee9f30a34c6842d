"""The lab's control server, which runs inside each guest and executes requests sent as lines of JSON.

Requests arrive on a virtio-serial port, or on the serial device that is given as an argument.

    {"id": 1, "do": "run", "argv": […], "env": {…}, "stdin": "…", "within_s": 20}
        -> {"id": 1, "code": 0, "out": "…", "err": "…"}; code is null after a timeout of `within_s`
    {"id": 2, "do": "spawn", "argv": […], "env": {…}, "log": "x.log"}
        -> {"began": 345, "log": "x.log"}, {"id": 2, "pid": 345}, then {"output": 345, "text": "…"}…
        and {"ended": 345, "code": 0}; or just {"id": 2, "error": "…"}
    {"id": 3, "do": "http", "socket": "/run/…", "method": "GET", "target": "/", "body": null}
        -> {"id": 3, "status": 200, "text": "…"}, or {"id": 3, "error": "ConnectionRefusedError"}

Each request runs in its own thread, so a request that hangs does not delay the others. The output of "run"
goes to files instead of pipes, so that neither a process in D state nor a daemon that it started can block
the response.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
import tty
from pathlib import Path
from typing import Any

PORT = "lab"
CHUNK_BYTES = 32768


class Port:
    """The guest side of the serial control channel. Any thread may send messages on it."""

    def __init__(self, device: str) -> None:
        self._file = os.open(device, os.O_RDWR | os.O_NOCTTY)
        if os.isatty(self._file):
            tty.setraw(self._file)
        self._lock = threading.Lock()

    def send(self, message: dict[str, Any]) -> None:
        """Send a message to the host as one line of JSON."""
        remaining = memoryview((json.dumps(message) + "\n").encode())
        with self._lock:
            while remaining:
                remaining = remaining[os.write(self._file, remaining[:CHUNK_BYTES]) :]

    def listen(self) -> None:
        """Read requests forever, and handle each in a new thread."""
        partial_line = b""
        while True:
            data = os.read(self._file, CHUNK_BYTES)
            if not data:  # The host side is not connected.
                time.sleep(0.05)
                continue
            *lines, partial_line = (partial_line + data).split(b"\n")
            for line in lines:
                threading.Thread(target=self._handle, args=(json.loads(line),), daemon=True).start()

    def _handle(self, request: dict[str, Any]) -> None:
        number, do = request.pop("id"), request.pop("do")
        if do == "spawn":
            self._spawn(number, **request)
        else:
            self.send({"id": number, **(run if do == "run" else exchange)(**request)})

    def _spawn(self, number: int, argv: list[str], env: dict[str, str], log: str) -> None:
        try:
            process = subprocess.Popen(
                argv,
                env={**os.environ, **env},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        except OSError as exc:
            self.send({"id": number, "error": str(exc)})
            return
        self.send({"began": process.pid, "log": log})
        self.send({"id": number, "pid": process.pid})
        threading.Thread(target=self._relay, args=(process,), daemon=True).start()
        self.send({"ended": process.pid, "code": process.wait()})

    def _relay(self, process: subprocess.Popen[bytes]) -> None:
        assert process.stdout
        while data := os.read(process.stdout.fileno(), CHUNK_BYTES):
            self.send({"output": process.pid, "text": data.decode(errors="replace")})


def run(argv: list[str], env: dict[str, str], stdin: str, within_s: float) -> dict[str, Any]:
    """Run a command and return its exit code and output. After `within_s` seconds, kill it; the code is
    None.
    """
    with tempfile.TemporaryFile() as given, tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as err:
        given.write(stdin.encode())
        given.seek(0)
        try:
            process = subprocess.Popen(
                argv,
                env={**os.environ, **env},
                stdin=given,
                stdout=out,
                stderr=err,
                start_new_session=True,
            )
        except OSError as exc:
            return {"code": 127, "out": "", "err": str(exc)}
        code: int | None
        try:
            code = process.wait(within_s)
        except subprocess.TimeoutExpired:
            # The process has not been reaped, so its pid cannot have been reused.
            os.killpg(process.pid, signal.SIGKILL)
            code = None
        texts = []
        for file in (out, err):
            file.seek(0)
            texts.append(file.read().decode(errors="replace"))
        return {"code": code, "out": texts[0], "err": texts[1]}


def exchange(socket: str, method: str, target: str, body: str | None, within_s: float) -> dict[str, Any]:
    """Send an HTTP request to a Unix socket, and return the status and body, or the name of the exception."""
    import http.client
    from socket import AF_UNIX, SOCK_STREAM
    from socket import socket as make_socket

    connection = http.client.HTTPConnection("localhost", timeout=within_s)
    try:
        connection.sock = make_socket(AF_UNIX, SOCK_STREAM)
        connection.sock.settimeout(within_s)
        connection.sock.connect(socket)
        connection.request(method, target, body, {"Connection": "close"})
        response = connection.getresponse()
        return {"status": response.status, "text": response.read().decode()}
    except (OSError, http.client.HTTPException) as exc:
        return {"error": type(exc).__name__}
    finally:
        connection.close()


def _device() -> str:
    while True:  # The driver creates the device asynchronously.
        for port in Path("/sys/class/virtio-ports").iterdir():
            if (port / "name").read_text().strip() == PORT:
                return f"/dev/{port.name}"
        time.sleep(0.05)


def main() -> None:
    """Announce the guest's boot id to the host, then serve requests."""
    port = Port(sys.argv[1] if sys.argv[1:] else _device())
    port.send({"up": Path("/proc/sys/kernel/random/boot_id").read_text().strip()})
    port.listen()


if __name__ == "__main__":
    main()
