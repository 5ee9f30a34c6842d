"""Tests of how the planner updates a pool's load balancers: when an instance gets clients and when it may
stop.
"""

import asyncio
import json
import time
from ipaddress import IPv4Address
from types import SimpleNamespace
from typing import Any

import pytest

from agent.config.schema.balancer_pools import Pool, PoolTable
from agent.core.enums import Phase
from agent.core.ids import HierarchyId, NodeId
from agent.core.messages import AskKit
from agent.plan.pools.drain import REQUEST_TIMEOUT_S, SESSION_TIMEOUT_S
from agent.plan.pools.model import InstanceState, Worker
from agent.plan.pools.state import PoolState
from agent.pools import balancers
from agent.pools.balancers import Balancers
from agent.runtime.view import ClusterView
from tests.support.services import FakeClock, Unavailable, make_context

SHOP, W1, W2 = HierarchyId("shop"), NodeId("w1"), NodeId("w2")
ADDRESSES = {W1: "10.0.0.1:80", W2: "10.0.0.2:80"}


class _RunningEverywhere(ClusterView):
    def phase_on(self, node: NodeId, name: HierarchyId) -> Phase:
        return Phase.RUNNING


class BalancerHarness:
    """A `Balancers` object with one fake local load balancer and two workers.

    The load balancer reports `members` as its backend states, or rejects the request if `members` is None.
    `told` records the backends that each request enabled.
    """

    def __init__(self, *, by_rule: bool = False, gateways: tuple[str, ...] = (), **settings: Any) -> None:
        self.members: dict[NodeId, dict[str, Any]] | None = {W1: {"state": "up"}, W2: {"state": "up"}}
        self.requests, self.now_s, self.is_late = list[str](), 0.0, False
        self.unknown = self.diverted = ""  # These arguments of the last request.
        pool = Pool("shop", PoolTable(members=tuple(ADDRESSES.values()), **settings))
        if by_rule:
            pool = Pool("front", PoolTable(members=("10.0.0.9:80",)), others=(pool,))
        spec = SimpleNamespace(name="web", nodes=gateways or ("a",), resources=(SimpleNamespace(tag="lb"),))
        config = SimpleNamespace(
            pools=(SimpleNamespace(name=SHOP, nodes=tuple(ADDRESSES)),),
            cluster=SimpleNamespace(hierarchies=(spec,)),
            resources={"lb": SimpleNamespace(parameters={"haproxy": SimpleNamespace(pool=pool)})},
            gateway_nodes=lambda: {"lb": gateways} if gateways else {},
            guests={node: {"eni": IPv4Address(at.partition(":")[0])} for node, at in ADDRESSES.items()},
        )
        clock, cluster = FakeClock(lambda: self.now_s, time.time()), _RunningEverywhere(Unavailable(), dict)
        self.balancers = Balancers(
            make_context("a", config, clock=clock, cluster=cluster, submit=self._command)
        )

    async def _command(self, command: AskKit) -> Any:
        assert dict(command.arguments)["pool"] == SHOP
        self.requests.append(dict(command.arguments)["name"])
        self.unknown = dict(command.arguments)["unknown"]
        self.diverted = dict(command.arguments)["diverted"]
        members = [{"name": ADDRESSES[node], **backend} for node, backend in (self.members or {}).items()]
        status = {"members": members, "classes": [{"name": "orders", "is_late": self.is_late}]}
        return SimpleNamespace(accepted=self.members is not None, text=json.dumps(status))

    def update(
        self,
        *runs: NodeId,
        state: InstanceState = InstanceState.UP,
        met: tuple[NodeId, ...] = tuple(ADDRESSES),
    ) -> None:
        """Advance the clock by a second and update the load balancer, with each worker's instance in
        `state`.
        """
        self.now_s += 1
        workers = {node: Worker(node=node, instances={SHOP: state}) for node in ADDRESSES}
        asyncio.run(self.balancers.update({SHOP: PoolState(runs=runs, met=met)}, workers))


@pytest.mark.parametrize("by_rule", [False, True])
def test_instance_gets_clients_once_up_and_health_checked(by_rule: bool) -> None:
    balanced = BalancerHarness(by_rule=by_rule)
    balanced.update(W1, state=InstanceState.STARTING)
    balanced.members = {W1: {"state": "drained"}, W2: {"state": "drained"}}  # No health check has passed yet.
    for _ in range(3):
        balanced.update(W1)
    balanced.members = {W1: {"state": "draining"}, W2: {"state": "drained"}}
    balanced.update(W1)
    balanced.update(W1)
    assert balanced.requests == ["", ADDRESSES[W1], "", "", "", ADDRESSES[W1]]


