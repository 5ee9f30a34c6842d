"""Tests drains, rule switches and a managed pool while some agents run the previous release."""

import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from agent.api.errors import ApiError
from agent.api.reports.balancers import PoolDetails
from tests.cluster.services.test_pools import Shop
from tests.kits.haproxy.clients import http_request
from tests.released.checkout import PREVIOUS_RELEASE, release_environment
from tests.support.capabilities import CGROUPS, NAMESPACES, require
from tests.support.control_groups import control_group
from tests.support.waiting import wait_until
from tests.support.workers import POOL_TIMEOUT_S, WORKERS

pytestmark = [pytest.mark.long, pytest.mark.cluster]

RULE = '[rule.closed]\npaths = ["/health"]\nanswer = "status 403"\non = false\n'


@pytest.fixture
def shop(releases: dict[str, str]) -> Iterator[Shop]:
    """Provide a cluster with two instances, in which the nodes in `releases` run those releases.

    Node a is the coordinator, and node b runs the load balancer.
    """
    require(CGROUPS, NAMESPACES)
    with ExitStack() as stack:
        apps = stack.enter_context(control_group())
        shop = Shop(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kage-shop-"))), apps)
        stack.callback(shop.close)
        config = shop.home / "cluster.toml"
        text = config.read_text().replace('nodes = ["a"]', 'nodes = ["b"]')
        config.write_text(text.replace("[pool.shop]\n", "[pool.shop]\nleast = 2\nmost = 2\n") + RULE)
        program = (sys.executable, "-P", "-m", "agent.cli.main")
        for node in ("a", "b", *WORKERS):
            released = {"program": program, **release_environment(releases[node])} if node in releases else {}
            shop.agents[node] = shop.start(node, **released)
        responders = set[str]()  # A backend is also "up" before its first check, so wait for responses.

        def both_serve() -> bool:
            with suppress(OSError):
                responders.add(shop.send_request())
            return len(responders) == len(backends(shop, "up")) == 2

        wait_until(both_serve, POOL_TIMEOUT_S)
        yield shop


def is_released(shop: Shop, node: str) -> bool:
    """Return whether the agent of a voting node reports the version of the previous release."""
    return shop.agents[node].api.status().version == f"0+{PREVIOUS_RELEASE}"


def backends(shop: Shop, *states: str) -> list[str]:
    """Return the backends that the load balancer reports in one of `states`."""
    with suppress(ApiError):
        details = shop.agents["b"].api.pools()[0].nodes.get("b", PoolDetails())
        return [backend.name for backend in details.members if backend.state in states]
    return []


@pytest.mark.parametrize(
    "releases",
    [dict.fromkeys(nodes, PREVIOUS_RELEASE) for nodes in (("a", "w1"), ("b", "w2", "w3"))],
    ids=["old-coordinator", "new-coordinator"],
)
def test_drain_rule_switch_and_roll_work_across_releases(shop: Shop) -> None:
    first, _ = backends(shop, "up")
    upgrade = shop.home / "upgrade"
    upgrade.write_text(f"#!/bin/sh\necho $KAGE_NODE >> {shop.home}/updated\necho 2 > {shop.home}/version\n")
    upgrade.chmod(0o755)
    with shop.under_load() as visitors:
        for begins, ends in ("ab", "ba"):
            assert shop.agents[begins].api.drain(first).accepted
            wait_until(lambda: first in backends(shop, "draining"), POOL_TIMEOUT_S)
            assert shop.agents[ends].api.drain(first, end=True).accepted
            wait_until(lambda: first in backends(shop, "up"), POOL_TIMEOUT_S)
            for node, on, status in ((begins, True, 403), (ends, False, 200)):
                assert shop.agents[node].api.switch_rule("closed", on=on).accepted
                assert http_request(shop.at, "/health")[0] == status
        (upgraded,) = (node for node in "ab" if not is_released(shop, node))
        assert shop.agents[upgraded].api.maintain("shop", for_ms=60_000).accepted
        assert shop.agents[upgraded].api.maintain("shop", for_ms=0).accepted
        assert shop.agents["b"].api.order_pool("shop", "roll", program=str(upgrade), settle_s=0.1).accepted
        wait_until(lambda: (pool := shop.pool("b")) is not None and not pool.rolling, 3 * POOL_TIMEOUT_S)
    assert sorted((shop.home / "updated").read_text().split()) == list(WORKERS)
    assert {visitor.answers[-1].split()[1] for visitor in visitors} == {"2"}
    pool = shop.pool("b")
    assert pool is not None
    assert pool.planned_by == "a"
