"""Tests from a command whether a service's TCP port is open."""

from __future__ import annotations

import asyncio
import socket

from recovery_kits.linux.syn_probe import RawSocketError, probe_port


def require_open_port(host: str, port: int, timeout_s: float) -> None:
    """Raise OSError unless the port of the IP address `host` answers in time.

    The server sees no connection, unless the user has no access to raw sockets.
    """
    try:
        asyncio.run(_send_syn(host, port, timeout_s))
    except RawSocketError:
        socket.create_connection((host, port), timeout_s).close()
    except TimeoutError:
        raise TimeoutError("timed out") from None


async def _send_syn(host: str, port: int, timeout_s: float) -> None:
    async with asyncio.timeout(timeout_s):
        await probe_port(host, port)
