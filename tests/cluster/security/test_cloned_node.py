"""Tests a clone of a node: an instance launched from the node's image, with its name, key and state."""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from ipaddress import IPv4Interface

import pytest

from tests.cluster.cluster import TIMEOUT_S, Cluster, now_ms
from tests.machines.lab import CONFIG, NODES
from tests.machines.machine import Machine, wait_until
from tests.machines.network import Device
from tests.machines.reference import agent_argv, environment
from tests.machines.supervisor import SupervisedAgent
from tests.support.messages import shows

pytestmark = pytest.mark.cluster


@contextmanager
def clone_of(cluster: Cluster, node: str) -> Iterator[Machine]:
    """Boot a host with a copy of the node's disk and a different address, and start the agent on it."""
    name = f"copy{NODES.index(node)}"
    disk = cluster.directory / name
    shutil.copytree(
        cluster.disk(node), disk, ignore=shutil.ignore_patterns("*.sock"), copy_function=_copy_if_exists
    )
    machine = Machine(name, cluster.logs, parent=cluster.vpc, disk=disk)
    number = 200 + NODES.index(node)
    address = IPv4Interface(f"10.0.{number}.4/24")
    cluster.network.add(name, (Device("eth0", address, f"02:00:00:00:00:{number:02x}"),))
    machine.boot()
    try:
        cluster.network.plug_in(machine)
        SupervisedAgent(
            machine, agent_argv(node), environment(node), (*cluster.PRE_START_CHECK[:-1], CONFIG)
        ).start()
        yield machine
    finally:
        machine.power_off()


def _copy_if_exists(source: str, to: str) -> None:
    """Copy a file unless it has vanished, as the temporary files of the node's running agent do."""
    with suppress(FileNotFoundError):
        shutil.copy2(source, to)


@pytest.mark.parametrize("cluster", [{"cluster.startup_grace": "4s"}], indirect=True)
@pytest.mark.parametrize("node", NODES)
def test_cloned_node_starts_nothing_and_logs_remedy(cluster: Cluster, node: str) -> None:
    mark, before = now_ms(), cluster.mutations()
    with clone_of(cluster, node) as machine:
        log = cluster.logs / f"{machine.name}.agent.log"
        wait_until(lambda: shows(log.read_text(), "not-addressed"), TIMEOUT_S, "the copy's alarm")
        cluster.wait_past(now_ms() + 8_000)  # Wait until the clone's `startup_grace` has expired.
        assert "ownership-sought" not in log.read_text()
        assert "systemctl disable --now kagemusha" in log.read_text()
    assert cluster.mutations() == before
    for each in NODES:
        assert not cluster.events_since(mark, each, "ownership-lost", "ownership-sought", "fencing-myself")
