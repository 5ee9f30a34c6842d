"""The main program of a relay process.

The relay reads its settings from the agent, connects to the target, and reports the result. It then relays
NBD traffic until either side closes the connection.
"""

import asyncio
import os
import socket
import syslog
from pathlib import Path

from agent.system.imports import complete_imports
from agent.system.processes.memory import protect_from_memory_pressure
from recovery_kits.mirror.nbd.negotiation import ExportInfo
from recovery_kits.mirror.nbd.protocol import NbdError
from recovery_kits.mirror.nbd.wire import Wire
from recovery_kits.mirror.relay.backlog import LagLimit, WriteRecord
from recovery_kits.mirror.relay.dial import dial
from recovery_kits.mirror.relay.forwarding import forward
from recovery_kits.mirror.relay.handshake import MAX_LINE_BYTES, AsyncSettings, RelaySettings, encode_reply
from recovery_kits.mirror.relay.write_behind import WriteBehind


def main(sock: socket.socket, name: str) -> None:
    """Detach from the agent's session, run the relay on `sock`, and log the reason for its exit to syslog."""
    os.setsid()
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in (0, 1, 2):
        os.dup2(null, descriptor)
    complete_imports()
    if refused := protect_from_memory_pressure():
        syslog.syslog(f"{name}: the relay runs without {', '.join(refused)}")
    try:
        with sock:  # The kernel must see the end of the connection even if syslog blocks.
            reason = relay(sock, name)
    except OSError as error:
        reason = f"the relay failed: {error}"
    if reason:
        syslog.syslog(f"{name}: {reason}")


def relay(sock: socket.socket, name: str) -> str:
    """Connect to the target and relay traffic until either side closes the connection.

    The other end of `sock` is first the agent and then the kernel. Return a message for syslog, or "" if
    there is nothing to log.
    """
    line = _read_settings(sock)
    if not line.endswith(b"\n"):
        return "the relay is exiting because it received no settings from the agent"
    settings = RelaySettings.decode(line)
    try:
        target, info = asyncio.run(dial(settings))
    except NbdError as error:
        sock.sendall(encode_reply(error))  # The agent logs the error.
        return ""
    if settings.behind is not None:
        return asyncio.run(_relay_async(Wire(sock, name, settings.limit_s), target, settings.behind, info))
    sock.sendall(encode_reply(info))
    closed = forward(sock, target.release())
    return f"{'the kernel' if closed is sock else 'the target'} closed the relay's connection"


def _read_settings(sock: socket.socket) -> bytes:
    """Read the line of settings from the agent. The result is incomplete if the socket closes first.

    A spare relay blocks here until the agent needs it or closes the socket.
    """
    line = b""
    while not line.endswith(b"\n") and len(line) < MAX_LINE_BYTES and (piece := sock.recv(MAX_LINE_BYTES)):
        line += piece
    return line


async def _relay_async(kernel: Wire, target: Wire, settings: AsyncSettings, info: ExportInfo) -> str:
    """Relay the connection in async mode, and return an error message or "".

    The relay starts with an empty write record. The agent has already taken the previous relay's record into
    account.
    """
    directory = Path(settings.directory)
    record = WriteRecord(directory / "record", info.size_bytes)
    (directory / "report").unlink(missing_ok=True)
    await kernel.send(encode_reply(info))
    bound = LagLimit(settings.most_bytes, settings.within_ms)
    return await WriteBehind(kernel, target, bound, record=record, report=directory / "report").run()
