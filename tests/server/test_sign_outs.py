"""Tests for the replication and storage of console sign-outs."""

import asyncio
import errno
import time

import pytest

from agent.server.backend import sign_outs
from agent.storage import documents
from tests.support.virtual_cluster.cluster import VirtualCluster, cluster_toml, simulate


async def revoked(cluster: VirtualCluster, node: str) -> set[str]:
    return set(await cluster[node].call(cluster[node].services.sign_outs.revoked()))


def test_sign_out_reaches_all_nodes_survives_restart_and_expires() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("abc"))
        a = cluster["a"]
        await cluster["c"].stop_agent()
        assert await a.call(a.services.sign_outs.revoke("sato", {"token": time.time() + 200})) == ["c"]
        await cluster["b"].restart_agent()
        cluster["c"].start_agent()
        await cluster.settle()
        assert await revoked(cluster, "b") == {"token"}
        await asyncio.sleep(5)
        assert await revoked(cluster, "c") == {"token"}
        await asyncio.sleep(200)
        assert await revoked(cluster, "a") == set()

    simulate(scenario)


def test_user_at_limit_is_rejected_and_others_can_still_sign_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sign_outs, "MAX_REVOKED_PER_USER", 1)

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("ab"))
        a, until = cluster["a"], time.time() + 200
        assert await a.call(a.services.sign_outs.revoke("sato", {"first": until})) == []
        with pytest.raises(sign_outs.TooManySignOutsError):
            await a.call(a.services.sign_outs.revoke("sato", {"second": until}))
        b = cluster["b"]
        with pytest.raises(sign_outs.TooManySignOutsError):
            await b.call(b.services.sign_outs.revoke("sato", {"second": until}))
        assert await a.call(a.services.sign_outs.revoke("mori", {"third": until})) == []
        assert await revoked(cluster, "b") == {"first", "third"}

    simulate(scenario)


def test_sign_out_while_file_cannot_be_read_keeps_stored_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    def lack_descriptors(*_arguments: object, **_options: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml("ab"))
        a, until = cluster["a"], time.time() + 2_000
        await cluster["b"].stop_agent()
        await a.call(a.services.sign_outs.revoke("sato", {"first": until}))
        await a.restart_agent()
        await asyncio.sleep(5)
        with monkeypatch.context() as exhausted:
            exhausted.setattr(documents, "_read", lack_descriptors)
            await a.call(a.services.sign_outs.revoke("sato", {"second": until}))
        assert await revoked(cluster, "a") == {"first", "second"}
        await a.restart_agent()
        await asyncio.sleep(5)
        assert await revoked(cluster, "a") == {"first", "second"}

    simulate(scenario)