def test_serving_instance_keeps_clients_while_its_state_is_unknown() -> None:
    balanced = BalancerHarness()
    balanced.update(W1, W2)
    balanced.update(W1, W2, state=InstanceState.UNKNOWN)
    balanced.update(met=())
    balanced.members = {W1: {"state": "up"}, W2: {"state": "drained"}}
    balanced.now_s += 60
    balanced.update(met=())
    balanced.now_s += 60
    balanced.update(W1, W2, state=InstanceState.UNKNOWN)
    both = " ".join(ADDRESSES.values())
    assert [each for each in balanced.requests if each != both] == [ADDRESSES[W1]]


def test_backend_of_never_seen_worker_is_sent_as_unknown() -> None:
    balanced = BalancerHarness()
    balanced.update(W1, met=(W1,))
    assert (balanced.requests, balanced.unknown) == ([" ".join(ADDRESSES.values())], ADDRESSES[W2])


def test_instance_counts_as_starting_until_it_gets_clients() -> None:
    balanced = BalancerHarness()
    up = Worker(node=W1, instances={SHOP: InstanceState.UP})
    assert balanced.balancers.as_served(up) == up, "nobody knows better"
    for state, counts in {"down": "starting", "draining": "starting", "up": "up"}.items():
        balanced.members = {W1: {"state": state}}
        balanced.update(W1)
        assert balanced.balancers.as_served(up).instances[SHOP].value == counts


def test_instance_is_unhealthy_only_after_recent_failed_check() -> None:
    balanced = BalancerHarness()
    assert balanced.balancers.unhealthy_nodes(SHOP, ADDRESSES) == []
    balanced.members = {W1: {"state": "draining"}, W2: {"state": "down"}}
    balanced.update(W1, W2)
    assert balanced.balancers.unhealthy_nodes(SHOP, ADDRESSES) == [W2]
    balanced.now_s += balancers.STATUS_TTL_S
    assert balanced.balancers.unhealthy_nodes(SHOP, ADDRESSES) == []


def test_stopping_instance_drains_active_requests_first() -> None:
    balanced = BalancerHarness()
    assert balanced.balancers.still_serves(SHOP, W1), "no balancer was asked yet"
    balanced.members = {W1: {"under_way": 1}}
    balanced.update(W2)
    assert balanced.balancers.still_serves(SHOP, W1)
    balanced.members = {W1: {"under_way": 0}}
    balanced.update(W2)
    assert not balanced.balancers.still_serves(SHOP, W1)


def test_stopping_instance_keeps_sessions_until_limit_and_stops_after_diversion() -> None:
    balanced = BalancerHarness(affinity="active")
    for passed_s, diverted in ((0, ""), (SESSION_TIMEOUT_S, ADDRESSES[W1])):
        balanced.now_s += passed_s
        balanced.update(W2)
        assert balanced.balancers.still_serves(SHOP, W1)
        balanced.update(W2)
        assert balanced.diverted == diverted
    assert not balanced.balancers.still_serves(SHOP, W1)


def test_stopping_pool_does_not_wait_for_sessions() -> None:
    balanced = BalancerHarness(affinity="active")
    assert balanced.balancers.still_serves(SHOP, W1, keep_sessions=False)
    balanced.update()
    assert not balanced.balancers.still_serves(SHOP, W1, keep_sessions=False)


def test_drain_times_out_when_balancer_does_not_respond() -> None:
    balanced = BalancerHarness()
    balanced.members = None
    balanced.update(W2)
    assert balanced.balancers.still_serves(SHOP, W1)
    balanced.now_s += REQUEST_TIMEOUT_S + 1
    assert not balanced.balancers.still_serves(SHOP, W1)


def test_balancers_are_polled_rarely_when_idle_and_often_during_drain() -> None:
    balanced = BalancerHarness()
    for _ in range(11):
        balanced.update(W1, W2)
    assert len(balanced.requests) == 3
    balanced.update(W2)
    balanced.balancers.still_serves(SHOP, W1)
    for _ in range(3):
        balanced.update(W2)
    assert len(balanced.requests) == 7


def test_pool_is_late_only_by_recent_balancer_status() -> None:
    balanced = BalancerHarness()
    for is_late in (False, True):
        balanced.is_late = is_late
        balanced.update(W1, state=InstanceState.STARTING)
        balanced.update(W1)
        assert balanced.balancers.is_late(SHOP) is is_late
    balanced.now_s += 3_600
    assert not balanced.balancers.is_late(SHOP), "nobody has told lately"


def test_load_counts_requests_of_every_gateway() -> None:
    balanced = BalancerHarness(gateways=("a", "b", "c"), requests_at_once=12)
    balanced.members = {W1: {"state": "up", "under_way": 2}}
    balanced.update(W1)
    assert balanced.balancers.load(SHOP, 1) == 0.5
