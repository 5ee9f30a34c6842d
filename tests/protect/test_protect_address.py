"""Tests what `kage protect` finds out about the network of a new virtual address."""

from __future__ import annotations

from argparse import Namespace
from ipaddress import ip_address
from types import SimpleNamespace

import pytest

from agent.guided.steps import StepError
from agent.protect.clients import address
from agent.protect.cluster import Cluster
from tests.kits.ip.conftest import in_namespace, network_namespace
from tests.protect.test_protect_procedure import STATELESS, site

__all__ = ["site"]

VIP = "192.0.2.10"


def plan(vip: str) -> address.VirtualAddress:
    cluster = SimpleNamespace(
        options=Namespace(vip=ip_address(vip), no_vip=False, route=False),
        values={"comm_path": {"main": {"db-01": "10.1.0.1"}}},
        resources=lambda *_, **__: [],
        text='[cluster]\nplatform = "other"\n',
        me="db-01",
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


def test_protected_service_keeps_its_address(site):
    site.succeed(f"{STATELESS} --vip {VIP}")
    assert "Nothing needs to be changed" in site.succeed(f"{STATELESS} --vip {VIP}")
    assert f"app already has the virtual IP address {VIP}" in site.refuse(f"{STATELESS} --vip 192.0.2.11")


@pytest.mark.parametrize(
    ("options", "is_refused"),
    [
        (f"--vip {VIP}", True),
        ("", True),
        (f"--vip {VIP} --dns-name app.example.com", True),
        ("--dns-name app.example.com", False),
    ],
)
def test_address_of_another_hierarchy_is_never_planned(site, options, is_refused):
    site.agents.text = site.agents.text.replace("[comm_path]", f'vip = "{VIP}"\n[comm_path]')
    site.agents.text += f"""[hierarchy.other]
nodes = ["a", "b"]
resource.ip = {{ kit = "ip", address = "{VIP}/32" }}
resource.by-node = {{ kit = "ip", node.a.address = "192.0.2.11/32", node.b.address = "192.0.2.12/32" }}
"""
    cluster = Cluster(site.parse(f"{STATELESS} {options}"))
    if is_refused:
        with pytest.raises(StepError, match=f"{VIP} belongs to other"):
            address.plan_address(cluster, "app", may_join=True)
    else:
        assert address.plan_address(cluster, "app", may_join=True) == address.VirtualAddress(None)


@pytest.mark.parametrize(
    ("platform", "option", "device", "is_refused"),
    [
        ("other", "", "eth0", True),
        ("other", "--route", "eth0", False),
        ("aws", "--no-route", "eth0", False),
        ("other", "", "lo", False),
        ("other", "", None, False),
    ],
)
def test_answer_to_arp_counts_only_on_an_ordinary_network(
    site, monkeypatch, platform, option, device, is_refused
):
    site.agents.text = site.agents.text.replace("[comm_path]", f'platform = "{platform}"\n[comm_path]')
    monkeypatch.setattr(address, "device_with_address", lambda _: device)
    monkeypatch.setattr(address, "find_holder", lambda *_: "02:00:00:00:00:21")
    code, output = site.run(f"{STATELESS} --vip {VIP} {option} --dry-run")
    assert (bool(code), "already answers for" in output) == (is_refused, is_refused)
