"""Constants and helpers for the tests that use a relay."""

import os
from pathlib import Path

from recovery_kits.mirror.certificates import credentials
from recovery_kits.mirror.nbd.negotiation import Session
from recovery_kits.mirror.relay.handshake import RelayCredentials
from recovery_kits.mirror.server.export import Export
from tests.kits.mirror.nbd_servers import NbdSandbox

TIMEOUT_S = 20.0
CLUSTER_KEY, OTHER_CLUSTER_KEY = bytes(range(32)), bytes(32)
NODE_CREDENTIALS = credentials([CLUSTER_KEY])
SECRET = b"a line of somebody's diary. " * 40


async def open_via_relay(
    place: NbdSandbox,
    leg: Export,
    client_credentials: RelayCredentials | None,
    *,
    port: int = 0,
    timeout_s: float = TIMEOUT_S,
) -> Session:
    relays = place.relays(client_credentials)
    where = port or leg.port
    return await relays.open("127.0.0.1", where, leg.name, timeout_s=timeout_s, user_timeout_ms=5_000)


def relay_pids(place: NbdSandbox) -> list[int]:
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
