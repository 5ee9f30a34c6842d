"""Tests of the detection of the end of the host's boot."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from agent.config.resolve import hierarchies
from agent.core.events import BootFinished
from agent.process.footprint import Footprint
from agent.runtime import boot
from agent.runtime.footprints import Footprints
from agent.system.processes.command import CommandResult
from tests.simulation.user_scripts import as_script
from tests.support.messages import english
from tests.support.virtual_cluster import cluster_toml, simulate

STARTING, DEGRADED = CommandResult(1, "starting\n"), CommandResult(1, "degraded\n")


def run(monkeypatch, marker, results, pending=("app",)):
    """Return the types of the events that the core receives, and the number of queries to systemd."""
    query, node, events = AsyncMock(side_effect=results), Mock(), []
    node.context.pending_boot_probes.return_value = pending
    monkeypatch.setattr(boot.command, "run", query)
    monkeypatch.setattr(boot, "SYSTEMD_MARKER", marker)
    monkeypatch.setattr(boot, "POLL_INTERVAL_S", 0)
    asyncio.run(boot.report_end_of_boot(node, events.append))
    return [type(event) for event in events], query.await_count


@pytest.mark.parametrize(
    "results",
    [
        [CommandResult(1, "initializing\n"), STARTING, CommandResult(0, "running\n")],
        [CommandResult(None, ""), DEGRADED],
        [CommandResult(127, "nice: 'systemctl': No such file or directory\n")],
        [OSError()],
    ],
)
def test_boot_ends_when_systemd_is_no_longer_starting(monkeypatch, tmp_path, results):
    assert run(monkeypatch, tmp_path, results) == ([BootFinished], len(results))


def test_boot_that_never_finishes_ends_after_timeout(monkeypatch, tmp_path):
    monkeypatch.setattr(boot, "BOOT_TIMEOUT_S", 0.01)
    assert run(monkeypatch, tmp_path, lambda *_: STARTING)[0] == [BootFinished]


def test_host_without_systemd_counts_as_booted(monkeypatch, tmp_path):
    assert run(monkeypatch, tmp_path / "missing", []) == ([BootFinished], 0)


def test_systemd_is_not_queried_without_pending_probes(monkeypatch, tmp_path):
    assert run(monkeypatch, tmp_path, [], pending=()) == ([], 0)


@pytest.mark.slow
def test_status_notes_instance_from_boot_on_every_node_and_stays_healthy(monkeypatch, tmp_path):
    monkeypatch.setattr(boot, "SYSTEMD_MARKER", tmp_path / "missing")
    monkeypatch.setattr(hierarchies, "_with_probes", lambda _, resource: as_script(resource))
    # A virtual host has no processes, so the evidence of its instance is given.
    monkeypatch.setattr(Footprints, "get", lambda *_: Footprint(ports=(5432,)))
    monkeypatch.setattr(Footprints, "_is_present", AsyncMock(return_value=True))
    note = "note: " + english("phrase.stray-after-boot", tag="app-db", node="b", hierarchy="app")

    async def scenario(cluster):
        await cluster.start(cluster_toml("ab"))
        await cluster["b"].shut_down()
        cluster["b"].boot()
        cluster["b"].start_resource("app-db", is_exclusive=False)
        await asyncio.sleep(15)
        for node in "ab":
            printed = " ".join((await cluster[node].kage("status")).stdout.split())
            assert note in printed
            assert "Health: healthy" in printed
        cluster["b"].running.clear()
        for word in ("on", "off"):
            await cluster["b"].kage("maintenance", word, "b")
        await asyncio.sleep(15)
        assert cluster["a"].status().conditions == []

    simulate(scenario)
