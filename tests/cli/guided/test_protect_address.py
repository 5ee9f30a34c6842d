"""Tests what `kage protect` finds out about the network of a new virtual address."""

from __future__ import annotations

from argparse import Namespace
from ipaddress import ip_address
from types import SimpleNamespace

import pytest

from agent.cli.guided.protect import address
from agent.cli.guided.steps import StepError
from tests.kits.ip.conftest import in_namespace, network_namespace


def plan(vip: str) -> address.VirtualAddress:
    cluster = SimpleNamespace(
        options=Namespace(vip=ip_address(vip), no_vip=False, route=False),
        values={"comm_path": {"main": {"db-01": "10.1.0.1"}}},
        resources=lambda *_, **__: [],
        text='[cluster]\nplatform = "other"\n',
        me="db-01",
        outdated=[],
    )
    return address.plan_address(cluster, "app", "unit", may_join=False)


@pytest.mark.slow
def test_address_is_refused_only_while_another_host_answers_for_it() -> None:
    with network_namespace() as node, network_namespace() as other:
        node.sh(f"ip link add v0 up type veth peer name v0 address 02:00:00:00:00:21 netns {other.pid}")
        node.sh("ip address add 10.1.0.1/24 dev v0; ip address add 10.1.0.10/32 dev v0")
        other.sh("ip link set v0 up; ip address add 10.1.0.21/24 dev v0")
        node.wait_for_link("UP")
        with pytest.raises(StepError, match="02:00:00:00:00:21"):
            in_namespace(node.pid, lambda: plan("10.1.0.21"))
        other.sh("ip address flush dev v0")
        for vip in ("10.1.0.21", "10.1.0.10", "10.2.0.10"):
            assert in_namespace(node.pid, lambda vip=vip: plan(vip)).steps


@pytest.mark.parametrize(("paths", "links", "notes"), [("a", [], 0), ("ab", [], 1), ("ab", ["link"], 0)])
def test_second_comm_path_without_a_link_resource_gets_a_note(paths, links, notes) -> None:
    cluster = SimpleNamespace(values={"comm_path": dict.fromkeys(paths)}, resources=lambda *_, **__: links)
    assert len(address.describe_unwatched_interface(cluster, "app")) == notes


def test_loopback_address_is_refused_at_its_field():
    with pytest.raises(StepError, match="invalid virtual address") as raised:
        plan("127.0.0.1")
    assert raised.value.field == "vip"
