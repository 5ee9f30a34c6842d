"""Measure the CPU time of the mirror's relay and disk server at real speed, on loopback and a RAM disk."""

import asyncio
import os
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from agent.process.runner import Runner
from recovery_kits.mirror.nbd.protocol import READ, REPLY, REQUEST, REQUEST_MAGIC, WRITE
from tests.bench.figures import Figure
from tests.kits.mirror.nbd_servers import NbdSandbox
from tests.kits.mirror.relay.helpers import NODE_CREDENTIALS, relay_pids
from tests.kits.mirror.server.helpers import client, known_processes

_DISK_BYTES, _PAGE, _TIMEOUT_S = 128 << 20, 4096, 60
_DEFAULT_LAG = (64 << 20, 5_000)
# The bytes per write, the queue depth, and the number of writes to which the result refers.
_LOADS = {
    "1 GB": (128 << 10, 32, 7_630),
    "10,000 writes, QD32": (_PAGE, 32, 10_000),
    "10,000 writes, QD1": (_PAGE, 1, 10_000),
}


def figures(times: int) -> Iterator[Figure]:
    """Yield the CPU seconds of the source and of the target, for each kind of connection and each load."""
    for mode, tls in (("sync", True), ("async", True), ("sync", False)):
        with tempfile.TemporaryDirectory() as directory, _ram_disk() as device:
            place = NbdSandbox(Path(directory), Runner(Path(directory) / "output"))
            try:
                sock, ends = asyncio.run(_connect(place, device, mode, tls=tls))
                with sock:
                    yield from _measure(f"{mode}, {'TLS' if tls else 'cleartext'}", sock, ends, times)
            finally:
                asyncio.run(place.stop_servers())


@contextmanager
def _ram_disk() -> Iterator[Path]:
    with tempfile.NamedTemporaryFile(dir="/dev/shm") as image:
        os.posix_fallocate(image.fileno(), 0, _DISK_BYTES)
        attach = ["losetup", "--find", "--show", image.name]
        device = subprocess.check_output(attach, text=True, timeout=_TIMEOUT_S).strip()
        try:
            yield Path(device)
        finally:
            subprocess.run(["losetup", "--detach", device], check=True, timeout=_TIMEOUT_S)


async def _connect(
    place: NbdSandbox, device: Path, mode: str, *, tls: bool
) -> tuple[socket.socket, dict[str, list[int]]]:
    """Return the socket that the kernel would get, and the processes at each end of its connection."""
    export = place.export(device=device, tls=tls, mode=mode)
    await place.server(export, NODE_CREDENTIALS if tls else None).start()
    if tls:
        session = await place.relays(NODE_CREDENTIALS, _DEFAULT_LAG).open(
            "127.0.0.1",
            export.port,
            export.name,
            timeout_s=_TIMEOUT_S,
            user_timeout_ms=1_000 * _TIMEOUT_S,
            async_directory=place.image.parent if mode == "async" else None,
        )
    else:
        session = await client(export)
    servers = [process.pid for process in await known_processes(place, export)]
    return session.detach(user_timeout_ms=1_000 * _TIMEOUT_S), {
        "source": relay_pids(place),
        "target": servers,
    }


def _measure(title: str, sock: socket.socket, ends: dict[str, list[int]], times: int) -> Iterator[Figure]:
    for load, arguments in _LOADS.items():
        costs: dict[str, list[float]] = {end: [] for end in ends}
        for _ in range(times):
            before = {end: _cpu_s(pids) for end, pids in ends.items()}
            _write(sock, *arguments)
            for end, pids in ends.items():
                costs[end].append(_cpu_s(pids) - before[end])
        for end, values in costs.items():
            yield Figure(f"CPU of the {end}, {title}: {load}", "s", tuple(values))


def _cpu_s(pids: list[int]) -> float:
    user_and_system = (
        Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13] for pid in pids
    )
    return sum(int(ticks) for fields in user_and_system for ticks in fields) / os.sysconf("SC_CLK_TCK")


def _write(sock: socket.socket, length: int, depth: int, count: int) -> None:
    """Send `count` writes page by page, as the kernel does, and read one back to drain an async relay."""
    page = os.urandom(_PAGE)
    with sock.makefile("rb") as replies:
        for number in range(count + depth):
            if number >= depth:
                assert REPLY.unpack(replies.read(REPLY.size))[1] == 0
            if number < count:
                offset = number * 257 * length % _DISK_BYTES
                sock.sendall(REQUEST.pack(REQUEST_MAGIC, 0, WRITE, number, offset, length), socket.MSG_MORE)
                for pages_left in reversed(range(length // _PAGE)):
                    sock.sendall(page, socket.MSG_MORE if pages_left else 0)
        sock.sendall(REQUEST.pack(REQUEST_MAGIC, 0, READ, count, 0, _PAGE))
        assert replies.read(REPLY.size + _PAGE)[REPLY.size :] == page
