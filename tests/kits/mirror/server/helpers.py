"""Helpers that connect to a disk server and inspect its processes."""

import time

from recovery_kits.mirror.nbd.negotiation import Session, negotiate
from recovery_kits.mirror.server.export import Export
from recovery_kits.mirror.server.processes import ServerProcess, find_server_processes
from tests.kits.mirror.nbd_servers import NbdSandbox

TIMEOUT_S = 20.0


async def client(leg: Export, local: str = "127.0.0.1") -> Session:
    return await negotiate("127.0.0.1", leg.port, leg.name, timeout_s=TIMEOUT_S, local=local)


async def known_processes(place: NbdSandbox, leg: Export) -> list[ServerProcess]:
    """Return the processes that are known to serve `leg`.

    An exiting process no longer has a command line and may belong to another test, so it is left out.
    """
    return [
        process
        for process in await find_server_processes(place.runtime / leg.name)
        if process.directory is not None
    ]


async def wait_for_processes(place: NbdSandbox, leg: Export, *, children: int = 0) -> list[ServerProcess]:
    """Wait until the listener and exactly `children` connection processes run, and return them, listener
    first.
    """
    deadline = time.monotonic() + TIMEOUT_S
    while len(found := await known_processes(place, leg)) != 1 + children:
        assert time.monotonic() < deadline, found
    return sorted(found, key=lambda process: not process.export_json)
