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
    """The pids of the relays that this test has started."""
    found = []
    for each in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            words = each.read_bytes()
        except OSError:
            continue
        if os.fsencode(place.runtime) in words and b"relay\0" in words:
            found.append(int(each.parent.name))
    return found
