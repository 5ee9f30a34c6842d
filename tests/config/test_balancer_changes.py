"""Tests the plans for the documented changes of load balancers that are in service."""

from dataclasses import replace
from functools import cache
from itertools import permutations, product

import pytest

from agent.config.diff import Plan
from agent.config.model import Config
from tests.config.test_diff import EMPTY_PLAN, plan_change
from tests.config.test_forwarding import ADDRESS, BALANCER, NAT, RESOURCE
from tests.kits.haproxy.test_toml import read
from tests.machines.settings import Settings, overlay

MODES = ("proxy", "self", "nat", "direct")
SCRIPT = {"kit": "generic", "id": "route", "restore": "/start", "remove": "/stop"}


def settings(modes: tuple[str, ...]) -> Settings:
    """Return the settings of lb-web and, with a second mode, of lb-2 on the same address."""
    changes: dict[str, object] = {
        f"{ADDRESS}.depends_on": ["lb-web", "lb-2"][: len(modes)],
        f"{RESOURCE}.route": {**SCRIPT, "depends_on": ["vip"]},
    }
    for mode, tag, pool, port in zip(modes, ("lb-web", "lb-2"), ("shop", "second"), (443, 444), strict=False):
        balancer = {"kit": "haproxy", "listen": [f"10.1.0.20:{port}"], "pool": pool}
        forward = "proxy" if mode == "self" else mode
        changes[f"{RESOURCE}.{tag}"] = {**balancer, "self_balancing": mode == "self"}
        changes[f"pool.{pool}"] = {"members": [f"10.0.3.21:{port}"], "protocol": "tcp", "forward": forward}
    return changes


@cache
def config(*modes: str) -> Config:
    return read(overlay(NAT, settings(modes)))


def plan_in_service(old: Config, new: Config) -> Plan:
    return plan_change(old, new, *old.resources)


@pytest.mark.parametrize(("old", "new"), list(permutations(MODES, 2)))
def test_change_of_mode_stops_nothing(old: str, new: str) -> None:
    assert plan_in_service(config(old), config(new)) == replace(EMPTY_PLAN, retuned=("lb-web",))


@pytest.mark.parametrize(("kept", "other"), list(product(MODES, MODES)))
def test_adding_or_deleting_balancer_leaves_address_and_other_balancer(kept: str, other: str) -> None:
    assert plan_in_service(config(kept), config(kept, other)) == EMPTY_PLAN
    assert plan_in_service(config(kept, other), config(kept)) == replace(EMPTY_PLAN, removed=("lb-2",))


@pytest.mark.parametrize("mode", MODES)
def test_change_from_wildcard_to_virtual_address_restarts_only_balancer(mode: str) -> None:
    old = read(overlay(config("proxy").text, {f"{BALANCER}.listen": ["0.0.0.0:443"]}))
    assert plan_in_service(old, config(mode)) == replace(EMPTY_PLAN, replaced=("lb-web",))


def test_balancer_on_which_application_depends_is_not_deleted() -> None:
    old = read(overlay(config("nat", "nat").text, {f"{RESOURCE}.route.depends_on": ["vip", "lb-2"]}))
    assert "resources that depend on it: route" in plan_in_service(old, config("nat")).refusals[0]


@pytest.mark.parametrize(("kept", "other"), list(product(MODES, MODES)))
def test_only_nat_and_direct_to_one_backend_are_noted(kept: str, other: str) -> None:
    is_noted = any("cannot reach 10.0.3.21" in note for note in config(kept, other).notes)
    assert is_noted == ({kept, other} == {"nat", "direct"})
