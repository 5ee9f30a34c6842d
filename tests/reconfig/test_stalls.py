"""Tests that a stalled disk delays a configuration change and never strands it, in virtual time."""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future
from itertools import count, pairwise
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest

from agent.pools.hooks import HookRunner
from agent.pools.messages import HookResult, UpdateHook
from agent.reconfig.validation import ConfigRejectedError
from agent.runtime.request_status import Status
from agent.system.blocking import DiskRunner
from agent.terminal import exits
from tests.support.virtual_cluster import Host, VirtualCluster, cluster_toml, resource_toml, simulate
from tests.support.virtual_cluster.cluster import KEY_FILE

BASE = cluster_toml("ab", preset="conservative")
WITH_JOB = BASE + resource_toml("app", "job")
CHANGES = {"reload": WITH_JOB, "restart": cluster_toml("ab", preset="conservative", paths=2)}


def stall(
    disk: DiskRunner, duration_s: float, *, skip: int = 0, when: Callable[[], bool] = lambda: True
) -> None:
    """Delay one disk operation: the first for which `when` holds, after `skip` such operations."""
    start, numbers = disk._runner._start_thread, count()

    def start_late(work: Callable[[], Any]) -> Future[Any]:
        if not when() or next(numbers) != skip:
            return start(work)
        late = Future[Any]()
        late.set_running_or_notify_cancel()
        asyncio.get_running_loop().call_later(duration_s, lambda: late.set_result(work()))
        return late

    disk._runner._start_thread = start_late  # type: ignore[method-assign]


def stall_commit(host: Host, duration_s: float, step: int) -> None:
    """Stall a commit's write of the file (0), its parsing (1), its validation (2) or its last step (3)."""
    reloader = host.services.reloader
    stall(reloader._disk, duration_s, skip=step, when=lambda: reloader.history.pending is not None)


async def apply(host: Host, text: str) -> Status:
    return (await host.call(host.services.config_coordinator.apply(text, dry_run=False))).status


def is_active(cluster: VirtualCluster, text: str) -> bool:
    return all(cluster[name].is_up and cluster[name].agent.config.text == text for name in "ab")


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("step", [1, *(pytest.param(step, marks=pytest.mark.slow) for step in (0, 2, 3))])
def test_coordinator_completes_change_after_its_disk_timed_out(change: str, step: int) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(BASE)
        stall_commit(cluster["a"], 45, step)
        assert await apply(cluster["a"], CHANGES[change]) is Status.PENDING
        await cluster.until(lambda: is_active(cluster, CHANGES[change]), 90)
        assert (await cluster["a"].kage("config", "wait")).code == exits.OK
        assert cluster["a"].services.reloader.rejection is None
        assert not cluster.happened("stopped", "fenced")

    simulate(scenario)


def test_change_that_timed_out_everywhere_is_reported_as_applied_once_it_is_active() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(BASE)
        for name in "ab":
            stall_commit(cluster[name], 40, 0)
        await apply(cluster["a"], WITH_JOB)
        result = await cluster["a"].kage("config", "wait")
        assert (result.code, "did not respond" in result.stdout.splitlines()[-1]) == (exits.OK, False), result
        assert is_active(cluster, WITH_JOB)

    simulate(scenario)


def test_brief_stall_in_first_phase_is_no_rejection() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(BASE)
        await asyncio.sleep(5)
        stall(cluster["b"].services.reloader._disk, 20)
        file = cluster["a"].config_file.with_name("new.toml")
        file.write_text(WITH_JOB)
        result = await cluster["a"].kage("config", "apply", str(file))
        assert result.code == exits.OK, result

    simulate(scenario)


def test_stopped_resource_does_not_wait_for_stalled_disk_and_change_can_be_repeated() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(WITH_JOB)
        owner = cluster[cluster.hosts_running("job")[0]]
        stall_commit(owner, 45, 3)
        await apply(owner, BASE)
        assert cluster.happened("stopped")
        assert cluster.hosts_running("job") == [owner.name]
        assert (await owner.kage("config", "wait")).code == exits.REFUSED
        assert owner.config_file.read_text() == WITH_JOB
        assert await apply(owner, BASE) is Status.DONE

    simulate(scenario)


@pytest.mark.parametrize("step", range(2))
def test_saved_file_is_activated_after_timeout(step: int) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(BASE)
        await asyncio.sleep(5)
        stall(cluster["a"].services.reloader._disk, 45, skip=step)
        cluster["a"].edit_config(WITH_JOB)
        await cluster.until(lambda: cluster["a"].agent.config.text == WITH_JOB, 90)

    simulate(scenario)


def test_saved_key_is_activated_after_timeout() -> None:
    def add_key(path: Path) -> None:
        path.chmod(0o600)
        path.write_text(f"{path.read_text()}\n{'ab' * 32}\n")

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(BASE)
        await asyncio.sleep(5)
        stall(cluster["a"].services.reloader._disk, 45, skip=1)
        add_key(Path(KEY_FILE))
        await cluster.until(lambda: len(cluster["a"].agent.keyring.ids) == 2, 90)

    simulate(scenario)


def test_timeout_does_not_hide_conflicting_configuration_of_peer() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(BASE)
        host, peer = cluster["a"], cluster["b"].name
        conflicts = host.services.config_coordinator._conflicts
        stall(conflicts._disk, 8)
        await host.call(conflicts.record_config(peer, "digest", WITH_JOB))
        assert not conflicts.has_config(peer, "digest")

    simulate(scenario)


def test_brief_stall_does_not_fail_update_program_of_pool() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(BASE)
        hooks = HookRunner(cluster["a"].agent.context, AsyncMock())
        stall(hooks._disk, 12, skip=1)
        await cluster["a"].call(hooks.run(UpdateHook(pool="shop", roll=1, program="/opt/update")))
        assert hooks.results == {"shop": HookResult(roll=1, trouble="", output="")}

    simulate(scenario)


@pytest.mark.slow
def test_catch_up_that_keeps_interrupting_a_resource_backs_off() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        text = cluster_toml("ab", preset="conservative", hierarchies={"app": "ab", "batch": "ba"})
        await cluster.start(text + resource_toml("app", "one") + resource_toml("batch", "two", stop="3s"))
        reloader = cluster["b"].services.reloader

        async def fail(*_: object, **__: object) -> None:
            await asyncio.sleep(4)
            raise ConfigRejectedError("the disk is full")

        with patch.object(reloader, "_save", fail):
            await apply(cluster["a"], text)
            await asyncio.sleep(420)
        stops = [stop.at_s for stop in cluster.happened("stopped") if stop.detail == "two"]
        gaps = [after - before for before, after in pairwise(stops)]
        assert len(gaps) >= 3
        assert all(later > 1.5 * earlier for earlier, later in pairwise(gaps)), gaps

    simulate(scenario)
