"""Tests what `kage protect` finds out about the network of a new virtual address."""

from argparse import Namespace
from ipaddress import ip_address
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from agent.api.reports import ChangeReport, RefusalView, TakenAddressView
from agent.api.requests.overrides import TAKE_ADDRESS
from agent.core.text.phrases import message
from agent.guided.steps import StepError
from agent.i18n import in_english
from agent.protect.clients import address
from agent.protect.cluster import Cluster
from tests.protect.test_protect_procedure import STATELESS, site

__all__ = ["site"]

VIP = "192.0.2.10"
_IN_USE = message("mistake-vip-in-use", mac="02:00:00:00:00:21", address=VIP, device="eth0")
TAKEN = TakenAddressView(tag="app-ip", address=VIP, text=in_english(_IN_USE), phrase=_IN_USE)


def plan(vip: str) -> address.VirtualAddress:
    cluster = SimpleNamespace(
        options=Namespace(vip=ip_address(vip), no_vip=False, route=False),
        values={"comm_path": {"main": {"db-01": "10.1.0.1"}}},
        resources=lambda *_, **__: [],
        text='[cluster]\nplatform = "other"\n',
        me="db-01",
    )
    return address.plan_address(cluster, "app", "unit", may_join=False)


@pytest.mark.parametrize(("paths", "links", "notes"), [("a", [], 0), ("ab", [], 1), ("ab", ["link"], 0)])
def test_second_comm_path_without_a_link_resource_gets_a_note(paths, links, notes) -> None:
    cluster = SimpleNamespace(values={"comm_path": dict.fromkeys(paths)}, resources=lambda *_, **__: links)
    assert len(address.describe_unwatched_interface(cluster, "app")) == notes


def test_loopback_address_is_refused_at_its_field():
    with pytest.raises(StepError, match="invalid virtual address") as raised:
        plan("127.0.0.1")
    assert raised.value.field == "vip"


def test_address_of_a_node_is_refused_at_its_field():
    with pytest.raises(StepError, match="is the fixed address of db-01") as raised:
        plan("10.1.0.1")
    assert raised.value.field == "vip"
    assert plan("10.1.0.11").ip == ip_address("10.1.0.11")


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


@pytest.mark.parametrize("option", ["", "--dry-run"])
def test_address_that_the_agent_finds_taken_is_refused_before_any_change(site, option):
    site.agents.outcomes[VIP, True] = ChangeReport(accepted=True, text="", taken_addresses=[TAKEN])
    before = site.agents.text
    output = site.refuse(f"{STATELESS} --vip {VIP} {option}")
    assert TAKEN.text in output
    assert "add --force" in output
    assert site.agents.text == before


def test_taken_address_is_refused_at_its_field_even_beside_fixable_findings(site):
    refusals = [RefusalView(node="a", text="starts at boot", tag="app", code="starts-at-boot")]
    report = ChangeReport(accepted=False, text="", refusals=refusals, taken_addresses=[TAKEN])
    site.agents.outcomes[VIP, True] = report
    with pytest.raises(StepError, match="already answers") as raised:
        Cluster(site.parse(STATELESS)).validate(VIP, fixable={("app", "starts-at-boot")})
    assert raised.value.field == "vip"


@pytest.mark.parametrize("option", ["", "--force"])
def test_only_force_lets_the_agent_take_an_address(site, monkeypatch, option):
    apply = Mock(wraps=site.agents.apply_config)
    monkeypatch.setattr(site.agents, "apply_config", apply)
    site.succeed(f"{STATELESS} --vip {VIP} {option}")
    assert {TAKE_ADDRESS in call.kwargs["allow"] for call in apply.call_args_list} == {bool(option)}
