"""Constants and helpers for the tests that use a relay."""

from __future__ import annotations

import os
from pathlib import Path

from recovery_kits.mirror.certificates import credentials
from recovery_kits.mirror.nbd.negotiation import Session
from recovery_kits.mirror.relay.handshake import RelayCredentials
from recovery_kits.mirror.server.export import Export
from tests.kits.mirror.nbd_servers import Place

LIMIT_S = 20.0
OURS, OTHERS = bytes(range(32)), bytes(32)
NODE = credentials([OURS])
SECRET = b"a line of somebody's diary. " * 40


async def opened(
    place: Place, leg: Export, shown: RelayCredentials | None, *, port: int = 0, limit_s: float = LIMIT_S
) -> Session:
    relays = place.relays(shown)
    where = port or leg.port
    return await relays.open("127.0.0.1", where, leg.name, limit_s=limit_s, user_timeout_ms=5_000)


def relays_of(place: Place) -> list[int]:
    """Return the pids of the running relays that use the runtime directory of this test."""
    pids = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            cmdline = path.read_bytes()
        except OSError:
            continue
        if os.fsencode(place.runtime) in cmdline and b"relay\0" in cmdline:
            pids.append(int(path.parent.name))
    return pids
