"""A test cluster that gets a third node."""

from __future__ import annotations

from collections.abc import Callable

from tests.machines.crowd import VOTERS, Crowd
from tests.machines.machine import wait_until
from tests.machines.plain import ENVIRONMENT, START_S
from tests.machines.reference import CONFIG, KAGE, RUNTIME, answered
from tests.machines.settings import Settings

FIRST, SECOND, THIRD, NEW = VOTERS
PLACES = ("--config", CONFIG, "--socket", f"{RUNTIME}/agent.sock")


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

        wait(vote, f"{', '.join(nodes)} vote")


def wait(condition: Callable[[], object], what: str) -> None:
    wait_until(answered(condition), START_S, what, 0.5)
