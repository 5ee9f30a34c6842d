"""Tests that a disk server exits when neither an agent nor a client has used it for the expiry timeout."""

import asyncio
import os

import pytest

from recovery_kits.mirror.server import expiry
from recovery_kits.mirror.server.export import PEERS
from tests.kits.mirror.nbd_servers import NbdSandbox
from tests.kits.mirror.server.helpers import TIMEOUT_S, client, known_processes, wait_for_processes
from tests.support.waiting import until


@pytest.mark.slow
def test_server_expires_only_without_agent_and_client(place: NbdSandbox) -> None:
    async def scenario() -> None:
        leg = place.export()
        server, directory = place.server(leg), place.runtime / leg.name
        await server.start()
        async with await client(leg) as session:
            os.utime(directory / PEERS, (0, 0))
            await until(lambda: not expiry.has_expired(directory))
            assert len(await session.read(0, 512)) == 512
            os.utime(directory / PEERS, (0, 0))
            server.update_peers()
            assert not expiry.has_expired(directory)
        await wait_for_processes(place, leg)
        async with asyncio.timeout(TIMEOUT_S):
            while await known_processes(place, leg):
                os.utime(directory / PEERS, (0, 0))
                await asyncio.sleep(0.1)
        await server.start()
        assert await server.is_running()

    asyncio.run(scenario())
