"""Tests of the rate at which a whole cluster publishes to an SNS topic, in virtual time."""

import asyncio
import json
from collections import defaultdict
from dataclasses import replace
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

from agent.aws import AwsError, AwsFault
from agent.config.load import parse
from agent.config.resolve.workers import config_for_node
from agent.notify import pacing
from agent.notify.contract import NotSentError
from agent.notify.notifier import Notifier
from recovery_kits.registry import kits
from tests.notify.messages import make_message
from tests.support.services import make_conditions
from tests.support.virtual_time import VirtualTime

TOPIC = "arn:aws:sns:ap-northeast-1:123456789012:ops"


class Cluster:
    """The notifiers of all nodes, which publish to a fake SNS that records each attempt."""

    def __init__(self, monkeypatch, *, voters=2, workers=0, topics=(TOPIC, TOPIC)):
        self.clock, self.attempts, self.fails = VirtualTime(), defaultdict(list), lambda: False
        clocks = SimpleNamespace(monotonic=lambda: self.clock.now_s, time=lambda: self.clock.now_s + 0.13)
        monkeypatch.setattr(pacing, "time", clocks)
        self.wall, names = clocks, [f"n{number}" for number in range(voters + workers)]
        text = '[cluster]\nname = "lab"\nquorum = "none"\nkey_file = "/k"\n'
        text += f"workers = {json.dumps(names[voters:])}\n[comm_path.main]\npriority = 1\n"
        text += "".join(f'{name} = "10.0.0.{number}"\n' for number, name in enumerate(names, 1))
        text += "".join(f'[notify.d{n}]\nkind = "sns"\ntopic = "{arn}"\n' for n, arn in enumerate(topics))
        config = parse(text, Path("cluster.toml"), kits())
        self.destinations = {name: self._open(name, config_for_node(name, config)) for name in names}

    def _open(self, node, config):
        source = SimpleNamespace(last_id=0, all=list)
        notifier = Notifier(
            node, config, source, directory=Path(), get_metrics=dict, conditions=make_conditions()
        )
        sessions = SimpleNamespace(for_region=lambda _region: self)
        return [notifier._create_worker(setup, sessions)._destination for setup in config.notify]

    async def load(self, _service):
        return None

    async def call(self, _service, _operation, **request):
        self.attempts[request["TopicArn"]].append((self.clock.now_s, request["Subject"]))
        await asyncio.sleep(0.025)
        if self.fails():
            raise AwsError(AwsFault.NETWORK, "Publish", "TimedOut", "no response")

    def drain(self, backlog):
        """Send `backlog` messages through each destination, and return when each node has finished."""
        finished = {}

        async def send_all(node, destination):
            pending = backlog
            while pending:
                try:
                    await destination.send(replace(make_message(), node=node))
                    pending -= 1
                except NotSentError:
                    continue
            finished[node] = self.clock.now_s

        async def run():
            await asyncio.gather(
                *(send_all(node, item) for node, items in self.destinations.items() for item in items)
            )

        with asyncio.Runner(loop_factory=self.clock.loop) as runner:
            runner.run(run())
        return finished

    def peak(self, topic=TOPIC):
        times = [at for at, _ in self.attempts[topic]]
        return max(sum(start <= at < start + 0.999 for at in times) for start in times)


@pytest.mark.parametrize(("voters", "workers"), [(2, 0), (3, 0), (5, 0), (2, 1), (3, 30)])
def test_backlogs_and_retries_of_all_destinations_share_five_messages_a_second(monkeypatch, voters, workers):
    cluster, attempts = Cluster(monkeypatch, voters=voters, workers=workers), count()
    cluster.fails = lambda: next(attempts) % 3 == 0
    cluster.drain(6)
    assert cluster.peak() == 5


def test_many_workers_do_not_slow_the_voters(monkeypatch):
    finished = Cluster(monkeypatch, workers=30, topics=[TOPIC]).drain(4)
    assert max(finished["n0"], finished["n1"]) < 2.1


def test_topics_are_paced_separately_and_fifo_topics_not_at_all(monkeypatch):
    cluster = Cluster(monkeypatch, topics=[TOPIC, f"{TOPIC}2", f"{TOPIC}.fifo"])
    assert max(cluster.drain(10).values()) < 4.1
    assert [cluster.peak(TOPIC + suffix) for suffix in ("", "2", ".fifo")] == [5, 5, 20]


def test_stuck_wall_clock_does_not_exceed_the_limit_of_sns(monkeypatch):
    cluster = Cluster(monkeypatch)
    cluster.wall.time = lambda: 0.0
    cluster.drain(10)
    assert cluster.peak() <= 10
