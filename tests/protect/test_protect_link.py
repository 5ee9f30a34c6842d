"""Tests the `link` resource that `kage protect` adds, and `kage doctor` recommends, with two comm paths."""

import asyncio
import re
import socket
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from agent.cli.setup import doctor
from agent.config.errors import ConfigError
from agent.config.load import parse
from agent.config.toml.host_port import HostPort
from agent.doctor import client_interface
from agent.protect.clients.link import plan_link
from agent.protect.cluster import Cluster
from recovery_kits.link import targets
from recovery_kits.registry import kits
from tests.kits.ip.conftest import in_namespace, network_namespace
from tests.support.virtual_cluster import cluster_toml

TARGET = HostPort("10.0.1.9", 443)


def config_text(paths=2):
    return cluster_toml("ab", paths=paths).partition("[hierarchy.")[0] + (
        '[hierarchy.app]\nnodes = ["a", "b"]\n'
        '[hierarchy.app.resource.app-ip]\nkit = "ip"\naddress = "10.9.9.9/32"\ndevice = "auto"\n'
    )


def load(text):
    return parse(text, Path("cluster.toml"), kits())


def plan(text, name="app"):
    cluster = Cluster.__new__(Cluster)
    vars(cluster).update(text=text, me="a")
    return plan_link(cluster, name)


@pytest.fixture
def found(monkeypatch):
    found = [TARGET]
    monkeypatch.setattr(client_interface, "find_targets", AsyncMock(return_value=found))
    return found


@pytest.mark.usefixtures("found")
def test_link_is_added_once_and_only_with_a_second_path():
    text = config_text()
    (step,), notes = plan(text)
    parameters = load(text + step.detail).resources["app-link"].parameters["b"]
    assert (parameters.reach, parameters.comm_path, notes) == ((TARGET,), "net1", [])
    assert plan(text, "new")[0]
    assert plan(text + step.detail) == plan(config_text(paths=1)) == ([], [])
    with pytest.raises(ConfigError, match="unknown comm path"):
        load(text + step.detail.replace("net1", "net3"))


def test_lack_of_targets_gets_a_note(found):
    found.clear()
    steps, (note,) = plan(config_text())
    assert (steps, "HOST:PORT" in note) == ([], True)


@pytest.mark.usefixtures("found")
def test_doctor_shows_the_table_until_it_is_added(monkeypatch):
    def find_notes(text):
        return [note for note in asyncio.run(doctor._build_report(load(text), "a")).notes if "-link]" in note]

    monkeypatch.setattr(doctor, "run_host_checks", AsyncMock(return_value=([], [])))
    monkeypatch.setattr(doctor, "run_checks", AsyncMock(return_value=[]))
    (note,) = find_notes(config_text())
    assert find_notes(config_text() + note.partition("\n")[2]) == find_notes(config_text(paths=1)) == []


@pytest.mark.usefixtures("found")
@pytest.mark.parametrize(
    ("device", "watched"), [("eth1", ["net1"]), ("eth2", ["net2"]), ("lo", ["net1"]), ("eth3", [])]
)
def test_link_watches_the_comm_path_on_the_device_of_the_address(monkeypatch, device, watched):
    monkeypatch.setattr(
        client_interface, "device_with_address", lambda address: f"eth{address.split('.')[2]}"
    )
    text = config_text().replace('"auto"', f'"{device}"')
    tables = [step.detail for step in plan(text)[0]]
    notes = asyncio.run(client_interface.describe_missing_links(load(text), "a"))
    for texts in (tables, notes):
        assert re.findall(r'comm_path = "(.*)"', "".join(texts)) == watched
    assert [call.args[2].name for call in client_interface.find_targets.call_args_list] == watched * 2


@pytest.mark.slow
def test_target_must_be_a_third_party_that_answers_through_the_first_interface(monkeypatch):
    unfit = [HostPort(host, 443) for host in ("10.0.1.2", "10.0.2.9", "10.5.5.5")] + [HostPort("10.0.1.9", 1)]
    monkeypatch.setattr(client_interface, "_list_aws_endpoints", AsyncMock(return_value=[*unfit, TARGET]))
    monkeypatch.setattr(targets, "CONNECT_TIMEOUT_S", 60)
    with network_namespace() as node, network_namespace() as other:
        for net in "12":
            node.sh(f"ip link add v{net} up type veth peer name v{net} netns {other.pid}")
            node.sh(f"ip address add 10.0.{net}.1/24 dev v{net}")
            other.sh(f"ip link set v{net} up; ip address add 10.0.{net}.9/24 dev v{net}")
            other.sh(f"ip address add 10.0.{net}.2/24 dev v{net}")
            node.wait_for_link("UP", f"v{net}")
        with in_namespace(other.pid, lambda: socket.create_server(("", 443))):
            config = load(config_text())
            assert node.run_action(lambda: client_interface.find_targets(config, "a", config.paths[0])) == [
                TARGET
            ]
