"""Tests of the alerts that a cluster of real agents, in virtual time, leaves in a mock of PagerDuty."""

import asyncio

import pytest

from agent.notify import notifier
from agent.notify.message import NoticeMessage
from agent.notify.webhook.formats import encode_pagerduty
from tests.notify.vendors import ROUTING_KEY, PagerDuty
from tests.support.virtual_cluster import VirtualCluster, cluster_toml, simulate

pytestmark = pytest.mark.slow

DESTINATION = """
[notify.pager]
kind = "webhook"
url = "http://127.0.0.1/"
format = "pagerduty"
secret_file = "/key"
notices = ["incident"]
severity = "alarm"
"""


class Receiver(PagerDuty):
    """A destination that passes its events to the mock without HTTP, which cannot run in virtual time."""

    async def warm_up(self) -> None:
        pass

    async def send(self, message: NoticeMessage) -> None:
        assert {self.receive(event) for event in encode_pagerduty(message, ROUTING_KEY)} == {202}


def test_survivor_resolves_the_alert_of_a_node_that_has_died(monkeypatch: pytest.MonkeyPatch) -> None:
    service = Receiver()
    monkeypatch.setattr(notifier, "open_destination", lambda *_, **__: service)

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.start(cluster_toml() + DESTINATION)
        await asyncio.sleep(5)
        cluster["a"].running.clear()
        await cluster.until(lambda: service.open)
        cluster["a"].power_off()
        await asyncio.sleep(60)

    simulate(scenario)
    assert not service.open
    assert service.resolved[0].source == "a"
