"""Asks a node whether the units of a hierarchy listen at its virtual IP address, and words the answer."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from agent.api.errors import ApiError
from agent.api.requests.hosts import ListSockets
from agent.core.text.phrases import message
from agent.guided.steps import StepError
from agent.health.goals import Observation
from agent.protect.clients.address import configured_addresses
from agent.protect.cluster import Cluster, Table
from agent.provision.entry_points.lookup import requested
from agent.system.address_coverage import ENTRY_POINT_KITS, STARTUP_S, Coverage
from agent.terminal.sentences import Sentence
from agent.terminal.waiting.polling import Waiter
from recovery_kits.systemd.listening import serves_without_unit

POLL_INTERVAL_S = 1.0


def list_resources(cluster: Cluster, name: str) -> dict[str, Table]:
    """Return the table of each resource of a hierarchy, by its tag."""
    return dict((cluster.hierarchy(name) or {}).get("resource", {}))


def list_units(cluster: Cluster, name: str) -> dict[str, str]:
    """Return the tag of each unit that a hierarchy has."""
    return {table["unit"]: tag for tag, table in list_resources(cluster, name).items() if "unit" in table}


def has_other_server(cluster: Cluster, name: str) -> bool:
    """Return whether a resource that is no unit, such as a load balancer, may answer at the address."""
    tables = list_resources(cluster, name).values()
    return any("unit" not in table and serves_without_unit(table["kit"]) for table in tables)


def expects_clients(cluster: Cluster, name: str) -> bool:
    """Return False if clients have another entry point, unless the operator has named the address."""
    if cluster.options.vip is not None:
        return True
    return not (requested(cluster.options) or cluster.resources(*ENTRY_POINT_KITS, of=name))


def inspect(cluster: Cluster, name: str, node: str, *, units: Sequence[str], address: str) -> Coverage:
    """Return where the units listen on a node. The result has no units if that cannot be determined."""
    with suppress(ApiError, StepError):  # The node is unreachable, or cannot list its sockets.
        request = ListSockets(hierarchy=name, units=list(units), address=address)
        if units and (coverage := cluster.change_host(node, request).coverage):
            return coverage
    return Coverage(address=address)


def await_coverage(
    cluster: Cluster, fetch: Callable[[], Coverage], is_final: Callable[[Coverage], bool], timeout_s: float
) -> Coverage:
    """Inspect the units until the result is final or the timeout expires, and return the last result."""

    def evaluate(coverage: Coverage) -> Observation:
        text = Sentence(message("progress-address", address=coverage.address))
        return Observation(reached=is_final(coverage), text=text)

    waiter = Waiter(
        timeout_s=timeout_s,
        interval_s=POLL_INTERVAL_S,
        shows_progress=not cluster.options.json,
        interrupt_hint="",
    )
    return waiter.until(fetch, evaluate)[1]


class AddressCheck:
    """Verifies on each node that runs a hierarchy in turn that its units listen at its addresses."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self._cluster = cluster
        self._name = name
        self._covered = set[str]()  # The addresses at which the units have listened on some node.

    def find_misses(self, node: str) -> list[Coverage]:
        """Return the result for each address that the units miss on `node` once they have started."""
        cluster = self._cluster
        name = self._name
        units = list(list_units(cluster, name))
        if not units or has_other_server(cluster, name):
            return []
        misses = list[Coverage]()
        for address in map(str, configured_addresses(cluster, name)):
            fetch = partial(inspect, cluster, name, node, units=units, address=address)
            coverage = await_coverage(cluster, fetch, self._is_final, STARTUP_S + 2 * POLL_INTERVAL_S)
            if coverage.is_covered:
                self._covered.add(address)
            elif coverage.find_miss() and not coverage.is_starting:
                misses.append(coverage)
        return misses

    def describe_misses(self, node: str) -> list[str]:
        """Return a problem for each address that the units miss on `node` after a move."""
        misses = self.find_misses(node)
        if misses and not expects_clients(self._cluster, self._name):
            return []
        return [Sentence(warning) for coverage in misses if (warning := coverage.describe_warning(node))]

    def _is_final(self, coverage: Coverage) -> bool:
        """Return whether waiting cannot help. Units that never listen, such as workers, cause no wait."""
        if coverage.is_covered or coverage.is_served_otherwise or not coverage.is_starting:
            return True
        return coverage.find_miss() is None and coverage.address not in self._covered
