"""A node is added to three that vote, gets their service, and another one is removed, as the manual says."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator

import pytest

from tests.machines.crowd import VOTERS, Crowd
from tests.machines.machine import CommandFailed, wait_until
from tests.machines.plain import ENVIRONMENT, START_S
from tests.machines.reference import CONFIG, KAGE, RUNTIME, answered
from tests.machines.settings import Settings
from tests.support.logs import LOGS, tails

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(1_200)]  # a tenth on a quiet machine

FIRST, SECOND, THIRD, NEW = VOTERS
PLACES = ("--config", CONFIG, "--socket", f"{RUNTIME}/agent.sock")
STATE = ("--state-dir", "/mnt/disk/state")


class Three(Crowd):
    """With one hierarchy; the fourth machine is none of the cluster's."""

    def __init__(self) -> None:
        super().__init__(workers=0)

    def _build(self) -> None:
        super()._build()
        for each in ("cluster.toml", "cluster.key"):
            (self.directory / NEW / "etc" / each).unlink()

    def _basics(self) -> Settings:
        return {key: value for key, value in super()._basics().items() if not key.endswith(NEW)}

    def _settings(self) -> Settings:
        left_out = ("pool.", "hierarchy.web.", "cluster.workers")
        kept = {key: value for key, value in super()._settings().items() if not key.startswith(left_out)}
        own = f"hierarchy.database.resource.db.node.{FIRST}.info"
        return {**kept, "cluster.dead_after": "8s", own: "first"}  # for agents to restart on a busy machine

    def kage(self, node: str, *words: str, stdin: str = "") -> str:
        """Typed there."""
        return self.machines[node].run(KAGE, *words, *PLACES, env=ENVIRONMENT, stdin=stdin, within_s=START_S)

    def addresses(self, node: str) -> list[str]:
        """As `kage node add` wants them."""
        return [f"{device}={self._address(device, node)}" for device in ("eth0", "eth1")]

    def application(self, node: str) -> str:
        """Its process there."""
        return self.machines[node].run("cat", "/run/app.pid", check=False)

    def wait_voting(self, *nodes: str) -> None:
        """Until each of them has just these as the cluster's nodes, and knows the votes of all."""

        def vote() -> bool:
            seen = [self.api(node).status() for node in nodes]
            authorities = [each.hierarchies[0].authority for each in seen]
            named = all({node.name for node in each.nodes} == set(nodes) for each in seen)
            return named and all(each is not None and set(each.votes) == set(nodes) for each in authorities)

        _wait(vote, f"{', '.join(nodes)} vote")


@pytest.fixture
def three(request: pytest.FixtureRequest) -> Iterator[Three]:
    """In service on the first node."""
    with Three() as three:
        request.node.stash[LOGS] = lambda: tails(three.logs)
        for node in (FIRST, SECOND, THIRD):
            three.agents[node].start()
        three.wait_voting(FIRST, SECOND, THIRD)
        _wait(lambda: three.application(FIRST), "it is in service")
        yield three


def test_a_node_comes_and_another_one_goes_while_the_service_runs(three: Three) -> None:
    running = three.application(FIRST)
    three.kage(THIRD, "node", "add", NEW, *three.addresses(NEW))
    argv = (KAGE, "node", "invite", NEW, "--json", *PLACES, *STATE)
    inviting = three.machines[THIRD].spawn(*argv, log="invite.log", env=ENVIRONMENT)
    _wait(lambda: "\n" in inviting.log.read_text(), "it is invited")
    invitation = json.loads(inviting.log.read_text().splitlines()[0])["invitation"]
    three.kage(NEW, "join", "--node", NEW, *STATE, stdin=f"{invitation}\n")
    three.agents[NEW].start()
    three.wait_voting(*VOTERS)
    three.kage(SECOND, "extend", "database", NEW, "--set", "db.info=new")
    assert three.application(FIRST) == running

    _wait(lambda: three.api(NEW).status().hierarchies[0].nodes[NEW].eligible, "it may run it")
    three.kage(NEW, "in-service", "database", "--node", NEW)
    running = three.application(NEW)
    assert running
    with pytest.raises(CommandFailed, match=f"{FIRST} is still heard"):
        three.kage(SECOND, "node", "remove", FIRST)
    three.agents[FIRST].stop()
    three.kage(SECOND, "node", "remove", FIRST)
    three.wait_voting(SECOND, THIRD, NEW)
    assert three.application(NEW) == running

    three.machines[NEW].power_off()  # two of three votes are left; of four they would be too few
    _wait(lambda: three.application(SECOND), "it is taken over")


def _wait(condition: Callable[[], object], what: str) -> None:
    wait_until(answered(condition), START_S, what, 0.5)
