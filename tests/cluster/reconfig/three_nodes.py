"""A three-node test cluster with a spare host that can join as a fourth node."""

from collections.abc import Callable

from tests.machines.large_cluster import VOTERS, LargeCluster
from tests.machines.machine import wait_until
from tests.machines.plain import ENVIRONMENT, START_TIMEOUT_S
from tests.machines.reference import CONFIG, KAGE, RUNTIME, false_on_api_error
from tests.machines.settings import Settings

FIRST, SECOND, THIRD, NEW = VOTERS
PATH_OPTIONS = ("--config", CONFIG, "--socket", f"{RUNTIME}/agent.sock")


class ThreeNodeCluster(LargeCluster):
    """A three-node cluster with one hierarchy. A fourth host is running but is not a member."""

    def __init__(self) -> None:
        super().__init__(workers=0)

    def _build(self) -> None:
        super()._build()
        for name in ("cluster.toml", "cluster.key"):
            (self.directory / NEW / "etc" / name).unlink()

    def _base_settings(self) -> Settings:
        return {key: value for key, value in super()._base_settings().items() if not key.endswith(NEW)}

    def _settings(self) -> Settings:
        left_out = ("pool.", "hierarchy.web.", "cluster.workers")
        settings = {key: value for key, value in super()._settings().items() if not key.startswith(left_out)}
        own = f"hierarchy.database.resource.db.node.{FIRST}.info"
        # Agents need time to restart on a busy host.
        return {**settings, "cluster.dead_after": "8s", own: "first"}

    def kage(self, node: str, *arguments: str, stdin: str = "") -> str:
        """Run `kage` on `node` and return its output."""
        return self.machines[node].run(
            KAGE, *arguments, *PATH_OPTIONS, env=ENVIRONMENT, stdin=stdin, timeout_s=START_TIMEOUT_S
        )

    def addresses(self, node: str) -> list[str]:
        """Return the comm path addresses of `node` as arguments for `kage node add`."""
        return [f"{device}={self._address(device, node)}" for device in ("eth0", "eth1")]

    def application_pid(self, node: str) -> str:
        """Return the pid of the application on `node` as text, or "" if it has no pid file."""
        return self.machines[node].run("cat", "/run/app.pid", check=False)

    def wait_voting(self, *nodes: str) -> None:
        """Wait until each of `nodes` lists exactly these nodes as members, and knows the vote of each."""

        def all_vote() -> bool:
            seen = [self.api(node).status() for node in nodes]
            authorities = [status.hierarchies[0].authority for status in seen]
            named = all({node.name for node in status.nodes} == set(nodes) for status in seen)
            return named and all(
                authority is not None and set(authority.votes) == set(nodes) for authority in authorities
            )

        wait(all_vote, f"{', '.join(nodes)} vote")


def wait(condition: Callable[[], object], what: str) -> None:
    wait_until(false_on_api_error(condition), START_TIMEOUT_S, what, 0.5)
