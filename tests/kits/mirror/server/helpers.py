"""Helpers that connect to a leg server and inspect its processes."""

from __future__ import annotations

import time

from recovery_kits.mirror.nbd.negotiation import Session, negotiate
from recovery_kits.mirror.server.export import Export
from recovery_kits.mirror.server.processes import Serving, serving
from tests.kits.mirror.nbd_servers import Place

LIMIT_S = 20.0


async def client(leg: Export, local: str = "127.0.0.1") -> Session:
    return await negotiate("127.0.0.1", leg.port, leg.name, limit_s=LIMIT_S, local=local)


async def known(place: Place, leg: Export) -> list[Serving]:
    """Its processes, without what is ending and tells nothing any more: that may be another test's."""
    return [each for each in await serving(place.runtime / leg.name) if each.directory is not None]


async def processes(place: Place, leg: Export, *, children: int = 0) -> list[Serving]:
    """The listener and this many servers of clients."""
    end = time.monotonic() + LIMIT_S
    while len(found := await known(place, leg)) != 1 + children:
        assert time.monotonic() < end, found
    return sorted(found, key=lambda each: not each.listens)
