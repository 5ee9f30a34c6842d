"""The programs behind `persistent_clients`: a server, and clients that never reconnect.

The server answers each line or datagram with its name. The clients write their states to a file.
"""

import asyncio
import json
import signal
import socket
import sys
import time
from contextlib import suppress
from pathlib import Path

INTERVAL_S = 0.5
FRAGMENTED_BYTES = 3_000


async def serve(name: str, address: str, port: int) -> None:
    """Serve TCP on all addresses, and UDP on `address`. After the line `push`, send without requests."""
    line = f"{name}\n".encode()

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while request := await reader.readline():
                writer.write(line)
                while request == b"push\n":
                    await asyncio.sleep(INTERVAL_S)
                    writer.write(line)
                    await writer.drain()
        writer.close()

    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind((address, port))
        asyncio.get_running_loop().add_reader(udp, lambda: udp.sendto(line, udp.recvfrom(1)[1]))
        server = await asyncio.start_server(answer, port=port, family=socket.AF_INET, backlog=1_024)
        print("ready", flush=True)
        await server.serve_forever()


class Client:
    """One connection of the kind `talk`, `push` (receives only), `idle` (talks on request) or `udp`."""

    def __init__(self, kind: str, source: tuple[str, int], destination: tuple[str, int]) -> None:
        self.kind, self.backend, self.end, self.stall_s, self.received_s = kind, "", "", 0.0, 0.0
        transport = socket.SOCK_DGRAM if kind == "udp" else socket.SOCK_STREAM
        self._socket = socket.socket(type=transport | socket.SOCK_NONBLOCK)
        self._socket.bind(source)
        is_large = kind == "udp" and source[1] % 10 == 0
        self._request = bytes(FRAGMENTED_BYTES) if is_large else f"{kind}\n".encode()
        self._task = asyncio.create_task(self._receive(destination))

    def send(self) -> None:
        """Send one request."""
        try:
            self._socket.send(self._request)
        except OSError:
            self._fail()

    def _fail(self) -> None:
        if self.kind != "udp":  # A UDP client outlasts an ICMP error.
            self.end = self.end or "reset"

    async def _receive(self, destination: tuple[str, int]) -> None:
        loop = asyncio.get_running_loop()
        try:
            await loop.sock_connect(self._socket, destination)
        except OSError:
            self.end = "refused"
        self.send()
        while not self.end:
            try:
                self._record((await loop.sock_recv(self._socket, 65_536)).decode().partition("\n")[0])
            except OSError:
                self._fail()

    def _record(self, name: str) -> None:
        if not name or name != (self.backend or name):
            self.end = self.end or ("moved" if name else "closed")
            return
        now_s = time.monotonic()
        if self.backend and self.kind != "idle":
            self.stall_s = max(self.stall_s, now_s - self.received_s)
        self.backend, self.received_s = name, now_s


async def run_clients(file: Path, destination: tuple[str, int], plan: list[tuple[str, str, int]]) -> None:
    """Run a client for each kind, source address and port in `plan`. SIGUSR1 makes idle clients talk once."""
    clients = [Client(kind, (address, port), destination) for kind, address, port in plan]

    def send(*kinds: str) -> None:
        for client in clients:
            if client.kind in kinds and not client.end and (client.backend or client.kind == "udp"):
                client.send()

    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, send, "idle")
    while True:
        await asyncio.sleep(INTERVAL_S)
        _write_states(file, clients)
        send("talk", "udp")


def _write_states(file: Path, clients: list[Client]) -> None:
    states = [
        (client.kind, client.backend, client.end, client.stall_s, client.received_s) for client in clients
    ]
    (new := file.with_suffix(".new")).write_text(json.dumps(states))
    new.replace(file)


if __name__ == "__main__":
    role, subject, host, number, *rest = sys.argv[1:]
    if role == "serve":
        asyncio.run(serve(subject, host, int(number)))
    else:
        asyncio.run(run_clients(Path(subject), (host, int(number)), json.loads(rest[0])))
