"""The relay's life: told where to connect, answers what came of it, carries bytes until either side ends."""

from __future__ import annotations

import asyncio
import os
import socket
import syslog
from pathlib import Path

from recovery_kits.mirror.nbd.negotiation import ExportInfo
from recovery_kits.mirror.nbd.protocol import NbdError
from recovery_kits.mirror.nbd.wire import Wire
from recovery_kits.mirror.relay.backlog import Bound, WriteRecord
from recovery_kits.mirror.relay.dial import dial
from recovery_kits.mirror.relay.forwarding import carry
from recovery_kits.mirror.relay.handshake import LINE_BYTES, Behindhand, RelayOrder, answer
from recovery_kits.mirror.relay.write_behind import WriteBehind


def main(sock: socket.socket, name: str) -> None:
    """Serve the agent at the other end, and then the kernel, in a session of its own."""
    os.setsid()
    nowhere = os.open(os.devnull, os.O_RDWR)
    for standard in (0, 1, 2):
        os.dup2(nowhere, standard)
    try:
        why = relay(sock, name)
    except OSError as error:
        why = f"ended: {error}"
    if why:
        syslog.syslog(f"{name}: {why}")


def relay(sock: socket.socket, name: str) -> str:
    """Until either side has ended; why, or "" when that was no failure."""
    line = _told(sock)
    if not line.endswith(b"\n"):
        return "it got no settings"
    order = RelayOrder.of(line)
    try:
        target, found = asyncio.run(dial(order))
    except NbdError as error:
        sock.sendall(answer(error))  # whoever asked tells it
        return ""
    if order.behind is not None:
        return asyncio.run(_behind(Wire(sock, name, order.limit_s), target, order.behind, found))
    sock.sendall(answer(found))
    ended = carry(sock, target.release())
    return f"{'the kernel' if ended is sock else 'the target'} ended the connection"


def _told(sock: socket.socket) -> bytes:
    """Its order, a line; a spare relay's comes late, or never: then the socket ends."""
    line = b""
    while not line.endswith(b"\n") and len(line) < LINE_BYTES and (piece := sock.recv(LINE_BYTES)):
        line += piece
    return line


async def _behind(kernel: Wire, target: Wire, told: Behindhand, found: ExportInfo) -> str:
    """With an empty record: whoever started us knows what the one before says."""
    directory = Path(told.directory)
    record = WriteRecord(directory / "record", found.size_bytes)
    (directory / "report").unlink(missing_ok=True)
    await kernel.send(answer(found))
    bound, pipelined = Bound(told.most_bytes, told.within_ms), found.sector_bytes is not None
    return await WriteBehind(
        kernel, target, bound, pipelined=pipelined, record=record, report=directory / "report"
    ).run()
